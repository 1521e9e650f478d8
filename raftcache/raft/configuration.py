"""Membership changes: which configuration follows from which, and how a configuration is encoded in the log.

Rules of this file:
- It has only pure functions over the frozen `Configuration`, and knows no terms, logs or roles.
- A change of at most one voter is *simple* (thesis §4.1: any two majorities overlap). A larger one goes through a
  *joint* configuration (thesis §4.3), with an incoming and an outgoing set of voters. The leader leaves it
  automatically once it is committed.
- Every configuration that this module returns has passed `check`.

`leave_joint(joint)` equals what a sequence of simple changes would have produced. An outgoing voter that is to stay as
a learner waits in `learners_next`, because a replica must not be a voter and a learner at the same time.

Caveat: the node must check that a learner has caught up before it is promoted. This module sees only ids.
"""

import struct
from dataclasses import dataclass

from raftcache.errors import Corruption, PreconditionFailed, UnsupportedVersion
from raftcache.model.ids import ReplicaId
from raftcache.raft.messages import Configuration

_VERSION = 1
_HEADER = struct.Struct("<BHHHH")
"""The header of an encoded configuration: the format version, then the lengths of voters, voters_outgoing, learners and
learners_next. The ids follow, 8 bytes each.
"""

MEMBERS_MAX = 1024
"""The maximum number of members of a Raft group. It is far above any real group (five voters, a few learners), and
bounds what a damaged or hostile record can allocate.
"""


@dataclass(frozen=True, slots=True)
class ConfigurationChange:
    """A requested membership change. A replica id must not appear twice, within or across the fields."""

    add_voters: tuple[ReplicaId, ...] = ()
    """The replicas that become voters: new members, or learners that are promoted."""
    add_learners: tuple[ReplicaId, ...] = ()
    """The replicas that become learners: new members, or voters that are demoted."""
    remove: tuple[ReplicaId, ...] = ()
    """The voters or learners that leave the group."""


def is_joint(configuration: Configuration) -> bool:
    """Returns whether elections and commits need a majority of both the old and the new voters (thesis §4.3)."""
    return bool(configuration.voters_outgoing)


def is_voter(configuration: Configuration, replica: ReplicaId) -> bool:
    """Returns whether `replica` is a voter, which includes the outgoing voters of a joint configuration."""
    return replica in configuration.voters or replica in configuration.voters_outgoing


def voters_of(configuration: Configuration) -> tuple[ReplicaId, ...]:
    """Returns all voters in ascending order, including the outgoing ones of a joint configuration."""
    if not configuration.voters_outgoing:
        return configuration.voters
    return _sorted({*configuration.voters, *configuration.voters_outgoing})


def members_of(configuration: Configuration) -> tuple[ReplicaId, ...]:
    """Returns all voters and learners in ascending order, which are the replicas that a leader replicates to."""
    return _sorted({*configuration.voters, *configuration.voters_outgoing, *configuration.learners})


def check(configuration: Configuration) -> None:
    """Asserts the invariants of a configuration. The empty one, which a new replica starts with, is legal.

    The tuples ascend without duplicates. A learner is not a voter. `learners_next` are outgoing voters that are not
    incoming voters. A group that has members has incoming voters.
    """
    voters, outgoing = configuration.voters, configuration.voters_outgoing
    learners, learners_next = configuration.learners, configuration.learners_next
    for ids in (voters, outgoing, learners, learners_next):
        assert ids == _sorted(set(ids)), f"ids must be ascending without duplicates: {ids}"
        assert all(replica > 0 for replica in ids), f"0 names nobody: {ids}"
    assert not set(learners) & {*voters, *outgoing}, f"both voter and learner: {configuration}"
    assert set(learners_next) <= set(outgoing), f"learners_next must be outgoing voters: {configuration}"
    assert not set(learners_next) & set(voters), f"learners_next must not vote in the incoming half: {configuration}"
    assert voters or not (outgoing or learners), f"members but no voters: {configuration}"


def find_defect(configuration: Configuration) -> str:
    """Returns what is wrong with a configuration from a disk or a peer, or "" if nothing is."""
    voting = len(configuration.voters) + len(configuration.voters_outgoing)
    total = voting + len(configuration.learners) + len(configuration.learners_next)
    if total > 2 * MEMBERS_MAX:
        return f"it has {total} ids"
    try:
        check(configuration)
    except AssertionError as error:
        return str(error)
    return ""


