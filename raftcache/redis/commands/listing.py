"""KEYS, RANDOMKEY, DBSIZE and FLUSHDB as a part of a script or transaction in a pinned database.
They run at the leader, and are atomic with the other commands. On their own, they run in the gateway.

Rules of this file:
- A command first lists stored keys, and then looks at each match through the `SlotView`. So it sees the writes of the
  earlier commands, and each match becomes a condition of the commit. `SlotView.list_keys` adds the condition that no
  other key is created.
- Only the call's `CostMeter` limits a command, which pauses there.
- Replies depend only on the keys that the user may read.
"""

from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.config.settings import KEY_BYTES_CEILING
from raftcache.model.key_range import prefix_end
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import SHARDED_HINT, refusal
from raftcache.redis.runtime.key_rights import UNCHECKED, decode_key_rights
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import Scan
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEY_BYTES_MAX, PAGE_KEYS_MAX

RANDOM_PAGE_KEYS: Final = 16
"""The keys that RANDOMKEY lists at once. It needs more than one only if keys are expired or deleted."""
MATCH_WORK_BYTES: Final = 256
"""The work of matching a key against a plain pattern, beyond the key's own bytes."""


def key_prefix(pattern: GlobPattern) -> bytes:
    """Returns the literal prefix of `pattern`, such as `user:` for `user:*`, cut to the maximum key length."""
    return pattern.prefix[:KEY_BYTES_CEILING]


class KeyMatcher:
    """Finds the keys that match `pattern`, and that the user may read. A key that it returns may have been deleted.

    It keeps no reference to the view, because the cycle would delay the release of the call's memory.
    """

    def __init__(self, view: SlotView, name: str, pattern: GlobPattern) -> None:
        """`name` is the command's name, for error messages. Raises: `InvalidRequest` if the database is sharded."""
        if not is_pinned(view.call.namespace):
            raise refusal(f"ERR raftcache does not allow '{name}' in a script here. {SHARDED_HINT}")
        rights, prefix = view.call.rights, key_prefix(pattern)
        self.pattern = pattern
        self.readable = PrefixSet([b""]) if rights == UNCHECKED else decode_key_rights(rights).readable
        self.ranges = self.readable.intersect(prefix, prefix_end(prefix))[::-1]
        """The readable ranges under the pattern's literal prefix that `next_stored` has yet to finish, in reverse."""
        self._start = b""
        self._created_count = 0

    def next_stored(self, view: SlotView) -> list[bytes]:
        """Returns the matches in the next page of `ranges`."""
        lo, hi = self.ranges[-1]
        page = view.list_keys(
            Scan(lo, hi, PAGE_KEYS_MAX, PAGE_KEY_BYTES_MAX, True, False, view.call.namespace, self._start)
        )
        self._start = page.next_key if page.more else b""
        if not page.more:
            self.ranges.pop()
        return self.matches(view, [entry.key for entry in page.entries])

    def newly_created(self, view: SlotView) -> list[bytes]:
        """Returns the matches among the keys that the batch has created since the last call of this method."""
        keys = view.created_keys(self._created_count)
        self._created_count += len(keys)
        return self.matches(view, keys)

    def matches(self, view: SlotView, keys: list[bytes]) -> list[bytes]:
        found = []
        for key in keys:
            view.meter.count_scan((MATCH_WORK_BYTES + len(key)) * self.pattern.match_cost)
            if self.pattern.matches(key) and self.readable.contains(key):
                found.append(key)
        return found

    def existing(self, view: SlotView) -> list[bytes]:
        """Returns all matches that exist."""
        found: dict[bytes, None] = {}
        while True:
            is_last = not self.ranges
            for key in paced(self.newly_created(view) if is_last else self.next_stored(view)):
                if view.find(key) is not None:
                    found[key] = None
            if is_last:
                return list(found)


def run_keys(view: SlotView, glob: bytes) -> object:
    return KeyMatcher(view, "keys", GlobPattern(glob)).existing(view)


def run_dbsize(view: SlotView) -> object:
    """Runs DBSIZE on `view`, and returns the number of keys that the user may read."""
    matcher = KeyMatcher(view, "dbsize", GlobPattern(b"*"))
    return view.key_count() if matcher.readable.everything else len(matcher.existing(view))


def run_random_key(view: SlotView) -> object:
    """Runs RANDOMKEY on `view`. It returns a key that the commands have created only if there is no other."""
    matcher = KeyMatcher(view, "randomkey", GlobPattern(b"*"))
    for lo, hi in view.random.sample(matcher.ranges, len(matcher.ranges)):
        for start in (view.random_start(lo, hi), b""):
            scan, more = (
                Scan(lo, hi, RANDOM_PAGE_KEYS, keys_only=True, namespace=view.call.namespace, start=start),
                True,
            )
            while more:
                page = view.list_keys(scan)
                for entry in page.entries:
                    if view.find(entry.key) is not None:
                        return entry.key
                more, scan.start = page.more, page.next_key
    created = [key for key in paced(matcher.newly_created(view)) if view.find(key) is not None]
    return view.random.choice(created) if created else None


def delete_all_keys(view: SlotView) -> None:
    """Deletes each key of the database, also those that the user may not read. As in Redis, that causes no events."""
    matcher = KeyMatcher(view, "flushdb", GlobPattern(b"*"))
    matcher.readable, matcher.ranges = PrefixSet([b""]), [(b"", None)]
    for key in paced(matcher.existing(view)):
        view.delete(key, b"")
