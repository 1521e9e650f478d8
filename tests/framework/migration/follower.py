"""`raftcache import --follow` or `export --follow` as a process, and a comparison of two servers that shares no code with it."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from redis import Redis

from tests.framework.gateway.redis_data import connect
from tests.framework.processes.cluster import wait_until

WAIT_SECONDS = 900


class RunningFollower:
    """A follower's process. `lines` has what it has printed so far."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.lines: list[str] = []
        self.reader = threading.Thread(target=lambda: self.lines.extend(process.stdout or ()))
        self.reader.start()

    @property
    def output(self) -> str:
        return "".join(self.lines)

    def wait_for(self, text: str, *, since: int = 0) -> None:
        """Waits until a line from the number `since` on contains `text`. It fails if the process ends first."""

        def is_printed() -> bool:
            is_running = self.reader.is_alive()
            is_found = any(text in line for line in self.lines[since:])
            assert is_found or is_running, f"the follower has ended without saying {text!r}:\n{self.output}"
            return is_found

        wait_until(is_printed, f"the follower to say {text!r}", WAIT_SECONDS)

    def wait_in_sync(self) -> None:
        self.wait_for("in sync", since=len(self.lines))

    def wait(self) -> int:
        """Waits until the process has ended, and returns its exit code."""
        code = self.process.wait(WAIT_SECONDS)
        self.reader.join()
        return code

    def interrupt(self) -> int:
        """Presses Ctrl-C, and returns the exit code."""
        self.process.send_signal(signal.SIGINT)
        return self.wait()

    def finish(self) -> None:
        """Presses Ctrl-C, and asserts that the exit code is 0."""
        assert 0 == self.interrupt(), self.output


@contextmanager
def following(
    url: str, endpoints: str, *options: str, command: str = "import", patches: Sequence[str] = (), **variables: str
) -> Iterator[RunningFollower]:
    """Starts a follower, and aborts it at the end. `patches` are statements that run in its process first, such as
    `deadlines.HOLD_MS = 0`. `variables` are added to its environment.
    """
    program = [
        "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)",  # A background job ignores it.
        "signal.signal(signal.SIGUSR2, signal.default_int_handler)",
        "from raftcache.migration.follow import progress, seal, switchover",
        "from raftcache.migration.follow.inbound import batches, deadlines, follower, replication",
        "from raftcache.migration.follow.outbound import feed, follower as outbound",
        *patches,
        "from raftcache.cli import main; main()",
    ]
    words = [sys.executable, "-c", "\n".join(program), command, url, "--follow", "--endpoints", endpoints, *options]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(words, env=os.environ | variables, text=True, **pipes) as process:
        follower = RunningFollower(process)
        try:
            yield follower
        finally:
            # A killed follower would leave its seal to the next test.
            process.send_signal(signal.SIGCONT)
            if follower.reader.is_alive():
                process.send_signal(signal.SIGUSR2)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(20)
            process.kill()
            follower.reader.join()


def assert_same_data(expected_port: int, found_port: int, databases: Iterable[int] = (0,)) -> int:
    """Asserts that two servers have the same keys, values and libraries, with deadlines that differ by at most a second.
    Returns the number of keys. No key may be about to expire.
    """
    count = 0
    for database in databases:
        with connect(expected_port, database) as expected, connect(found_port, database) as found:
            keys = sorted(expected.execute_command("KEYS", "*"))
            assert keys == sorted(found.execute_command("KEYS", "*")), f"database {database}"
            count += len(keys)
            for at in range(0, len(keys), 1000):
                page = keys[at : at + 1000]
                for key, theirs, ours in zip(page, _read(expected, page), _read(found, page), strict=True):
                    assert theirs[0] == ours[0], f"{key!r} in database {database}: {theirs[0]} != {ours[0]}"
                    assert theirs[1] == ours[1] or all(
                        abs(one - other) <= 1000 for one, other in zip(theirs[1], ours[1], strict=True)
                    ), f"the deadlines of {key!r} in database {database}: {theirs[1]} != {ours[1]}"
            assert _libraries(expected) == _libraries(found)
    return count


_READS = {
    b"string": ("GET",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    b"hash": ("HGETALL",),
    b"stream": ("XRANGE", "-", "+"),
}


def run_all(client: Redis, commands: Iterable[Sequence[object]]) -> list[Any]:
    """Runs commands as one pipeline, and returns their replies."""
    with client.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        return pipeline.execute()


def _read(client: Redis, keys: list[bytes]) -> Iterator[tuple[object, list[int]]]:
    """Yields the type and the value of each key, and its deadline followed by those of its fields."""
    types, deadlines = (run_all(client, [(name, key) for key in keys]) for name in ("TYPE", "PEXPIRETIME"))
    values = run_all(client, [(_READS[kind][0], key, *_READS[kind][1:]) for key, kind in zip(keys, types, strict=True)])
    for key, kind, value, at_ms in zip(keys, types, values, deadlines, strict=True):
        times = [at_ms]
        if kind == b"string" and value.startswith(b"HYLL"):
            value = client.execute_command("PFCOUNT", key)
        elif kind == b"set":
            value = set(value)
        elif kind == b"zset":
            value = value[::2], list(map(float, value[1::2]))
        elif kind == b"hash":
            value = dict(zip(value[::2], value[1::2], strict=True))
            times += client.execute_command("HPEXPIRETIME", key, "FIELDS", len(value), *sorted(value))
        elif kind == b"stream":
            value = value, _stream_state(client, key)
        yield (kind, value), times


def _by_name(words: list[Any]) -> dict[bytes, Any]:
    return dict(zip(words[::2], words[1::2], strict=True))


def _stream_state(client: Redis, key: bytes) -> object:
    """Returns what a replica of Redis knows exactly: not the idle times, the idle consumers, or how many entries a group has read."""
    info = _by_name(client.execute_command("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    groups = [
        (
            group[b"name"],
            group[b"last-delivered-id"],
            [(entry_id, consumer, deliveries) for entry_id, consumer, _, deliveries in group[b"pending"]],
        )
        for group in map(_by_name, info[b"groups"])
    ]
    return info[b"last-generated-id"], info[b"entries-added"], groups


def _libraries(client: Redis) -> list[bytes]:
    return sorted(_by_name(each)[b"library_code"] for each in client.execute_command("FUNCTION", "LIST", "WITHCODE"))
