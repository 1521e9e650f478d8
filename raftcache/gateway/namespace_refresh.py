"""Asks the catalog before a client is told that its namespace does not exist.

A node looks names up in its own list of namespaces, which may be outdated, for example after a partition. If a name
leads to an outdated number, the shard rejects the request. A missing name reaches no shard, so the gateway must check
it: `NamespaceNotFound` is final, and no client retries it.

Only a read of the catalog that began after a request had arrived proves that the name is missing. Waiting requests share
one read, so a client with a misspelled name cannot flood the catalog.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.catalog.namespaces import NamespaceList
from raftcache.errors import NamespaceNotFound, Overloaded, RaftCacheError, Unavailable

WAITING_MAX: Final = 4096
"""The most requests that wait for the next read. It keeps the turn that responds to all of them short."""

OnRefreshed = Callable[[NamespaceList | RaftCacheError], None]


class NamespaceRefresher:
    """Brings this node's list of namespaces up to date for requests that name a missing one."""

    def __init__(self, read: Callable[[OnRefreshed], None]) -> None:
        """`read` reads the list linearizably, and updates this node's copy."""
        self._read = read
        self._waiting: list[OnRefreshed] = []
        self._is_reading = False

    def refresh(self, done: OnRefreshed) -> None:
        """Calls `done` with the current list, or with a definite, retryable error. It may do so before it returns."""
        if len(self._waiting) >= WAITING_MAX:
            done(Overloaded("too many requests refer to a namespace that this node does not know; nothing was done"))
            return
        self._waiting.append(done)
        self._maybe_read()

    def confirm(self, error: RaftCacheError, done: Callable[[RaftCacheError], None]) -> None:
        """Passes `error` on to `done`. If it reports a missing name and the catalog does not confirm that, `done` gets a
        retryable error instead.
        """
        name = error.metadata.get("namespace", "")
        if isinstance(error, NamespaceNotFound) and name:
            self.refresh(lambda outcome: done(_checked_error(error, name, outcome)))
        else:
            done(error)

    def _maybe_read(self) -> None:
        if self._waiting and not self._is_reading:
            waiting, self._waiting, self._is_reading = self._waiting, [], True
            try:
                self._read(partial(self._on_read, waiting))
            except RaftCacheError as error:
                self._on_read(waiting, error)

    def _on_read(self, waiting: list[OnRefreshed], outcome: NamespaceList | RaftCacheError) -> None:
        self._is_reading = False
        self._maybe_read()
        if isinstance(outcome, RaftCacheError):
            outcome = Unavailable(
                "this node does not know the namespace, and cannot look it up in the catalog (shard 0): "
                f"{outcome.message}"
            )
        for done in waiting:
            done(outcome)


def _checked_error(error: RaftCacheError, name: str, outcome: NamespaceList | RaftCacheError) -> RaftCacheError:
    if isinstance(outcome, RaftCacheError):
        return outcome
    if name in outcome.by_name:
        return Unavailable(f"this node has only just learned of the namespace {name!r}; nothing was done: try again")
    return error
