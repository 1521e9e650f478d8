"""What `compiled_build` does to its copy of the sources before mypyc compiles it.

Constants become `Final`. Without that, mypyc looks each one up in the module's dictionary at every use.

Dataclasses get an `__init__` in plain code. `@dataclass` writes it while the program runs, where no compiler sees it,
so the interpreter made the objects: some ten for each request, which cost a get a quarter of its time.

Only classes for which that is the same are changed: not frozen, without bases that have fields, without an `__init__` or
`__post_init__` of their own, and with no more said about a field than its default or its factory. The others stay as they are.
"""

import ast
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path


def spell_out_files(paths: Sequence[Path]) -> None:
    """Changes the files."""
    fieldless = fieldless_classes(paths)
    for path in paths:
        path.write_text(spell_out(with_final_constants(path.read_text()), fieldless))


def compiled_files(tree: Path) -> Iterator[Path]:
    """The files that the build hook compiles. Raises `FileNotFoundError` if pyproject.toml names a module that does not exist."""
    project = tomllib.loads((tree / "pyproject.toml").read_text())
    for folder, names in project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["modules"].items():
        for name in names:
            paths = sorted(path for path in (tree / folder).glob(f"{name}.py") if path.name != "__init__.py")
            if not paths:
                raise FileNotFoundError(
                    f"pyproject.toml lists {folder}/{name}.py as compiled, and there is no such file"
                )
            yield from paths


def fieldless_classes(paths: Iterable[Path]) -> frozenset[str]:
    """Names of classes from which a dataclass inherits no field: plain ones, whose bases are such classes."""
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
    """The same module, with `NAME: Final = value` for each `NAME = value` at its top level."""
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


def spell_out(source: str, fieldless: frozenset[str] = frozenset()) -> str:
    """The same module, with an `__init__` in each dataclass where that is all that changes.

    `fieldless` are the bases that a dataclass may have.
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
    """The method. A factory's parameter is of any type, because what stands for its absence is."""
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
    """The only decorator of the class, if it is `@dataclass(...)`, whose `__init__` sets the fields and does nothing else."""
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
    """Whether it is a field, with no more than a default, or a factory."""
    if any(special in ast.unparse(statement.annotation) for special in ("ClassVar", "InitVar", "KW_ONLY")):
        return False
    more = isinstance(statement.value, ast.Call) and ast.unparse(statement.value.func).split(".")[-1] == "field"
    return not more or _factory(statement) is not None


def _factory(statement: ast.AnnAssign) -> str | None:
    """The name of what makes the field's default, if a factory does."""
    match statement.value:
        case ast.Call(
            func=ast.Name(id="field"), args=[], keywords=[ast.keyword(arg="default_factory", value=ast.Name(id=name))]
        ):
            return name
        case _:
            return None


def _end(node: ast.ClassDef | ast.Call | ast.ImportFrom) -> int:
    """The number of its last line."""
    assert node.end_lineno is not None, "parsed from text"
    return node.end_lineno
