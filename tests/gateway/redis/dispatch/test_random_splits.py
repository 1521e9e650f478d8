"""Counters, scripts and blocking pops while shards are split, leaders move, and RPCs are lost or late."""

import os
import random

import pytest

from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.shard.rpc.messages import FORWARD
from tests.framework.gateway.redis_servers import COUNT, Wire, Words, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.nodes.cluster import RecordedRpc

TAGS = ["{b}", "{c}", "{d}", "{a}"]
"""A hash tag in each quarter of the slots."""
SEEDS = range(int(os.environ.get("REDIS_SPLIT_SEEDS", "1")))


class Repeater:
    """A client that sends one command again and again. Its n-th reply must be, or end with, the number n."""

    def __init__(self, wire: Wire, command: Words) -> None:
        self.wire, self.command = wire, command
        self.sent = self.done = 0

    def step(self, *, may_send: bool) -> None:
        """Checks the reply if it has come, and then sends the command again if `may_send`."""
        if self.wire.received:
            self.wire.received.clear()
            (reply,) = self.wire.replies(1)
            self.done += 1
            assert self.done == (int(reply[1]) if isinstance(reply, list) else reply), (self.command, reply)
        if may_send and self.sent == self.done:
            self.sent += 1
            self.wire.send(self.command)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_each_command_takes_effect_once_and_gets_no_error(seed: int) -> None:
    """Every element is popped once and in order, and no client stays blocked while there is one."""
    chance, servers = random.Random(seed), SplitServers(4, kind="sharded")
    nodes = servers.nodes

    def repeaters(commands: list[Words]) -> list[Repeater]:
        return [Repeater(servers.connect(chance.choice(list(nodes))), command) for command in commands]

    def is_hit(call: RecordedRpc) -> bool:
        return (call.kind == FORWARD.number or call.kind == LEADER_CALL.number) and chance.random() < 0.04

    push = "local n = redis.call('incr', KEYS[1]) redis.call('rpush', KEYS[2], n) return n"
    pushers = repeaters([script(push, f"{tag}pushed", f"{tag}queue") for tag in TAGS])
    poppers = repeaters([f"BLPOP {tag}queue 0" for tag in TAGS])
    counters = repeaters([each for tag in TAGS for each in (f"INCR {tag}n", script(COUNT, f"{tag}m"))])
    nodes.lose_answers = nodes.hold_calls = is_hit
    for shard_count in (2, 3, 4):
        shard, ((lo, hi),) = min(nodes[1].engine.registry.owners.items())
        job = nodes.begin_split(shard, (lo + hi) // 2)
        while nodes.job(job).is_open:
            for each in pushers + poppers + counters:
                each.step(may_send=chance.random() < 0.7)
            if chance.random() < 0.05:
                moved = chance.choice(list(nodes[1].engine.registry.owners))
                replicas = [(node, replica) for node in nodes if (replica := node.engine.local(moved))]
                for node, replica in replicas:
                    if replica.is_leader:
                        node.engine.core.leader_transfers.transfer(replica, chance.choice(replicas)[1].replica_id)
            if nodes.held and chance.random() < 0.3:
                nodes.let_go(nodes.held.pop(chance.randrange(len(nodes.held))))
            servers.tick()
        servers.until(lambda: shard_count == len(nodes[1].engine.registry.owners))  # noqa: B023 - it is called at once
    nodes.lose_answers = lambda call: False
    servers.release_held()

    def is_drained() -> bool:
        for each in pushers + counters:
            each.step(may_send=False)
        for popper in poppers:
            popper.step(may_send=True)
        idle = all(each.sent == each.done for each in pushers + counters)
        return idle and [each.done for each in pushers] == [each.done for each in poppers]

    servers.until(is_drained)
    assert min(each.done for each in poppers) > 0
    counted = servers.connect().call(f"MGET {' '.join(tag + name for tag in TAGS for name in 'nm')}")
    assert [b"%d" % each.done for each in counters] == counted
