"""Limits the pub/sub requests in flight to one node, so that no user fills the link that all RPCs share."""

from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.flow_control.shares import Resource

USER_BYTES_DIVISOR: Final = 256
"""A user waits once it has this fraction of the memory for requests in flight, by default 1 MiB. More would delay the
requests of other users, which queue behind these bytes.
"""


class SendWindow:
    """The requests in flight to one node, and those that wait. A user's requests keep their order; users take turns."""

    def __init__(self, requests_max: int, in_flight_bytes_max: int) -> None:
        self._requests_max = requests_max
        self._user_bytes_max = in_flight_bytes_max // USER_BYTES_DIVISOR
        self._requests: Resource = Resource()
        self._bytes_by_user: dict[int, int] = {}
        self._waiting: dict[int, deque[tuple[int, Callable[[], None]]]] = {}
        """The sizes and callbacks of each user's waiting requests. The first user has the next turn."""
        self._is_starting = False

    def add(self, user: int, size: int, send: Callable[[], None]) -> None:
        """Calls `send` once there is room for a request of `size` bytes. It then counts until `release` is called."""
        self._waiting.setdefault(user, deque()).append((size, send))
        self._start_waiting()

    def release(self, user: int, size: int) -> None:
        """Ends a request. Its `send` may call this."""
        self._count(user, -1, -size)
        self._start_waiting()

    def _count(self, user: int, requests: int, size: int) -> None:
        self._requests.share_of(user).add(requests)
        self._bytes_by_user[user] = self._bytes_by_user.get(user, 0) + size

    def _next_user(self) -> int | None:
        """Returns the first waiting user who has room."""
        for user in self._waiting:
            has_bytes = self._bytes_by_user.get(user, 0) <= self._user_bytes_max
            if has_bytes and self._requests.share_of(user).allows(1, self._requests_max):
                return user
        return None

    def _start_waiting(self) -> None:
        if self._is_starting:
            return
        self._is_starting = True
        try:
            while (user := self._next_user()) is not None:
                queue = self._waiting.pop(user)
                size, send = queue.popleft()
                if queue:
                    self._waiting[user] = queue
                self._count(user, 1, size)
                send()
        finally:
            self._is_starting = False
