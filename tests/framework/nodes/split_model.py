"""A model of the protocol that splits a shard (raftcache/shard/split/), run with random schedules.

It has four slots with one key each, shards that split again and again, clients with sessions, a watcher, scans, flushes
and backups. It uses none of the product's code, and one run takes milliseconds. So a change of the protocol is best tried
here first.

Raft is reduced to what a split relies on. A shard applies its committed entries in order. A new leader keeps any prefix
of the uncommitted ones, and nothing that its predecessor had in memory. A deposed leader is a sender whose messages come
late. Messages are lost, duplicated and reordered, nodes and clients have old cluster metadata, and operators cancel at any
moment. After the faults, everything that was begun must end.

Caveats: it leaves out replicas, disks, eviction and the length of the pause. Of the start of a child's Raft group it has
only that the copy waits for it. The simulator covers those.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from random import Random
from typing import NamedTuple

SLOTS = (0, 1, 2, 3)
QUOTA = 1000
TTL = 40
WALL_CLOCK_AHEAD = 50
"""How far the wall clocks are ahead of the first shard's time."""
RETRIES_MAX = 2
FAULTY_STEPS = 900
HEALED_STEPS_MAX = 20_000


class Mistake(Enum):
    """A deliberate error in the protocol, which the model must find."""

    CLOSE_ANYWHERE = "`CloseShard` counts although an entry lies between it and the state that was compared"
    NOT_COMPARED = "`CloseShard` is proposed without comparing the children's checksums"
    IMPORT_NOT_NUMBERED = "a child applies an `ImportRecords` that comes twice or late"
    OPEN_EARLY = "`OpenShard` is sent when `CloseShard` is proposed, not when it is applied"
    OPEN_AGAIN = "a repeated `OpenShard` sets revision, time and quota share again"
    CANCEL_WITHOUT_ABORT = "a leader records a cancel without an `AbortSplit` in its log"
    RECORDED_EARLY = "the metadata gives the slots to the children, and lets the parent go, before they are open"
    REVISION_OF_RECORDS = "a child continues from its newest record's revision"
    IMPORT_KEEPS_REVISION = "`ImportRecords` does not raise the child's revision, so its checkpoint fails verification"
    TIME_BY_WALL_CLOCK = "a child starts its time at the wall clock, as a shard of a new cluster does"
    TIME_IGNORED = "the same, but the child ignores the time until it opens, while later entries still carry it"
    SESSION_ROUTED_BY_SLOT = "a write in a session goes to the owner of its slot"
    REFUSED_FIRST = "a closed parent returns `WrongShard` before it looks into the session"
    REFUSED_BY_MAP = "a node returns `WrongShard` for a write in a session because of its own map"
    GONE_IS_WRONG_SHARD = "a write in a session of a removed shard gets `WrongShard`, not `SessionExpired`"
    NEWER_SESSION_EXPIRED = "a closed parent calls a session of its child expired, and not unavailable"
    CLOSED_SCANNED = "a closed parent returns to a scan the keys that it owns, which are none"
    FILLING_SCANNED = "a child that is not open serves a scan"
    WATCH_SKIPS = "a child serves a watch position below its first revision from its own history"
    WATCH_NOT_CUT = "a parent's changes are not cut to the child's slots"
    FLUSH_SKIPS = "a flush takes a closed parent for flushed"
    EARLY_NAMESPACES = "the children get the namespaces as they were when the copy began"
    WHOLE_SHARE = "each child inherits the parent's whole quota share"
    BACKUP_SKIPS = "a backup drops a shard that has closed, and does not plan its children"
    BACKUP_OVERLAPS = "a resumed backup saves the children of a parent that it has saved"


class ModelViolation(Exception):
    """An invariant of the split protocol does not hold."""


def require(holds: bool, violation: str) -> None:
    if not holds:
        raise ModelViolation(violation)


class Phase(Enum):
    """Whether a shard serves its slots. A shard is gone once a node has deleted it."""

    FILLING = auto()
    OPEN = auto()
    CLOSED = auto()
    GONE = auto()


class Response(Enum):
    """What a client is told about a write. `Unavailable` is modelled as no response, because the client just retries."""

    DONE = auto()
    WRONG_SHARD = auto()
    SESSION_EXPIRED = auto()


