"""`python -m gala_worker.environments.check_ids ID...`: look up ids for `gala validate`, without making environments.

Prints one JSON object with the error message of each id that `gala run` would refuse.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable

from gala.errors import SimulatorError
from gala_worker.environments.creation.lookup import find_spec
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program


def find_errors(environment_ids: Iterable[str]) -> dict[str, str]:
    """Return the error message of each unknown id."""
    errors = {}
    for environment_id in environment_ids:
        try:
            find_spec(environment_id)
        except SimulatorError as error:
            errors[environment_id] = str(error)
    return errors


if __name__ == "__main__":
    user_program.host()
    sys.stdout.write(json.dumps(find_errors(sys.argv[1:])) + "\n")
    exit_now(0)
