"""What the clients do. Each has a counter of its own; they share the registers, the watched keys and the lock.

A worker is a task that makes one call at a time. The harness takes the times of the history, so drivers need no common clock.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from random import Random

from faults.history import Json, Op
from faults.languages.drivers import RESPONSE_SECONDS, Driver
from faults.system.processes import became_true

COUNTER, REGISTER, WATCHED, LOCK, GUARDED = "counter/", "register/", "{watched}", "lock", "lock/count"
COUNTER_WORKERS = 8
LOCK_TTL_MS = 15_000
"""The clients' default."""
OPS_PER_REGISTER = 200
PAUSE_SECONDS = 0.05
FAULT_SECONDS = 6.0
"""The usual duration of a fault with its healing. It only sets the pace of the increments."""
STEPS_MIN = 3
"""The steps that each worker must finish during a fault. A client's workers then make enough calls to meet every node."""


class Load:
    """The workers of all drivers, and the history of their calls."""

    def __init__(
        self, drivers: Sequence[Driver], history: list[Op], random: Random, *, increments: int, faults: int
    ) -> None:
        self.faults_healed = 0
        """The runner counts them. The increments are paced to last until all `faults` are healed."""
        self._faults = faults
        self._started = time.monotonic()
        self._drivers = drivers
        self._libraries = [each for each in drivers if each.program.kind == "library"]
        self._history = history
        self._random = random
        self._increments_left = dict.fromkeys(drivers, increments)
        self._steps: dict[str, int] = {}
        """How many steps each worker has finished, by its name."""
        self._clients = itertools.count()
        self._values = itertools.count()
        self._watches: dict[Driver, Op] = {}
        self._watched_revision = 0
        self._last_tokens: dict[Driver, Json] = {}

    async def start(self, tasks: asyncio.TaskGroup) -> None:
        """Opens the watches, and then starts the workers."""
        for driver in self._libraries:
            self._watches[driver] = await self._call(driver, "watch", WATCHED)
        for driver in self._drivers:
            steps = [self._increment] * COUNTER_WORKERS + [self._use_register] * 2
            steps += [self._write_pair, self._count_under_lock] if driver in self._libraries else []
            for number, step in enumerate(steps):
                name = f"{driver.program.name}{step.__name__}_{number}"
                self._steps[name] = 0
                tasks.create_task(self._work(name, driver, step), name=name)

    async def wait_for_progress(self) -> None:
        """Waits until every worker has made progress, and every watch has seen it. Raises: `TimeoutError`."""
        before = dict(self._steps)

        def stuck() -> list[str]:
            return [name for name, count in self._steps.items() if count < before[name] + STEPS_MIN]

        if not await became_true(lambda: not stuck(), RESPONSE_SECONDS):
            raise TimeoutError(f"these workers make no progress: {', '.join(stuck())}")
        await self._wait_for_watches()

    async def finish(self) -> None:
        """Reads the counters, and records what the watches have seen. The workers must have ended."""
        for driver in self._drivers:
            await self._call(driver, "read", COUNTER + driver.program.name)
        await self._wait_for_watches()
        for driver, opened in self._watches.items():
            self._history[self._history.index(opened)] = with_events(opened, driver.events)

    async def _wait_for_watches(self) -> None:
        revision = self._watched_revision

        def behind() -> list[str]:
            # The last but one event has the revision only if both halves have come.
            return [
                each.program.name for each in self._libraries if len(each.events) < 2 or each.events[-2][1] < revision
            ]

        if not await became_true(lambda: not behind(), RESPONSE_SECONDS):
            raise TimeoutError(f"these watches do not reach revision {revision}: {', '.join(behind())}")

    async def _work(self, name: str, driver: Driver, step: Callable[[Driver], Awaitable[float]]) -> None:
        """Repeats a step, which returns the mean pause after it, until the driver has sent all its increments."""
        while self._increments_left[driver]:
            seconds = await step(driver)
            self._steps[name] += 1
            await asyncio.sleep(self._random.uniform(0, 2 * seconds))

    async def _increment(self, driver: Driver) -> float:
        self._increments_left[driver] -= 1
        await self._call(driver, "increment", COUNTER + driver.program.name, 1)
        # The pauses grow if the faults take longer, so that increments are left for the last one on a slow machine too.
        fault_seconds = max(FAULT_SECONDS, (time.monotonic() - self._started) / (self.faults_healed + 1))
        faults_left = self._faults - self.faults_healed
        seconds_left = (faults_left + 2) * fault_seconds if faults_left else 0
        return seconds_left * COUNTER_WORKERS / (self._increments_left[driver] + COUNTER_WORKERS)

    async def _use_register(self, driver: Driver) -> float:
        value = next(self._values)
        key = f"{REGISTER}{value // OPS_PER_REGISTER}"
        # A control's repeated writes would spoil the registers for the others.
        if driver.program.kind == "control" or self._random.random() < 0.5:
            await self._call(driver, "read", key)
        else:
            await self._call(driver, "write", key, value, value=str(value))
        return PAUSE_SECONDS

    async def _write_pair(self, driver: Driver) -> float:
        value = next(self._values)
        written = await self._call(driver, "write_pair", WATCHED, value, value=str(value))
        self._watched_revision = max(self._watched_revision, written.revision or 0)
        return PAUSE_SECONDS

    async def _count_under_lock(self, driver: Driver) -> float:
        """Adds 1 to a number under the lock, and then tries to write it with the driver's previous token."""
        held = await self._call(driver, "lock", LOCK, {"ttl_ms": LOCK_TTL_MS}, lock=LOCK, ttl_ms=LOCK_TTL_MS)
        if isinstance(held.result, dict):
            token = held.result["holder"]
            stale, self._last_tokens[driver] = self._last_tokens.get(driver), token
            found = await self._call(driver, "guarded_read", GUARDED, {"token": token}, lock=LOCK, token=token)
            count = int(str(found.result or 0)) + 1
            for each in filter(None, (token, stale) if found.ok else ()):
                argument = {"token": each, "count": count, "stale": each != token}
                await self._call(driver, "guarded_write", GUARDED, argument, value=str(count), lock=LOCK, token=each)
            await self._call(driver, "unlock", LOCK, {"lease": token}, token=token)
        return PAUSE_SECONDS

    async def _call(self, driver: Driver, op: str, key: str, argument: Json = None, **fields: Json) -> Op:
        """Makes a call, and records it as the checkers expect it. The operation's `node` names the driver."""
        start_ns = time.monotonic_ns()
        response = await driver.call(op, key=key, **fields)
        result = None if response.get("result") is None else int(response["result"])
        name = "revoke" if op == "unlock" else op
        done = Op(
            next(self._clients),
            key,
            name,
            argument,
            result,
            start_ns,
            time.monotonic_ns(),
            "ok",
            node=driver.program.name,
        )
        if "error" in response:
            extra = {"reason": response["reason"], "error": response["error"]}
            done = replace(done, status="fail" if response["definite"] else "info", extra=extra)
        elif op == "lock":
            # The checker needs only that claims are numbered in the order in which they hold the lock.
            done = replace(done, result={"lease": result, "holder": result})
        elif op in ("write_pair", "guarded_write"):
            # Clients report no log index. The revisions of one key have the same order.
            done = replace(done, result=None, revision=result, index=result)
        self._history.append(done)
        return done


def with_events(watch: Op, events: Sequence[tuple[str, int, str]]) -> Op:
    """Returns a watch that was opened before the first write, with its events. Clients hide the responses and their
    resumptions, so each run of events with one revision counts as a response.
    """
    responses: list[Json] = [{"position": {WATCHED: 0}, "events": []}]
    for revision, group in itertools.groupby(events, key=lambda event: event[1]):
        halves: list[Json] = [[key[:-1], key[-1], revision, int(value)] for key, _, value in group]
        responses.append({"position": {WATCHED: revision}, "events": halves})
    return replace(watch, argument={WATCHED: 0}, result=responses)
