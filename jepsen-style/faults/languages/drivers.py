"""A driver is a small program that makes calls with one client library. It never retries, and keeps no history.

Its last argument is the nodes' addresses, separated by commas. It reads one JSON request from each line of its input, runs
the requests concurrently, and prints a line for each: the request's `id`, and either `result` or `error`, `reason` and
`definite`. Values are strings. A plain stub knows only the first three requests.

    op              other fields              result
    increment       key                       the new number
    read            key                       the value, or null
    write           key, value                null
    write_pair      key, value                the revision of a transaction that puts key + "a" and key + "b"
    watch           key                       null, once that prefix is watched. A line {"event": [key, revision, value]}
                                              follows for each event. If the watch fails, the driver exits.
    lock            lock, ttl_ms              the fencing token, once the lock is held
    unlock          token                     null
    guarded_read    key, lock, token          the value, or null
    guarded_write   key, value, lock, token   the revision
"""

import asyncio
import contextlib
import itertools
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from faults.history import Json
from faults.languages.programs import Program
from faults.system.processes import PROJECT_ROOT

RESPONSE_SECONDS = 90.0
"""A driver that takes longer has ignored its deadline of 30 s."""


class Driver:
    """A running driver."""

    def __init__(self, program: Program, requests: asyncio.StreamWriter) -> None:
        self.program = program
        self.events: list[tuple[str, int, str]] = []
        """The key, revision and value of each event of its watch."""
        self._requests = requests
        self._ids = itertools.count(1)
        self._pending: dict[int, asyncio.Future[dict[str, Any]]] = {}

    async def call(self, op: str, **fields: Json) -> dict[str, Any]:
        """Sends a request, and returns the response. Raises: `TimeoutError`."""
        number = next(self._ids)
        response = self._pending[number] = asyncio.Future[dict[str, Any]]()
        if not self._requests.is_closing():  # Otherwise `receive` is about to say why.
            self._requests.write(json.dumps({"id": number, "op": op, **fields}).encode() + b"\n")
        await asyncio.wait([response], timeout=RESPONSE_SECONDS)
        if not response.done():
            raise TimeoutError(f"{self.program.name} did not finish {op} in {RESPONSE_SECONDS:.0f} s")
        return response.result()

    async def receive(self, output: asyncio.StreamReader, log: Path) -> None:
        """Dispatches the driver's output. Raises: `RuntimeError` when the driver exits."""
        async for line in output:
            message = json.loads(line)
            if "event" in message:
                self.events.append(tuple(message["event"]))
            else:
                self._pending.pop(message["id"]).set_result(message)
        raise RuntimeError(f"the driver {self.program.name} has exited: see {log}")


@contextlib.asynccontextmanager
async def running(program: Program, command: list[str], folder: Path) -> AsyncIterator[Driver]:
    """Runs a driver, with its log in `folder`. Raises: `OSError` if its program is missing."""
    log = folder / f"{program.name}.log"
    with log.open("wb") as errors:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=errors,
            env=os.environ | {"PYTHONPATH": str(PROJECT_ROOT)},
        )
    assert process.stdin is not None
    assert process.stdout is not None
    driver = Driver(program, process.stdin)
    try:
        async with asyncio.TaskGroup() as tasks:
            receiver = tasks.create_task(driver.receive(process.stdout, log), name=program.name)
            yield driver
            receiver.cancel()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        process.stdin.close()
        await process.wait()
