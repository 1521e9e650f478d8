"""Majority arithmetic: which index a quorum has acknowledged, and whether a quorum has voted.

Rules of this file:
- The functions are pure, and know nothing of the Raft core.
- A joint configuration (thesis §4.3) needs a majority of both its incoming and its outgoing voters. An empty set of
  voters agrees to everything, so a simple configuration is a joint one without outgoing voters.
- For that reason a configuration without any voters must never be passed in. A replica with one neither campaigns nor
  leads.

The tests compare it with a naive implementation that counts, for each index, how many voters have reached it.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum

from raftcache.model.ids import ReplicaId

UNBOUNDED = (1 << 63) - 1
"""The index that an empty set of voters counts as having acknowledged. It exceeds any index or read position."""


class VoteResult(IntEnum):
    """The state of an election: still pending, won or lost."""

    PENDING = 0
    WON = 1
    LOST = 2


def majority_of(count: int) -> int:
    """Returns the size of a majority of `count` voters."""
    return count // 2 + 1


def majority_index(acknowledged: Sequence[int]) -> int:
    """Returns the largest index that a majority has reached, given the index of each voter in any order (Raft §5.3).
    Without voters it is `UNBOUNDED`.
    """
    count = len(acknowledged)
    if count == 0:
        return UNBOUNDED
    if count == 1:
        return acknowledged[0]
    if count == 3:
        a, b, c = acknowledged[0], acknowledged[1], acknowledged[2]
        return max(min(a, b), min(max(a, b), c))
    return sorted(acknowledged)[count - majority_of(count)]


def joint_index(incoming: Sequence[int], outgoing: Sequence[int]) -> int:
    """Returns the largest index that a majority of each set of voters has reached (thesis §4.3)."""
    index = majority_index(incoming)
    return min(index, majority_index(outgoing)) if outgoing else index


def majority_vote(voters: Sequence[ReplicaId], votes: Mapping[ReplicaId, bool]) -> VoteResult:
    """Returns WON if a majority has granted its vote, and LOST if the refusals make that impossible (Raft §5.2)."""
    if not voters:
        return VoteResult.WON
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is True:
            granted += 1
        elif vote is False:
            refused += 1
    needed = majority_of(len(voters))
    if granted >= needed:
        return VoteResult.WON
    if len(voters) - refused < needed:
        return VoteResult.LOST
    return VoteResult.PENDING


def joint_vote(
    incoming: Sequence[ReplicaId], outgoing: Sequence[ReplicaId], votes: Mapping[ReplicaId, bool]
) -> VoteResult:
    """Returns WON if the election is won in both sets of voters, and LOST if it is lost in either (thesis §4.3)."""
    one = majority_vote(incoming, votes)
    other = majority_vote(outgoing, votes)
    if one == other:
        return one
    if VoteResult.LOST in (one, other):
        return VoteResult.LOST
    return VoteResult.PENDING
