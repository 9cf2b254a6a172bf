"""What is set up before a user's module is imported."""

import os
import sys

import pytest

from gala_worker.system.user_code.user_modules import import_user_module

PREALLOCATE = "XLA_PYTHON_CLIENT_PREALLOCATE"


@pytest.mark.parametrize(
    ("given", "seen"),
    [({}, "false"), ({PREALLOCATE: "true"}, "true"), ({"XLA_PYTHON_CLIENT_MEM_FRACTION": ".2"}, None)],
)
def test_jax_preallocates_only_if_the_user_says_so(given, seen, tmp_path, monkeypatch):
    (tmp_path / "reads_jax_setting.py").write_text(f"import os\nSEEN = os.environ.get({PREALLOCATE!r})\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(os, "environ", dict(given))
    try:
        assert seen == import_user_module("spec.environment.id", "reads_jax_setting:make").SEEN
    finally:
        sys.modules.pop("reads_jax_setting")