class Record(NamedTuple):
    """The one key of a slot."""

    value: int
    revision: int
    expiry: int


class Write(NamedTuple):
    """A client's write. Its `value` is unique."""

    value: int
    slot: int


class Stamp(NamedTuple):
    """Identifies a write within a session, whose id consists of `shard` and `session`."""

    shard: int
    session: int
    sequence: int


class Allocation(NamedTuple):
    """The number of the one namespace, which each flush raises, and a shard's share of its quota."""

    namespace: int
    share: int


NO_ALLOCATION = Allocation(0, 0)


class Entry(NamedTuple):
    """A log entry: the shard time at which it was proposed, and the method that applies it with its arguments."""

    time: int
    apply: Callable[..., None]
    arguments: tuple[object, ...]


class Import(NamedTuple):
    """The command `ImportRecords`. A record that is None was deleted."""

    term: int
    number: int
    records: dict[int, Record | None]
    revision: int


@dataclass(frozen=True)
class ListedSplit:
    """A split in the cluster metadata. It is identified by its first child."""

    children: tuple[int, int]
    retries: int
    is_started: bool = False
    """Whether the Raft groups of both children have started."""
    is_cancelled: bool = False


@dataclass(frozen=True)
class Metadata:
    """One version of the cluster metadata."""

    owners: frozenset[int]
    listed: frozenset[int]
    """The owners, the children of splits in progress, and the closed shards that are still kept."""
    splits: dict[int, ListedSplit]
    """The splits in progress, by their parent."""
    namespace: int = 0

    def is_gone(self, shard: int) -> bool:
        return shard < max(self.listed) and shard not in self.listed


@dataclass
class Copy:
    """What the parent's leader remembers of a split. The next leader knows nothing of it."""

    children: tuple[int, int]
    first_allocation: Allocation
    unsent: set[int]
    """The slots whose records are to be copied, or copied again."""
    numbers: Counter[int] = field(default_factory=Counter)
    in_flight: dict[int, Import] = field(default_factory=dict)
    checksums: dict[int, dict[int, Record]] = field(default_factory=dict)
    """The records that each child has last confirmed. They stand for their checksum."""
    blocks_writes: bool = False
    has_failed: bool = False


@dataclass
class Shard:
    """A Raft group: its state machine, the entries that are not committed yet, and its leader's memory."""

    number: int
    slots: tuple[int, ...]
    parent: int = 0
    phase: Phase = Phase.FILLING
    records: dict[int, Record] = field(default_factory=dict)
    index: int = 0
    revision: int = 0
    clock: int = 0
    allocation: Allocation = NO_ALLOCATION
    sessions: list[set[int]] = field(default_factory=list)
    """For each session, the sequence numbers of the writes that were applied."""
    import_term: int = 0
    import_number: int = 0
    aborted_split: int = 0
    children: tuple[int, ...] = ()
    history: list[tuple[int, int]] = field(default_factory=list)
    """The revision and the slot of each change, for watchers."""
    first_revision: int = 0
    term: int = 1
    uncommitted: list[Entry] = field(default_factory=list)
    time_offset: int = 0
    """The leader's estimate of the shard time, minus the real time."""
    copy: Copy | None = None
    opened: set[int] = field(default_factory=set)
    """The children that have told this leader that they are open."""


@dataclass
class ModelNode:
    """What one node knows of the shards."""

    epoch: int = 0
    closed: set[int] = field(default_factory=set)
    """The splits of which a parent's notice has said that they have closed it."""


@dataclass
class SessionClient:
    """A client with a shard map that may be old, a session in each shard that it has used, and one write at a time."""

    owners: frozenset[int]
    sessions: dict[int, Stamp] = field(default_factory=dict)
    """The last stamp of its session in each shard."""
    write: Write | None = None
    stamp: Stamp | None = None
    has_retried: bool = False


