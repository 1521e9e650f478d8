"""Which tests of other projects run, and how.

An adapter inside the suite's process reads the plan in `SUITE_PLAN` and writes one line of JSON for each test.
"""

import contextlib
import json
import os
import signal
import subprocess
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from tests.redis_suites.packages import BUILD, PYTHON, TOP, DebianSource, Sdist, unpacked
from tests.redis_suites.verdicts import Result

ADAPTERS = Path(__file__).with_name("adapters")
PROGRAMS = TOP / "tests" / "redis_suites" / "programs"
PATH = f"{PYTHON.parent}{os.pathsep}{os.environ['PATH']}"
"""Where a suite finds programs. RQ's tests start `rqworker`."""
SUITE_SECONDS_MAX = 3600
_OF_THE_CLIENT = """
background backoff client cluster cluster_transaction command_metadata command_parser command_policies connect connection
connection_pool crc credentials cwe_404 data_structure defaults driver_info event exceptions hello_fallback helpers himport
http_client legacy_responses_arg max_connections_error multiprocessing response_callbacks_cache retry ssl usage_counter utils
"""
_OF_OTHER_SERVERS = "bloom himport_integration json search* sentinel* timeseries vsets"
NOT_COLLECTED = (*_OF_THE_CLIENT.split(), *_OF_OTHER_SERVERS.split(), "cache")
"""The files of redis-py that test the client itself, need modules, Redis 8 or Sentinel, or are a suite of their own."""


def files_for_commands(directory: Path, folder: str) -> list[str]:
    """Returns all test files in a folder of redis-py but `NOT_COLLECTED`. So those of a later release count too."""
    names = sorted(path.stem.removeprefix("test_") for path in (directory / folder).glob("test_*.py"))
    return [f"{folder}/test_{name}.py" for name in names if not any(fnmatchcase(name, each) for each in NOT_COLLECTED)]


@dataclass(frozen=True)
class Suite:
    """The tests of one library: where they come from, and the command that runs them."""

    package: Sdist | DebianSource | None
    """The library's source package, or None if the tests are our own, in `programs/`."""
    command: tuple[str, ...]
    members: tuple[str, ...] = ("tests",)
    """The paths of the package that are unpacked."""
    environment: dict[str, str] = field(default_factory=dict)
    listener: str = "redis"
    """The port that the tests connect to: "redis" or "redis_cluster"."""
    folder: str = ""
    """A folder whose `files_for_commands` are added to the command."""

    def directory(self) -> Path:
        """Returns the directory that the tests run in, and first fetches their package if necessary."""
        return unpacked(self.package, self.members) if self.package else PROGRAMS

    def run(self, name: str, port: int, left_out: dict[str, str], only: list[str]) -> list[Result]:
        """Runs the tests named in `only`, or all. `left_out` maps patterns of names to reasons."""
        plan, results, log = (BUILD / f"{name}.{ending}" for ending in ("json", "jsonl", "log"))
        plan.write_text(json.dumps({"port": port, "left_out": left_out, "only": only, "results": str(results)}))
        results.write_text("")
        env = os.environ | self.environment | {"SUITE_PLAN": str(plan), "PYTHONPATH": str(ADAPTERS), "PATH": PATH}
        command = [*self.command, *(files_for_commands(self.directory(), self.folder) if self.folder else [])]
        with (
            log.open("a" if only else "w") as output,
            subprocess.Popen(
                command, cwd=self.directory(), env=env, stdout=output, stderr=output, start_new_session=True
            ) as process,
        ):
            try:
                process.wait(SUITE_SECONDS_MAX)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # also the workers that the suite has started
        lines = [json.loads(line) for line in results.read_text().splitlines()]
        # The adapter's last line is the number of tests that there are.
        if len(lines) < 2 or lines.pop() != len(lines):
            raise SystemExit(f"{name} did not run to its end: see {log}")
        return [Result(**line) for line in lines]


def _pytest(*arguments: str) -> tuple[str, ...]:
    settings = ("-c", str(ADAPTERS / "pytest.ini"), "--rootdir=.", "--confcutdir=.")
    return (str(PYTHON), "-m", "pytest", *settings, *arguments)


