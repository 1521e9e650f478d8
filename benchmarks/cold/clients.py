"""Redis clients that check every reply, and go on after an error. valkey-benchmark does neither."""

import asyncio
import contextlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import hiredis
import uvloop

REPLY_SECONDS = 60.0
ERROR_PAUSE_SECONDS = 0.2
RETRY_SECONDS_MAX = 120.0


@dataclass(slots=True)
class Exchange:
    """Commands that are sent as one pipeline."""

    commands: list[tuple[object, ...]]
    check: Callable[[list[object]], list[bytes]] = lambda _: []
    """Gets the replies if none is an error, and returns the keys that have a wrong value."""


@dataclass
class Failures:
    """What clients should not have seen."""

    errors: Counter[str] = field(default_factory=Counter)
    """The number of failed exchanges, by the beginning of the error."""
    wrong_keys: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Clients:
    """Clients that each send one exchange after another."""

    count: int
    next_exchange: Callable[[], Exchange]
    pause_seconds: float = 0.0
    """The mean pause between two exchanges of a client."""


class _Connection:
    """A connection that moves on to the next of its ports when it breaks."""

    def __init__(self, ports: Iterator[int], failures: Failures) -> None:
        self._ports = ports
        self._failures = failures
        self._writer: asyncio.StreamWriter | None = None

    async def perform(self, exchange: Exchange) -> bool:
        """Returns whether the exchange got its replies without an error."""
        try:
            async with asyncio.timeout(REPLY_SECONDS):
                replies = await self._send(exchange.commands)
            error = next((str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)), "")
        except OSError as broken:
            error = type(broken).__name__
            self.close()
        if error:
            self._failures.errors[error[:80]] += 1
            await asyncio.sleep(ERROR_PAUSE_SECONDS)
        else:
            self._failures.wrong_keys += map(bytes.decode, exchange.check(replies))
        return not error

    async def _send(self, commands: list[tuple[object, ...]]) -> list[object]:
        if self._writer is None:
            self._reader, self._writer = await asyncio.open_connection("127.0.0.1", next(self._ports))
            self._parser = hiredis.Reader()
        if self._writer.is_closing():
            raise ConnectionResetError
        self._writer.write(b"".join(map(hiredis.pack_command, commands)))
        replies = []
        while len(replies) < len(commands):
            if not (data := await self._reader.read(1 << 20)):
                raise ConnectionResetError
            self._parser.feed(data)
            while (reply := self._parser.gets()) is not False:
                replies.append(reply)
        return replies

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None


def perform_all(port: int, failures: Failures, exchanges: Iterator[Exchange], *, clients: int = 8) -> None:
    """Sends each exchange until it gets no error. Raises: `TimeoutError`."""

    async def client() -> None:
        with contextlib.closing(_Connection(itertools.repeat(port), failures)) as connection:
            for exchange in exchanges:
                async with asyncio.timeout(RETRY_SECONDS_MAX):
                    while not await connection.perform(exchange):
                        pass

    async def run() -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(clients):
                tasks.create_task(client(), name="client")

    try:
        uvloop.run(run())
    except* TimeoutError:
        raise TimeoutError(f"a command failed for {RETRY_SECONDS_MAX:.0f} s: {dict(failures.errors)}") from None


@contextlib.contextmanager
def load(ports: Sequence[int], failures: Failures, *groups: Clients) -> Iterator[list[list[int]]]:
    """Runs clients, spread over the ports, during the block. Yields for each group the nanoseconds that its successful
    exchanges took.
    """
    latencies_ns: list[list[int]] = [[] for _ in groups]
    in_turn, ended = itertools.cycle(ports), threading.Event()

    async def client(group: Clients, taken_ns: list[int]) -> None:
        with contextlib.closing(_Connection(in_turn, failures)) as connection:
            while not ended.is_set():
                exchange, began_ns = group.next_exchange(), time.monotonic_ns()
                if await connection.perform(exchange):
                    taken_ns.append(time.monotonic_ns() - began_ns)
                if group.pause_seconds:
                    await asyncio.sleep(random.uniform(0, 2 * group.pause_seconds))

    async def run() -> None:
        async with asyncio.TaskGroup() as tasks:
            for group, taken_ns in zip(groups, latencies_ns, strict=True):
                for _ in range(group.count):
                    tasks.create_task(client(group, taken_ns), name="client")

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(uvloop.run, run())
        try:
            yield latencies_ns
        finally:
            ended.set()
            running.result()
