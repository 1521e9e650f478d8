"""`Handoff`: the blocked clients that one batch has woken. `raftcache.redis.execution.handoff_coordinator` explains why it waits."""

from collections.abc import Callable

from raftcache.model.ids import ShardId

WaiterId = tuple[int, int]
"""Identifies a blocked client by its node and its `KeyWaiter.id`."""


class Handoff:
    """The woken clients of one batch. The batch waits first for their attempts, and then for the pages that those need."""

    def __init__(self, shard: ShardId, namespace: int) -> None:
        self.shard = shard
        self.namespace = namespace
        self.woken: dict[WaiterId, bool] = {}
        """The clients that are not served yet, oldest first, each with whether its attempt is still awaited."""
        self.woken_count = 0
        """The number of clients that the batch has ever woken."""
        self.keys: dict[bytes, list[bytes]] = {}
        """The keys for which the batch has ever woken a client, each with the keys to which those clients move elements."""
        self.on_attempts: Callable[[], None] | None = None
        """Continues the batch while it waits for attempts, and is otherwise None."""
        self.on_pages: Callable[[], None] | None = None
        """Continues the batch while it waits for pages, and is otherwise None."""
        self.has_waited = False
        self.is_late = False
        """Whether the time for which the batch may wait is over."""

    def add(self, waiter: WaiterId, key: bytes, destinations: list[bytes], *, is_awaited: bool) -> None:
        """Notes that a client has been woken for `key`. Unless `is_awaited`, the batch does not wait for its attempt."""
        self.woken[waiter] = is_awaited
        self.woken_count += 1
        self.keys.setdefault(key, []).extend(destinations)

    def stop_waiting_for(self, waiter: WaiterId) -> None:
        """Notes that the attempt of a woken client is in the queue, or will not come. Continues the batch if it now
        awaits no other attempt.
        """
        if waiter in self.woken:
            self.woken[waiter] = False
            resume = self.on_attempts
            if resume is not None and not any(self.woken.values()):
                self.on_attempts = None
                resume()

    def stop_waiting_for_pages(self) -> None:
        """Continues the batch if it waits for pages."""
        resume, self.on_pages = self.on_pages, None
        if resume is not None:
            resume()
