"""The command `raftcache`, with a node that starts each kind of background work again as soon as it has ended."""

from raftcache.cli.main import main
from raftcache.model.ids import CATALOG_SHARD
from raftcache.shard.repair.scrub import Scrubber
from raftcache.shard.state import repacking
from raftcache.shard.state.repacking import Repacker
from raftcache.statemachine.indexes.eviction_order import LruOrder


def restart_work(repacker: Repacker, old_orders: list[LruOrder]) -> None:
    """Makes all finished work due again. `old_orders` keeps the eviction orders, because freeing one takes long."""
    repacker._remaining_slack.clear()
    for replica in repacker._registry.replicas.values():
        if (machine := replica.machine) is None:
            continue
        if machine.expiry_maintenance.percent == 100:
            for expiries in machine.table.indexes.expiries.namespaces.values():
                expiries.set_damaged("by the benchmark")
        for policy in machine.table.indexes.eviction_policies.values():
            if policy.order is not None and policy.order.is_complete:
                old_orders.append(policy.order)
                policy.order = None


def keep_busy() -> None:
    """Patches modules that are not compiled, so it works with both builds."""
    tick, repack, may_repack, old_orders = Repacker.tick, Repacker._repack, Repacker._may_repack, list[LruOrder]()

    def busy_tick(self: Repacker) -> None:
        restart_work(self, old_orders)
        tick(self)

    def counted_repack(self: Repacker, *arguments: object) -> object:
        self._env.observer.event("state_repacked", shard=0, bytes=0)
        return repack(self, *arguments)

    Repacker.tick, Repacker._repack = busy_tick, counted_repack
    Repacker._room_bytes_min = lambda self: 1 << 60
    # The tiny catalog would otherwise be chosen for every pass.
    Repacker._may_repack = lambda self, replica: replica.shard != CATALOG_SHARD and may_repack(self, replica)
    repacking.GAIN_DIVISOR = 1 << 60
    # Files are checked in threads and other processes, so only the live records cost the event loop time.
    Scrubber._check_database = Scrubber._check_segment = lambda self, subject: iter(())


if __name__ == "__main__":
    keep_busy()
    main()
