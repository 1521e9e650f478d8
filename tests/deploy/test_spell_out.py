"""The source rewriting for the compiled build changes nothing: each spelled-out class behaves like its dataclass."""

import ast
import dataclasses
import importlib.util
import inspect
import sys
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

TOP = Path(__file__).parents[2]


def loaded(path: Path, name: str) -> ModuleType:
    """A file as a module that nobody else sees."""
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


spelling = loaded(TOP / "deploy" / "spell_out.py", "spell_out")
FILES: list[Path] = list(spelling.compiled_files(TOP))
FIELDLESS: frozenset[str] = spelling.fieldless_classes(FILES)


def spelled_classes(path: Path) -> list[tuple[type, type]]:
    """(as written, as spelled out) of the file's dataclasses that are changed."""
    source = path.read_text()
    spelled = spelling.spell_out(source, FIELDLESS)
    if spelled == source:
        return []
    name = ".".join(path.relative_to(TOP).with_suffix("").parts)
    original = import_module(name)
    copy = ModuleType(name)
    # Dataclasses look their module up to understand their annotations.
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, name, copy)
        exec(compile(spelled, str(path), "exec"), vars(copy))
    pairs = [(value, vars(copy)[key]) for key, value in vars(original).items() if dataclasses.is_dataclass(value)]
    return [
        (ours, theirs)
        for ours, theirs in pairs
        if isinstance(ours, type) and ours.__module__ == name and theirs.__dataclass_params__.init is False
    ]


PAIRS = [pair for path in FILES for pair in spelled_classes(path)]


def test_the_messages_of_the_hot_path_are_among_them() -> None:
    """The messages of the hot path are spelled out, since missing them would silently slow the build."""
    names = {ours.__qualname__ for ours, _ in PAIRS}
    assert {
        "Request",
        "Reply",
        "Get",
        "Put",
        "GetResult",
        "KeyEntry",
        "GrpcCall",
        "HeadersReceived",
        "Ready",
    } <= names


def test_erased_field_types_are_restored() -> None:
    """The fields of a dataclass get their declared types back as text, whatever the compiler has made of them."""
    source = "@dataclass(slots=True)\nclass Page:\n    keys: list[bytes]\n    end: bytes | None = None\n"
    erased = dataclasses.make_dataclass("Page", [("keys", list), ("end", type)])
    exec(spelling.with_field_types(source).removeprefix(source), {"Page": erased})
    assert ["list[bytes]", "bytes | None"] == [field.type for field in dataclasses.fields(erased)]


def kept(instance: object, names: Iterable[str]) -> dict[str, object]:
    """Its fields; of what cannot be compared, the types."""
    found = {name: getattr(instance, name) for name in names}
    # A dataclass in a field may be spelled out too, and is then of another class.
    found |= {
        name: repr(value)
        for name, value in found.items()
        if hasattr(value, "__dataclass_fields__") and is_comparable(value)
    }
    return {name: value if is_comparable(value) else type(value) for name, value in found.items()}


def is_comparable(value: object) -> bool:
    """Whether it is equal to more than itself."""
    return any("__eq__" in vars(parent) for parent in type(value).__mro__ if parent is not object)


@pytest.mark.parametrize(("ours", "theirs"), PAIRS, ids=lambda value: value.__qualname__)
def test_a_class_takes_and_keeps_the_same(ours: type, theirs: type) -> None:
    """A spelled-out class has the same parameters, defaults, fields, comparison and repr as its dataclass."""
    parameters = inspect.signature(ours).parameters
    assert list(parameters) == list(inspect.signature(theirs).parameters)
    values: dict[str, object] = {name: f"the {name}" for name in parameters}
    needed = {name: values[name] for name, parameter in parameters.items() if parameter.default is parameter.empty}
    for given in (values, needed):
        assert kept(ours(**given), values) == kept(theirs(**given), values)
    made = theirs(**values)
    assert repr(ours(**values)) == repr(made)
    assert ours.__dataclass_params__.eq == (made == theirs(**values))  # type: ignore[attr-defined] # a dataclass has it
    with pytest.raises(TypeError):
        theirs(**needed, unheard_of=1)
    for name in needed:
        with pytest.raises(TypeError):
            theirs(**{other: value for other, value in needed.items() if other != name})


def test_what_a_factory_makes_is_not_shared() -> None:
    """Each object has a list of its own."""
    ready = next(theirs for ours, theirs in PAIRS if ours.__name__ == "Ready")
    assert ready(number=1).entries is not ready(number=2).entries


FROZEN = "from dataclasses import dataclass, field\n@dataclass(slots=True, frozen=True)\nclass A:\n    a: int\n"


