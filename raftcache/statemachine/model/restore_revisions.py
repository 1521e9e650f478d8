"""The revision at which a restored cluster starts: above any that the old cluster can have reached.

The old cluster kept running after its backup, and nobody knows how far it got. Clients still hold its revisions,
fencing tokens, lease ids and session ids. A fixed distance is not enough, because a backup may be restored twice. So
the first revision is derived from the wall clock, at a rate that no shard can sustain.
"""

from typing import Final

from raftcache.errors import PreconditionFailed
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.slots import SLOT_COUNT

REVISIONS_PER_MS: Final = 250
"""A restored cluster takes its first revision from the wall clock, at this many revisions per millisecond. At this
rate, revisions run out in the 2090s.
"""
COUNTED_FROM_MS: Final = 1_767_225_600_000
"""The wall-clock time from which restore revisions are counted: 2026-01-01, before the first release."""
RESTORED_MIN: Final = 1 << 44
RESTORED_MAX: Final = INTEGER_MAX // SLOT_COUNT - RESTORED_MIN
"""The highest revision at which a restore may start, because a lease id packs a revision and a slot into 63 bits."""
LOADING_REVISIONS: Final = 1 << 24
"""The number of revisions reserved for the restore itself, which takes one for each batch of keys."""


def first_revision(*, saved: int, saved_ms: int, now_ms: int) -> int:
    """Returns the revision at which a restored cluster starts.

    `saved` is the backup's highest revision. `saved_ms` and `now_ms` are the wall-clock times of backup and restore.

    Raises: `PreconditionFailed` if the clock is so far ahead that no revisions would be left.
    """
    by_clock = RESTORED_MIN + REVISIONS_PER_MS * max(0, now_ms - COUNTED_FROM_MS)
    by_backup = saved + LOADING_REVISIONS + REVISIONS_PER_MS * max(0, now_ms - saved_ms)
    if max(by_clock, by_backup) > RESTORED_MAX:
        raise PreconditionFailed(
            f"this node's clock ({now_ms} ms since 1970) is too far ahead to derive revisions from it: correct the "
            "clock"
        )
    return max(by_clock, by_backup)


def session_number_min(revision: int) -> int:
    """Returns the lowest session number that a shard may give out at `revision`. This keeps a restored shard from
    reusing the old cluster's session numbers.

    The result is a quarter of the revision, or 0 in a cluster that was never restored. It has at most 47 bits.

    A restore takes its first revision from the wall clock, at 250 revisions or 62 session numbers per millisecond. So
    the result exceeds all old numbers, unless the old shard opened more than 62 sessions per millisecond.
    """
    return revision >> 2 if revision >= RESTORED_MIN else 0
