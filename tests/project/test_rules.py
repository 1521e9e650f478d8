"""The rules of the project that no linter knows (CONTRIBUTING.md): executed, so that nobody has to remember them.

Each exception has a reason. One that is no longer needed fails the test as well, so that it is taken out.
"""

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.version import VERSION
from tests.framework.sources import GENERATED, PACKAGE, TOP, Module, own_modules, tracked

NAMES_THAT_SAY_NOTHING = frozenset(
    {"utils", "util", "common", "helpers", "helper", "base", "interfaces", "managers", "misc"}
)

BANNED_CALLS: Mapping[str, str] = {
    "asyncio.create_task": "tasks live in a TaskGroup and have names",
    "asyncio.ensure_future": "tasks live in a TaskGroup and have names",
    "asyncio.gather": "use a TaskGroup: gather leaves the other tasks running when one fails",
    "time.time": "take a raftcache.clock.Clock",
    "time.time_ns": "take a raftcache.clock.Clock",
    "time.monotonic": "take a raftcache.clock.Clock",
    "time.monotonic_ns": "take a raftcache.clock.Clock",
    "time.clock_gettime_ns": "take a raftcache.clock.Clock",
    "time.perf_counter": "take a raftcache.clock.Clock",
    "time.perf_counter_ns": "take a raftcache.clock.Clock",
    "time.sleep": "wait for a condition, or use a timer of the loop",
    "datetime.now": "take a raftcache.clock.Clock",
    "datetime.utcnow": "take a raftcache.clock.Clock",
    "random.random": "take a random.Random, seeded by the caller",
    "random.randrange": "take a random.Random, seeded by the caller",
    "random.randint": "take a random.Random, seeded by the caller",
    "random.choice": "take a random.Random, seeded by the caller",
    "random.shuffle": "take a random.Random, seeded by the caller",
    "print": "a library does not print; use the log",
    "breakpoint": "left over from debugging",
    "eval": "never",
    "exec": "never",
    "pickle.loads": "bytes from a file or a socket must not be able to run code",
    "pickle.load": "bytes from a file or a socket must not be able to run code",
}

ALLOWED_CALLS: Mapping[str, str] = {
    "raftcache/client/model/codecs.py: pickle.loads": "only bytes that were signed with the program's own secret",
    "raftcache/clock.py: time.monotonic_ns": "the one place that reads a clock",
    "raftcache/clock.py: time.time_ns": "the one place that reads a clock",
    "raftcache/server/system/dev_ca.py: datetime.now": "the default of a parameter: certificates are valid by the wall clock",
    "raftcache/net/tls.py: datetime.now": "the default of a parameter: certificates are valid by the wall clock",
    "raftcache/storage/backup/archive.py: time.sleep": "the backoff for an object store, which only the command line uses",
}
"""By exact call. Besides, the command line prints and measures, and the client, which runs in others' programs without our
clock, may read the monotonic one."""

MACHINE_PATH = re.compile(r"(?<![\w.])/(?:root|home/[a-z]\w*|work|Users/\w+)/")
"""Paths that exist on one machine only. `/tmp` and `/var/lib/raftcache` exist everywhere."""


@pytest.fixture(scope="module")
def modules() -> list[Module]:
    """Parsed once for all tests here."""
    found = own_modules()
    assert len(found) > 20, "the package was not found"
    return found


def functions(tree: ast.Module) -> Iterator[tuple[str, ast.FunctionDef | ast.AsyncFunctionDef]]:
    """Every function with its dotted name."""

    def walk(node: ast.AST, prefix: str) -> Iterator[tuple[str, ast.FunctionDef | ast.AsyncFunctionDef]]:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
                yield prefix + child.name, child
                yield from walk(child, f"{prefix}{child.name}.")
            elif isinstance(child, ast.ClassDef):
                yield from walk(child, f"{prefix}{child.name}.")
            else:
                yield from walk(child, prefix)

    yield from walk(tree, "")


