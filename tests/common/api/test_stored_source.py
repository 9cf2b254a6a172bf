"""A script's code is stored as source, which gives the same code here and works under the next Python."""

import importlib
import os
import subprocess
import sys
from pathlib import Path
from types import CodeType

import cloudpickle
import pytest

import gala
from cells import run_cell
from gala.api.documents import build_document
from gala.errors import SpecError
from gala.pickled import _sources, code_file

NEXT_PYTHON = f"python3.{sys.version_info.minor + 1}"
SCRIPT = '''
import abc, collections, contextlib, dataclasses, enum, functools, math, multiprocessing, typing
from concurrent.futures import ProcessPoolExecutor

class Costs:
    fuel: float = 1.0
    wear: float = 2.0
@dataclasses.dataclass(frozen=True, order=True)
class Part:
    mass: float
    tags: tuple = dataclasses.field(default_factory=lambda: ("new",), metadata={"unit": "kg"})
    count: typing.ClassVar[int] = 3
    def heavier(self): return Wheel(2 * self.mass, scale=1)
@dataclasses.dataclass(frozen=True, kw_only=True)
class Wheel(Part):
    scale: dataclasses.InitVar[int] = 5
    def __post_init__(self, scale): object.__setattr__(self, "mass", self.mass * scale)
@dataclasses.dataclass(slots=True)
class Slim:
    size: int = 4
class Point(typing.NamedTuple):
    x: int
    y: int = 2
One = collections.namedtuple("One", "only")
class Mode(enum.Enum):
    LOW, HIGH = 1, 2
class Base[T](abc.ABC):
    __secret = 7
    @abc.abstractmethod
    def read(self) -> T: return self.__secret
class Meter(Base[int]):
    def read(self): return super().read() + 1
    @functools.cached_property
    def text(self):
        return """größe
  2"""
def count(start):
    def step(by=lambda: 1):
        nonlocal start
        start += by()
        return start
    return step
@contextlib.contextmanager
def scope(): yield 6
def fall(n): return n and n + fall(n - 1)
STEP, größe, (up, down) = count(10), 1, (lambda x: x + 1, lambda x: x - 1)
TIMES = [lambda x: x * k for k in (2, 3)]
class Fuel(enum.Enum):
    GAS, OIL, PETROL = ("g", 7.0), ("o", 2.0), ("g", 7.0)
    def __init__(self, code, price): self.price = price
type Tree = list[Tree]
type Reward = float
Kelvin = typing.NewType("Kelvin", float)
@functools.lru_cache(8)
def grow(n: Reward, tree: Tree = None) -> Kelvin: return Kelvin(n if n < 2 else grow(n - 1) + grow(n - 2))
def rename(function):
    def wrapper(): return -function()
    wrapper.__code__ = wrapper.__code__.replace(co_name="other", co_qualname="other")
    return wrapper
@rename
def nine(): return 9
def weigh(part): return Part(part.mass + 1)

def task():
    try: Part(1).mass = 2
    except dataclasses.FrozenInstanceError: frozen = True
    with scope() as six:
        return [
            sum(getattr(Costs, name) for name in Costs.__annotations__), typing.get_type_hints(Costs), frozen, six,
            Part(1) < Part(2), Part(1).heavier(), Wheel(2), dataclasses.asdict(Slim()), hash(Part(1)) == hash(Part(1)),
            [(each.name, each.type, dict(each.metadata)) for each in dataclasses.fields(Wheel)],
            Point(1)._replace(y=3), One(5), Mode(2), Meter().read(), Meter().text, STEP(),
            fall(3), up(1), down(1), TIMES[0](1), math.floor(2.5),
            Fuel.GAS.price, [*Fuel.__members__], Fuel.PETROL is Fuel.GAS, grow(30), grow.cache_parameters(), nine(),
        ]

def in_children():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        is_same_class = pool.submit(weigh, Part(1)).result() == Part(2)
    (child := multiprocessing.Process(target=fall, args=(3,))).start()
    child.join()
    return is_same_class, child.exitcode
'''


