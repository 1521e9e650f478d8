"""One replica of one Raft group: messages, ticks and proposals go in, and one `Ready` comes out. There is no I/O, clock
or thread.

The public methods come first, then roles and elections, then one section per topic (replication, reads, membership,
leader transfer, snapshots), each with its message handlers.

The *shell* is the code that drives this class. In each event-loop iteration it calls `tick`, `step`, `propose` and
`read_index` as often as it likes. These change only the state in memory. `ready()` then collects the output: messages
that may be sent at once, data to persist, messages that must wait for the fsync, entries to apply and reads to serve.
AppendEntries messages are built in `ready()`, so each follower gets one message however many proposals the iteration
brought.

Rules of this file:
- **A message is sent only after the state that it reports is durable.** Votes, acknowledgements *and vote requests* go
  into `messages_after_persist`. So no vote can be collected for a log that a crash shortens, and no replica campaigns
  twice in one term. (If the request left before the fsync, a crash and a restart could make one replica leader of one
  term with two different logs.)
- **A replica's own vote and own acknowledgement count only once they are durable**, in `persisted`. A group of one
  voter therefore needs one `Ready` to elect itself, and one more to commit.
- **A configuration is in force from the moment it is appended** until it is truncated or replaced (thesis §4.1).
- **Ticks decide when to act; the clock decides what is safe.** Ticks may come late and then in a burst. A voter that
  has heard from a leader refuses to vote for a while (the *vote embargo*), and leader leases rely on that. So the
  embargo is measured by the time that `tick` and `step` are given, not in ticks.
- Peers are visited in ascending id order, randomness is injected, and no set is iterated. The same input gives the same
  output.
- Assertions stay on. A failed one means that safety is lost or a peer is broken, and the replica must stop.

Sources: the extended Raft paper ("Raft §"), Ongaro's thesis ("thesis §"), and etcd-io/raft for the choices that both
leave open.

Caveats:
- A removed leader keeps leading, without counting itself, until the removal is committed (thesis §4.2.2). A replica
  whose log ends in an *uncommitted* removal of itself may still campaign, because it may be the only one that can win.
- A removed replica is sent nothing more, so it may never learn of its removal. Pre-vote and the vote embargo keep it
  harmless.
- A replica that lost its state machine does not campaign, and refuses candidates with shorter logs. So the shell must
  copy its entries to a replica that has a state (`repair_log`). If they are compacted, the group waits for another
  voter.
- A leader learns that a follower lost acknowledged entries only when it probes it: after `report_unreachable`, or with
  the next entry. The shell therefore reports every lost connection.
"""

import random as random_module
from collections.abc import Sequence
from dataclasses import dataclass
from typing import assert_never

from raftcache.config.settings import RaftSection
from raftcache.errors import Corruption, NotLeader, Overloaded, PreconditionFailed, Unavailable
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId, Term
from raftcache.raft.configuration import (
    ConfigurationChange,
    change_configuration,
    decode_configuration,
    encode_configuration,
    is_joint,
    is_voter,
    leave_joint,
    members_of,
    voters_of,
)
from raftcache.raft.configuration import check as check_configuration
from raftcache.raft.log import LogReader, RaftLog
from raftcache.raft.log_repair import LogEnd
from raftcache.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LogEntry,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    SnapshotRequest,
    TimeoutNow,
    VoteReply,
)
from raftcache.raft.progress import FollowerHealth, Inflights, Progress, ProgressState
from raftcache.raft.quorum import VoteResult, joint_index, joint_vote
from raftcache.raft.reads import ForwardedReads, ReadQueue
from raftcache.raft.ready import HardState, RaftRole, ReadState, Ready, data_bytes_of

CLOCK_DRIFT_PERCENT_MAX = 10
"""The largest difference in speed between the clocks of two replicas that a leader lease tolerates, in percent. Real
clocks differ by 0.1 % at most (NTP corrects by up to 500 ppm).
"""
VOTE_EMBARGO_NS_MIN = 500_000_000
"""After hearing from a leader, every voter refuses to vote for at least this long, whatever its settings. A leader
lease never lasts longer, because a voter may restart with settings that the leader does not know.
"""


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The id and the settings of one Raft replica."""

    replica: ReplicaId
    settings: RaftSection
    """The timing and the limits; sizes count payload bytes. With an election timeout of T ticks, a follower campaigns
    after T to 2T-1 ticks without a leader's message (later, if `vote_embargo_ns` is longer than T), and a leader steps
    down after T ticks without a quorum.
    """
    pre_vote: bool = True
    check_quorum: bool = True
    push_commits: bool = True
    """Whether the leader announces each new commit index at once, by an append without entries, as etcd does. If not,
    followers learn it from the next append or heartbeat. That halves the messages under load, but an idle follower lags
    by one heartbeat. The first commit of a term is announced at once in either case, because it ends the probing of the
    followers' logs.
    """

    @property
    def vote_embargo_ns(self) -> int:
        """The time for which a voter refuses to vote after it has heard from a leader (thesis §4.2.3)."""
        return max(self.settings.election_timeout_ns, VOTE_EMBARGO_NS_MIN)

    @property
    def lease_ns(self) -> int:
        """The duration of a leader's lease, which leaves a margin for clock drift."""
        return min(self.settings.election_timeout_ns, VOTE_EMBARGO_NS_MIN) * (100 - CLOCK_DRIFT_PERCENT_MAX) // 100

    def __post_init__(self) -> None:
        settings = self.settings
        assert self.replica > 0, self.replica
        assert 0 < settings.heartbeat_ticks < settings.election_timeout_ticks, (
            f"heartbeat {settings.heartbeat_ticks} must be below the election timeout {settings.election_timeout_ticks}"
        )
        assert settings.tick_ns > 0, settings.tick_ns
        assert settings.append_bytes_max > 0, settings.append_bytes_max
        assert settings.inflight_messages_max > 0, settings.inflight_messages_max
        assert settings.inflight_bytes_max > 0, settings.inflight_bytes_max
        assert settings.uncommitted_bytes_max > 0, settings.uncommitted_bytes_max
        assert settings.committed_bytes_max_per_ready > 0, settings.committed_bytes_max_per_ready
        assert settings.reads_pending_max > 0, settings.reads_pending_max


@dataclass(slots=True)
class _PendingOutput:
    """The messages and read results that have accumulated for the next `Ready`. Entries to persist and to apply are
    tracked by the log instead.
    """

    messages: list[Message]
    messages_after_persist: list[Message]
    read_states: list[ReadState]
    reads_dropped: list[int]