def dotted(node: ast.expr) -> str:
    """`asyncio.create_task` of the expression that it is; empty for what is no plain name."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        head = dotted(node.value)
        return f"{head}.{node.attr}" if head else ""
    return ""


def test_every_module_says_what_it_is_for(modules: list[Module]) -> None:
    """Its docstring is the chapter's beginning; a bare file name is none."""
    silent = [module.name for module in modules if len(ast.get_docstring(module.tree) or "") < 20]
    assert [] == silent


def stray_docstrings(module: Module) -> list[str]:
    """Returns the place of each docstring that neither begins a block nor follows an assignment."""
    return [
        f"{module.name}:{statement.lineno}"
        for node in module.nodes
        if isinstance(body := getattr(node, "body", None), list)
        for before, statement in pairwise(body)
        if isinstance(statement, ast.Expr)
        and isinstance(getattr(statement.value, "value", None), str)
        and not isinstance(before, (ast.Assign, ast.AnnAssign))
    ]


def test_every_docstring_belongs_to_something(modules: list[Module]) -> None:
    """The docstring of a field is easily left behind when the field is moved or deleted."""
    assert [] == [place for module in modules for place in stray_docstrings(module)]
    canary = Module(PACKAGE / "canary.py", ast.parse("kept = 1\n'Its docstring.'\n'That of a deleted field.'"))
    assert ["raftcache/canary.py:3"] == stray_docstrings(canary)


def test_no_file_has_a_name_that_says_nothing() -> None:
    """A file is named after an idea that a newcomer would name."""
    named = [
        path.relative_to(TOP).as_posix()
        for path in tracked("*.py")
        if NAMES_THAT_SAY_NOTHING & {part.removesuffix(".py").strip("_") for part in path.relative_to(TOP).parts}
    ]
    assert [] == named


def banned_calls(modules: list[Module]) -> tuple[list[str], set[str]]:
    """What is banned and not allowed, with its place and reason; and which of the allowed calls there are."""
    found, used = [], set()
    for module in modules:
        # A parameter `random: random.Random` is what the style asks for; only the module of that name is meant.
        imported = {alias.asname or alias.name for node in module.nodes for alias in _imported(node)}
        for node in module.nodes:
            if not isinstance(node, ast.Call):
                continue
            call = ".".join(dotted(node.func).split(".")[-2:])
            key = f"{module.name}: {call}"
            if key in ALLOWED_CALLS:
                used.add(key)
            elif call.startswith("random.") and "random" not in imported:
                continue
            elif call in BANNED_CALLS and not _program_may(module, call):
                found.append(f"{module.name}:{node.lineno}: {call}: {BANNED_CALLS[call]}")
    return found, used


def test_nobody_calls_what_the_style_bans(modules: list[Module]) -> None:
    """Bare tasks, the machine's clocks and global randomness are out of tests' control."""
    found, used = banned_calls(modules)
    assert [] == found
    assert set(ALLOWED_CALLS) == used, "no longer needed: take it out of ALLOWED_CALLS"


CANARY = """
import asyncio, random, time
from datetime import datetime

async def a() -> None:
    asyncio.create_task(b())
    await asyncio.gather(b(), b())
    time.time(); datetime.now(); random.choice([1]); print(1)
"""


def test_the_rules_find_a_module_that_breaks_them() -> None:
    """The canary: rules that see nothing would pass everything."""
    canary = Module(PACKAGE / "node" / "canary.py", ast.parse(CANARY))
    found, _ = banned_calls([canary])
    broken = {"asyncio.create_task", "asyncio.gather", "time.time", "datetime.now", "random.choice", "print"}
    assert broken == {line.split(": ")[1] for line in found}


def _imported(node: ast.AST) -> list[ast.alias]:
    return node.names if isinstance(node, ast.Import) else []


def _program_may(module: Module, call: str) -> bool:
    """The command line and the client are guests in others' programs."""
    measures = call.startswith("time.") and call != "time.time"
    if any(module.path.is_relative_to(PACKAGE / name) for name in ("cli", "migration", "toolkit")):
        return call == "print" or measures
    return measures and any(module.path.is_relative_to(PACKAGE / name) for name in ("backup", "client"))