def _redis_py(*options: str, folder: str = "", listener: str = "redis") -> Suite:
    others = "onlycluster" if listener == "redis" else "onlynoncluster"
    command = _pytest("-m", f"not {others}", "--redis-mod-url=redis://localhost:6379", *options)
    return Suite(Sdist("redis"), command, folder=folder, listener=listener)


_CLUSTER = "--redis-cluster-nodes=3"

SUITES = {
    "redis-py": _redis_py(folder="tests"),
    # Each of these tests exists twice: with a pool, and with a single connection.
    "redis-py-asyncio": _redis_py("--protocol=2", "-k", "not [single", folder="tests/test_asyncio"),
    "redis-py-cluster": _redis_py(
        _CLUSTER, "tests/test_cluster.py::TestClusterRedisCommands", folder="tests", listener="redis_cluster"
    ),
    "redis-py-cache": _redis_py("tests/test_cache.py", "--protocol=3", "-k", "TestCache and not ReverseIndex"),
    "redis-py-cluster-cache": _redis_py(
        "tests/test_cache.py", "--protocol=3", _CLUSTER, "-k", "TestClusterCache", listener="redis_cluster"
    ),
    "django": Suite(
        Sdist("django"), _pytest("-p", "for_django", "tests/cache/tests.py::RedisCacheTests"), ("tests/cache",)
    ),
    "django-redis": Suite(
        Sdist("django-redis"),
        # Its other settings differ in the client alone (compression, serializers), or need Sentinel or a Unix socket.
        _pytest(*(f"tests/test_{name}.py" for name in ("backend", "cache_options", "session")), "-k", "not sqlite_"),
    ),
    "cachelib": Suite(
        Sdist("cachelib"),
        _pytest("tests/test_redis_cache.py"),
        environment={"CI": "true"},  # or it starts a server
    ),
    "limits": Suite(
        Sdist("limits"),
        _pytest(
            "--noconftest",
            "-p",
            "for_limits",
            "tests/test_strategy.py",
            "tests/test_storage.py",
            "-m",
            "redis",
            "-k",
            "not uds",
        ),
    ),
    "cacheops": Suite(
        Sdist("django-cacheops"),
        _pytest("-p", "for_cacheops", "-o", "python_files=test*.py", "tests"),
    ),
    "channels-redis": Suite(Sdist("channels-redis"), _pytest("tests/test_core.py", "tests/test_pubsub.py")),
    "rq": Suite(Sdist("rq"), _pytest("tests"), environment={"RUN_SLOW_TESTS_TOO": "1"}),
    "kombu": Suite(
        Sdist("kombu"),
        _pytest(
            "-o", "python_classes=test_*", *(f"t/integration/test_{name}.py" for name in ("redis", "redis_brpop_qos"))
        ),
        ("t",),
    ),
    "celery": Suite(
        Sdist("celery"),
        _pytest(
            "-p",
            "celery.contrib.pytest",
            "-o",
            "python_classes=test_*",
            "--timeout=300",  # Some tests wait seven times for ten seconds, to see that a task does not run.
            *(f"t/integration/test_{name}.py" for name in ("tasks", "inspect", "redis_backend", "canvas")),
        ),
        ("t",),
        {"TEST_BROKER": "redis://", "TEST_BACKEND": "redis://"},
    ),
    "huey": Suite(Sdist("huey"), _pytest("huey/tests/test_storage.py", "-k", "Redis"), ("huey",)),
    "rails": Suite(
        DebianSource(
            "r/rails/rails_7.2.2.2+dfsg.orig.tar.xz", "0fc71b56afdc4721f45bc4c9134f43e71e7a66ea542b674b1f652743da0d760b"
        ),
        (
            "ruby",
            "-Iactivesupport/lib",
            f"-r{ADAPTERS}/for_rails",
            "activesupport/test/cache/stores/redis_cache_store_test.rb",
        ),
        ("activesupport", "tools"),
        {"PARALLEL_WORKERS": "1"},
    ),
    "sidekiq": Suite(None, ("ruby", f"-r{ADAPTERS}/for_minitest", "sidekiq/checks.rb")),
    "bullmq": Suite(None, ("node", "bullmq/checks.mjs")),
    "dramatiq": Suite(None, _pytest("check_dramatiq.py")),
    "python-redis-lock": Suite(None, _pytest("check_redis_lock.py")),
    "requests-cache": Suite(None, _pytest("check_requests_cache.py")),
}