class Raft:
    """One replica of one Raft group, as a deterministic state machine without I/O.

    The caller feeds it with `tick`, `step`, `propose` and `read_index`, and carries out what `ready` returns. Public
    attributes may be read by anybody, and are changed only by this class.
    """

    def __init__(
        self,
        config: RaftConfig,
        log: LogReader,
        *,
        hard_state: HardState,
        configuration: Configuration,
        configurations: list[tuple[Index, Configuration]],
        applied: Index,
        random: random_module.Random,
        now_ns: int,
        committed: Index = Index(0),
        vote_floor: LogEnd | None = None,
        state_unverified: bool = False,
    ) -> None:
        """Creates a follower from the state that storage holds.

        `configuration` is the membership at the checkpoint, and `configurations` are the membership entries in the log
        after it, ascending. `applied` is the last index in the state machine; if the log begins later, the state counts
        as lost and the replica asks for a snapshot. `committed` is an index that was known to be committed before the
        restart; it need not be the newest. `now_ns` is the current time, as for `step`.

        `vote_floor` is given if damage has cut off the tail of the log. It is the term and index of the true last
        entry. Until the log is refilled, this replica does not campaign, and votes only for logs that reach the floor.

        `state_unverified` says that the caller is still checking the stored state machine, and will then replace this
        replica by a new one. It behaves as if its state were lost, but does not ask for a snapshot. Its responses to
        heartbeats tell the leader that it cannot take over.
        """
        self.config = config
        self.id: ReplicaId = config.replica
        self.log = RaftLog(log, applied=applied, committed=committed, state_unverified=state_unverified)
        self._random = random

        # Hard state. Invariant: term never goes back; vote changes only with the term or from nobody.
        self.term, self.vote = hard_state.term, hard_state.vote
        self._last_hard_state = (hard_state.term, hard_state.vote)
        """The term and vote that were last handed out in a `Ready` to be persisted."""

        self.role = RaftRole.FOLLOWER
        self.leader: ReplicaId = NO_REPLICA
        """The leader of the current term, or 0 if it is not known."""
        self._votes: dict[ReplicaId, bool] = {}
        """During a campaign, whether each voter that has responded granted its vote."""
        self._campaign_write = 0
        """The number of the `Ready` that persists this candidate's vote for itself, or 0 if that is not handed out
        yet.
        """
        self.vote_floor = vote_floor
        """The term and index at which the log ended before it was damaged, or None if it is intact. This replica votes
        only for logs that reach the floor. It is cleared when a leader has confirmed the refilled log; the copy on disk
        may be cleared later.
        """

        # Membership. Invariant: ascending indexes; the first is committed, the last is in force.
        first = Index(log.first_index() - 1)
        self._configurations: list[tuple[Index, Configuration]] = [(first, configuration), *configurations]
        self._check_configurations()
        self.configuration: Configuration = configuration
        self.configuration_index: Index = first
        self._adopt_latest_configuration()
        self._forget_old_configurations()

        # Times by the clock, in nanoseconds.
        self._now_ns = now_ns
        """The time given to the last `tick` or `step`, in nanoseconds."""
        self._leader_contact_ns = now_ns
        """When this replica last heard from a leader of any term. It starts as the time of creation, because the
        replica may have heard from one just before a restart.
        """

        # Timers, in ticks.
        self._ticks = 0
        self._election_elapsed = 0
        """Ticks since a leader was heard, a vote was granted or a campaign began. On a leader, ticks since the last
        quorum check.
        """
        self._heartbeat_elapsed = 0
        self._transfer_elapsed = 0
        self._snapshot_request_pause = 0
        """Ticks until a follower that lost its state repeats its `SnapshotRequest`."""
        self.randomized_timeout_ticks = 0
        """Ticks without a leader's message after which this replica campaigns. It is drawn anew from [T, 2T-1] at every
        change of role or term (Raft §5.2). Tests may set it.
        """
        self._draw_timeout()

        # Leader only.
        self.progress: dict[ReplicaId, Progress] = {}
        """The leader's replication state for each member of the group, itself included, by ascending id. It is empty on
        other roles.
        """
        self._term_start: Index = Index(0)
        """The index of the first entry that this leader appended in its term."""
        self._replicate_due = False
        """Whether some follower may need an append message. The next `ready` checks them all."""
        self._uncommitted: list[tuple[Index, int]] = []
        self.uncommitted_bytes = 0
        self.lead_transferee: ReplicaId = NO_REPLICA
        """The target of the leader transfer in progress, or 0. Proposals are refused during a transfer."""
        self._timeout_now_sent = False
        """Whether this leader has sent a `TimeoutNow` in its term. If so, it has no lease: the message may start an
        election at any later time, and voters take part in it even if they have just heard from this leader.
        """

        # Reads.
        self._reads = ReadQueue()
        self._forwarded = ForwardedReads(first_position=random.getrandbits(62))

        # Snapshots.
        self._snapshot_wanted: Index = Index(log.first_index() - 1)
        """The lowest index that a snapshot must have to replace a lost state machine. An older snapshot would leave a
        gap before the log's first entry.
        """
        self.checkpoint_wanted: Index = Index(0)
        """If not 0, the leader asks the caller to take a checkpoint at this index or later. A follower needs a
        snapshot, and no existing checkpoint is recent enough.
        """

        self.behind_compaction = False
        """On a follower, whether the last heartbeat said that it lacks entries which the leader has compacted."""
        self.log_regressions = 0
        """How often this replica or one of its followers turned out to have lost acknowledged entries, by damage or a
        wiped disk. It stays 0 on healthy nodes.
        """

        self._ready_number = 0
        self._output = _PendingOutput([], [], [], [])

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def commit(self) -> Index:
        """The index of the last entry known to be committed."""
        return self.log.commit

    @property
    def leader_commit(self) -> Index:
        """The highest read index that a leader has sent to this replica. The group has committed that far, even if this
        log does not have those entries yet.
        """
        return self._forwarded.highest_index

    @property
    def applied(self) -> Index:
        """The index of the last entry that the caller reported as applied. It goes back only when a snapshot replaces a
        lost state.
        """
        return self.log.applied

    @property
    def last_index(self) -> Index:
        """The index of the last entry of the log, durable or not."""
        return self.log.last_index

    @property
    def snapshot_wanted(self) -> bool:
        """Whether this replica has lost its state machine and waits for a snapshot. Until then it does not campaign,
        serve reads or apply.
        """
        return self.log.state_lost

    @property
    def log_incomplete(self) -> bool:
        """Whether damage has removed entries from the end of the log that this replica may have acknowledged, and they
        are not restored yet.
        """
        return self.vote_floor is not None and (self.log.last_term, self.log.last_index) < self.vote_floor

    def may_repair_log(self) -> bool:
        """Returns whether `repair_log` may now append entries fetched from other replicas. That is allowed only while
        the group has no active leader and no snapshot is being installed.
        """
        return self.role is not RaftRole.LEADER and not self._in_vote_embargo() and not self.log.restoring

    def committed_in_own_term(self) -> bool:
        """Returns whether this replica leads and has committed an entry of its own term. Only then is its commit index
        known to be the group's (thesis §6.4).
        """
        return self.role is RaftRole.LEADER and self.log.commit >= self._term_start

    def promotable(self) -> bool:
        """Returns whether this replica may campaign: it is a voter, its state machine and log are intact, and its disk
        is not stalled.
        """
        if self.log.state_lost or self.log.restoring or self.log_incomplete or self.log.write_stalled:
            return False
        if is_voter(self.configuration, self.id):
            return True
        # Thesis §4.2.2: a server that its newest configuration leaves out still campaigns while that configuration is
        # uncommitted: it may be the only one whose log is complete enough. It does not count itself.
        return (
            self.configuration_index > self.log.commit
            and len(self._configurations) > 1
            and is_voter(self._configurations[-2][1], self.id)
        )

    def lease_ends_ns(self) -> int:
        """Returns the time until which no other leader can be elected, or 0 if this replica holds no leader lease.

        Thesis §6.4.1: a majority has responded to a round of heartbeats, and these voters refuse to vote for
        `vote_embargo_ns` after that round.
        """
        # As for any read, `commit` must be the group's. Without CheckQuorum, voters keep no vote embargo.
        if self._timeout_now_sent or not self.config.check_quorum or not self.committed_in_own_term():
            return 0
        round_ns = self.leadership_confirmed_ns()
        return round_ns + self.config.lease_ns if round_ns else 0

    def leadership_confirmed_ns(self) -> int:
        """Returns the latest time at which this replica was certainly still the leader, or 0 if there is none yet. Only
        a leader may call it.

        It is the send time of the newest round of heartbeats to which a majority has responded (thesis §6.4).
        """
        return self._quorum_position()

    def log_needed_after(self, ignored: Sequence[ReplicaId] = ()) -> Index:
        """Returns the index after which responsive followers still need the leader's log, so that compaction can keep
        that part. The followers in `ignored` do not count.

        A follower needs the entries after its match index, or after the snapshot that is on its way to it. If no
        follower lacks anything, the result is the last index.
        """
        needed = self.log.last_index
        for follower, progress in self.progress.items():
            if progress.responsive and follower not in ignored:
                needed = min(needed, max(progress.match, progress.pending_snapshot))
        return needed

    @property
    def reads_pending(self) -> int:
        """The number of reads that have no read index yet."""
        return len(self._reads) + len(self._forwarded)

    # --- input ------------------------------------------------------------------------------------------------------

    def tick(self, now_ns: int) -> None:
        """Advances the election and heartbeat timers by one tick. `now_ns` is the current time, as for `step`."""
        self._now_ns = now_ns
        self._ticks += 1
        if self.vote_floor is not None:
            self._maybe_clear_vote_floor()
        if self.role is RaftRole.LEADER:
            self._tick_leader()
        else:
            self._tick_follower()

    def step(self, message: Message, now_ns: int) -> None:
        """Processes one message from another replica. Old, duplicated and reordered messages are harmless.

        `now_ns` must come from a clock that keeps running while the machine is suspended, and be read *after* the
        message arrived.
        """
        self._now_ns = now_ns
        assert message.to == self.id, f"a message to {message.to} reached {self.id}"
        if message.term != self.term and not self._check_term(message):
            return
        # Hottest first. With msgspec classes, a `match` takes several times as long for each case that it passes.
        if type(message) is AppendEntries:
            self._on_append(message)
        elif type(message) is AppendEntriesReply:
            self._on_append_reply(message)
        elif type(message) is Heartbeat:
            self._on_heartbeat(message)
        elif type(message) is HeartbeatReply:
            self._on_heartbeat_reply(message)
        elif type(message) is ReadIndexRequest:
            self._on_read_index_request(message)
        elif type(message) is ReadIndexReply:
            self._on_read_index_reply(message)
        elif type(message) is RequestVote:
            self._on_request_vote(message)
        elif type(message) is VoteReply:
            self._on_vote_reply(message)
        elif type(message) is TimeoutNow:
            self._on_timeout_now(message)
        elif type(message) is SnapshotRequest:
            self._on_snapshot_request(message)
        elif type(message) is InstallSnapshot:
            self._on_install_snapshot(message)
        else:
            assert_never(message)

    def propose(self, data: bytes) -> tuple[Term, Index]:
        """Appends one entry of commands to the leader's log, and returns the term and index that it will have if it
        commits.

        Raises (all definite, nothing was appended):
            NotLeader: this replica does not lead.
            Unavailable: a leader transfer is in progress.
            Overloaded: the uncommitted entries have reached `uncommitted_bytes_max`.
        """
        self._check_may_propose()
        # The proposal's own size does not count, or a stream of small ones could keep a large one out for ever.
        bytes_max = self.config.settings.uncommitted_bytes_max
        if data and self.uncommitted_bytes >= bytes_max:
            raise Overloaded(
                f"{self.uncommitted_bytes} uncommitted bytes; the limit is {bytes_max}",
                metadata={"limit": "uncommitted_bytes_max"},
            )
        return self._append_own(EntryKind.COMMANDS, data)

    def propose_blank(self) -> None:
        """Appends a no-op entry if this replica leads and no leader transfer is in progress."""
        if self.role is RaftRole.LEADER and self.lead_transferee == NO_REPLICA:
            self._append_own(EntryKind.EMPTY, b"")

    def propose_configuration(self, change: ConfigurationChange) -> tuple[Term, Index]:
        """Appends a membership change, which is in force at once, and returns its term and index. A change of more than
        one voter goes through a joint configuration, which the leader leaves automatically.

        Raises (all definite, nothing was appended):
            NotLeader, Unavailable: as for `propose`.
            PreconditionFailed: another change is uncommitted, the leader has not committed in its term yet, or the
                change is invalid.
        """
        self._check_may_propose()
        # Ongaro's correction to thesis §4.1 (2015): without a committed entry of the own term, an unfinished change of
        # an earlier leader may be lurking, and the two need not have overlapping majorities.
        if not self.committed_in_own_term():
            raise PreconditionFailed(
                f"the leader has not committed an entry of its term {self.term} yet (commit {self.log.commit}, "
                f"term begins at {self._term_start})"
            )
        # Thesis §4.1: one change at a time.
        if self.configuration_index > self.log.commit:
            raise PreconditionFailed(
                f"the change at {self.configuration_index} is not committed yet (commit {self.log.commit})"
            )
        configuration = change_configuration(self.configuration, change)
        return self._append_own(EntryKind.CONFIGURATION, encode_configuration(configuration), configuration)

    def read_index(self, context: int, *, lease_at_ns: int = 0) -> None:
        """Starts a linearizable read (thesis §6.4). `context` is the caller's id for the read: a later `Ready` names it
        in `read_states`, with the read index, or in `reads_dropped`.

        A nonzero `lease_at_ns` lets a leader skip the heartbeat round if its lease holds at that time. The clock must
        be read *after* the client's request arrived. With an earlier time, the lease might seem valid although another
        leader has completed writes since.

        Raises (definite):
            Unavailable: no leader is known, or this replica waits for a snapshot.
            Overloaded: `reads_pending_max` reads are already waiting.
        """
        if self.log.state_lost or self.log.restoring:
            raise Unavailable(f"replica {self.id} waits for a snapshot")
        if self.leader == NO_REPLICA:
            raise Unavailable(f"replica {self.id} knows no leader in term {self.term}")
        if self.reads_pending >= self.config.settings.reads_pending_max:
            raise Overloaded(
                f"{self.config.settings.reads_pending_max} reads are pending", metadata={"limit": "reads_pending_max"}
            )
        if self.role is not RaftRole.LEADER:
            self._forwarded.add(context)
        elif lease_at_ns and lease_at_ns < self.lease_ends_ns():
            # Thesis §6.4.1: the lease replaces the round of heartbeats. The index stays valid however late it is used.
            self._output.read_states.append(ReadState(context, self.log.commit))
        else:
            self._reads.add(NO_REPLICA, context)

    def campaign(self, now_ns: int) -> None:
        """Starts an election without waiting for the election timeout. It does nothing on a leader, on a replica that
        may not campaign, or if a leader was heard recently. `now_ns` is the current time, as for `step`.
        """
        self._now_ns = now_ns
        # A campaign begins with a vote for oneself, and the vote embargo covers that vote too.
        if self.role is RaftRole.LEADER or not self.promotable() or self._in_vote_embargo():
            return
        self._election_elapsed = 0
        if self.config.pre_vote:
            self._become_pre_candidate()
        else:
            self._become_candidate(transfer=False)

    def push_commit(self) -> None:
        """Makes the leader send its commit index to the followers at once, with the next `Ready`. Without this call,
        and with the setting `push_commits` off, they would learn it only from the next append or heartbeat.
        """
        assert self.role is RaftRole.LEADER, f"replica {self.id} pushes a commit as {self.role}"
        self._replicate_due = True

    def transfer_leadership(self, to: ReplicaId) -> None:
        """Starts a leader transfer to the voter `to`, which campaigns as soon as its log is complete (thesis §3.10).

        Proposals are refused until it takes over or one election timeout has passed. A second call replaces the first,
        and a transfer to this replica itself cancels it.

        Raises (definite):
            NotLeader: this replica does not lead.
            PreconditionFailed: `to` is not a voter.
        """
        if self.role is not RaftRole.LEADER:
            raise self._not_leader()
        if to not in self.configuration.voters:
            raise PreconditionFailed(f"{to} is not a voter of {list(self.configuration.voters)}")
        if to == self.lead_transferee:
            return
        self._abort_transfer()
        if to == self.id:
            return
        self.lead_transferee = to
        self._transfer_elapsed = 0
        progress = self.progress[to]
        if progress.match < self.log.last_index:
            # It may have missed the last append. An empty one finds that out now, not after the next heartbeat.
            progress.paused = False
            progress.probe_due = True
        self._replicate_due = True
        self._maybe_send_timeout_now()

    def health_of(self, member: ReplicaId) -> FollowerHealth:
        """Returns whether the group can rely on `member`, which may be this replica. Only a leader may call it.

        Status, metrics, leader transfers, membership changes and the balancer all use this one judgement.
        """
        if member == self.id:
            return FollowerHealth.IN_SYNC
        progress = self.progress[member]
        if not progress.responsive:
            return FollowerHealth.SILENT
        if self._needs_snapshot(progress):
            return FollowerHealth.NEEDS_SNAPSHOT
        if progress.lagging:
            return FollowerHealth.LAGGING
        if progress.state_lost:
            return FollowerHealth.STATE_LOST
        return FollowerHealth.VERIFYING if progress.state_unverified else FollowerHealth.IN_SYNC

    def _needs_snapshot(self, progress: Progress) -> bool:
        """Returns whether the follower is getting a snapshot, or its next entry is compacted. Testing `progress.state`
        is not enough, because it returns to PROBE between two attempts to send a snapshot.
        """
        return progress.state is ProgressState.SNAPSHOT or progress.next < self.log.first_index()

    def is_transfer_candidate(self, peer: ReplicaId) -> bool:
        """Returns whether `peer` is another voter that is in sync, and so could take over. Only a leader may call it."""
        return peer != self.id and peer in self.configuration.voters and self.health_of(peer) is FollowerHealth.IN_SYNC

    def report_unreachable(self, peer: ReplicaId) -> None:
        """Reports that messages to `peer` were probably lost. The leader stops pipelining to it, probes its log again,
        and cancels a leader transfer to it.
        """
        if peer == self.lead_transferee:
            self._abort_transfer()
        progress = self.progress.get(peer)
        if progress is not None and peer != self.id and progress.state is ProgressState.REPLICATE:
            progress.become_probe()

    def report_snapshot(self, peer: ReplicaId, ok: bool) -> None:
        """Reports whether the snapshot that this leader wanted to send to `peer` has arrived (`ok`) or failed, so that
        replication to it can continue.
        """
        progress = self.progress.get(peer)
        if progress is None:
            return
        progress.snapshot_requested = False
        if ok:
            progress.state_lost = False
        if progress.state is not ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = Index(0)
        progress.become_probe()
        # Wait for the acknowledgement (it follows an installed snapshot), or for the next heartbeat response.
        progress.paused = True

    def report_log_end(self, peer: ReplicaId, end: LogEnd) -> None:
        """Tells the leader that the damaged log of `peer` now ends at `end`. If that contradicts what the leader knows,
        it probes the peer again. In an idle group, nothing else would trigger this probe.
        """
        progress = self.progress.get(peer)
        if progress is not None and (end[1] < progress.match or self.log.term(end[1]) != end[0]):
            self.report_unreachable(peer)

    def lower_vote_floor(self, end: LogEnd) -> None:
        """Lowers this replica's vote floor to `end`, the last term and index of a leader's log, if that is safe.

        A replica has a vote floor after disk damage has shortened its log. The floor is the highest log position that
        it may have acknowledged, and it votes only for candidates whose log reaches that far.

        The leader must have reported `end` *after* this replica was opened.
        """
        # Raft §5.3, Leader Append-Only: nothing that was acknowledged up to that leader's term lies beyond.
        if self.vote_floor is not None and end[0] >= self.vote_floor[0]:
            self.vote_floor = min(self.vote_floor, end)

    def repair_log(self, previous_term: Term, entries: list[LogEntry], target: LogEnd | None = None) -> None:
        """Appends entries that were fetched from any replica to this log, while the group has no leader.

        `entries` are ignored unless the local entry just before them has the term `previous_term`. `target` is the last
        term and index of another log that contains `entries`. If the local log is intact, its entries are overwritten
        only if `target` is more up to date. The module `log_repair` explains why this is safe.
        """
        log, previous, term = self.log, Index(entries[0].index - 1), self.term
        if not self.may_repair_log() or previous < log.commit or log.term(previous) != previous_term:
            return
        # The entries that an incomplete log loses here are still represented by its vote floor.
        if previous < log.last_index and not self.log_incomplete:
            if target is None or target <= (log.last_term, log.last_index):
                return
            # The leader of this term may count on the replaced entries, and would commit what takes their place.
            term = Term(term + 1)
        # Raft §5.1: the current term is never below the log's. A running campaign ends, because its requests describe
        # the old log.
        self._become_follower(max(term, entries[-1].term), NO_REPLICA)
        if unknown := self._skip_known_entries(entries):
            self._append_received(unknown)

    # --- quiescence: the shell withholds ticks, and replaces the heartbeats -------------------------------------------

    def is_caught_up_at(self, term: Term, index: Index) -> bool:
        """Returns whether this replica is fully caught up at `index`: `term` is its current term, its log ends there
        with an entry of that term, all of it is committed, and neither log nor state machine is damaged.
        """
        log = self.log
        intact = self.vote_floor is None and not log.state_lost and not log.restoring
        return intact and self.term == log.last_term == term and log.commit == log.last_index == index

    def is_idle(self) -> bool:
        """Returns whether this replica has a leader, has applied its whole log, and has no read, write or leader
        transfer pending. It then needs ticks only for heartbeats.
        """
        return (
            self.leader != NO_REPLICA
            and self.is_caught_up_at(self.term, self.log.applied)
            and self.lead_transferee == NO_REPLICA
            and not (self._reads or self._forwarded or self.log.write_stalled or self.log.writes_in_flight)
        )

    def may_quiesce(self, since_ns: int) -> bool:
        """Returns whether an idle leader may quiesce its group, that is, stop ticking and sending heartbeats.

        Every responsive follower must have the whole log, and must have responded to a heartbeat sent at or after
        `since_ns`. A majority must have responded to such a heartbeat too.
        """
        for peer, progress in self.progress.items():
            if peer != self.id and progress.responsive:
                caught_up = progress.state is ProgressState.REPLICATE and progress.match == self.log.last_index
                has_state = not progress.state_lost and not progress.state_unverified
                if not caught_up or not has_state or progress.read_position < since_ns:
                    return False
        return self._quorum_position() >= since_ns and not self.has_ready()

    def quiesce(self) -> None:
        """Prepares the leader of an idle group to get no ticks and send no heartbeats for a while, which saves CPU
        time. The followers that are responsive now count as active until `unquiesce_leader`.
        """
        for progress in self.progress.values():
            progress.recent_active = progress.responsive

    def unquiesce_leader(self, now_ns: int) -> None:
        """Restarts the timers of a leader that was quiesced (got no ticks). The next tick sends heartbeats, and a
        majority has one election timeout to respond.
        """
        self._now_ns = now_ns
        self._heartbeat_elapsed, self._election_elapsed = self.config.settings.heartbeat_ticks, 0
        for progress in self.progress.values():
            progress.silent, progress.recent_active = not progress.responsive, False

    def note_leader_contact(self, at_ns: int, *, ticks_ago: int) -> None:
        """Tells a follower that its leader was known to be alive at `at_ns`, `ticks_ago` ticks ago, and sets its
        election timer as a heartbeat at that time would have. Quiesced (idle) groups use it, because they exchange no
        heartbeats of their own.
        """
        self._leader_contact_ns = max(self._leader_contact_ns, at_ns)
        self._election_elapsed = ticks_ago
        self.behind_compaction = False

    # --- output -----------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Returns whether `ready` has anything to persist, send, apply or report."""
        output = self._output
        return bool(
            self.log.has_unwritten()
            or output.messages
            or output.messages_after_persist
            or self.log.can_apply()
            or self._replicate_due
            or output.read_states
            or output.reads_dropped
            or self._forwarded.waiting
            or (self._reads.waiting and self.committed_in_own_term())
            or (self.term, self.vote) != self._last_hard_state
        )

    def ready(self, *, apply: bool = True) -> Ready:
        """Returns all that the caller must persist, send and apply since the last call; none of it is returned again.
        With `apply=False`, committed entries are left for a later call.

        Several `Ready`s may be in flight, and must be persisted in order. A `Ready`'s `messages_after_persist` must
        also wait until all earlier `Ready`s are durable, even if it has nothing to persist itself. The reason is that
        they may acknowledge a duplicate append, whose entries are in an earlier `Ready`.
        """
        self._open_read_round()
        if self._replicate_due:
            self._flush_appends()
        self._ready_number += 1
        number = self._ready_number

        hard_state: HardState | None = None
        if (self.term, self.vote) != self._last_hard_state:
            self._last_hard_state = (self.term, self.vote)
            hard_state = HardState(self.term, self.vote)
            if self.role is RaftRole.CANDIDATE:
                self._campaign_write = number
        entries, snapshot, keeps_log = self.log.take_unwritten(number, has_hard_state=hard_state is not None)
        output, self._output = self._output, _PendingOutput([], [], [], [])
        return Ready(
            number=number,
            hard_state=hard_state,
            entries=entries,
            snapshot=snapshot,
            snapshot_keeps_log=keeps_log,
            committed=self.log.take_committed(self.config.settings.committed_bytes_max_per_ready) if apply else [],
            messages=output.messages,
            messages_after_persist=output.messages_after_persist,
            read_states=output.read_states,
            reads_dropped=output.reads_dropped,
            must_sync=hard_state is not None or bool(entries) or snapshot is not None,
        )

    def persisted(self, ready: Ready) -> None:
        """Reports that everything in `ready` is durable. Only now do the replica's vote for itself and its own copy of
        the entries count toward a majority.
        """
        oldest = self.log.oldest_write()
        if not ready.must_sync:
            assert oldest == 0 or oldest > ready.number, f"ready {ready.number} before ready {oldest} is persisted"
            return
        assert oldest == ready.number, f"ready {ready.number} is persisted, but the oldest in flight is {oldest}"
        self.log.written(ready.number)
        if self.role is RaftRole.LEADER:
            progress = self.progress.get(self.id)
            # Raft §5.3, with thesis §10.2.1: the leader writes in parallel with its followers, and counts itself when done.
            if progress is not None and progress.maybe_update(self.log.durable):
                self._maybe_commit()
        elif self.role is RaftRole.CANDIDATE:
            if self._campaign_write == ready.number:
                self._record_vote(self.id, granted=True)
        elif self.vote_floor is not None:
            self._maybe_clear_vote_floor()

    def applied_to(self, index: Index) -> None:
        """Reports that the state machine has applied all entries through `index`."""
        self.log.applied_to(index)

    # --- terms ------------------------------------------------------------------------------------------------------

    def _check_term(self, message: Message) -> bool:
        """Handles a message whose term differs from the current one (Raft §5.1), and returns whether to process it
        further. A higher term may make this replica a follower.
        """
        if message.term > self.term:
            return self._on_higher_term(message)
        self._reject_lower_term(message)
        return False

    def _on_higher_term(self, message: Message) -> bool:
        """Handles a message of a higher term, which usually makes this replica a follower in that term. Returns False
        for a vote request that must be ignored because a leader was heard recently.
        """
        match message:
            case RequestVote():
                # Thesis §4.2.3: a replica that has heard from a leader recently ignores candidates, so that a removed
                # or partitioned replica disrupts nobody. A `transfer` campaign passes, because the leader asked for it.
                if not message.transfer and self._in_vote_embargo():
                    return False
                if message.pre:
                    return True  # Thesis §9.6: a pre-vote request changes no term.
                self._become_follower(message.term, NO_REPLICA)
            case VoteReply(pre=True, granted=True):
                pass  # its term is the one that we asked about
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                self._become_follower(message.term, message.from_)
            case _:
                # Raft §5.1: a replica that sees a higher term adopts it and becomes a follower.
                self._become_follower(message.term, NO_REPLICA)
        return True

    def _in_vote_embargo(self) -> bool:
        """Returns whether this replica must refuse votes, because it leads or may have heard from a leader within
        `vote_embargo_ns`.

        The embargo continues even into a new term, because leader leases rely on it (`lease_ends_ns`).
        """
        return self.config.check_quorum and (
            self.role is RaftRole.LEADER or self._now_ns - self._leader_contact_ns < self.config.vote_embargo_ns
        )

    def _reject_lower_term(self, message: Message) -> None:
        """Rejects a request with a stale term. The higher term in the response makes the requester step down (Raft
        §5.1).

        This also frees a replica whose failed campaigns have raised its term above the leader's, so that it can neither
        win nor follow (etcd #8243). The leader learns of the higher term and steps down, and the next election is in a
        term that everybody accepts.
        """
        to, nothing = message.from_, Index(0)
        match message:
            case AppendEntries() | InstallSnapshot():
                self._output.messages_after_persist.append(
                    AppendEntriesReply(to, self.id, self.term, nothing, rejected=True)
                )
            case Heartbeat():
                self._output.messages_after_persist.append(HeartbeatReply(to, self.id, self.term))
            case RequestVote():
                self._output.messages_after_persist.append(
                    VoteReply(to, self.id, self.term, granted=False, pre=message.pre)
                )
            case _:
                pass

    # --- roles ------------------------------------------------------------------------------------------------------

    def _reset(self, term: Term) -> None:
        """Moves to `term` and clears the timers, votes, pending reads and leader state. Every change of role or term
        begins with it.
        """
        if term != self.term:
            assert term > self.term, f"term goes back from {self.term} to {term}"
            self.term = term
            self.vote = NO_REPLICA
        self.leader = NO_REPLICA
        self._votes = {}
        self._campaign_write = 0
        self._election_elapsed = 0
        self._heartbeat_elapsed = 0
        self._draw_timeout()
        self.progress = {}
        self._replicate_due = False
        self._uncommitted = []
        self.uncommitted_bytes = 0
        self.lead_transferee = NO_REPLICA
        self._timeout_now_sent = False
        self.checkpoint_wanted = Index(0)
        self._drop_reads()

    def _draw_timeout(self) -> None:
        # Raft §5.2: randomised, so that split votes are rare and resolved soon. It counts from the end of the vote
        # embargo: all timeouts that ran out earlier would start their campaigns together.
        settings = self.config.settings
        earliest = -(-self.config.vote_embargo_ns // settings.tick_ns)
        self.randomized_timeout_ticks = self._random.randint(earliest, earliest + settings.election_timeout_ticks - 1)

    def _become_follower(self, term: Term, leader: ReplicaId) -> None:
        """Makes this replica a follower of `leader` (0 if unknown) in `term`."""
        self._reset(term)
        self.role = RaftRole.FOLLOWER
        self.leader = leader
        self._snapshot_request_pause = 0

    def _become_pre_candidate(self) -> None:
        """Starts a pre-vote, which asks the voters whether an election could be won. Neither term nor vote changes
        (thesis §9.6).
        """
        assert self.role is not RaftRole.LEADER, "a leader does not campaign"
        self._reset(self.term)
        self.role = RaftRole.PRE_CANDIDATE
        self._request_votes(term=Term(self.term + 1), pre=True, transfer=False)
        # A pre-vote binds nobody, so the replica's own need not be persisted.
        self._record_vote(self.id, granted=True)

    def _become_candidate(self, *, transfer: bool) -> None:
        """Starts an election: increments the term, votes for itself and requests the other votes (Raft §5.2).
        `transfer` says that the leader asked for it.
        """
        assert self.role is not RaftRole.LEADER, "a leader does not campaign"
        self._reset(Term(self.term + 1))
        self.role = RaftRole.CANDIDATE
        self.vote = self.id
        self._request_votes(term=self.term, pre=False, transfer=transfer)

    def _become_leader(self) -> None:
        """Takes over after a won election, and starts to probe the followers' logs."""
        assert self.role is RaftRole.CANDIDATE, f"a {self.role.name} cannot become leader"
        assert self.vote == self.id, f"leader of term {self.term} voted for {self.vote}"
        self._reset(self.term)
        self.role = RaftRole.LEADER
        self.leader = self.id
        self._rebuild_progress(next_=Index(self.log.last_index + 1))
        # Raft §8: a blank entry at the start of the term; until it commits, nobody knows what is committed (Raft §5.4.2).
        self._term_start = Index(self.log.last_index + 1)
        self._append_own(EntryKind.EMPTY, b"")

    # --- elections --------------------------------------------------------------------------------------------------

    def _tick_follower(self) -> None:
        """Advances the timers of a replica that does not lead."""
        self._election_elapsed += 1
        if self._forwarded:
            # The request or its response may be lost. Drop the reads after an election timeout; the caller retries
            # them.
            sent_before = self._ticks - self.config.settings.election_timeout_ticks
            self._output.reads_dropped.extend(self._forwarded.expire(sent_before=sent_before))
        if self.log.state_lost:
            self._maybe_request_snapshot()
        if self._election_elapsed >= self.randomized_timeout_ticks and self.promotable():
            self.campaign(self._now_ns)
        elif (
            (self.log_incomplete or self.log.state_lost)
            and self.leader != NO_REPLICA
            and self._election_elapsed >= self.randomized_timeout_ticks
        ):
            # It cannot campaign, so it must forget the silent leader here: alarms must see that the shard is stuck.
            self._become_follower(self.term, NO_REPLICA)

    def _request_votes(self, *, term: Term, pre: bool, transfer: bool) -> None:
        """Queues a `RequestVote` for `term` to every other voter. `pre` makes it a pre-vote, and `transfer` says that
        the leader asked for this campaign. A real request leaves only after the candidate's own vote is durable.
        """
        # A pre-vote request binds nobody. A real one claims that this log and this replica's own vote are durable.
        queue = self._output.messages if pre else self._output.messages_after_persist
        last_index, last_term = self.log.last_index, self.log.last_term
        for voter in voters_of(self.configuration):
            if voter != self.id:
                queue.append(RequestVote(voter, self.id, term, last_index, last_term, pre=pre, transfer=transfer))

    def _on_request_vote(self, message: RequestVote) -> None:
        """Grants or refuses a candidate's vote or pre-vote request. The response is sent once the vote is durable.

        Besides Raft's rules (§5.2, §5.4.1), there are two reasons to refuse:
        - This replica has just heard from a leader, and the campaign is not part of a leader transfer.
        - This replica has lost the tail of its log to damage, and the candidate lacks those entries too.
        """
        candidate = message.from_
        # Raft §5.2: one vote per term, first come first served, and repeatable for the same candidate. No vote once the
        # term has a leader. A pre-vote for a future term is not restricted (thesis §9.6).
        free = (
            self.vote == candidate
            or (self.vote == NO_REPLICA and self.leader == NO_REPLICA)
            or (message.pre and message.term > self.term)
        )
        # Raft §5.4.1: only a log at least as up to date as the own. Learners vote too when asked: the candidate may know
        # of a promotion that has not reached us (etcd's campaign_learner_must_vote).
        granted = free and self.log.is_up_to_date(last_term=message.last_term, last_index=message.last_index)
        if granted and not message.transfer:
            # As in `_on_higher_term`: something else may have brought us to the candidate's term already.
            granted = not self._in_vote_embargo()
        if granted and self.vote_floor is not None:
            # The lost tail of this log may have been acknowledged. Only a log that reaches its end is complete.
            granted = (message.last_term, message.last_index) >= self.vote_floor
        if granted and not message.pre:
            self._election_elapsed = 0
            self.vote = candidate
        term = message.term if message.pre and granted else self.term
        self._output.messages_after_persist.append(
            VoteReply(candidate, self.id, term, granted=granted, pre=message.pre)
        )

    def _on_vote_reply(self, message: VoteReply) -> None:
        """Counts a voter's response, unless it belongs to an earlier campaign."""
        if self.role is RaftRole.PRE_CANDIDATE:
            # A granted pre-vote carries the term that was asked about. One from an earlier pre-vote has a lower term.
            if not message.pre or (message.granted and message.term != self.term + 1):
                return
        elif self.role is not RaftRole.CANDIDATE or message.pre or message.term != self.term:
            return
        self._record_vote(message.from_, granted=message.granted)

    def _record_vote(self, voter: ReplicaId, *, granted: bool) -> None:
        """Counts one vote or pre-vote, and changes the role if that decides the campaign."""
        # The first response counts: a voter does not change its mind, and a duplicate does not count twice.
        self._votes.setdefault(voter, granted)
        result = joint_vote(self.configuration.voters, self.configuration.voters_outgoing, self._votes)
        if result is VoteResult.PENDING:
            return
        if result is VoteResult.LOST:
            self._become_follower(self.term, NO_REPLICA)
        elif self.role is RaftRole.PRE_CANDIDATE:
            self._become_candidate(transfer=False)
        else:
            self._become_leader()

    # --- leader: time -----------------------------------------------------------------------------------------------

    def _tick_leader(self) -> None:
        """Advances the timers of heartbeats, of a leader transfer, and of the quorum check."""
        self._heartbeat_elapsed += 1
        self._election_elapsed += 1
        if self.lead_transferee != NO_REPLICA:
            self._transfer_elapsed += 1
            if self._transfer_elapsed >= self.config.settings.election_timeout_ticks:
                # Thesis §3.10: after about an election timeout the leader resumes.
                self._abort_transfer()
        if self._election_elapsed >= self.config.settings.election_timeout_ticks:
            self._election_elapsed = 0
            for progress in self.progress.values():
                progress.age_snapshot_request()
                progress.measure_lag(self.log.commit)
            if self.config.check_quorum and not self._quorum_is_active():
                # Thesis §6.2: a leader that cannot reach a majority steps down, so that clients look for another.
                self._become_follower(self.term, NO_REPLICA)
                return
        if self._heartbeat_elapsed >= self.config.settings.heartbeat_ticks:
            self._heartbeat_elapsed = 0
            self._reads.next_position(self._now_ns)
            self._broadcast_heartbeat(voters_only=False)

    def _quorum_is_active(self) -> bool:
        """Returns whether a majority was heard from since the last call, and starts a new period of this check
        (CheckQuorum).
        """
        active: dict[ReplicaId, bool] = {}
        for peer, progress in self.progress.items():
            active[peer] = peer == self.id or progress.recent_active
            progress.silent = not progress.recent_active
            progress.recent_active = False
        return joint_vote(self.configuration.voters, self.configuration.voters_outgoing, active) is VoteResult.WON

    def _broadcast_heartbeat(self, *, voters_only: bool) -> None:
        """Queues a heartbeat to every other member of the group. `voters_only` skips the learners, which cannot help to
        confirm a linearizable read.
        """
        position = self._reads.position
        for peer, progress in self.progress.items():
            if peer == self.id or (voters_only and not is_voter(self.configuration, peer)):
                continue
            # Never beyond the follower's match index: its entries after that may differ from the leader's.
            commit = min(progress.match, self.log.commit)
            # A leader that has not committed in its term does not know the commit index (Raft §5.4.2), so nobody is
            # caught up.
            caught_up = commit == self.log.commit and self.committed_in_own_term()
            needs_snapshot = not caught_up and self._needs_snapshot(progress)
            self._output.messages.append(
                Heartbeat(peer, self.id, self.term, commit, position, caught_up, needs_snapshot)
            )

    def _on_heartbeat(self, message: Heartbeat) -> None:
        """Follows the sender, advances the commit index, and responds."""
        self._follow(message.from_)
        self.behind_compaction = message.needs_snapshot
        commit = message.commit
        if not self._may_commit_by_heartbeat(commit):
            commit = self.log.commit
        elif commit > self.log.last_index:
            # We acknowledged this entry once, and have it no more. Safe (we can only lag), but worth an alarm.
            self.log_regressions += 1
            commit = self.log.last_index
        self._commit_to(commit)
        # This response says nothing about entries, so it need not wait for the disk.
        self._output.messages.append(
            HeartbeatReply(message.from_, self.id, self.term, message.read_position, self.log.state_unverified)
        )

    def _may_commit_by_heartbeat(self, commit: Index) -> bool:
        """Returns whether a follower may trust the commit index in a heartbeat.

        The leader assumes that the follower still has the entries that it acknowledged. In a damaged log, older entries
        that were truncated may have reappeared at those indexes. After damage, the index is therefore trusted only if
        the local entry there has the leader's term.
        """
        return self.vote_floor is None or self.log.term(commit) == self.term

    def _on_heartbeat_reply(self, message: HeartbeatReply) -> None:
        """Resumes replication to a follower that lags, and releases the reads that a majority has now confirmed."""
        progress = self.progress.get(message.from_)
        if progress is None:
            return
        progress.recent_active = True
        progress.paused = False
        if progress.state is ProgressState.PROBE:
            self._replicate_due = True
        elif progress.match < self.log.last_index:
            progress.probe_due = True
            self._replicate_due = True
        progress.state_unverified = message.state_unverified
        if message.from_ == self.lead_transferee and message.state_unverified:
            self._abort_transfer()
        elif message.from_ == self.lead_transferee:
            # The target is still a follower: the TimeoutNow was lost, or came while it could not campaign.
            self._maybe_send_timeout_now()
        if message.read_position > progress.read_position:
            progress.read_position = message.read_position
            self._confirm_reads()

    # --- leader: replication ----------------------------------------------------------------------------------------

    def _check_may_propose(self) -> None:
        """Raises `NotLeader` if this replica does not lead, and `Unavailable` during a leader transfer."""
        if self.role is not RaftRole.LEADER:
            raise self._not_leader()
        if self.lead_transferee != NO_REPLICA:
            # Thesis §3.10: or the target would never catch up.
            raise Unavailable(f"leadership is being transferred to replica {self.lead_transferee}")

    def _not_leader(self) -> NotLeader:
        return NotLeader(
            f"replica {self.id} is {self.role.name.lower()} in term {self.term}; leader: {self.leader or 'unknown'}",
            metadata={"leader": str(self.leader)} if self.leader else None,
        )

    def _append_own(
        self, kind: EntryKind, data: bytes, configuration: Configuration | None = None
    ) -> tuple[Term, Index]:
        """Appends a new entry to the leader's log, and returns its term and index (Raft §5.3). The next `ready` hands
        it to the disk and the followers in parallel.
        """
        index = Index(self.log.last_index + 1)
        self.log.append([LogEntry(self.term, index, kind, data)])
        if data:
            self._uncommitted.append((index, len(data)))
            self.uncommitted_bytes += len(data)
        self._replicate_due = True
        if configuration is not None:
            self._configurations.append((index, configuration))
            self._adopt_latest_configuration()
            self._rebuild_progress(next_=index)
            if self.lead_transferee not in self.configuration.voters:
                self._abort_transfer()
            # With fewer voters, the responses so far may be a majority, and no further one may come.
            self._confirm_reads()
        return self.term, index

    def _rebuild_progress(self, *, next_: Index) -> None:
        """Makes the leader's per-follower replication state (`progress`) match the members of the current
        configuration. A new member's log is probed at once, from index `next_`.
        """
        config, old = self.config, self.progress
        self.progress = {}
        for member in members_of(self.configuration):
            progress = old.get(member)
            if progress is None:
                inflights = Inflights(
                    messages_max=config.settings.inflight_messages_max, bytes_max=config.settings.inflight_bytes_max
                )
                progress = Progress(match=Index(0), next_=next_, inflights=inflights)
                if member == self.id:
                    progress.maybe_update(self.log.durable)
                    progress.become_replicate()
            self.progress[member] = progress
        self._replicate_due = True

    def _flush_appends(self) -> None:
        """Sends each follower what it lacks and flow control allows: entries, a snapshot, or the new commit index."""
        self._replicate_due = False
        for peer, progress in self.progress.items():
            if peer != self.id:
                self._send_appends(peer, progress)

    def _send_appends(self, peer: ReplicaId, progress: Progress) -> None:
        """Sends one follower as many appends as it needs and its flow control allows."""
        last, commit = self.log.last_index, self.log.commit
        while True:
            if progress.is_paused():
                # The window may be full of lost messages. After a heartbeat response an empty append is sent anyway; if
                # it is rejected, messages were lost.
                if progress.state is ProgressState.REPLICATE and progress.probe_due:
                    self._send_append(peer, progress, with_entries=False)
                return
            if progress.state is ProgressState.PROBE or progress.next <= last:
                if not self._send_append(peer, progress, with_entries=progress.next <= last):
                    return
                continue
            # There are no new entries. Send the commit index if the follower can advance its own by it.
            if progress.probe_due or progress.sent_commit < min(commit, progress.next - 1):
                self._send_append(peer, progress, with_entries=False)
            return

    def _send_append(self, peer: ReplicaId, progress: Progress, *, with_entries: bool) -> bool:
        """Sends one append message to `peer`, and returns whether it could. It cannot if the entries that `peer` needs
        are damaged or compacted. If they are compacted, it tries to send a snapshot instead.
        """
        previous = Index(progress.next - 1)
        previous_term = self.log.term(previous)
        if previous_term is None:
            self._send_snapshot(peer, progress)
            return False
        entries: list[LogEntry] = []
        size = 0
        if with_entries:
            hi = Index(self.log.last_index + 1)
            try:
                entries = self.log.entries(progress.next, hi, self.config.settings.append_bytes_max)
            except Corruption:
                # Storage has recorded the damage, and the shell repairs it. Only this follower has to wait.
                return False
            size = data_bytes_of(entries)
        commit = self.log.commit
        self._output.messages.append(AppendEntries(peer, self.id, self.term, previous, previous_term, commit, entries))
        progress.sent(len(entries), size, commit)
        return True

    def _on_append_reply(self, message: AppendEntriesReply) -> None:
        """Advances the follower's match index and perhaps the commit index, unless it has rejected the append."""
        peer = message.from_
        progress = self.progress.get(peer)
        if progress is None or peer == self.id:
            return
        progress.recent_active = True
        if message.rejected:
            self._on_rejected(progress, message)
            return
        index = message.index
        assert index <= self.log.last_index, f"{peer} acknowledges {index}, the log ends at {self.log.last_index}"
        was_paused = progress.is_paused()
        if not progress.maybe_update(index) and not (progress.state is ProgressState.PROBE and index == progress.match):
            return
        if progress.state is ProgressState.REPLICATE:
            progress.inflights.free_to(index)
        elif progress.state is ProgressState.PROBE or progress.match + 1 >= self.log.first_index():
            # The logs agree through `match`. After a snapshot: as soon as the log reconnects, whichever snapshot it was.
            progress.become_replicate()
        if was_paused or progress.next <= self.log.last_index:
            self._replicate_due = True
        if progress.lagging and progress.match >= self.log.commit:
            # The group may quiesce before the next measurement.
            progress.lagging, progress.lag_timeouts = False, 0
        if progress.match > self.log.commit:
            self._maybe_commit()
        if peer == self.lead_transferee and self.role is RaftRole.LEADER:
            self._maybe_send_timeout_now()

    def _on_rejected(self, progress: Progress, message: AppendEntriesReply) -> None:
        """Moves a follower's next index back after it rejected an append, and starts probing its log."""
        hint = message.hint_index
        if message.hint_term > 0:
            # The same skip on our side: nothing above can have the term that the follower's entry there has.
            hint, _ = self.log.find_conflict_by_term(min(hint, self.log.last_index), message.hint_term)
        if progress.regress(rejected=message.index, hint=hint):
            self.log_regressions += 1
        elif not progress.maybe_decrease(rejected=message.index, hint=hint):
            return  # old
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        self._replicate_due = True

    def _maybe_commit(self) -> None:
        """Advances the leader's commit index to the highest entry of its term that a majority has acknowledged."""
        configuration, progress = self.configuration, self.progress
        incoming = [progress[voter].match for voter in configuration.voters]
        outgoing = [progress[voter].match for voter in configuration.voters_outgoing]
        index = joint_index(incoming, outgoing)
        # Raft §5.4.2: only entries of the own term are committed by counting; those before them follow. As leader, the
        # entries of the own term are exactly those from `_term_start` on.
        if index > self.log.commit and index >= self._term_start:
            self.log.commit_to(Index(index))
            self._on_leader_commit()

    def _on_leader_commit(self) -> None:
        """Releases the budget of the committed entries, and continues a membership change among them."""
        commit = self.log.commit
        if self.config.push_commits:
            self._replicate_due = True
        done = 0
        for index, size in self._uncommitted:
            if index > commit:
                break
            self.uncommitted_bytes -= size
            done += 1
        del self._uncommitted[:done]
        if self.configuration_index <= commit:
            self._forget_old_configurations()
            if is_joint(self.configuration):
                self._leave_joint()
            elif self.id not in self.configuration.voters:
                # Thesis §4.2.2: a leader that is no voter any more steps down once that is committed; it tells the others
                # first, or they would wait for the commit index until the next leader.
                self._flush_appends()
                self._become_follower(self.term, NO_REPLICA)

    # --- follower: replication --------------------------------------------------------------------------------------

    def _follow(self, leader: ReplicaId) -> None:
        """Records that a message came from `leader`, which leads the current term."""
        # Raft §5.2, Election Safety: at most one leader per term.
        assert self.role is not RaftRole.LEADER, f"two leaders in term {self.term}: {self.id} and {leader}"
        assert self.leader in (NO_REPLICA, leader), f"two leaders in term {self.term}: {self.leader} and {leader}"
        if self.role is not RaftRole.FOLLOWER:
            # Raft §5.2: a candidate yields to the leader of its term.
            self._become_follower(self.term, leader)
        self.leader = leader
        self._election_elapsed = 0
        self._leader_contact_ns = self._now_ns

    def _on_append(self, message: AppendEntries) -> None:
        """Appends and acknowledges a leader's entries if the previous one matches, or rejects them (Raft §5.3)."""
        self._follow(message.from_)
        log = self.log
        previous, entries = message.previous_index, message.entries
        if previous < log.commit:
            # The message is old. Committed entries are the same everywhere, so the commit index can be acknowledged.
            self._acknowledge(log.commit)
            return
        if log.term(previous) != message.previous_term:
            # Raft §5.3, the consistency check. The hint skips whatever cannot match, term by term.
            hint = log.find_conflict_by_term(min(previous, log.last_index), message.previous_term)
            self._output.messages_after_persist.append(
                AppendEntriesReply(message.from_, self.id, self.term, previous, True, hint[0], hint[1])
            )
            return
        matched = Index(previous + len(entries))
        if entries:
            assert entries[0].index == previous + 1, f"entries from {entries[0].index} after {previous}"
            assert entries[-1].index == matched, f"{len(entries)} entries after {previous} end at {entries[-1].index}"
            if previous != log.last_index:
                entries = self._skip_known_entries(entries)
            if entries:
                self._append_received(entries)
        self._commit_to(min(max(message.commit, self.leader_commit), matched))
        # `matched` may not be durable yet, even where this message brought nothing new (its first copy is still on its
        # way to the disk). This reply leaves after the next Ready is persisted, hence after all earlier ones.
        self._acknowledge(matched)

    def _skip_known_entries(self, entries: list[LogEntry]) -> list[LogEntry]:
        """Returns the part of `entries` that the log does not have yet, and truncates the log at the first conflict
        (Raft §5.3).

        It truncates *only* at a conflict: a delayed, shorter append must not erase what a later one brought.
        """
        last, term = self.log.last_index, self.log.term
        for at, entry in enumerate(entries):
            if entry.index > last:
                return entries[at:]
            if term(entry.index) != entry.term:
                self.log.truncate(entry.index)
                # Thesis §4.1: a configuration that is truncated is no longer in force.
                while self._configurations[-1][0] >= entry.index:
                    self._configurations.pop()
                    assert self._configurations, f"the truncation at {entry.index} removed every configuration"
                self._adopt_latest_configuration()
                return entries[at:]
        return []

    def _append_received(self, entries: list[LogEntry]) -> None:
        """Appends another replica's entries to the log, and puts the newest configuration among them in force."""
        self.log.append(entries)
        adopt = False
        for entry in entries:
            if entry.kind == EntryKind.CONFIGURATION:
                self._configurations.append((entry.index, decode_configuration(entry.data)))
                adopt = True
        if adopt:
            self._adopt_latest_configuration()

    def _acknowledge(self, index: Index) -> None:
        """Queues an acknowledgement of all entries through `index`, to be sent to the leader once the next `Ready` is
        persisted. Acknowledgements are cumulative, so those of one `Ready` are merged.
        """
        queue = self._output.messages_after_persist
        if queue:
            newest = queue[-1]
            if (
                type(newest) is AppendEntriesReply
                and not newest.rejected
                and newest.term == self.term
                and newest.to == self.leader
            ):
                newest.index = max(newest.index, index)
                return
        queue.append(AppendEntriesReply(self.leader, self.id, self.term, index))

    def _commit_to(self, index: Index) -> None:
        """Advances a follower's commit index to `index`, if that is higher."""
        if index <= self.log.commit:
            return
        self.log.commit_to(index)
        self._forget_old_configurations()
        if self.vote_floor is not None:
            self._maybe_clear_vote_floor()

    def _maybe_clear_vote_floor(self) -> None:
        """Clears `vote_floor` once the damaged log is complete again, so that this replica votes normally.

        The log is complete once it has a durable, committed entry of the *current* leader's term at or above the floor.
        That leader was elected with the floor in force, so it has every committed entry that this replica had lost. The
        two logs now match that far, so this replica has them again.
        """
        assert self.vote_floor is not None
        index = min(self.log.commit, self.log.durable)
        term = self.log.term(index)
        if term == self.term and self.leader != NO_REPLICA and (term, index) >= self.vote_floor:
            self.vote_floor = None

    # --- reads ------------------------------------------------------------------------------------------------------

    def _open_read_round(self) -> None:
        """Starts the confirmation of all waiting reads at once: a leader sends one round of heartbeats, and a follower
        sends one ReadIndex request.
        """
        if self._forwarded.waiting and self.leader != NO_REPLICA:
            position = self._forwarded.open_batch(tick=self._ticks)
            self._output.messages.append(ReadIndexRequest(self.leader, self.id, self.term, position))
        # Thesis §6.4: a new leader does not know what is committed until an entry of its own term is; reads wait.
        if self._reads.waiting and self.committed_in_own_term():
            self._reads.open_round(index=self.log.commit, now_ns=self._now_ns)
            self._broadcast_heartbeat(voters_only=True)
            if self.configuration.voters == (self.id,):
                self._confirm_reads()

    def _confirm_reads(self) -> None:
        """Releases the reads whose round of heartbeats a majority has acknowledged, which proves that this replica
        still led after the reads arrived (thesis §6.4).
        """
        if self._reads.pending:
            for read_round in self._reads.confirm(self._quorum_position()):
                for read in read_round.reads:
                    self._release_read(read.origin, read.context, read_round.index)

    def _quorum_position(self) -> int:
        """Returns the position of the newest round of heartbeats that a majority has acknowledged, or 0 if there is
        none in this term. A round's *position* is its send time.
        """
        newest = self._reads.position
        incoming = [newest if v == self.id else self.progress[v].read_position for v in self.configuration.voters]
        outgoing = [
            newest if v == self.id else self.progress[v].read_position for v in self.configuration.voters_outgoing
        ]
        return joint_index(incoming, outgoing)

    def _release_read(self, origin: ReplicaId, context: int, index: Index) -> None:
        """Delivers a confirmed read index to the follower `origin`, or to the next `Ready` if that is 0."""
        if origin == NO_REPLICA:
            self._output.read_states.append(ReadState(context, index))
        else:
            self._output.messages.append(ReadIndexReply(origin, self.id, self.term, context, index))

    def _on_read_index_request(self, message: ReadIndexRequest) -> None:
        """Responds at once if the two replicas are a quorum, and otherwise after the next round of heartbeats."""
        # Thesis §6.4, with the request in place of a response to a heartbeat: both replicas were in this term after the
        # follower's reads arrived, so no later leader had completed a write by then. The request proves that for no
        # other read, and promises no vote embargo, so `read_position` stays as it is.
        if self.committed_in_own_term() and self._is_quorum_with(message.from_):
            self._release_read(message.from_, message.context, self.log.commit)
        elif self.role is RaftRole.LEADER and len(self._reads) < self.config.settings.reads_pending_max:
            self._reads.add(message.from_, message.context)

    def _is_quorum_with(self, peer: ReplicaId) -> bool:
        """Returns whether this replica and `peer` together are a majority of the voters. In a joint configuration, they
        must be a majority of both the old and the new voters.
        """
        both = {self.id: True, peer: True}
        return joint_vote(self.configuration.voters, self.configuration.voters_outgoing, both) is VoteResult.WON

    def _on_read_index_reply(self, message: ReadIndexReply) -> None:
        """Reports the read index, and commits up to it if possible, so that the reads wait for no heartbeat."""
        self._forwarded.highest_index = max(self.leader_commit, message.index)
        # Raft §5.3, Log Matching: only an entry of the leader's term proves that the logs agree up to there. Without
        # one, the append that brings the entry commits it.
        if self.log.term(message.index) == message.term:
            self._commit_to(message.index)
        for context in self._forwarded.on_reply(message.context):
            self._output.read_states.append(ReadState(context, message.index, message.time_ms))

    def _drop_reads(self) -> None:
        """Reports all pending reads as dropped. They cannot be confirmed once the term or role has changed, or the
        state machine is lost.
        """
        if self._reads:
            self._output.reads_dropped.extend(self._reads.drop())
        if self._forwarded:
            self._output.reads_dropped.extend(self._forwarded.drop())

    # --- membership -------------------------------------------------------------------------------------------------

    def _check_configurations(self) -> None:
        """Asserts that the membership configurations from storage are valid, and that none lies beyond the log."""
        for index, configuration in self._configurations:
            check_configuration(configuration)
            assert index <= self.log.last_index, (
                f"a configuration at {index} beyond the last index {self.log.last_index}"
            )

    def _adopt_latest_configuration(self) -> None:
        """Puts the newest configuration in the log into force, whether or not it is committed (thesis §4.1)."""
        self.configuration_index, self.configuration = self._configurations[-1]

    def _forget_old_configurations(self) -> None:
        """Drops the configurations before the newest committed one. No truncation can lead back to them."""
        configurations, commit = self._configurations, self.log.commit
        while len(configurations) > 1 and configurations[1][0] <= commit:
            del configurations[0]

    def _leave_joint(self) -> None:
        """Appends the final configuration once the joint one is committed (thesis §4.3). A new leader that inherits a
        joint configuration does this at its first commit, which also commits the joint entry.
        """
        configuration = leave_joint(self.configuration)
        self._append_own(EntryKind.CONFIGURATION, encode_configuration(configuration), configuration)

    # --- leadership transfer ----------------------------------------------------------------------------------------

    def _abort_transfer(self) -> None:
        """Cancels the leader transfer in progress, if there is one, so that the leader accepts proposals again."""
        self.lead_transferee = NO_REPLICA
        self._transfer_elapsed = 0

    def _maybe_send_timeout_now(self) -> None:
        """Tells the target of a leader transfer to campaign at once, if its log is complete (thesis §3.10)."""
        progress = self.progress.get(self.lead_transferee)
        if progress is not None and progress.match == self.log.last_index:
            self._timeout_now_sent = True
            self._output.messages.append(TimeoutNow(self.lead_transferee, self.id, self.term))

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        """Starts an election without a pre-vote, because the leader is handing over (thesis §3.10)."""
        self._follow(message.from_)
        if self.promotable():
            # Even during a campaign: a transfer campaign passes the vote embargo, and an ordinary one does not.
            self._become_candidate(transfer=True)
        elif self.log.state_lost:
            # Tell the leader that this replica cannot lead, so that it ends the transfer now and not after a timeout.
            self._snapshot_request_pause = 0
            self._maybe_request_snapshot()
            if self.log.state_unverified:
                self._output.messages.append(HeartbeatReply(message.from_, self.id, self.term, 0, True))

    # --- snapshots --------------------------------------------------------------------------------------------------

    def _send_snapshot(self, peer: ReplicaId, progress: Progress) -> None:
        """Sends the newest checkpoint (the stored snapshot of the state machine) to a follower whose next entry is
        compacted. If no checkpoint is recent enough, it asks the caller to take one, by setting `checkpoint_wanted`.
        """
        if not progress.recent_active:
            return  # the follower seems to be down; its next message brings us back here
        meta = self.log.reader.snapshot()
        if meta is None or meta.index + 1 < self.log.first_index():
            self.checkpoint_wanted = max(self.checkpoint_wanted, Index(self.log.first_index() - 1))
            return
        progress.become_snapshot(meta.index)
        self._clear_checkpoint_wanted(meta.index)
        self._output.messages.append(InstallSnapshot(peer, self.id, self.term, meta))

    def _clear_checkpoint_wanted(self, index: Index) -> None:
        """Withdraws the request for a new checkpoint if the existing one, at `index`, is recent enough."""
        if index >= self.checkpoint_wanted:
            self.checkpoint_wanted = Index(0)

    def _on_snapshot_request(self, message: SnapshotRequest) -> None:
        """Sends a snapshot to a follower that has lost its state machine. If no stored snapshot is recent enough, it
        asks the caller to take one first. Replication to the follower continues, because its log is intact.
        """
        progress = self.progress.get(message.from_)
        if progress is None or self.role is not RaftRole.LEADER:
            return
        progress.recent_active = True
        progress.state_lost = True
        progress.timeouts_without_request = 0
        if message.min_index < self._term_start:
            # The follower has compacted its log that far, so it is committed. A new leader may have no other way to
            # learn that, because a follower that has discarded its state acknowledges nothing.
            self._commit_to(message.min_index)
        if message.from_ == self.lead_transferee:
            self._abort_transfer()
        if progress.snapshot_requested or progress.state is ProgressState.SNAPSHOT:
            return  # on its way
        meta = self.log.reader.snapshot()
        if meta is None or meta.index < message.min_index:
            self.checkpoint_wanted = max(self.checkpoint_wanted, message.min_index)
            return  # it asks again
        progress.snapshot_requested = True
        self._clear_checkpoint_wanted(meta.index)
        self._output.messages.append(InstallSnapshot(message.from_, self.id, self.term, meta))

    def _maybe_request_snapshot(self) -> None:
        """Asks the leader for a snapshot, at most once per election timeout. It is repeated because the request may be
        lost, or the leader may have no suitable checkpoint yet.
        """
        log = self.log
        if self.role is not RaftRole.FOLLOWER or self.leader == NO_REPLICA or log.restoring or log.state_unverified:
            return
        if self._snapshot_request_pause > 0:
            self._snapshot_request_pause -= 1
            return
        self._snapshot_request_pause = self.config.settings.election_timeout_ticks
        self._output.messages.append(SnapshotRequest(self.leader, self.id, self.term, self._snapshot_wanted))

    def _on_install_snapshot(self, message: InstallSnapshot) -> None:
        """Handles a snapshot from the leader on a follower, and acknowledges the resulting commit index.

        If the log lacks the snapshot's last entry, the snapshot replaces both log and state machine. If the log has
        that entry but the state machine is lost, only the state machine is replaced. A follower that has both just
        advances its commit index. An old snapshot is ignored.
        """
        self._follow(message.from_)
        meta, log = message.meta, self.log
        check_configuration(meta.configuration)
        matches = log.term(meta.index) == meta.term
        if log.state_lost and matches:
            if meta.index >= self._snapshot_wanted and not log.restoring:
                log.restore_state(meta)
                # The members are part of the state. Without them the log may name none, and this replica could never lead.
                later = [each for each in self._configurations if each[0] > meta.index]
                self._configurations = [(meta.index, meta.configuration), *later]
                self._adopt_latest_configuration()
                self._forget_old_configurations()
        elif matches and meta.index > log.commit:
            # Thesis §5: the log has it all already. Keep it, and learn what is committed.
            self._commit_to(meta.index)
        elif meta.index > log.commit:
            log.restore(meta)
            self._configurations = [(meta.index, meta.configuration)]
            self._adopt_latest_configuration()
        # Else it is old. In every case the commit index is what agrees with the leader for certain.
        self._acknowledge(log.commit)