@pytest.mark.parametrize(
    "source",
    [
        FROZEN,
        FROZEN.replace(", frozen=True", "").replace("int", "int = field(default=3, repr=False)"),
        FROZEN.replace(", frozen=True", "").replace("int", "dict[int, int] = field(default_factory=lambda: {})"),
        FROZEN.replace(", frozen=True", "").replace("int", "int = dataclasses.field(default=3)"),
        FROZEN.replace(", frozen=True", "").replace("int", "InitVar[int]"),
        FROZEN.replace(", frozen=True", "").replace("int", "ClassVar[int] = 1\n    b: int"),
        FROZEN.replace(", frozen=True", "").replace("int", "int\n    _: KW_ONLY\n    b: int"),
        FROZEN.replace(", frozen=True", "") + "\n    def __init__(self) -> None:\n        self.a = 1\n",
        FROZEN.replace(", frozen=True", "") + "\n    def __post_init__(self) -> None:\n        self.a += 1\n",
        FROZEN.replace(", frozen=True", "").replace("class A:", "class A(B):"),
        FROZEN.replace(", frozen=True", ", kw_only=True"),
        FROZEN.replace("@dataclass(slots=True, frozen=True)\n", ""),
    ],
)
def test_classes_that_would_differ_are_left_unchanged(source: str) -> None:
    """Plain classes stay as they are, as do dataclasses that are frozen, keyword-only, derived or otherwise customised."""
    assert source == spelling.spell_out(source)


def test_constants_become_final_and_nothing_else_does() -> None:
    """Type variables, aliases, variables and members of classes keep their meaning, and every line its number."""
    rest = 'T = TypeVar("T")\nAlias = int\nstate = 1\nTYPED: int = 2\nclass Kind:\n    MEMBER = 1\n'
    expected = f'_MAX: "Final" = OTHER_MAX\n{rest}from typing import Final\n'
    assert expected == spelling.with_final_constants(f"_MAX = OTHER_MAX\n{rest}")


def waits_with_an_exception(source: str) -> list[int]:
    """The lines where a function may be suspended while it handles an exception. `asyncio.timeout` ends without waiting."""
    lines = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.AsyncWith):
            lines += [node.lineno for item in node.items if not ast.unparse(item).startswith("asyncio.timeout(")]
        elif isinstance(node, ast.Try | ast.TryStar):
            inside = [each for handler in [*node.handlers, *node.finalbody] for each in ast.walk(handler)]
            lines += [each.lineno for each in inside if isinstance(each, ast.Await | ast.Yield | ast.YieldFrom)]
    return lines


def test_nothing_compiled_waits_while_it_handles_an_exception() -> None:
    """mypyc forgets the exception meanwhile: a refused snapshot ended its sender with a segmentation fault."""
    assert {} == {path.name: lines for path in FILES if (lines := waits_with_an_exception(path.read_text()))}
    assert waits_with_an_exception("async with asyncio.TaskGroup(): pass")
    assert waits_with_an_exception("try: pass\nexcept OSError: await it; raise")
    assert waits_with_an_exception("try: pass\nfinally: await it")


def reused_exception_names(source: str) -> list[int]:
    """The lines of `except ... as name` clauses whose function binds that name in another way too."""
    lines = []
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            nodes = list(ast.walk(function))
            types = {node.id: "" for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
            types |= {node.arg: "" for node in nodes if isinstance(node, ast.arg)}
            for handler in nodes:
                if isinstance(handler, ast.ExceptHandler) and handler.name and handler.type:
                    if types.setdefault(handler.name, ast.unparse(handler.type)) != ast.unparse(handler.type):
                        lines.append(handler.lineno)
    return lines


def test_no_compiled_function_catches_two_types_under_one_name() -> None:
    """mypyc gives the name one type, so catching the other raises `TypeError`: a handler's bug closed the whole connection."""
    assert {} == {
        str(path.relative_to(TOP)): lines for path in FILES if (lines := reused_exception_names(path.read_text()))
    }
    canary = "def f():\n try: pass\n except OSError as error: pass\n except KeyError as {}: pass"
    assert ([4], []) == (reused_exception_names(canary.format("error")), reused_exception_names(canary.format("other")))


def object_fields(source: str) -> list[int]:
    """The lines of the dataclass fields whose type is `object`."""
    classes = [node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]
    bodies = [node.body for node in classes if any("dataclass" in ast.unparse(each) for each in node.decorator_list)]
    fields = [each for body in bodies for each in body if isinstance(each, ast.AnnAssign)]
    return [each.lineno for each in fields if ast.unparse(each.annotation) == "object"]


def test_no_compiled_dataclass_has_a_field_of_type_object() -> None:
    """mypyc looks that name up in the module's globals, so the import raises `KeyError`. Use `Any` instead."""
    assert {} == {str(path.relative_to(TOP)): lines for path in FILES if (lines := object_fields(path.read_text()))}
    assert [3] == object_fields("@dataclass\nclass A:\n a: object\n b: Any")
