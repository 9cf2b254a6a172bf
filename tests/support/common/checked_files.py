"""The verdicts of `gala validate`, without its output."""

from gala.cli.validation import _check_all
from gala.errors import SpecError


def check_files(paths):
    """Return each file's error, or None if it is valid, in the order given."""
    return {path: result if isinstance(result, SpecError) else None for path, result in _check_all(paths).items()}
