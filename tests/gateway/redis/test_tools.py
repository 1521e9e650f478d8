"""The tools that come with Redis, at the port of a real node."""

import re
import shutil
import subprocess
from collections.abc import Iterator

import pytest
import redis

from tests.framework.processes.cluster import running
from tests.framework.processes.ports import free_port

pytestmark = [
    pytest.mark.long,
    pytest.mark.xdist_group("redis_tools"),
    pytest.mark.skipif(
        not shutil.which("redis-benchmark"), reason="NOT CHECKED: `make redis` installs redis-benchmark"
    ),
]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    port = free_port()
    settings = {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    with running(tmp_path_factory.mktemp("node"), nodes=1, shards=1, settings=settings):
        yield port


def output_of(tool: str, port: int, *arguments: str) -> str:
    """Runs a tool, which must succeed without a warning, and returns its output."""
    done = subprocess.run([tool, "-p", str(port), *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert (0, "") == (done.returncode, done.stderr)
    return done.stdout


def test_redis_benchmark_runs_all_its_default_tests(port: int) -> None:
    """The tool exits at the first error reply, and warns if it cannot read the server's configuration."""
    tests = re.findall(r'^"(\w+)', output_of("redis-benchmark", port, "-n", "50", "--csv"), re.MULTILINE)
    assert {"PING_INLINE", "LPUSH", "SPOP", "HSET", "ZPOPMIN", "LRANGE_600", "MSET"} <= set(tests)


def test_redis_cli_finds_the_largest_key_of_each_type(port: int) -> None:
    """`--bigkeys` counts elements, and `--memkeys` reports what MEMORY USAGE returns."""
    with redis.Redis("127.0.0.1", port, db=1, socket_timeout=None) as client:
        for name, size in (("small", 1), ("large", 20)):
            elements = {f"element{number}": number for number in range(size)}
            client.set(f"{name}-string", "x" * size)
            client.hset(f"{name}-hash", mapping=elements)
            client.rpush(f"{name}-list", *elements)
            client.sadd(f"{name}-set", *elements)
            client.zadd(f"{name}-zset", elements)
            for element in elements:
                client.xadd(f"{name}-stream", {element: 1})
        keys = [f"large-{kind}" for kind in ("string", "hash", "list", "set", "zset", "stream")]
        expected = {"--bigkeys": dict.fromkeys(keys, 20), "--memkeys": {key: client.memory_usage(key) for key in keys}}
    for option, sizes in expected.items():
        found = re.findall(
            r"Biggest +\w+ found \W+([\w-]+)\W+ has (\d+)", output_of("redis-cli", port, "-n", "1", option)
        )
        assert sizes == {key: int(size) for key, size in found}