def change_configuration(current: Configuration, change: ConfigurationChange) -> Configuration:
    """Returns the configuration that results from `change`. It is joint if more than one voter changes.

    Raises: `PreconditionFailed` if the change contradicts itself, changes nothing or leaves no voter, or if `current`
    is still joint.
    """
    if is_joint(current):
        raise PreconditionFailed(
            "the group is in a joint configuration; it leaves that automatically once it is committed"
        )
    named = [*change.add_voters, *change.add_learners, *change.remove]
    if len(named) != len(set(named)):
        raise PreconditionFailed(f"a replica is named twice: {sorted(named)}")
    if any(replica <= 0 for replica in named):
        raise PreconditionFailed(f"replica ids start at 1: {sorted(named)}")
    members = {*current.voters, *current.learners}
    if non_members := sorted(set(change.remove) - members):
        raise PreconditionFailed(f"these replicas are not members, and cannot be removed: {non_members}")
    if already := sorted(set(change.add_voters) & set(current.voters)):
        raise PreconditionFailed(f"these replicas are voters already: {already}")
    if already := sorted(set(change.add_learners) & set(current.learners)):
        raise PreconditionFailed(f"these replicas are learners already: {already}")

    voters = ({*current.voters, *change.add_voters} - {*change.remove}) - {*change.add_learners}
    learners = ({*current.learners, *change.add_learners} - {*change.remove}) - {*change.add_voters}
    if not voters:
        raise PreconditionFailed(f"no voter would be left of {list(current.voters)}")
    if voters == set(current.voters) and learners == set(current.learners):
        raise PreconditionFailed("the change changes nothing")
    if len(voters) + len(learners) + len(current.voters) > MEMBERS_MAX:
        raise PreconditionFailed(f"a group has at most {MEMBERS_MAX} members")

    if len(voters ^ set(current.voters)) <= 1:
        # Thesis §4.1: adding or removing a single voter keeps every old majority overlapping every new one.
        after = Configuration(voters=_sorted(voters), learners=_sorted(learners))
    else:
        # Thesis §4.3: more than one, so both halves decide until the joint configuration is left.
        demoted = learners & set(current.voters)
        after = Configuration(
            voters=_sorted(voters),
            voters_outgoing=current.voters,
            learners=_sorted(learners - demoted),
            learners_next=_sorted(demoted),
        )
    check(after)
    return after


def leave_joint(current: Configuration) -> Configuration:
    """Returns the configuration that follows a joint one (thesis §4.3)."""
    assert is_joint(current), f"not joint: {current}"
    after = Configuration(voters=current.voters, learners=_sorted({*current.learners, *current.learners_next}))
    check(after)
    return after


def encode_configuration(configuration: Configuration) -> bytes:
    """Returns the bytes of a configuration, as stored in the log, the state machine and checkpoints."""
    check(configuration)
    parts = (
        configuration.voters,
        configuration.voters_outgoing,
        configuration.learners,
        configuration.learners_next,
    )
    lengths = [len(ids) for ids in parts]
    header = _HEADER.pack(_VERSION, *lengths)
    return header + struct.pack(f"<{sum(lengths)}Q", *(replica for ids in parts for replica in ids))


def decode_configuration(data: bytes) -> Configuration:
    """Returns the configuration that `encode_configuration` encoded as `data`.

    Raises:
        UnsupportedVersion: a newer release wrote it.
        Corruption: `data` is not a valid configuration.
    """
    if data[:1] and data[0] > _VERSION:
        raise UnsupportedVersion(f"a configuration of version {data[0]}; this release reads up to {_VERSION}")
    if len(data) < _HEADER.size or data[0] != _VERSION:
        raise Corruption(f"not a configuration: {data[:16]!r}")
    lengths = _HEADER.unpack_from(data)[1:]
    total = sum(lengths)
    if total > 2 * MEMBERS_MAX or len(data) != _HEADER.size + 8 * total:
        raise Corruption(f"a configuration of {total} ids in {len(data)} bytes")
    ids = [ReplicaId(value) for value in struct.unpack_from(f"<{total}Q", data, _HEADER.size)]
    parts: list[tuple[ReplicaId, ...]] = []
    for length in lengths:
        parts.append(tuple(ids[:length]))
        ids = ids[length:]
    configuration = Configuration(*parts)
    if defect := find_defect(configuration):
        raise Corruption(f"an impossible configuration: {defect}")
    return configuration


def _sorted(ids: set[ReplicaId]) -> tuple[ReplicaId, ...]:
    return tuple(sorted(ids))
