"""Checks an installation of raftcache: `python smoke_test.py compiled`, or `interpreted` for the pure wheel.

It starts three nodes on free loopback ports, checks that they run the expected build, and uses each kind of port. It needs the
extras `server` and `redis`, and no other file of the project, so it also runs in the image.
"""

import argparse
import json
import logging
import os
import subprocess
import sys
import sysconfig
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import redis

import raftcache

log = logging.getLogger("smoke test")

TIMEOUT_SECONDS = 60.0
"""The timeout of each request. It is long, because build machines are busy."""


def main() -> None:
    """Runs the checks. The first one that fails ends the program with a traceback."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", choices=("compiled", "interpreted"))
    expected = parser.parse_args().build
    with running_cluster() as (first, second, third):
        build = json.loads(fetch(f"http://{first['admin']}/version"))["build"]
        assert expected == build, f"the nodes run the {build} build"
        with raftcache.Client(second["client"], timeout=TIMEOUT_SECONDS) as client:
            client.put(b"greeting", b"hello")
            entry = client.get(b"greeting")
            assert entry is not None
            assert b"hello" == entry.value
        # The console and Lua scripts need files of the package that are not Python modules.
        assert b"<html" in fetch(f"http://{first['admin']}/")
        with redis.Redis.from_url(f"redis://{third['redis']}", socket_timeout=TIMEOUT_SECONDS) as connection:
            assert 1 == connection.eval("return redis.call('INCR', KEYS[1])", 1, "visits")
    log.info("the %s build in %s serves gRPC, Redis and the console", build, Path(raftcache.__file__).parent)


@contextmanager
def running_cluster() -> Iterator[list[dict[str, str]]]:
    """Runs three nodes with the installed `raftcache` command, and yields the addresses of each, by the port's name."""
    command = [str(Path(sysconfig.get_path("scripts"), "raftcache")), "dev", "--random-ports", "--redis"]
    with TemporaryDirectory() as directory:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")}
        environment |= {"XDG_STATE_HOME": directory, "TMPDIR": directory}
        # In an empty working directory, the nodes cannot import a clone instead of the installed package.
        with subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                ready = next((line for line in process.stdout if b"raftcache.dev-ready/" in line), None)
                assert ready, "the cluster did not start"
                yield json.loads(ready)["nodes"]
            finally:
                process.terminate()


def fetch(url: str) -> bytes:
    """Returns the body of an HTTP GET of `url`. It ignores the machine's proxy settings."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT_SECONDS) as response:
        return bytes(response.read())


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(name)s: %(message)s", stream=sys.stdout)
    main()
