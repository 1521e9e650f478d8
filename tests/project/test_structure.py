"""The rules that keep the tree easy to navigate: introduced packages, no import cycles, and one meaning for each name.

Every rule is a function of the files that it checks, so that a canary can show that it finds a violation.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.framework.sources import PACKAGE, TOP, Module, own_modules, tracked

SHARED_CLASS_NAMES: Mapping[str, str] = {
    "Condition": "the public client's form of the state machine's condition",
    "Operation": "the public client's form of the state machine's operation",
    "Lock": "the public client's held lock; the operation is named after its gRPC method",
    "NodeInfo": "what the public client and the admin service each report about a node",
    "ShardInfo": "what the public client and the admin service each report about a shard",
}
"""Names that two classes have, each with its reason. One class is always in `client`, which imports nothing of the server."""

TEST_FOLDERS_OF_THEIR_OWN = ("benchmarks", "clients", "costs", "deploy", "integration", "project")
"""The folders of tests that test no single package of `raftcache`."""

TEST_SUPPORT = ("compatibility", "framework", "fuzz", "redis_suites", "simulation")
"""The folders in `tests` that may hold other modules than tests: the framework, and four programs."""

INTRODUCED = ("raftcache", "benchmarks", "jepsen-style/faults", "tests/framework", "tests/simulation")
"""The trees in which every package's docstring introduces its modules."""


@pytest.fixture(scope="module")
def modules() -> list[Module]:
    """The modules of `raftcache`, parsed once."""
    return own_modules()


def module_of(name: str, source: str) -> Module:
    """Returns a made-up module, for a canary."""
    return Module(TOP / name, ast.parse(source))


def classes(modules: Iterable[Module]) -> list[tuple[str, Module]]:
    """Returns the name of every class, without leading underscores, and its module."""
    return [
        (node.name.lstrip("_"), module) for module in modules for node in module.nodes if isinstance(node, ast.ClassDef)
    ]


def imports(module: Module) -> set[str]:
    """Returns the dotted names that a module imports anywhere, also in functions and under `TYPE_CHECKING`.

    `from a import b` gives "a.b", whether `b` is a module or a definition.
    """
    found: set[str] = set()
    for node in module.nodes:
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            found.update(f"{node.module}.{alias.name}" for alias in node.names)
    return found


# --- Packages ---------------------------------------------------------------------------------------------------------


def test_every_package_introduces_its_modules() -> None:
    """The docstring of `__init__.py` names each module and subpackage in backticks."""
    missing = []
    for path in tracked("*.py"):
        member = path.parent if path.name == "__init__.py" else path.with_suffix("")
        name = member.relative_to(TOP).as_posix()
        if not name.startswith(tuple(f"{tree}/" for tree in INTRODUCED)) or re.search(
            r"/(__main__|test_\w+|\w+_pb2\w*)$", name
        ):
            continue
        opening = ast.get_docstring(ast.parse((member.parent / "__init__.py").read_text())) or ""
        if f"`{member.name}`" not in opening:
            missing.append(name)
    assert [] == missing


def test_no_docstring_only_points_to_its_module() -> None:
    """`help()` and editors show a docstring without the module around it."""
    pointer = re.compile(r'"""See (the module|above)\b')
    assert [] == [path for path in tracked("*.py") if pointer.search(path.read_text())]


# --- Import cycles ----------------------------------------------------------------------------------------------------


def import_cycle(modules: Iterable[Module]) -> list[str]:
    """Returns the modules of one import cycle, or an empty list."""
    by_name = {
        module.name.removesuffix(".py").removesuffix("/__init__").replace("/", "."): module for module in modules
    }
    graph = {}
    for name, module in by_name.items():
        imported = {each if each in by_name else each.rpartition(".")[0] for each in imports(module)}
        graph[name] = (imported & by_name.keys()) - {name}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def test_modules_import_each_other_in_no_cycle(modules: list[Module]) -> None:
    """There are no exceptions. `make contracts` also checks cycles between packages."""
    assert [] == import_cycle(modules)


def test_a_cycle_under_type_checking_is_found() -> None:
    """The canary: an import that never runs still ties two modules together for their reader."""
    one = module_of("a/one.py", "if TYPE_CHECKING:\n    from a.other import Other")
    other = module_of("a/other.py", "def f():\n    from a import one")
    assert {"a.one", "a.other"} == set(import_cycle([one, other]))


# --- Layers -----------------------------------------------------------------------------------------------------------

REACHES_A_REPLICA = re.compile(
    r"(engine|engine\(\)|registry|progress)\.(replicas|active|local)\b|\bhistories\.(of|current|running)\("
)


def test_the_gateway_takes_no_replica_from_the_engine() -> None:
    """The import contract in pyproject.toml cannot see this way to a replica, because it needs no import."""
    assert [] == [path for path in tracked("raftcache/gateway/*.py") if REACHES_A_REPLICA.search(path.read_text())]
    assert REACHES_A_REPLICA.search("leads = node.require_engine().local(shard).is_leader")


# --- Names ------------------------------------------------------------------------------------------------------------


def shared_class_names(modules: Iterable[Module]) -> dict[str, list[str]]:
    """Returns the names that several classes have, each with the files of those classes."""
    files = defaultdict(list)
    for name, module in classes(modules):
        files[name].append(module.name)
    return {name: found for name, found in files.items() if len(found) > 1}


def test_a_class_name_has_one_meaning(modules: list[Module]) -> None:
    """A name that is shared needs a reason, and a reason that is no longer needed is removed."""
    shared = shared_class_names(modules)
    assert set(SHARED_CLASS_NAMES) == set(shared)
    for files in shared.values():
        assert [False, True] == sorted(file.startswith("raftcache/client/") for file in files), files
    twins = [module_of("a.py", "class Call: ..."), module_of("b.py", "class _Call: ...")]
    assert {"Call": ["a.py", "b.py"]} == shared_class_names(twins)


# --- The tests' own tree ----------------------------------------------------------------------------------------------


def imported_tests(module: Module) -> list[str]:
    """Returns the test modules and conftests that a module imports."""
    return sorted(name for name in imports(module) if re.match(r"tests\.(\w+\.)*(test_\w+|conftest)\b", name))


def test_nothing_imports_a_test() -> None:
    """What two tests share belongs in `tests/framework`."""
    # Only these files can hold such an import, and parsing all others would take seconds.
    suspects = [
        path for path in tracked("*.py") if re.search(r"(?m)(\.|import |^ +)(test_|conftest)", path.read_text())
    ]
    found = [name for path in suspects for name in imported_tests(Module(path, ast.parse(path.read_text())))]
    assert [] == found
    assert ["tests.raft.test_log"] == imported_tests(module_of("a.py", "from tests.raft import test_log"))


def test_the_tests_mirror_the_package() -> None:
    """The tests of `raftcache/a/b` are in `tests/a/b`, and those folders hold nothing but tests."""
    misplaced = []
    for path in tracked("tests/*.py"):
        relative = path.relative_to(TOP / "tests")
        if relative.parts[0] in TEST_SUPPORT:
            continue
        is_test = path.name.startswith("test_") or path.name in ("__init__.py", "conftest.py")
        mirrored = PACKAGE / relative.parent
        has_subject = (
            mirrored.is_dir() or mirrored.with_suffix(".py").exists() or relative.parts[0] in TEST_FOLDERS_OF_THEIR_OWN
        )
        if not (is_test and has_subject):
            misplaced.append(relative.as_posix())
    assert [] == misplaced
