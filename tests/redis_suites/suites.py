"""Which tests of other projects run, and how.

An adapter inside the suite's process reads the plan in `SUITE_PLAN` and writes one line of JSON for each test.
"""

import json
import os
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from tests.redis_suites.packages import BUILD, PYTHON, DebianSource, Sdist, unpacked
from tests.redis_suites.verdicts import Result

ADAPTERS = Path(__file__).with_name("adapters")
SUITE_SECONDS_MAX = 3600


@dataclass(frozen=True)
class Suite:
    """The tests of one other project: their source package, and the command that runs them."""

    package: Sdist | DebianSource
    command: tuple[str, ...]
    members: tuple[str, ...] = ("tests",)
    """The paths of the package that are unpacked."""
    environment: dict[str, str] = field(default_factory=dict)
    listener: str = "redis"
    """The port that the tests connect to: "redis" or "redis_cluster"."""

    def run(self, name: str, port: int, left_out: dict[str, str], only: list[str]) -> list[Result]:
        """Runs the tests named in `only`, or all. `left_out` maps patterns of names to reasons."""
        directory = unpacked(self.package, self.members)
        plan, results, log = (BUILD / f"{name}.{ending}" for ending in ("json", "jsonl", "log"))
        plan.write_text(json.dumps({"port": port, "left_out": left_out, "only": only, "results": str(results)}))
        results.write_text("")
        with log.open("a" if only else "w") as output:
            subprocess.run(
                self.command,
                cwd=directory,
                env=os.environ | self.environment | {"SUITE_PLAN": str(plan), "PYTHONPATH": str(ADAPTERS)},
                stdout=output,
                stderr=subprocess.STDOUT,
                timeout=SUITE_SECONDS_MAX,
                check=False,
            )
        lines = [json.loads(line) for line in results.read_text().splitlines()]
        # The adapter's last line is the number of tests that there are.
        if len(lines) < 2 or lines.pop() != len(lines):
            raise SystemExit(f"{name} did not run to its end: see {log}")
        return [Result(**line) for line in lines]


def _pytest(*arguments: str) -> tuple[str, ...]:
    settings = ("-c", str(ADAPTERS / "pytest.ini"), "--rootdir=.", "--confcutdir=.")
    return (str(PYTHON), "-m", "pytest", *settings, *arguments)


def _redis_py(folder: str, files: str, *options: str, listener: str = "redis") -> Suite:
    paths = [f"{folder}/test_{name}.py" for name in files.split()]
    others = "onlycluster" if listener == "redis" else "onlynoncluster"
    modules = "--redis-mod-url=redis://localhost:6379"
    return Suite(Sdist("redis"), _pytest(*paths, "-m", f"not {others}", modules, *options), listener=listener)


SUITES = {
    "redis-py": _redis_py("tests", "commands encoding lock pipeline pubsub scripting"),
    # Each of these tests exists twice: with a pool, and with a single connection.
    "redis-py-asyncio": _redis_py(
        "tests/test_asyncio", "commands encoding lock pipeline scripting", "--protocol=2", "-k", "not [single"
    ),
    "redis-py-cluster": _redis_py(
        "tests", "commands lock scripting", "--redis-cluster-nodes=3", listener="redis_cluster"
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
}
