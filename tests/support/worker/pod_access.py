"""The credentials of a pod for tests that reach it as a port-forward does: from localhost, without a token."""

import os
from pathlib import Path

from gala import names
from gala_worker.system.network.access import Access

POD_VARIABLES = {names.ENV_TOKEN_FILE: os.devnull, names.ENV_OPERATOR_FILE: os.devnull}
IN_POD = Access(token_file=Path(os.devnull), operator_file=Path(os.devnull))