def call_stored(python, name, folder, monkeypatch):
    """Return the function's printed result in a new process, which has only GALA's common part and cloudpickle."""
    (folder / "cloudpickle").symlink_to(Path(cloudpickle.__file__).parent)
    monkeypatch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{Path(gala.__file__).parents[1]}")
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(folder / "code.pkl"))
    (folder / "code.pkl").write_bytes(code_file.pack([{name: run_cell(SCRIPT, {"__name__": "__main__"})[name]}]))
    program = f"import gala.pickled; print(gala.pickled.{name}())"
    return subprocess.check_output([python, "-B", "-c", program], text=True).strip()


def find_next_python():
    """The checkout's .python-version would hide it from pyenv."""
    ask = [NEXT_PYTHON, "-c", "import sys; print(sys.executable)"]
    try:
        return subprocess.check_output(ask, text=True, env=os.environ | {"PYENV_VERSION": NEXT_PYTHON[6:]}).strip()
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"needs {NEXT_PYTHON}")


@pytest.mark.slow
@pytest.mark.parametrize("is_next", [False, True])
def test_the_stored_code_does_what_the_script_does(tmp_path, monkeypatch, is_next):
    expected = run_cell(SCRIPT, {"__name__": "__main__"})["task"]()
    assert expected[0] == 3
    assert call_stored(find_next_python() if is_next else sys.executable, "task", tmp_path, monkeypatch) == str(
        expected
    )


@pytest.mark.slow
def test_it_starts_processes_with_its_own_functions_and_classes(tmp_path, monkeypatch):
    assert call_stored(sys.executable, "in_children", tmp_path, monkeypatch) == "(True, 0)"


def walk(code):
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from walk(each)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["contextlib", "functools", "asyncio.tasks", "gala.pickled._originals", "gala.pickled.code_file"]
)
def test_every_function_of_a_real_module_is_rebuilt_equal(name):
    file = importlib.import_module(name).__file__
    codes = walk(compile(Path(file).read_text(), file, "exec", dont_inherit=True))
    functions = [it for it in codes if it.co_flags & 1 and it.co_name != "__annotate__" and it.co_name[:4] != "<gen"]
    assert len(functions) > 10
    assert [each for each in functions if _sources.build_code(*_sources.find_source(each)) != each] == []


def test_nothing_is_stored_but_the_functions_that_are_needed():
    names = run_cell("TOKEN = 'hunter2'\ndef used(): return 41\ndef unused(): return 42", {"__name__": "__main__"})
    content = code_file.pack([{"used": names["used"]}])
    assert [text in content for text in (b"return 41", b"return 42", b"hunter2")] == [True, False, False]


def test_a_function_that_a_copy_makes_is_stored_as_source_too():
    make = run_cell("def make(k):\n    return lambda x: k * x - 11", {"__name__": "__main__"})["make"]
    restore, arguments = code_file.reduce_with_code(make, ())
    _sources._versions.clear()  # as in another process
    restore, arguments = code_file.reduce_with_code(restore(*arguments)(2).__call__.__self__, ())
    assert (arguments[0], restore(*arguments)(10)) == ("", 9)


def test_code_without_a_source_is_refused():
    exec("def make(): return 1729", names := {"__name__": "__main__"})
    with pytest.raises(SpecError, match=r"make is from <string>, which holds no source; define it in a file"):
        build_document(None, {"environment": names["make"]})


def test_a_script_that_is_edited_while_it_runs_is_refused_unless_its_text_was_read_before(tmp_path):
    def start(file, text):
        file.write_text(text)
        exec(compile(text, file, "exec"), names := {"__name__": "__main__"})
        return names

    early = start(tmp_path / "early.py", "def make(): return 1001")
    late = start(tmp_path / "late.py", "def first(): return 1002\ndef make(): return 1003")
    code_file.pack([{"first": late["first"]}])
    for name in ("early.py", "late.py"):
        (tmp_path / name).write_text("def make(): return -1")
    assert b"return 1003" in code_file.pack([{"make": late["make"]}])
    with pytest.raises(SpecError, match=r"early\.py, which has changed since it was run"):
        build_document(None, {"environment": early["make"]})