def undeclared_arguments(module: Module) -> list[str]:
    """Returns the places that index the arguments of a Redis command, or test the name that an `ArgumentReader` has."""
    tested = [node.left for node in module.nodes if isinstance(node, ast.Compare)]
    tested += [node.value for node in module.nodes if isinstance(node, ast.Attribute) and node.attr.endswith("swith")]
    found = [node for node in tested if dotted(node) in ("options.name", "reader.name", "command.name")]
    found += [
        node for node in module.nodes if isinstance(node, ast.Subscript) and dotted(node.value).endswith("arguments")
    ]
    return [f"{module.name}:{node.lineno}" for node in found]


def test_redis_commands_declare_their_arguments(modules: list[Module]) -> None:
    """Their functions get named parameters from the table, also those that tell two commands apart."""
    commands = [
        module for module in modules if re.match("raftcache/(gateway/)?redis/(commands|scripting/runner)", module.name)
    ]
    assert commands
    assert [] == [place for module in commands for place in undeclared_arguments(module)]
    canary = "arguments[1], options.arguments[2:], options.name == 'hset', reader.name.endswith('x'), keys[0]"
    assert 4 == len(undeclared_arguments(Module(PACKAGE / "canary.py", ast.parse(canary))))


def test_tasks_have_names(modules: list[Module]) -> None:
    """A task without one shows up in a stack dump as Task-17."""
    nameless = [
        f"{module.name}:{node.lineno}"
        for module in modules
        for node in module.nodes
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "create_task"
        and not any(keyword.arg == "name" for keyword in node.keywords)
    ]
    assert [] == nameless


def test_every_broad_except_says_why(modules: list[Module]) -> None:
    """`except Exception` is for supervisors, a bare `except:` for nobody. To clean up and raise again needs no reason."""
    silent = []
    for module in modules:
        lines = module.path.read_text().splitlines()
        for node in module.nodes:
            if isinstance(node, ast.ExceptHandler) and (
                node.type is None or dotted(node.type) in ("Exception", "BaseException")
            ):
                last = node.body[-1]
                raises_again = isinstance(last, ast.Raise) and last.exc is None
                if not raises_again and (node.type is None or "noqa: BLE001" not in lines[node.lineno - 1]):
                    silent.append(f"{module.name}:{node.lineno}")
    assert [] == silent


def test_every_test_says_what_it_shows() -> None:
    """One sentence; the name says it in words, the sentence says why it matters."""
    silent = []
    for path in tracked("*.py"):
        if not path.is_relative_to(TOP / "tests") or not path.name.startswith("test_"):
            continue
        for name, function in functions(ast.parse(path.read_text())):
            if name.split(".")[-1].startswith("test_") and not ast.get_docstring(function):
                silent.append(f"{path.relative_to(TOP).as_posix()}:{function.lineno}: {name}")
    assert [] == silent


def test_no_test_sleeps_for_a_fixed_time() -> None:
    """A test waits for a condition. `asyncio.sleep` below 20 ms is the pause of such a loop."""
    sleepers = []
    for path in tracked("*.py"):
        if not path.is_relative_to(TOP / "tests") or ".sleep" not in path.read_text():
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if not isinstance(node, ast.Call) or dotted(node.func) not in ("time.sleep", "asyncio.sleep"):
                continue
            argument = node.args[0] if node.args else None
            if (
                isinstance(argument, ast.Constant)
                and isinstance(argument.value, int | float)
                and argument.value >= 0.02
            ):
                sleepers.append(f"{path.relative_to(TOP).as_posix()}:{node.lineno}")
    assert [] == sleepers


