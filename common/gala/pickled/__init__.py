"""The module behind ids such as `gala.pickled:MyEnv`. Its attributes are the objects in the run's code.pkl.

Its only public name is the submodule `code_file`, because any other would hide a user's class of the same name.
"""

from gala.pickled import code_file as _code_file


def __getattr__(name: str) -> object:
    found = None if name.startswith("__") else _code_file.find_object(name)
    if found is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return found
