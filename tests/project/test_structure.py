"""The rules that keep the tree easy to navigate: small packages, no import cycles, and one meaning for each name.

Every rule is a function of the files that it checks, so that a canary can show that it finds a violation.
"""

import ast
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import fields
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from raftcache.catalog.settings import SETTINGS
from raftcache.config.settings import Config
from tests.framework.sources import PACKAGE, TOP, Module, own_modules, tracked

MODULES_MAX = 15
"""The modules of one folder, without its `__init__.py`. A folder that needs more holds more than one concern."""

RETIRED_WORDS: Mapping[str, str] = {
    "agenda": "ready queue",
    "allotting": "quota allocator",
    "answer": "response",
    "answers": "responses",
    "birth": "new shard",
    "births": "new shards",
    "courier": "dispatcher",
    "departures": "replica GC",
    "door": "listener",
    "errand": "fan-out",
    "filed": "submitted",
    "filing": "submit",
    "freshness": "staleness",
    "front": "server or listener",
    "fronts": "servers or listeners",
    "goal": "job spec",
    "grantor": "lease server",
    "hand_over": "leader transfer",
    "handover": "leader transfer",
    "holds": "latches",
    "lanes": "slot queues",
    "life": "boot id",
    "limbo": "incomplete log",
    "lives": "boot ids",
    "mend": "repair",
    "mending": "repair",
    "op_queue": "job runner",
    "patience": "timeout",
    "picture": "cluster view",
    "overdraft": "overcommitted reservation",
    "places": "replica registry",
    "pulse": "coalesced heartbeat",
    "pulses": "coalesced heartbeats",
    "purging": "namespace GC",
    "question": "request",
    "questions": "requests",
    "ranking": "eviction policy",
    "roll": "rolling restart",
    "room": "free space",
    "scales": "load score",
    "set_aside": "quarantine",
    "shortcut": "fast path",
    "sleep": "quiesce",
    "standing": "peer health",
    "succession": "node replacement",
    "successions": "node replacements",
    "surroundings": "env",
    "survey": "cluster stats",
    "timekeeping": "clock sync",
    "upkeep": "flusher or maintenance",
}
"""Words that no class, module or setting may have in its name, each with the field's standard term."""

RETIRED_NAMES: Mapping[str, str] = {
    "Course": "RetryState",
    "Directory": "ClusterMetadata: a directory is a folder on disk",
    "Evaluation": "WriteSet",
    "Hold": "Latch",
    "Home": "NodeFiles",
    "Host": "Node: a host is a machine",
    "Machine": "StateMachine",
    "NodeLog": "LogWriter",
    "Op": "Job",
    "Planning": "Balancer",
    "Requests": "PendingRequests",
    "SharedDocument": "ReplicatedDocument",
    "Spread": "MultiSlotRequest",
    "Work": "SlotRequest",
    "directory": "metadata",
    "kinds": "the declarations in `shard.rpc`",
    "plain_requests": "fast_decode",
}
"""Names of classes and modules that are retired as a whole, although their words are fine as part of another name."""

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


def crowded_folders(paths: Iterable[Path]) -> list[Path]:
    """Returns the folders that have more than `MODULES_MAX` modules."""
    sizes = Counter(path.parent for path in paths if path.name != "__init__.py")
    return [folder for folder, size in sizes.items() if size > MODULES_MAX]


def test_no_folder_has_more_modules_than_a_reader_can_survey() -> None:
    """The limit holds for tests, benchmarks and the fault suite, too."""
    assert [] == crowded_folders(tracked("*.py"))
    assert [Path("a")] == crowded_folders(Path(f"a/{number}.py") for number in range(MODULES_MAX + 1))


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


def standard_term(name: str) -> str:
    """Returns the term that replaces a retired name, or a retired word in it. Returns "" if the name is fine."""
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|[-./]", "_", name).lower()
    terms = (term for word, term in RETIRED_WORDS.items() if f"_{word}_" in f"_{words}_")
    return RETIRED_NAMES.get(name) or next(terms, "")


def test_no_class_module_or_setting_has_a_retired_name(modules: list[Module]) -> None:
    """Readers search for the words that etcd, TiKV and Redis use."""
    config = Config()
    names = {name for name, _ in classes(modules)}
    names.update(part for module in modules for part in module.path.relative_to(PACKAGE).with_suffix("").parts)
    names.update(
        f"{section.name}.{key.name}" for section in fields(config) for key in fields(getattr(config, section.name))
    )
    names.update(SETTINGS)
    assert {"Raft", "quiesce", "raft.tick_ms", "jobs.moves-max"} <= names
    assert {} == {name: term for name in names if (term := standard_term(name))}
    assert [] == [name for name in SETTINGS if name.startswith("ops.")]


@pytest.mark.parametrize(
    "name", ["Places", "DiskRoom", "Directory", "hand_over_log", "front.kind", "raft.sleep_after_ticks"]
)
def test_a_retired_name_is_found(name: str) -> None:
    """The canary, for each form that a name has."""
    assert standard_term(name)
    assert not standard_term("DataDirectory")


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
