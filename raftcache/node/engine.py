"""The node's brain: all replicas of one node, stepped in turns, with one write-ahead log and one fdatasync for all.

One turn of the loop (paper Figure 2 and thesis §10.2.1 give the order; the batching is ours):

    1. each touched replica proposes what is queued and asks for a read index
    2. each yields its `Ready`: messages leave at once, a leader sends while it writes
    3. what must be durable, of all replicas, becomes ONE write and ONE fdatasync
    4. only then: `persisted`, and the messages that promise durability
    5. what was committed is applied, while a slow disk still syncs and the followers have their part. Applying and reading
       each have a budget for the turn. Replicas that got none of it go first in the next turn
    6. replies of all of this leave, one list per sink; frames leave, one per peer

Rules of this file:
- synchronous: nothing here awaits. The loop (production) or the simulator calls `tick`, `turn`, `on_messages`, `submit`;
- each concern has a part of its own. The engine builds them and decides the order in which they act; no part knows the engine;
- a failed fsync ends the process (`fatal`). The engine supervises its replicas: a lost state is rebuilt, and any other exception
  (a bug) stops that replica only;
- after `close` every call does nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from raftcache.catalog.metadata import Directory, DirectoryNode
from raftcache.controller.balancer.balancer import Planning
from raftcache.controller.balancer.load_reports import LoadReporter
from raftcache.controller.job_runner import OpQueue
from raftcache.controller.node_replacement import Successions
from raftcache.controller.quota_allocator import Allotting
from raftcache.errors import Corruption, RaftCacheError
from raftcache.ids import CATALOG_SHARD, NO_REPLICA, Index, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import (
    Append,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    Ready,
    Role,
    data_bytes_of,
)
from raftcache.shard.cache.clock_sync import Timekeeping
from raftcache.shard.cache.eviction import Evictions
from raftcache.shard.cache.expiry import Expiry
from raftcache.shard.cache.namespace_gc import Purging
from raftcache.shard.cache.namespace_usage import write_reports
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.election_events import report_role
from raftcache.shard.raft_groups.leader_transfer import Leaderships
from raftcache.shard.raft_groups.lifecycle import Lifecycle
from raftcache.shard.raft_groups.log_reserve import Taken
from raftcache.shard.raft_groups.log_writer import NodeLog
from raftcache.shard.raft_groups.quiesce import Sleep
from raftcache.shard.raft_groups.ready_queue import Agenda
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.raft_groups.space_guard import DiskRoom
from raftcache.shard.reconcile.metadata_cache import DIRECTORY, DirectoryCopy
from raftcache.shard.reconcile.reconciler import Reconciler
from raftcache.shard.reconcile.replicated_document import SharedDocument
from raftcache.shard.repair.consistency_check import Comparison
from raftcache.shard.repair.log_refill import Limbo
from raftcache.shard.repair.log_repair import LogRepair
from raftcache.shard.repair.scrub import Scrub
from raftcache.shard.replica.pending_requests import Requests
from raftcache.shard.replica.reads import READ_BYTES_PER_TURN
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import ReplySink, Request
from raftcache.shard.routing.internal_proposals import OwnProposals
from raftcache.shard.routing.router import Router
from raftcache.shard.rpc.answers import OnRequest, as_document, at_once
from raftcache.shard.rpc.kinds import (
    KIND_COMPARE,
    KIND_COPY,
    KIND_DIFFERS,
    KIND_ENTRIES,
    KIND_FORWARD,
    KIND_HISTORY,
    KIND_HOLDINGS,
    KIND_LEADER,
    KIND_LEADING,
    KIND_LOAD,
    KIND_NAMESPACES,
    KIND_PULSE,
    KIND_RANKING,
    KIND_READ_COPY,
    KIND_READS,
    KIND_RELEASE_COPY,
    KIND_SLOT_HASHES,
    KIND_TIME,
    KIND_WATCHED,
    KIND_WILLING,
)
from raftcache.shard.state.backups import Backups
from raftcache.shard.state.checkpoints import Checkpointing
from raftcache.shard.state.flusher import StateUpkeep
from raftcache.shard.state.snapshots import Snapshots
from raftcache.shard.watch.hub import Watches
from raftcache.storage.fs.small_files import KeptFiles
from raftcache.storage.wal.wal import Wal
from raftcache.time_budget import WorkBudget

HOUSEKEEPING_TICKS = 10
"""About once a second: deletes segments, looks at the disk, and syncs once if something was written."""
ROUNDS_PER_TURN_MAX = 4
"""Rounds of one turn: propose, persist, commit of a one-voter group, apply. The rest waits until the loop has done I/O."""
UNAPPLIED_BYTES_MAX = 8 << 20
"""While the replicas together hold so many bytes of entries to apply, none takes more from the log. After a start, each of a thousand
replicas may have megabytes to replay."""


class Engine:
    """See the module. Built by the composition root once the node belongs to a cluster."""

    def __init__(
        self,
        surroundings: Surroundings,
        wal: Wal,
        *,
        entry: DirectoryNode,
        directory: Directory,
        save_directory: Callable[[Directory], bool],
        files: KeptFiles,
    ) -> None:
        """`entry`: this node as the directory should have it. `save_directory`: see `DirectoryCopy`."""
        self.settings = surroundings.settings
        self.network, self.wal = surroundings.network, wal
        self._surroundings = surroundings
        self._clock, self._observer, self._fatal = surroundings.clock, surroundings.observer, surroundings.fatal
        self.places = Places(entry, directory, surroundings)
        self.replicas = self.places.replicas
        self.agenda = Agenda(surroundings.scheduler, self.turn)
        self.requests = Requests(surroundings, self.agenda.wake)
        self.log = NodeLog(surroundings, wal, self.agenda, self.requests, persisted=self._persisted)
        self.room = DiskRoom(surroundings, self.log)
        self.router = Router(surroundings, self.places, self.agenda, self.room, self.requests)
        self.own_proposals = OwnProposals(surroundings, self.places, self.agenda, self.requests)
        self.timekeeping = Timekeeping(surroundings, self.places, self.agenda)
        self.expiry = Expiry(surroundings, self.places, self.agenda, self.room, self.requests, self.own_proposals)
        self.leaderships = Leaderships(surroundings, self.places, self.agenda, self.log, self.room)
        self.lifecycle = Lifecycle(surroundings, self.places, self.agenda, self.log, self.requests)
        self.log_repair = LogRepair(surroundings, self.places, self.log, self.lifecycle)
        self.limbo = Limbo(surroundings, self.places, self.agenda, self.log, self.lifecycle)
        self.upkeep = StateUpkeep(surroundings, self.places, self.lifecycle)
        self.backups = Backups(surroundings, self.places, self.upkeep)
        self.evictions = Evictions(
            surroundings, self.places, self.agenda, self.room, self.lifecycle, self.own_proposals
        )
        self.snapshots = Snapshots(surroundings, self.places, self.agenda, on_messages=self.on_messages)
        self.checkpointing = Checkpointing(
            surroundings, self.places, self.log, self.lifecycle, self.leaderships, self.snapshots, self.upkeep
        )
        self.comparison = Comparison(surroundings, self.places, self.lifecycle, self.checkpointing)
        self.scrub = Scrub(surroundings, self.places, self.log, self.lifecycle, self.log_repair, files)
        self.directory_copy = DirectoryCopy(surroundings, self.places, self.lifecycle, save_directory)
        self.shared_directory = SharedDocument(
            DIRECTORY, self.directory_copy, surroundings, self.places, self.router.submit
        )
        self.allotting = Allotting(surroundings, self.places, self.router.submit)
        self.load_reporter = LoadReporter(
            surroundings, self.places, self.lifecycle, self.leaderships, self.log.delay, self.room
        )
        self.planning = Planning(surroundings, self.places, self.load_reporter, self.shared_directory)
        self.purging = Purging(self.places, self.lifecycle, self.room, self.own_proposals)
        self.reconciler = Reconciler(
            surroundings, self.places, self.agenda, self.lifecycle, self.leaderships, self.shared_directory
        )
        self.op_queue = OpQueue(surroundings, self.places, self.leaderships, self.planning, self.shared_directory)
        self.successions = Successions(surroundings, self.places, self.shared_directory)
        self.watches = Watches(surroundings, self.places, self.agenda, self.router.submit)
        self.sleep = Sleep(surroundings, self.places, self.reconciler)
        self.answers = self._answers()
        """Which part answers which kind of request between nodes."""
        self.strangers = 0
        """Messages dropped because they name a replica that is not here, or come from the wrong node."""
        self._apply_budget = WorkBudget(self._clock, self.settings.apply_bytes_per_turn)
        self._read_budget = WorkBudget(self._clock, READ_BYTES_PER_TURN)
        self._unapplied_bytes = 0
        """The sum of `Replica.unapplied_bytes`, while replicas are stepped."""
        self._closed = False
        self._ticks = 0

    def _answers(self) -> dict[int, OnRequest]:
        return {
            KIND_FORWARD: self.router.on_forwarded,
            DIRECTORY.asked: at_once(self.shared_directory.on_asked),
            DIRECTORY.pushed: at_once(self.shared_directory.on_pushed),
            KIND_NAMESPACES: as_document(partial(write_reports, self.places, self._clock)),
            KIND_LEADER: at_once(self.places.on_asked),
            KIND_LEADING: at_once(self.op_queue.on_leading_asked),
            KIND_WILLING: at_once(self.leaderships.on_standing_asked),
            KIND_COPY: as_document(self.backups.on_copy),
            KIND_READ_COPY: at_once(self.backups.on_read),
            KIND_RELEASE_COPY: as_document(self.backups.on_release),
            KIND_LOAD: as_document(self.load_reporter.report),
            KIND_PULSE: self.sleep.on_pulse,
            KIND_TIME: at_once(self.timekeeping.on_asked),
            KIND_READS: at_once(self.evictions.reads.on_told),
            KIND_HOLDINGS: as_document(self.limbo.on_holdings_asked),
            KIND_ENTRIES: at_once(self.limbo.on_entries_asked),
            KIND_RANKING: self.evictions.rankings.on_asked,
            KIND_COMPARE: self.comparison.on_asked,
            KIND_SLOT_HASHES: at_once(self.comparison.slots.on_asked),
            KIND_HISTORY: self.watches.exchange.on_asked,
            KIND_WATCHED: at_once(self.watches.exchange.on_watched),
            KIND_DIFFERS: self.comparison.on_differs,
        }

    # --- Life ---------------------------------------------------------------------------------------------------------

    def start(self) -> Iterator[None]:
        """Opens every replica that the log knows, one in each step. Raises: `UnsupportedVersion`: files of a newer release."""
        self.log_repair.start()
        yield from self.lifecycle.open_all()
        catalog = self.local(CATALOG_SHARD)
        if catalog is not None and catalog.machine is not None:
            # Its directory may be newer than the saved copy.
            self.shared_directory.on_applied(catalog)
        self.lifecycle.match_soon()

    def close(self) -> None:
        """Answers everything, writes the clean-shutdown markers and closes. What is called afterwards does nothing."""
        self._closed = True
        # A sync may be in flight in its thread, and nothing may touch the log beside it.
        self._surroundings.scheduler.wait()
        self.log.close()
        self.requests.close()
        self.upkeep.close()
        self.backups.close()
        self.scrub.close()
        self.planning.close()
        self.evictions.rankings.close()
        for replica in self.replicas.values():
            if replica.machine is not None and not replica.stopped and not replica.machine.mid_entry:
                # A state without its marker is rebuilt at the next start. An error here must not cost the others theirs.
                with contextlib.suppress(RaftCacheError, AssertionError):
                    replica.machine.flush()
                    replica.state.close_clean()
            replica.state.discard_live()
        self.wal.close()

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """See `shard.request.Submit`."""
        self.router.submit(requests, sink)
        if self._closed:
            self.requests.flush()

    # --- Replicas -----------------------------------------------------------------------------------------------------

    @property
    def directory(self) -> Directory:
        """The newest directory that this node has seen."""
        return self.places.directory

    @property
    def feature_level(self) -> int:
        """What every node of the cluster understands. Compare it before anything new is proposed, sent or stored."""
        return self.places.directory.feature_level

    def local(self, shard: ShardId) -> Replica | None:
        """This node's replica of the shard."""
        return self.places.local(shard)

    def owner(self, slot: int) -> ShardId:
        """The shard that owns the slot; -1 where nobody does."""
        return self.places.owner(slot)

    # --- Turns --------------------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """See the module."""
        agenda = self.agenda
        agenda.turn_begins()
        if self._closed:
            return
        self.router.try_due()
        if agenda.after_sync and not self.log.syncing:
            agenda.now = agenda.after_sync | agenda.now
            agenda.after_sync = {}
        self._apply_budget.restart()
        self._read_budget.restart()
        served: dict[ReplicaId, Replica] = {}
        for _ in range(ROUNDS_PER_TURN_MAX):
            if not agenda.now:
                break
            touched, agenda.now = agenda.now, {}
            now_ns = self._clock.monotonic_ns()
            self._unapplied_bytes = sum([each.unapplied_bytes for each in (touched | agenda.next_turn).values()])
            readies = [self._step_replica(replica, now_ns) for replica in touched.values()]
            self.log.persist()
            # Apply last: disks and followers work on the new entries meanwhile.
            for replica, ready in zip(touched.values(), readies, strict=True):
                if ready is not None or replica.unapplied or replica.reads.may_serve():
                    if self._take(replica, ready, now_ns, READ_BYTES_PER_TURN // len(touched)):
                        served[replica.replica_id] = replica
        self.log.finish_turn()
        self.requests.flush()
        self.watches.turn()
        self.network.flush()
        if agenda.next_turn:
            # The next turn follows at once, after the event loop has done I/O.
            passed_over = {key: replica for key, replica in agenda.next_turn.items() if key not in served}
            agenda.now = passed_over | agenda.now | agenda.next_turn
            agenda.next_turn = {}
        if agenda.now:
            agenda.wake()

    def _step_replica(self, replica: Replica, now_ns: int) -> Ready | None:
        """Proposes, takes the next `Ready`, sends its messages, and hands its entries to the log."""
        ready: Ready | None = None
        if replica.stopped or self.replicas.get(replica.replica_id) is not replica:
            return None
        try:
            if replica.asleep:
                replica.wake()
            replica.freshness.wake(now_ns)
            if self.router.lock_waits.unseen and replica.machine is not None:
                self.router.lock_waits.look(replica.machine)
            leads = replica.leads
            if leads:
                self.evictions.propose(replica)
                if not self.log.syncing:
                    replica.propose(now_ns)
                elif replica.writes.queued:
                    self.agenda.after_sync[replica.replica_id] = replica
                if not replica.knows_time:
                    self.timekeeping.begin(replica)
                replica.reads.ask(now_ns, by_lease=self.places.directory.settings.read_leases)
            if not leads or replica.unplaced:
                self.router.take_back(replica)
            if replica.raft.has_ready():
                takes_entries = not replica.unapplied and self._unapplied_bytes < UNAPPLIED_BYTES_MAX
                ready = replica.raft.ready(apply=takes_entries)
                self._unapplied_bytes += data_bytes_of(ready.committed)
                for message in ready.messages:
                    self._send(replica, message)
                if ready.snapshot is not None:
                    self.snapshots.install(replica, ready)
                    if replica.shard == CATALOG_SHARD:
                        self.shared_directory.on_applied(replica)
                if ready.entries and ready.entries[-1].term != replica.time.settled_term:
                    replica.time.appended(ready.entries, replica.raft.term, now_ns)
                self.log.add(replica, ready)
            if replica.raft.role is not replica.known_role:
                report_role(replica, self.places, self._observer)
                replica.known_role = replica.raft.role
                replica.elections += replica.known_role is Role.CANDIDATE
                replica.led_since_ns = now_ns
            if replica.raft.leader != replica.known_leader:
                self._on_leader_change(replica)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self.lifecycle.on_error(replica, error)
        return ready

    def _on_leader_change(self, replica: Replica) -> None:
        replica.last_leader = replica.known_leader or replica.last_leader
        replica.known_leader = replica.raft.leader
        replica.leader_changes += 1
        self._observer.event("leader_changed", shard=replica.shard, term=replica.raft.term, leader=replica.raft.leader)
        if replica.raft.leader != NO_REPLICA:
            self.router.unpark(replica.shard)

    def _take(self, replica: Replica, ready: Ready | None, now_ns: int, read_bytes_max: int) -> bool:
        """Queues the committed entries of `ready`, applies entries and serves reads of one replica, within this event
        loop iteration's budgets.

        Returns False if the replica had entries to apply or reads to serve, and that budget was spent before it could
        begin.
        """
        if replica.stopped or self.replicas.get(replica.replica_id) is not replica:
            return True
        served = True
        try:
            if ready is not None:
                replica.take(ready, now_ns)
            if ready is not None or replica.unapplied:
                self.watches.histories.follow(replica)
            if replica.unapplied and not self._apply_budget.spent():
                self._apply(replica, now_ns)
            elif replica.unapplied or replica.raft.log.can_apply():
                served = False
            if replica.reads.may_serve():
                served = served and not self._read_budget.spent()
                replica.serve_reads(now_ns, self._read_budget, read_bytes_max)
            self.expiry.release_reads(replica)
            self.evictions.served(replica)
            if replica.leads and not replica.knows_time:
                self.timekeeping.begin(replica)
            if replica.unapplied or replica.raft.log.can_apply() or replica.reads.may_serve() or replica.busy():
                # Requeue the replica: nothing else would wake the requests that the last round or batch was blocking.
                self.agenda.next_turn[replica.replica_id] = replica
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self.lifecycle.on_error(replica, error)
        return served

    def _apply(self, replica: Replica, now_ns: int) -> None:
        """Applies a replica's committed entries until the apply budget is spent, then notifies the metrics, state
        upkeep, lock waiters and the metadata copy.

        Raises: `Corruption` or `StateLost` if the replica's state is damaged or gone.
        """
        commands, started_ns = replica.commands_applied, self._clock.monotonic_ns()
        unstored_bytes = replica.machine.unstored_bytes if replica.machine is not None else 0
        replica.apply(now_ns, self._apply_budget)
        self._observer.applied(self._clock.monotonic_ns() - started_ns, replica.commands_applied - commands)
        self.upkeep.applied(replica, unstored_bytes)
        self.router.lock_waits.applied(replica)
        if replica.shard == CATALOG_SHARD:
            self.shared_directory.on_applied(replica)

    def _send(self, replica: Replica, message: Message) -> None:
        if isinstance(message, InstallSnapshot):
            self.snapshots.send(replica, message)
            return
        if replica.freshness.doubts:
            # The process was paused. This leader may be deposed and its commit index old, so it sends none.
            if isinstance(message, Heartbeat):
                message.level = False
            elif isinstance(message, Append):
                message.commit = Index(0)
        node = self.places.node_of(message.to)
        if node is not None:
            self.network.send(node, replica.shard, message)

    def _persisted(self, group: list[Taken]) -> None:
        """The group is durable: sends the promises that depend on it."""
        if self._closed:
            return
        for replica, ready in group:
            if replica.stopped or self.replicas.get(replica.replica_id) is not replica:
                continue
            try:
                replica.raft.persisted(ready)
                for message in ready.messages_after_persist:
                    self._send(replica, message)
                if replica.raft.has_ready() or replica.busy():
                    self.agenda.now[replica.replica_id] = replica
            except Corruption as damage:
                self._fatal(f"the log of shard {replica.shard}: {damage}")
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self.lifecycle.on_error(replica, error)

    # --- What comes in from other nodes -------------------------------------------------------------------------------

    def on_messages(self, from_node: NodeId, messages: list[tuple[ShardId, Message]]) -> None:
        """Steps each message at the replica that it names. A message that belongs elsewhere is counted and dropped."""
        if self._closed:
            return
        now_ns = self._clock.monotonic_ns()
        for shard, message in messages:
            replica = self.replicas.get(message.to)
            if replica is None or replica.shard != shard or not self.places.comes_from(message.from_, from_node):
                self.strangers += 1
                continue
            if replica.stopped or (message.to in self.log.backlogged and isinstance(message, Append)):
                continue
            if replica.asleep:
                if isinstance(message, HeartbeatReply) and message.term == replica.raft.term:
                    continue  # to its last heartbeat
                replica.wake()
            try:
                replica.raft.step(message, now_ns)
                if (isinstance(message, Append) and message.commit) or (
                    isinstance(message, Heartbeat) and message.level
                ):
                    if replica.raft.leader == message.from_:
                        replica.heard(message.commit, message.term, now_ns)
            except Corruption as damage:
                self._fatal(f"the log of shard {shard}: {damage}")
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self.lifecycle.on_error(replica, error)
                continue
            self.agenda.now[replica.replica_id] = replica
        self.agenda.wake()

    def on_disconnected(self, node: NodeId) -> None:
        """Tells every leader here that its peers on that node may have missed messages."""
        if self._closed:
            return
        for replica in self.replicas.values():
            if replica.leads:
                for peer in replica.raft.progress:
                    if self.places.node_of(peer) == node:
                        if replica.raft.progress[peer].answers:
                            # Only a leader that is awake ends the probing that begins here (CockroachDB #103828).
                            replica.wake()
                        replica.raft.report_unreachable(peer)

    # --- Time ---------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """One tick of Raft time for every replica that is awake, and the node's housekeeping."""
        if self._closed:
            return
        self._ticks += 1
        now_ns = self._clock.monotonic_ns()
        log_hangs = self.log.delay.hangs()
        late = self.requests.expire(now_ns)
        self.sleep.tick(now_ns, log_hangs=log_hangs)
        self.places.ticks = self._ticks
        for replica in list(self.places.awake.values()):
            if replica.stopped:
                continue
            try:
                replica.raft.log.hangs = log_hangs
                if log_hangs and not replica.leads:
                    # Its entries may be committed elsewhere, but are applied here only when the disk answers. Answer the
                    # clients now, so that they ask the next leader.
                    replica.writes.give_up(replica.raft.last_index, "the disk of its leader hung")
                replica.raft.tick(now_ns)
                replica.freshness.tick(now_ns)
                if late:
                    replica.drop_answered()
                if replica.raft.has_ready() or replica.busy():
                    self.agenda.now[replica.replica_id] = replica
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self.lifecycle.on_error(replica, error)
        self.upkeep.tick()
        self.timekeeping.tick()
        self.expiry.tick()
        self.evictions.tick()
        self.router.tick(now_ns)
        self.room.check_memory()
        self.log.tick()
        # From the first tick on: an old copy of a data directory should hear of it before it has voted.
        if self._ticks % HOUSEKEEPING_TICKS == 1:
            self.network.greet(node for node in self.directory.nodes if node != self.places.node)
        if self._ticks % HOUSEKEEPING_TICKS == 0:
            self.room.check()
            self._check_logs()
            self.log.keep_house()
            self.watches.histories.keep_house()
            self.directory_copy.keep_house()
        self.log_repair.tick()
        self.limbo.tick()
        self.lifecycle.tick()
        self.checkpointing.tick()
        self.comparison.tick()
        self.scrub.tick()
        self.leaderships.tick()
        self.watches.tick()
        self.reconciler.tick()
        self.op_queue.tick()
        self.successions.tick()
        self.allotting.tick()
        self.load_reporter.tick()
        self.planning.tick()
        self.purging.tick()
        self.backups.tick()
        self.shared_directory.tick()
        self.agenda.wake()

    def _check_logs(self) -> None:
        """Reports followers that lost acknowledged entries: by a disk that lies, or an old copy. The next loss may cost a write."""
        for replica in self.replicas.values():
            found = replica.raft.log_regressions
            if found > replica.known_regressions:
                self._observer.event("log_went_back", shard=replica.shard, leads=replica.leads, times=found)
            replica.known_regressions = found
