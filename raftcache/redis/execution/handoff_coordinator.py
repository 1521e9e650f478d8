"""Makes a push, and the pop of the blocked client that it wakes, commit together. That is a *handoff*.

The problem
-----------
In Redis, an element that is pushed for a blocked client goes straight to that client. No other command sees it in the
list, or takes it first. Here the blocked client is on another node, and takes the element by an ordinary leader call,
its *attempt*. If the push were committed first, any other command could get in between, and each job of a queue would
cost two commits. A client in XREAD takes nothing, but would likewise miss an entry that the next command removes.

The design
----------
A call that fills a key wakes the key's clients immediately, before anything is committed. The batch then waits for
their attempts, runs them last, and commits everything together. Until then the keys that those clients will change are
*claimed*: another call may push to them, but one that does anything else is stopped with `KeyClaimed`, and runs in a
later batch. The slot stands still during the wait, so that is limited to `HANDOFF_SECONDS`. After it the batch commits
without the attempt, which then runs like any other call.

Rejected alternatives
---------------------
The leader could pop for the client, as Redis does, but would then lose elements when a node dies (see the gateway's
`blocking.blocked_clients`).

An example
----------
A client on node A is blocked in `BRPOP jobs 0`. The leader takes `LPUSH jobs x` and `LLEN jobs` as a batch.

1. LPUSH runs, and fills `jobs`. `on_filled` wakes the client through the `WaiterRegistry`, and claims the key.
2. LLEN meets the claimed key, and is set aside until the batch ends.
3. The batch has no calls left, so `take_woken` makes it wait. Node A sends the attempt, which pops `x` from the batch's view.
4. The batch commits push and pop together, and responds to both. LLEN runs in the next batch, and returns 0.
"""

from functools import partial
from itertools import chain
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.execution.scheduler import BatchScheduler
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.read_write_set import ViewEntry
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.waiters.registry import WaiterRegistry

HANDOFF_SECONDS: Final = 0.1
"""How long a batch waits for the attempts of the clients that it has woken, and for their pages."""
SLOW_DISK_NS: Final[int] = NS_PER_SECOND
"""How long no handoff waits for pages after one has waited in vain."""


class HandoffCoordinator:
    """Wakes blocked clients for the batches of one node, and makes those wait for the clients' attempts."""

    def __init__(self, env: ExecutionEnv, scheduler: BatchScheduler, waiters: WaiterRegistry) -> None:
        self.waiters = waiters
        self._env = env
        self._scheduler = scheduler
        self._slow_disk_until_ns = 0
        """The monotonic time until which no handoff waits for pages."""

    def on_filled(self, batch: CallBatch, view: SlotView) -> None:
        """Wakes the clients that wait for the keys which the call of `view` has filled, and claims those keys for them."""
        keys, view.filled_keys = view.filled_keys, []
        view.batch.filled_keys += keys
        if view.call.waiter and batch.handoff.keys:
            return  # `take_woken` looks at the keys to which a woken client has moved elements.
        for key in self.waiters.waited_keys(batch.handoff, keys):
            self._wake(batch, view.batch, key, view.find(key))
            if key in batch.handoff.keys:
                view.claimed_keys = view.claimed_keys.union([key], batch.handoff.keys[key])

    def take_woken(self, batch: CallBatch, view: BatchView) -> bool:
        """Adds the attempts of woken clients to a batch whose calls have all run, and returns whether there were any.
        If some have not come yet, it sets `batch.handoff.on_attempts` instead.
        """
        handoff = batch.handoff
        while not batch.unfinished:
            # As in Redis, a key serves all the clients that it can before the keys to which they have moved elements.
            for key in dict.fromkeys(chain(handoff.keys, *handoff.keys.values())):
                if not handoff.woken:
                    self._wake(batch, view, key, view.keys.changed.get(key))
            if not handoff.woken:
                return False
            if any(handoff.woken.values()):
                handoff.on_attempts = partial(self._scheduler.make_due, batch)
                self._limit_wait(batch)
                return False
            batch.take_attempts()
        return True

    def maybe_wait_for_pages(self, batch: CallBatch, run: RunningCall, deadline_ns: int) -> bool:
        """Makes the batch wait for the pages that `run` has requested, if that is the attempt of a client which it has
        woken. Returns whether it waits.
        """
        is_handoff = bool(run.call.waiter and batch.handoff.keys) and _may_hand_off(batch)
        if not is_handoff or self._env.clock.monotonic_ns() < self._slow_disk_until_ns:
            return False
        batch.handoff.on_pages = partial(self._scheduler.make_due, batch)
        self._limit_wait(batch)
        self._env.node.env.prefetcher.wait(batch.handoff.stop_waiting_for_pages, deadline_ns)
        return True

    def _wake(self, batch: CallBatch, view: BatchView, key: bytes, item: ViewEntry | None) -> None:
        if item is not None and item.collection is not None and _may_hand_off(batch):
            # Only a command can be suspended.
            view.reader.call_without_waiting(partial(self.waiters.hand_off, batch.handoff, key, item.collection))

    def _limit_wait(self, batch: CallBatch) -> None:
        """Ends the handoffs of a batch `HANDOFF_SECONDS` after it has first waited for one."""
        if not batch.handoff.has_waited:
            batch.handoff.has_waited = True
            self._env.loop.call_later(HANDOFF_SECONDS, partial(self._stop_waiting, batch))

    def _stop_waiting(self, batch: CallBatch) -> None:
        batch.handoff.is_late = True
        if batch.handoff.on_pages is not None:
            self._slow_disk_until_ns = self._env.clock.monotonic_ns() + SLOW_DISK_NS
        batch.handoff.stop_waiting_for_pages()
        self.waiters.on_late(batch.handoff, has_batch_ended=batch.overlap.has_ended)


def _may_hand_off(batch: CallBatch) -> bool:
    """Returns whether the attempts of blocked clients may join this run of the batch."""
    if not batch.holds_slot or batch.latch is not None or batch.handoff.is_late:
        return False
    calls = batch.finished or batch.unfinished
    return bool(calls) and not calls[0].alone
