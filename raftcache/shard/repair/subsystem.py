"""The entrance to the components that find and repair damage."""

from raftcache.shard.core import NodeCore
from raftcache.shard.repair.checkpoint_verification import CheckpointVerifier
from raftcache.shard.repair.consistency_check import ConsistencyCheck
from raftcache.shard.repair.log_refill import LogRefill
from raftcache.shard.repair.log_repair import LogRepair
from raftcache.shard.repair.record_repair import RecordRepair
from raftcache.shard.repair.recovery_progress import RecoveryProgress
from raftcache.shard.repair.scrub import Scrubber
from raftcache.shard.repair.state_repair import StateRepair
from raftcache.shard.rpc import messages as rpcs
from raftcache.shard.state.subsystem import StorageSubsystem
from raftcache.shard.timers import HOUSEKEEPING_TICKS
from raftcache.storage.fs.small_files import SmallFiles


class RepairSubsystem:
    """Builds the components of this package, serves their RPCs, registers their timers and closes them."""

    def __init__(self, core: NodeCore, storage: StorageSubsystem, files: SmallFiles) -> None:
        env, registry, log, lifecycle = core.env, core.registry, core.log, core.lifecycle
        self._env = env
        self.log_repair = LogRepair(env, registry, log, lifecycle)
        self.log_refill = LogRefill(env, registry, core.ready_queue, log, lifecycle)
        self.record_repair = RecordRepair(env, registry, lifecycle, storage.checkpointer)
        state_repair = StateRepair(lifecycle, storage.flusher, storage.checkpointer, storage.compactor)
        self.consistency_check = ConsistencyCheck(env, registry, lifecycle, state_repair)
        self.checkpoint_verifier = CheckpointVerifier(env, registry, state_repair)
        self.scrub = Scrubber(core, self.log_repair, state_repair, self.checkpoint_verifier, files)
        self.recovery_progress = RecoveryProgress(env, registry)

    def start(self) -> None:
        """Begins to serve the RPCs, to run the timers, and to scrub."""
        rpc, every = self._env.rpc, self._env.timers.every
        rpc.serve_deferred(rpcs.STATE_SUMMARY, self.consistency_check.on_summary_request)
        rpc.serve_deferred(rpcs.REPORT_DIVERGENCE, self.consistency_check.on_verdict)
        rpc.serve(rpcs.SLOT_HASHES, self.consistency_check.slot_diff.saved_hashes)
        rpc.serve(rpcs.LOG_SPANS, self.log_refill.on_spans_request)
        rpc.serve(rpcs.LOG_ENTRIES, self.log_refill.on_entries_request)
        rpc.serve(rpcs.OFFER_LOG, self.log_refill.on_offer)
        rpc.serve_deferred(rpcs.FETCH_RECORDS, self.record_repair.on_fetch)
        every(1, self.log_repair.tick)
        every(1, self.log_refill.tick)
        every(1, self.record_repair.tick)
        every(1, self.checkpoint_verifier.tick)
        every(HOUSEKEEPING_TICKS, self.recovery_progress.sample)
        every(HOUSEKEEPING_TICKS, self.consistency_check.forget_removed)
        every(1, self.consistency_check.tick)
        every(1, self.scrub.tick)
        self.scrub.start()

    def close(self) -> None:
        """Begins no further verification or repair."""
        self.checkpoint_verifier.close()
        self.record_repair.close()
