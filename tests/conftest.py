"""Settings, hooks and fixtures that apply to all tests.

Hypothesis tests print what replays them (`print_blob`) and have no deadline, because a timing is never a pass
criterion. They try the same cases on every run; `make test` tries a quarter of those that `make check` tries. To search
for new cases, and many more, run `HYPOTHESIS_PROFILE=long make test`.

`make test` runs two workers. All tests that start processes run in one of them, one after the other. Two clusters at a
time would compete for the CPU, and these tests depend on real time.
"""

import fcntl
import gc
import os
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from raftcache.client.model.credentials import SECRET_VARIABLES
from raftcache.version import BUILD
from tests.framework.documents import reader  # noqa: F401 - fixture
from tests.framework.processes.real_redis import redis, redis_cli, valkey  # noqa: F401 - fixtures
from tests.framework.processes.releases import NEXT_LEVEL
from tests.framework.skips import summarize_skips

settings.register_profile("default", deadline=None, print_blob=True, max_examples=100, derandomize=True)
settings.register_profile("quick", settings.get_profile("default"), max_examples=25)
settings.register_profile("long", settings.get_profile("default"), max_examples=5_000, derandomize=False)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))
if settings().derandomize:
    # Hypothesis mixes in the constants of whichever modules are imported by then. So the cases would depend on the tests that
    # ran before in the same worker, and would change with every edit of the product. No setting turns that off.
    providers._get_local_constants = lambda: providers._local_constants

# Collecting the tests leaves almost no garbage. `pytest_runtestloop` switches the garbage collector on again.
gc.disable()

TOP = Path(__file__).parents[1]
os.environ["PATH"] = f"{TOP / 'build/redis/bin'}{os.pathsep}{os.environ['PATH']}"  # See `make redis`.
STARTS_PROCESSES = (
    "tests/integration",
    "tests/cli",
    "tests/client",
    "tests/server",
    "tests/benchmarks",
    "jepsen-style/tests",
)
STARTS_NONE = ("jepsen-style/tests/checkers",)
"""Folders inside `STARTS_PROCESSES` whose tests start no process, and so may run in the other worker."""


# pytest-xdist reads the groups in a hook of the same name. Only a wrapper runs before that hook.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Puts all tests that start processes into one xdist group, and sorts that group first because it takes longest. In
    the compiled build, it also skips the tests marked `interpreted`. Tests marked `deploy` run only if `-m` names that mark.
    """
    if "deploy" not in config.option.markexpr:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("deploy")])
        items[:] = [item for item in items if not item.get_closest_marker("deploy")]
    for item in items:
        if BUILD == "compiled" and item.get_closest_marker("interpreted"):
            item.add_marker(pytest.mark.skip(reason="it replaces code that this build compiles"))
        if _starts_processes(item):
            item.add_marker(pytest.mark.xdist_group("processes"))
        elif {"slow", "long", "xdist_group"}.isdisjoint(mark.name for mark in item.iter_markers()):
            # Only one worker then sets up the module's fixtures. Besides, xdist visits every group after each test.
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    items.sort(key=_starts_processes, reverse=True)
    yield


def pytest_report_header() -> str:
    """Returns the line of pytest's header that says whether the compiled or the interpreted build is tested."""
    return f"raftcache: the {BUILD} build"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Says which tests were skipped, and how to enable them."""
    if reasons := [report.longrepr[2] for report in terminalreporter.stats.get("skipped", [])]:
        terminalreporter.write_line(summarize_skips(reasons), yellow=True, bold=True)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Lets one worker at a time import a test module. Rewriting its assertions is most of the cost of collecting it, and
    the other worker then finds the result in `__pycache__`.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop() -> None:
    """Starts the garbage collector, and keeps it from scanning the modules and the collected tests again and again."""
    gc.freeze()
    gc.set_threshold(100_000)
    gc.enable()


@pytest.fixture(scope="session", autouse=True)
def _no_developer_credentials(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Hides the profiles and credentials of the user who runs the tests, also from child processes."""
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))
    for name in (*SECRET_VARIABLES, "RAFTCACHE_USER", "RAFTCACHE_PROFILE", "RAFTCACHE_ALLOW_PLAINTEXT"):
        os.environ.pop(name, None)


@pytest.fixture
def next_level(monkeypatch: pytest.MonkeyPatch) -> int:
    """Makes the server modules that are imported know one more feature level than this release has, and returns that level."""
    for name, module in list(sys.modules.items()):
        # A module that is imported during the test must not keep the made-up level, so the definition stays as it is.
        if name.startswith("raftcache.") and name != "raftcache.formats.feature_level" and "NEWEST" in vars(module):
            monkeypatch.setattr(module, "NEWEST", NEXT_LEVEL)
    return NEXT_LEVEL


@pytest.fixture(scope="session")
def only_worker_with_processes() -> Iterator[None]:
    """Fails the tests that start processes if two workers run them.

    It uses a file lock, and so does not depend on how pytest-xdist names groups, which has changed twice. The lock ends
    with its process, so a worker that replaces a crashed one gets it.
    """
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID")
    if run is None:
        yield
        return
    path = Path(tempfile.gettempdir()) / f"raftcache-tests-{run}.lock"
    with path.open("w") as lock:
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            pytest.fail("two workers run tests that start processes; `make test` keeps them in one")
        yield
        path.unlink()


@pytest.fixture(autouse=True)
def _processes_in_one_worker(request: pytest.FixtureRequest) -> None:
    if _starts_processes(request.node):
        request.getfixturevalue("only_worker_with_processes")


def _starts_processes(item: pytest.Item) -> bool:
    path = item.path.as_posix().removeprefix(f"{TOP.as_posix()}/")
    return path.startswith(STARTS_PROCESSES) and not path.startswith(STARTS_NONE)
