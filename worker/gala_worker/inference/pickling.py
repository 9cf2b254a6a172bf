"""The pickle of a loaded model."""

import sys
from typing import Any

from torch import Tensor

from gala.pickled import code_file
from gala.pickled._originals import keeps_copies
from gala_worker.old_pickles import Migrated


class PickledWithCode(Migrated):
    """A model whose pickle holds its copies of a script's classes. By name it would follow the script's variables."""

    _has_copied_code = False

    def __reduce_ex__(self, protocol: Any) -> Any:
        if self._has_copied_code and not keeps_copies(sys._getframe(1)):
            return code_file.reduce_with_code(self, Tensor)
        return super().__reduce_ex__(protocol)