class SplitModel:
    """One random run of the protocol, with or without a mistake. `run` raises `ModelViolation` if an invariant fails."""

    def __init__(self, seed: int, mistake: Mistake | None = None) -> None:
        self._random, self._mistake = Random(seed), mistake
        self._has_faults = True
        self._now = 100
        self._counts: Counter[str] = Counter()
        self._shards = {1: Shard(1, SLOTS, phase=Phase.OPEN, allocation=Allocation(0, QUOTA))}
        self._epochs = [Metadata(frozenset({1}), frozenset({1}), {})]
        self._nodes = [ModelNode(), ModelNode()]
        self._messages: list[Callable[[], None]] = []
        self._clients = [SessionClient(frozenset({1})) for _ in range(2)]
        self._watch_position = dict.fromkeys(SLOTS, 0)
        self._flush: tuple[int, set[int]] | None = None
        """The namespace number that a flush in progress brings, and the shards that have not confirmed it."""
        self._backup: tuple[set[int], list[Shard]] | None = None
        """The shards that a backup in progress has yet to save, and those that it has saved."""
        # The rest is what really happened. Only the checks read it.
        self._records: dict[int, Record] = {}
        self._applied: Counter[Write] = Counter()
        self._flushed_namespace = 0
        self._events: dict[int, list[int]] = {slot: [] for slot in SLOTS}
        self._watched: dict[int, list[int]] = {slot: [] for slot in SLOTS}
        """The revisions that the watcher got in each slot. A slot is removed when the watcher gets `Compacted`."""
        self._revisions = dict.fromkeys(SLOTS, 0)
        self._times = dict.fromkeys(SLOTS, 0)

    def run(self) -> Counter[str]:
        """Takes random steps with faults, and then without until all is done. Returns how often notable things happened."""
        work = {self._commit: 30, self._deliver: 45, self._lead: 14, self._write: 6, self._learn: 4, self._scan: 2}
        work |= {self._start_children: 4, self._watch: 2, self._flush_step: 3, self._backup_step: 1}
        faults = {self._elect: 0.7, self._bypass_gate: 3, self._submit_split: 2, self._cancel: 0.25, self._remove: 1}
        # Each run has its own mix of steps.
        mix = {step: weight * self._random.choice((0.3, 1, 1, 3)) for step, weight in (work | faults).items()}
        for step in self._random.choices(list(mix), list(mix.values()), k=FAULTY_STEPS):
            self._now += 1
            step()
            self._check()
        self._has_faults = False
        for _ in range(HEALED_STEPS_MAX // 50):
            for step in self._random.choices(list(work), list(work.values()), k=50):
                step()
                self._check()
            if self._is_done():
                return self._counts
        raise ModelViolation("a split, a write, a flush or the watcher does not end")

    def _check(self) -> None:
        serving = [shard for shard in self._shards.values() if shard.phase is Phase.OPEN]
        owned = [slot for shard in serving for slot in shard.slots]
        require(len(owned) == len(set(owned)), "two shards serve a slot")
        require(sum(shard.allocation.share for shard in serving) <= QUOTA, "the shares exceed the quota")
        for shard in self._shards.values():
            is_verified = all(record.revision <= shard.revision for record in shard.records.values())
            require(is_verified, "a record is newer than its shard")
            for child in map(self._shards.__getitem__, shard.children):
                require(child.phase is not Phase.GONE or bool(child.children), "a needed child was removed")
                require(child.phase is not Phase.FILLING or shard.phase is not Phase.GONE, "nobody can open a child")
        for shard in serving:
            require(shard.clock <= self._now, "shard time ran ahead, so keys and locks expire early")
            for slot in shard.slots:
                require(shard.records.get(slot) == self._records.get(slot), "an open shard has a wrong record")
                require(shard.clock >= self._times[slot], "a slot's time went back")
                require(shard.revision >= self._revisions[slot], "a slot's revision went back")
                self._revisions[slot], self._times[slot] = shard.revision, shard.clock
        for slot, watched in self._watched.items():
            require(watched == self._events[slot][: len(watched)], "a watcher missed an event, or got one twice")

    def _is_done(self) -> bool:
        has_watched = all(watched == self._events[slot] for slot, watched in self._watched.items())
        return has_watched and not (self._newest.splits or self._flush or any(each.write for each in self._clients))

    # --- Messages and logs --------------------------------------------------------------------------------------------

    def _send(self, function: Callable[..., None], *arguments: object) -> None:
        self._messages.append(partial(function, *arguments))

    def _deliver(self) -> None:
        """Delivers, duplicates or loses one message. Most messages are quick, and a few are very late."""
        if not (count := len(self._messages)):
            return
        is_late = self._random.random() < 0.2
        at = self._random.randrange(0 if is_late else max(0, count - 3), count)
        message, luck = self._messages[at], self._random.random() if self._has_faults else 1
        if luck > 0.1:
            del self._messages[at]
        if not 0.1 < luck < 0.15:
            message()

    def _propose(self, number: int, apply: Callable[..., None], *arguments: object) -> None:
        shard = self._shards[number]
        is_blocked = shard.copy is not None and shard.copy.blocks_writes
        passes = apply in (self._apply_close, self._apply_abort, self._apply_maintenance)
        if shard.phase is not Phase.GONE and (passes or not is_blocked):
            shard.uncommitted.append(Entry(self._now + shard.time_offset, apply, arguments))

    def _commit(self) -> None:
        if waiting := [each for each in self._shards.values() if each.uncommitted and each.phase is not Phase.GONE]:
            shard = self._random.choice(waiting)
            entry = shard.uncommitted.pop(0)
            shard.index += 1
            if shard.phase is not Phase.FILLING or self._mistake is not Mistake.TIME_IGNORED:
                shard.clock = max(shard.clock, entry.time)
            entry.apply(shard, *entry.arguments)

    def _elect(self) -> None:
        shard = self._any_shard()
        del shard.uncommitted[self._random.randint(0, len(shard.uncommitted)) :]
        shard.term, shard.copy, shard.opened = shard.term + 1, None, set()
        shard.uncommitted.append(Entry(0, self._apply_first_of_term, ()))

    def _bypass_gate(self) -> None:
        """Proposes maintenance even while a split blocks writes, as a bug might. That must cost no data."""
        shard = self._any_shard()
        self._propose(shard.number, self._apply_maintenance, self._random.choice(shard.slots))

    def _any_shard(self) -> Shard:
        return self._random.choice([shard for shard in self._shards.values() if shard.phase is not Phase.GONE])

    # --- State machines -----------------------------------------------------------------------------------------------

    def _apply_first_of_term(self, shard: Shard) -> None:
        pass

    def _change(self, shard: Shard, slot: int, record: Record | None, *, takes_revision: bool = True) -> None:
        """Writes or deletes a record of an open shard. A keep-alive takes no revision, and no watcher sees it."""
        require(shard.records.get(slot) == self._records.get(slot), "an open shard has a wrong record")
        if takes_revision:
            shard.revision += 1
            require(shard.revision > self._revisions[slot], "a slot's revision went back")
            shard.history.append((shard.revision, slot))
            self._events[slot].append(shard.revision)
            record = record and record._replace(revision=shard.revision)
        for records in (shard.records, self._records):
            records.pop(slot, None)
            records.update({slot: record} if record else {})
        # Now and then a bug loses a change on its way to the children. That must cost the split, and no data.
        if shard.copy is not None and not (self._has_faults and self._random.random() < 0.03):
            shard.copy.unsent.add(slot)

    def _apply_maintenance(self, shard: Shard, slot: int) -> None:
        """Renews or removes the slot's key."""
        if shard.phase is Phase.OPEN and (record := shard.records.get(slot)) is not None:
            renewed = record._replace(expiry=record.expiry + 3) if record.expiry % 2 == 0 else None
            self._change(shard, slot, renewed, takes_revision=renewed is None)

    def _apply_open_session(self, shard: Shard, client: SessionClient) -> None:
        if shard.phase is Phase.OPEN:
            self._send(client.sessions.setdefault, shard.number, Stamp(shard.number, len(shard.sessions), 0))
            shard.sessions.append(set())

    def _apply_write(self, shard: Shard, client: SessionClient, write: Write, stamp: Stamp) -> None:
        is_of_newer_shard = stamp.shard > shard.number and self._mistake is not Mistake.NEWER_SESSION_EXPIRED
        if shard.phase is not Phase.OPEN and is_of_newer_shard:
            self._counts["sessions of a newer shard"] += 1
            return
        if shard.phase is Phase.CLOSED and self._mistake is Mistake.REFUSED_FIRST:
            response = Response.WRONG_SHARD
        elif stamp.shard != shard.number:
            response = (
                Response.WRONG_SHARD if self._mistake is Mistake.GONE_IS_WRONG_SHARD else Response.SESSION_EXPIRED
            )
        elif stamp.sequence in shard.sessions[stamp.session]:
            response = Response.DONE
        elif shard.phase is Phase.CLOSED:
            response = Response.WRONG_SHARD
        else:
            self._applied[write] += 1
            require(self._applied[write] == 1, "a write was applied twice")
            self._change(shard, write.slot, Record(write.value, 0, shard.clock + TTL))
            shard.sessions[stamp.session].add(stamp.sequence)
            response = Response.DONE
        self._send(self._on_response, client, stamp, response)

    def _apply_namespace(self, shard: Shard, namespace: int) -> None:
        if shard.phase is Phase.OPEN and namespace > shard.allocation.namespace:
            shard.allocation = shard.allocation._replace(namespace=namespace)

    def _apply_import(self, shard: Shard, command: Import) -> None:
        is_same_leader = shard.import_term in (0, command.term)
        is_next = command.number == shard.import_number + 1 or self._mistake is Mistake.IMPORT_NOT_NUMBERED
        if shard.phase is Phase.FILLING and is_same_leader and is_next:
            shard.import_term, shard.import_number = command.term, command.number
            shard.records = {slot: record for slot, record in (shard.records | command.records).items() if record}
            if self._mistake is not Mistake.IMPORT_KEEPS_REVISION:
                shard.revision = max(shard.revision, command.revision)
        if not is_same_leader or shard.import_number == command.number:
            self._send(self._on_imported, shard, command, dict(shard.records) if is_same_leader else None)

    def _apply_close(self, shard: Shard, children: tuple[int, int], after: int) -> None:
        follows = shard.index == after + 1 or self._mistake is Mistake.CLOSE_ANYWHERE
        if shard.phase is Phase.OPEN and children[0] > shard.aborted_split and follows:
            shard.phase, shard.children = Phase.CLOSED, children
            self._counts["children closed" if shard.parent else "first shards closed"] += 1
            for slot in shard.slots:
                self._revisions[slot], self._times[slot] = shard.revision, shard.clock
        if shard.copy is not None:
            shard.copy.blocks_writes = False

    def _apply_abort(self, shard: Shard, first_child: int) -> None:
        if shard.phase is Phase.OPEN:
            shard.aborted_split = max(shard.aborted_split, first_child)

    def _apply_open(self, shard: Shard, revision: int, time: int, allocation: Allocation) -> None:
        if shard.phase is Phase.FILLING or (shard.phase is Phase.OPEN and self._mistake is Mistake.OPEN_AGAIN):
            if self._mistake is Mistake.REVISION_OF_RECORDS:
                revision = max([record.revision for record in shard.records.values()], default=0)
            shard.phase, shard.allocation = Phase.OPEN, allocation
            shard.revision = shard.first_revision = revision
            shard.clock = max(shard.clock, time)
            shard.time_offset = shard.clock - self._now
        self._send(lambda: self._shards[shard.parent].opened.add(shard.number))

    # --- The parent's leader ------------------------------------------------------------------------------------------

    def _lead(self) -> None:
        """Takes the next step of a split, by the parent's applied state and by metadata that may be old."""
        if not (splits := self._epochs[self._random.choice(self._nodes).epoch].splits):
            return
        shard = self._shards[self._random.choice(sorted(splits))]
        split, copy = splits[shard.number], shard.copy
        if shard.phase is Phase.GONE or any(entry.apply == self._apply_first_of_term for entry in shard.uncommitted):
            return
        skips_abort = split.is_cancelled and self._mistake is Mistake.CANCEL_WITHOUT_ABORT
        if shard.phase is Phase.CLOSED:
            self._open_children(shard, shard.children)
            self._send(self._random.choice(self._nodes).closed.add, shard.children[0])
            if shard.opened == set(shard.children) or self._mistake is Mistake.RECORDED_EARLY:
                self._send(self._record_finished, shard.number, shard.children)
        elif split.children[0] <= shard.aborted_split or skips_abort:
            self._send(self._record_aborted, shard.number, split.children)
            shard.copy = None if copy is not None and copy.children == split.children else copy
        elif copy is None or copy.children < split.children:
            shard.copy = Copy(split.children, shard.allocation, set(shard.slots))
        elif split.is_cancelled or copy.has_failed:
            self._propose(shard.number, self._apply_abort, split.children[0])
        elif split.is_started:
            self._copy_some(shard, copy)

    def _copy_some(self, shard: Shard, copy: Copy) -> None:
        for child in copy.children:
            unsent = sorted(copy.unsent.intersection(self._shards[child].slots))
            if child not in copy.in_flight and unsent:
                copy.unsent.discard(slot := self._random.choice(unsent))
                copy.numbers[child] += 1
                records = {slot: shard.records.get(slot)}
                copy.in_flight[child] = Import(shard.term, copy.numbers[child], records, shard.revision)
            if child in copy.in_flight:
                self._send(self._propose, child, self._apply_import, copy.in_flight[child])
        is_applied = all(entry.apply == self._apply_maintenance for entry in shard.uncommitted)
        if not copy.blocks_writes or self._random.random() < 0.05:
            # The last step begins, or has lasted too long.
            copy.blocks_writes = not copy.blocks_writes and len(copy.unsent) <= 1
        elif is_applied and not (copy.unsent or copy.in_flight):
            copied = {slot: record for records in copy.checksums.values() for slot, record in records.items()}
            if copied != shard.records and self._mistake is not Mistake.NOT_COMPARED:
                copy.has_failed, copy.blocks_writes = True, False
                return
            self._propose(shard.number, self._apply_close, copy.children, shard.index)
            if self._has_faults and self._random.random() < 0.2:
                # A cancel in the last moment, of which the nodes learn at once.
                self._cancel()
                for node in self._nodes:
                    node.epoch = len(self._epochs) - 1
            if self._mistake is Mistake.OPEN_EARLY:
                self._open_children(shard, copy.children)

    def _on_imported(self, child: Shard, command: Import, records: dict[int, Record] | None) -> None:
        """Takes a child's response: its `records`, or None if it takes records only from an earlier leader."""
        copy = self._shards[child.parent].copy
        if copy is not None and copy.in_flight.get(child.number) is command:
            del copy.in_flight[child.number]
            copy.has_failed, copy.checksums[child.number] = copy.has_failed or records is None, records or {}

    def _open_children(self, shard: Shard, children: tuple[int, ...]) -> None:
        """Sends `OpenShard` with the leader's current time, which is later than that of the parent's last entry."""
        allocation = shard.allocation
        if shard.copy is not None and self._mistake is Mistake.EARLY_NAMESPACES:
            allocation = shard.copy.first_allocation
        if self._mistake is not Mistake.WHOLE_SHARE:
            allocation = allocation._replace(share=allocation.share // 2)
        time = max(shard.clock, self._now + shard.time_offset)
        for child in children:
            self._send(self._propose, child, self._apply_open, shard.revision, time, allocation)

    # --- The catalog and the nodes ------------------------------------------------------------------------------------

    @property
    def _newest(self) -> Metadata:
        return self._epochs[-1]

    def _publish(self, **changes: object) -> None:
        self._epochs.append(replace(self._newest, **changes))

    def _submit_split(self) -> None:
        shard = self._shards[self._random.choice(sorted(self._newest.owners))]
        if len(shard.slots) > 1 and shard.number not in self._newest.splits:
            self._begin_split(shard, at=self._random.randrange(1, len(shard.slots)), retries=0)

    def _begin_split(self, shard: Shard, *, at: int, retries: int) -> None:
        """Lists two new children, of which the first gets `at` slots. Their time counts from 0."""
        children = len(self._shards) + 1, len(self._shards) + 2
        by_wall_clock = self._mistake in (Mistake.TIME_BY_WALL_CLOCK, Mistake.TIME_IGNORED)
        offset = WALL_CLOCK_AHEAD if by_wall_clock else -self._now
        for child, slots in zip(children, (shard.slots[:at], shard.slots[at:]), strict=True):
            self._shards[child] = Shard(child, slots, shard.number, time_offset=offset)
        splits = self._newest.splits | {shard.number: ListedSplit(children, retries)}
        self._publish(splits=splits, listed=self._newest.listed.union(children))

    def _start_children(self) -> None:
        self._mark_any_split(is_started=True)

    def _cancel(self) -> None:
        self._mark_any_split(is_cancelled=True)

    def _mark_any_split(self, **marks: bool) -> None:
        if splits := self._newest.splits:
            parent = self._random.choice(sorted(splits))
            if (marked := replace(splits[parent], **marks)) != splits[parent]:
                self._publish(splits=splits | {parent: marked})

    def _record_finished(self, parent: int, children: tuple[int, ...]) -> None:
        splits = dict(self._newest.splits)
        if (split := splits.pop(parent, None)) is not None and split.children == children:
            self._publish(splits=splits, owners=self._newest.owners.difference([parent]).union(children))

    def _record_aborted(self, parent: int, children: tuple[int, ...]) -> None:
        """Drops the children. Unless the job was cancelled, it then begins again with new ones."""
        splits = dict(self._newest.splits)
        if (split := splits.pop(parent, None)) is not None and split.children == children:
            self._publish(splits=splits, listed=self._newest.listed.difference(children))
            self._counts["splits aborted"] += 1
            if not split.is_cancelled and split.retries < RETRIES_MAX:
                self._counts["splits retried"] += 1
                at = len(self._shards[children[0]].slots)
                self._begin_split(self._shards[parent], at=at, retries=split.retries + 1)

    def _remove(self) -> None:
        """Drops a closed shard, as the catalog does after `split.retention`."""
        filling = {child for split in self._newest.splits.values() for child in split.children}
        if closed := sorted(self._newest.listed - self._newest.owners - filling):
            self._publish(listed=self._newest.listed - {self._random.choice(closed)})

    def _learn(self) -> None:
        """Gives a node newer metadata. It deletes the shards that are gone, and sends an owner the namespace's number."""
        node = self._random.choice(self._nodes)
        node.epoch = self._random.randint(node.epoch, len(self._epochs) - 1)
        metadata = self._epochs[node.epoch]
        for shard in self._shards.values():
            if metadata.is_gone(shard.number):
                shard.phase = Phase.GONE
        owner = self._random.choice(sorted(metadata.owners))
        self._send(self._propose, owner, self._apply_namespace, metadata.namespace)

    def _owners_at(self, node: ModelNode) -> frozenset[int]:
        """Returns the shards to which the node routes. A closed parent's notice counts before the metadata has it."""
        metadata = self._epochs[node.epoch]
        owners = metadata.owners
        for parent, split in metadata.splits.items():
            if split.children[0] in node.closed:
                self._counts["maps by a notice"] += 1
                owners = owners.difference([parent]).union(split.children)
        return owners

    def _any_map(self) -> frozenset[int]:
        return self._owners_at(self._random.choice(self._nodes))

    def _owner(self, owners: frozenset[int], slot: int) -> int:
        return next(number for number in owners if slot in self._shards[number].slots)

    # --- Clients ------------------------------------------------------------------------------------------------------

    def _write(self) -> None:
        """Lets a client begin a write, open the session for it, or retry it."""
        client = self._random.choice(self._clients)
        if client.write is None:
            if not self._has_faults:
                return
            client.write, client.has_retried = Write(self._now, self._random.choice(SLOTS)), False
        shard = self._owner(client.owners, client.write.slot)
        if client.stamp is not None:
            client.has_retried = True
        elif (last := client.sessions.get(shard)) is not None:
            client.stamp = client.sessions[shard] = last._replace(sequence=last.sequence + 1)
        else:
            self._send(self._propose, shard, self._apply_open_session, client)
            if self._shards[shard].phase is not Phase.OPEN:
                client.owners = self._any_map()
            return
        self._send(self._route, client, client.write, client.stamp)

    def _route(self, client: SessionClient, write: Write, stamp: Stamp) -> None:
        """Sends a write to its session's shard if a node's metadata lists that, and otherwise to its slot's owner."""
        node = self._random.choice(self._nodes)
        owner = self._owner(self._owners_at(node), write.slot)
        by_slot = stamp.shard not in self._epochs[node.epoch].listed or self._mistake is Mistake.SESSION_ROUTED_BY_SLOT
        if owner > stamp.shard and self._mistake is Mistake.REFUSED_BY_MAP:
            self._send(self._on_response, client, stamp, Response.WRONG_SHARD)
        else:
            self._propose(owner if by_slot else stamp.shard, self._apply_write, client, write, stamp)

    def _on_response(self, client: SessionClient, stamp: Stamp, response: Response) -> None:
        if stamp != client.stamp:
            return
        client.stamp = None
        if response is Response.DONE:
            require(self._applied[client.write] == 1, "a write was acknowledged, and never applied")
            client.write = None
            self._counts["writes"] += 1
            return
        client.owners = self._any_map()
        if response is Response.SESSION_EXPIRED:
            require(self._shards[stamp.shard].phase is Phase.GONE, "an outcome is unknown while its shard exists")
            del client.sessions[stamp.shard]
            client.write = None
        else:
            self._counts["retries refused by a closed shard"] += client.has_retried

    def _scan(self) -> None:
        """Scans the shards of a node's map, and any shard that a caller names. Each is complete, or refuses."""
        for shard in [self._any_shard(), *[self._shards[number] for number in sorted(self._any_map())]]:
            if shard.phase is Phase.OPEN or (shard.phase is Phase.FILLING and self._mistake is Mistake.FILLING_SCANNED):
                found = shard.records
            elif shard.phase is Phase.CLOSED and self._mistake is Mistake.CLOSED_SCANNED:
                found = {}
            else:
                continue
            expected = {slot: record for slot, record in self._records.items() if slot in shard.slots}
            require(found == expected, "a scan is stale or incomplete")
            require(shard.allocation.namespace >= self._flushed_namespace, "a flushed namespace is served")

    def _watch(self) -> None:
        """Reads one page of changes for the slots of one shard. Below its first revision they come from an ancestor."""
        shard = source = self._shards[self._random.choice(sorted(self._any_map()))]
        position = self._watch_position
        after = min(position[slot] for slot in shard.slots)
        while after < source.first_revision and self._mistake is not Mistake.WATCH_SKIPS:
            source = self._shards[source.parent]
        if source.phase is Phase.GONE and source is not shard:
            self._counts["watchers compacted"] += 1
            for slot in shard.slots:
                position[slot] = max(shard.revision, position[slot])
                self._watched.pop(slot, None)
        elif shard.phase in (Phase.OPEN, Phase.CLOSED):
            page = [change for change in source.history if change[0] > after][:2]
            for revision, slot in page:
                is_sent = revision > position[slot] if slot in shard.slots else self._mistake is Mistake.WATCH_NOT_CUT
                if is_sent and slot in self._watched:
                    self._watched[slot].append(revision)
            for slot in shard.slots:
                position[slot] = max(position[slot], page[-1][0] if page else after)

    def _flush_step(self) -> None:
        """Begins a flush, or asks one shard whether it has the new namespace. A closed one stands for its children."""
        if self._flush is None:
            if self._has_faults:
                self._publish(namespace=self._newest.namespace + 1)
                self._flush = self._newest.namespace, set(self._newest.owners)
            return
        namespace, behind = self._flush
        shard = self._shards[self._random.choice(sorted(behind))]
        is_flushed = shard.phase is Phase.OPEN and shard.allocation.namespace >= namespace
        if is_flushed or shard.phase in (Phase.CLOSED, Phase.GONE):
            behind.remove(shard.number)
            behind.update(() if self._mistake is Mistake.FLUSH_SKIPS else shard.children)
        if not behind:
            self._flushed_namespace, self._flush = namespace, None
            self._counts["flushes"] += 1

    def _backup_step(self) -> None:
        """Begins a backup, or saves one shard. A closed shard is replaced by its children."""
        planned, saved = self._backup = self._backup or (set(self._any_map()), [])
        shard = self._shards[self._random.choice(sorted(planned))]
        if shard.phase is Phase.OPEN:
            saved.append(shard)
        if shard.phase is not Phase.FILLING:
            planned.remove(shard.number)
            planned.update(() if self._mistake is Mistake.BACKUP_SKIPS else shard.children)
        if planned and self._mistake is Mistake.BACKUP_OVERLAPS:
            planned.update(self._newest.owners - {each.number for each in saved})
        if not planned:
            slots = sorted(slot for each in saved for slot in each.slots)
            require(slots == list(SLOTS), "a backup does not have each slot once")
            self._backup = None
            self._counts["backups"] += 1
