"""What every workload has in common: keys that rotate, sessions that survive lost replies, final reads."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from random import Random

from faults.checkers import Verdict
from faults.clients import Client, Outcome, Stamp
from faults.context import NemesisContext
from faults.history import Op
from raftcache.v1 import kv_pb2

FINAL_SECONDS = 60.0
"""How long one final read may take, with retries, on the healed cluster."""
ATTEMPTS_MAX = 12
"""The most attempts of one write in a session. They cover half a minute of lost responses."""
PAUSE_SECONDS = 0.15
"""The pause after a failed operation. An election takes about a second, and faster retries would show nothing new."""


class Workload(ABC):
    """The base class of workloads, which define what clients do and how the history is checked. Each run has one
    instance.
    """

    ops_per_key = 200
    """How often a key is used before a new one replaces it. This keeps the search over one key's history short."""
    keys_at_once = 4
    shards_min = 1
    has_collections = False
    """Whether the workload stores Redis collections, whose pages are then checked at the end."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.keys: list[str] = []
        """All keys that were ever used."""
        self._active: list[str] = []
        self._uses: dict[str, int] = {}
        self._values = 0

    @abstractmethod
    async def step(self, client: Client) -> None:
        """Performs the next action of one client. The runner calls it in a loop."""

    @abstractmethod
    async def read(self, client: Client, key: str) -> Outcome:
        """Reads the whole object at a key linearizably, and records the operation."""

    @abstractmethod
    def check(self, history: Sequence[Op]) -> list[Verdict]:
        """Returns the verdicts of all checkers that apply to this workload."""

    def has_enough(self, history: Sequence[Op]) -> bool:
        """Returns whether `history` has enough operations to be judged. If not, the clients and the faults go on."""
        return True

    def count(self, history: Sequence[Op]) -> Mapping[str, int]:
        """Returns the figures that this workload measures, by name. The report and the summary show them."""
        return {}

    async def prepare(self, client: Client) -> None:
        """Sets up the workload's data before the first fault."""
        return

    def outlasting(self, new_client: Callable[[str], Client]) -> AbstractAsyncContextManager[None]:
        """Returns a context manager that runs further clients, from before the first fault until after `finish`."""
        return nullcontext()

    def background(self, context: NemesisContext) -> AbstractAsyncContextManager[None]:
        """Returns a context manager that runs the workload's own processes and tasks for as long as the clients work."""
        return nullcontext()

    async def finish(self, client: Client) -> None:
        """Reads every object. Raises: `TimeoutError` where one cannot be read."""
        for key in self.keys:
            await until_answered(partial(self.read, client, key))

    def name(self, number: int) -> str:
        """The name of the n-th key."""
        return f"k{number}"

    def key(self) -> str:
        """Returns a random one of the active keys, and retires it after `ops_per_key` uses."""
        while len(self._active) < self.keys_at_once:
            self._active.append(self.name(len(self.keys)))
            self.keys.append(self._active[-1])
        key = self.random.choice(self._active)
        self._uses[key] = self._uses.get(key, 0) + 1
        if self._uses[key] >= self.ops_per_key:
            self._active.remove(key)
        return key

    def fresh(self) -> int:
        """Returns a value that no write has had before."""
        self._values += 1
        return self._values


async def within_session(client: Client, key: str, write: Callable[[Stamp], Awaitable[Outcome]]) -> Outcome | None:
    """Sends one write until it is answered, always under the same stamp, each time through a gateway at random.

    None where there was no session, or none any more; what became of the write is then in the history.
    """
    sessions: dict[str, Stamp] = client.memory.setdefault("sessions", {})
    stamp = sessions.get(key)
    if stamp is None:
        response = await client.call("OpenSession", kv_pb2.OpenSessionRequest(key=key.encode()))
        if response is None:
            await asyncio.sleep(PAUSE_SECONDS)
            return None
        stamp = Stamp(response.session, 1, response.header.shard)
    for _ in range(ATTEMPTS_MAX):
        outcome = await write(stamp)
        if outcome.ok:
            sessions[key] = Stamp(stamp.session, stamp.seq + 1, stamp.shard)
            return outcome
        if outcome.reason in ("SESSION_EXPIRED", "SESSION_WINDOW", "WRONG_SHARD"):
            break
        await asyncio.sleep(PAUSE_SECONDS)
    # Never reuse the number of a write whose outcome is unknown for another one.
    sessions.pop(key, None)
    return None


async def until_answered(attempt: Callable[[], Awaitable[Outcome]]) -> Outcome:
    """Retries `attempt` until it gets a response. The cluster should be healthy. Raises: `TimeoutError`."""
    async with asyncio.timeout(FINAL_SECONDS):
        while True:
            outcome = await attempt()
            if outcome.response is not None:
                return outcome
            await asyncio.sleep(PAUSE_SECONDS)


async def pause_unless(outcome: Outcome) -> None:
    """Sleeps for `PAUSE_SECONDS` unless the operation succeeded."""
    if not outcome.ok:
        await asyncio.sleep(PAUSE_SECONDS)