@pytest.mark.skipif(not settings().derandomize, reason="this profile searches for new cases")
def test_random_cases_do_not_depend_on_what_is_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A test that passes alone also passes after others, in either worker."""
    cases: list[int] = []

    @given(st.integers())
    @settings(max_examples=300)
    def collect(case: int) -> None:
        cases.append(case)

    collect()
    before = cases.copy()
    cases.clear()
    module = ModuleType("many_constants")
    module.__file__ = str(tmp_path / "many_constants.py")
    Path(module.__file__).write_text(f"NUMBERS = {list(range(1_000, 2_000))}")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    collect()
    assert before == cases


def test_every_suppression_is_of_something_by_name() -> None:
    """`noqa` and `type: ignore` without a code hide the next mistake too."""
    pattern = re.compile(r"#\s*(?:noqa(?!:\s*[A-Z]+[0-9]+)|type:\s*ignore(?!\[))")
    bare = [
        f"{path.relative_to(TOP).as_posix()}:{number}"
        for path in tracked("*.py")
        if not any(path.is_relative_to(directory) for directory in GENERATED) and path != Path(__file__)
        for number, line in enumerate(path.read_text().splitlines(), start=1)
        if pattern.search(line)
    ]
    assert [] == bare


def test_no_file_knows_the_machine_it_was_written_on() -> None:
    """Neither paths of a home directory, nor addresses of a network that is not everywhere."""
    found = []
    for path in tracked("*"):
        if path == Path(__file__) or path.suffix in (".png", ".svg", ".lock", ".bin"):
            continue
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue
        found += [
            f"{path.relative_to(TOP).as_posix()}:{number}: {line.strip()[:80]}"
            for number, line in enumerate(text.splitlines(), start=1)
            if MACHINE_PATH.search(line)
        ]
    assert [] == found


def test_nobody_is_told_to_install_a_name_that_is_not_ours() -> None:
    """raftcache is on no package index: whoever registered the name would have it run where this advice is followed."""
    advice = re.compile(r"\binstall(?: -\S+)* ['\"]?raftcache(?![\w./-])")
    assert advice.search("pip install 'raftcache[cli]'"), "the canary"
    assert not advice.search("pip install '.[cli]' in a clone of raftcache installs")
    texts = [
        path
        for path in tracked("*.py", "*.md", "*.service", "*Dockerfile", "*.yml", "*.toml")
        if path != Path(__file__)
    ]
    assert [] == [path.relative_to(TOP).as_posix() for path in texts if advice.search(path.read_text())]


def test_every_make_target_is_in_the_help() -> None:
    """`make help-all` lists every target that a person calls, under headings."""
    targets = set(re.findall(r"^([a-z][a-z-]*):", (TOP / "Makefile").read_text(), flags=re.MULTILINE))
    shown = subprocess.check_output(["make", "help-all"], cwd=TOP, text=True)
    assert targets - {"help", "help-all", "native-tree"} == set(
        re.findall(r"^  make (\S+) +[A-Z].*\.$", shown, flags=re.MULTILINE)
    )
    assert shown.startswith("Start here\n  make demo")


def test_the_makefile_and_its_scripts_fit_together() -> None:
    """Every file that the Makefile names exists, and every script is called and executable."""
    scripts = sorted((TOP / "scripts").iterdir())
    text = "".join(path.read_text() for path in (TOP / "Makefile", *scripts))
    named = set(re.findall(r"\b(?:scripts|examples|proto|tests|docs)/[\w/]*\w(?:\.\w+)?(?![\w%])", text))
    assert [] == [name for name in sorted(named) if "node_modules" not in name and not (TOP / name).exists()]
    assert [] == [path.name for path in scripts if f"scripts/{path.name}" not in named or not os.access(path, os.X_OK)]


def test_the_extra_server_includes_lua() -> None:
    """No other test would miss it, because they run with the packages of the lock files."""
    extras = tomllib.loads((TOP / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert any(each.startswith("lupa") for each in extras["server"])


def test_the_licence_is_the_one_that_is_declared() -> None:
    """Its full text, not a line about it."""
    text = (TOP / "LICENSE").read_text()
    assert "Apache License" in text
    assert "END OF TERMS AND CONDITIONS" in text
    assert 'license = "Apache-2.0"' in (TOP / "pyproject.toml").read_text()


def test_the_list_of_changes_knows_the_version() -> None:
    """Whoever raises it says what is new."""
    assert f"## {VERSION}" in (TOP / "CHANGELOG.md").read_text()
