"""Rewrites the build's copy of the sources so that mypyc compiles them to faster code. `compiled_build` calls it.

Constants become `Final`. Without that, mypyc looks each one up in the module's dictionary at every use.

Dataclasses get an explicit `__init__`. The one that `@dataclass` generates at run time is interpreted, and creating
about ten objects per request that way cost a get a quarter of its time.

A class is changed only if that cannot change its behaviour: it is not frozen, has no base with fields, has no
`__init__` or `__post_init__`, and its fields have no options but a default or a factory.

The fields of dataclasses get their types back, as source text. mypyc erases them, and `DataclassFormat` needs them.
"""

import ast
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

_RESTORE_TYPES = """
def _restore_field_types(kind: object, annotations: str) -> None:
    for annotation in annotations.splitlines():
        name, _, declared = annotation.partition(": ")
        getattr(kind, "__dataclass_fields__")[name].type = declared
"""


def spell_out_files(paths: Sequence[Path]) -> None:
    """Rewrites the files in place, with `Final` constants, explicit dataclass constructors and field types."""
    fieldless = fieldless_classes(paths)
    for path in paths:
        path.write_text(with_field_types(spell_out(with_final_constants(path.read_text()), fieldless)))


def compiled_files(tree: Path) -> Iterator[Path]:
    """Yields the source files that pyproject.toml lists as compiled. Raises: `FileNotFoundError` if a listed module
    does not exist.
    """
    project = tomllib.loads((tree / "pyproject.toml").read_text())
    for folder, names in project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["modules"].items():
        files: list[Path] = []
        for name in names:
            pattern = f"{name.removeprefix('!')}.py"
            paths = sorted(path for path in (tree / folder).glob(pattern) if path.name != "__init__.py")
            if not paths:
                raise FileNotFoundError(f"pyproject.toml lists {folder}/{pattern}, and there is no such file")
            files = [path for path in files if path not in paths] if name.startswith("!") else files + paths
        yield from files


def fieldless_classes(paths: Iterable[Path]) -> frozenset[str]:
    """Returns the names of the classes from which a dataclass inherits no field: undecorated classes whose bases are
    such classes, too.
    """
    classes = [node for path in paths for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef)]
    found: set[str] = set()
    while more := {
        node.name
        for node in classes
        if not node.decorator_list and node.name not in found and all(ast.unparse(base) in found for base in node.bases)
    }:
        found |= more
    return frozenset(found)


def with_final_constants(source: str) -> str:
    """Returns a module's source with each top-level `NAME = value` changed to `NAME: Final = value`."""
    lines, body = source.splitlines(keepends=True), ast.parse(source).body
    for statement in body:
        match statement:
            case ast.Assign(value=ast.Call(func=ast.Name(id="TypeVar" | "ParamSpec"))):
                pass
            case ast.Assign(targets=[ast.Name(id=name)]) if name.isupper():
                at = statement.lineno - 1
                lines[at] = lines[at].replace(name, f'{name}: "Final"', 1)
    # At the end, so that line numbers stay true.
    return "".join([*lines, "from typing import Final\n"])


def with_field_types(source: str) -> str:
    """Returns a module's source with statements at its end that set the `type` of each dataclass field."""
    calls = []
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef) and any("dataclass" in ast.unparse(each) for each in node.decorator_list):
            lines = "\n".join(f"{ast.unparse(each.target)}: {ast.unparse(each.annotation)}" for each in _fields(node))
            calls.append(f"_restore_field_types({node.name}, {lines!r})\n")
    return "".join([source, _RESTORE_TYPES, *calls]) if calls else source


def spell_out(source: str, fieldless: frozenset[str] = frozenset()) -> str:
    """Returns a module's source with an explicit `__init__` in each dataclass where that changes no behaviour.

    `fieldless` names the base classes that such a dataclass may have.
    """
    lines = source.splitlines(keepends=True)
    changed = False
    # From the last to the first, so that line numbers stay true.
    for node in reversed(ast.parse(source).body):
        if isinstance(node, ast.ClassDef) and (decorator := _plain_dataclass(node, fieldless)) is not None:
            lines.insert(_end(node), _init(_fields(node)))
            options = [*(ast.unparse(keyword) for keyword in decorator.keywords), "init=False"]
            lines[decorator.lineno - 1 : _end(decorator)] = [f"@dataclass({', '.join(options)})\n"]
            changed = True
        elif isinstance(node, ast.ImportFrom) and node.module == "dataclasses" and changed:
            lines.insert(_end(node), "from dataclasses import MISSING\n")
    return "".join(lines)


def _init(fields: list[ast.AnnAssign]) -> str:
    """Returns the source of an `__init__` that sets these dataclass fields. A field with a factory takes `object`,
    because its default is `MISSING`.
    """
    parameters, sets = ["self"], []
    for statement in fields:
        name = ast.unparse(statement.target)
        factory = _factory(statement)
        if factory is not None:
            parameters.append(f"{name}: object = MISSING")
            sets.append(
                f"        self.{name} = {factory}() if {name} is MISSING else {name}  # type: ignore[assignment]\n"
            )
        else:
            parameters.append(ast.unparse(statement))
            sets.append(f"        self.{name} = {name}\n")
    return f"\n    def __init__({', '.join(parameters)}) -> None:\n{''.join(sets)}"


def _plain_dataclass(node: ast.ClassDef, fieldless: frozenset[str]) -> ast.Call | None:
    """Returns the class's decorator if it is a lone `@dataclass(...)` whose `__init__` only sets the fields, and
    otherwise None.
    """
    match node.decorator_list:
        case [ast.Call(func=ast.Name(id="dataclass")) as decorator]:
            options = {keyword.arg for keyword in decorator.keywords}
        case _:
            return None
    methods = {statement.name for statement in node.body if isinstance(statement, ast.FunctionDef)}
    inherits = any(ast.unparse(base) not in fieldless for base in node.bases)
    if inherits or options & {"frozen", "init", "kw_only"} or methods & {"__init__", "__post_init__"}:
        return None
    fields = _fields(node)
    return decorator if fields and all(_is_plain_field(field) for field in fields) else None


def _fields(node: ast.ClassDef) -> list[ast.AnnAssign]:
    return [statement for statement in node.body if isinstance(statement, ast.AnnAssign)]


def _is_plain_field(statement: ast.AnnAssign) -> bool:
    """Returns whether the statement declares a dataclass field with no option but a default or a factory."""
    if any(special in ast.unparse(statement.annotation) for special in ("ClassVar", "InitVar", "KW_ONLY")):
        return False
    more = isinstance(statement.value, ast.Call) and ast.unparse(statement.value.func).split(".")[-1] == "field"
    return not more or _factory(statement) is not None


def _factory(statement: ast.AnnAssign) -> str | None:
    """Returns the name of the field's `default_factory`, or None if it has none."""
    match statement.value:
        case ast.Call(
            func=ast.Name(id="field"), args=[], keywords=[ast.keyword(arg="default_factory", value=ast.Name(id=name))]
        ):
            return name
        case _:
            return None


def _end(node: ast.ClassDef | ast.Call | ast.ImportFrom) -> int:
    """Returns the number of the syntax node's last line."""
    assert node.end_lineno is not None, "parsed from text"
    return node.end_lineno
