"""WATCH notices the changes that leave a key as it was, and no changes of other keys."""

from unittest.mock import Mock

import pytest

from raftcache.model.ids import Revision, ShardId
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.shard.request import Request
from raftcache.shard.watch.history import WatchHistory
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import OptimisticCommit, Put
from raftcache.statemachine.tables.changes import ChangeList
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, Wire
from tests.framework.nodes.cluster import InProcessCluster, PendingRequest
from tests.framework.statemachine.shard import Shard

SHARD = ShardId(1)
LATER = 1_800_000_000_000


def commits(wire: Wire) -> bool:
    return wire.pipeline("MULTI", "INCR {k}n", "EXEC")[-1] is not None


def drop_history(servers: RedisServers) -> None:
    """Does what many writes of other keys would do."""
    for node in servers.nodes:
        history = node.engine.core.watches.histories.of(SHARD)
        while history.held_bytes:
            history.drop_oldest()


@pytest.mark.slow
@pytest.mark.parametrize(("is_busy", "reads_at_leader"), [(False, False), (True, False), (True, True)])
def test_a_change_that_was_undone_aborts(is_busy: bool, reads_at_leader: bool) -> None:
    """The outcome does not depend on how much is written meanwhile.

    This checks the guarantee that a transaction with WATCH is linearizable.
    """
    servers = RedisServers()
    if reads_at_leader:
        servers.forward_all_reads()
    wire, other = servers.connect(), servers.connect()
    cases = {
        ("SET k 1", "EXPIRE k 9; PERSIST k"): False,
        ("SET k 1", "MULTI; EXPIRE k 9; PERSIST k; EXEC"): False,
        (f"SET k 1 PXAT {LATER}", f"PERSIST k; PEXPIREAT k {LATER}"): False,
        ("SET k 1", "PERSIST k; GETEX k PERSIST; EXPIRE k 9 XX; SET other 1"): True,
        ("SET k 1", "SWAPDB 0 1; SWAPDB 0 1"): False,
        ("DEL k", "SET other 1; DEL k; EXPIRE k 9"): True,
        ("DEL k", "SET k 1; DEL k"): False,
        ("DEL k", "MULTI; RPUSH k a; LPOP k; EXEC"): False,
        ("DEL k", "SET k 1; FLUSHDB"): False,
        ("DEL k", "FLUSHDB; SET k 1; FLUSHDB"): False,
        ("DEL k", "SELECT 1; SET k 1; SELECT 0; SWAPDB 0 1; SWAPDB 0 1"): False,
        ("DEL k", "SWAPDB 0 1; FLUSHDB"): False,
    }
    outcomes = {}
    for before, between in cases:
        wire.pipeline("SET k 0", before, "WATCH k")
        for command in between.split(";"):
            other.call(command)
        if is_busy:
            servers.tick()
            drop_history(servers)
        outcomes[before, between] = commits(wire)
    assert cases == outcomes
    wire.pipeline("WATCH k", "SET other 1", "FLUSHDB")
    assert commits(wire)


@pytest.mark.slow
@BOTH_KINDS
@pytest.mark.parametrize(("commands", "expected"), [(["SET k 1", "DEL k"], None), (["DEL k"], [1]), (["SET j 1"], [1])])
def test_writes_that_are_not_applied_when_exec_runs_count(kind: str, commands: list[str], expected: object) -> None:
    """They take fast paths, and precede the transaction's commit in the log."""
    servers = RedisServers(kind=kind)
    leader = servers.nodes.lead()
    wire, *others = [servers.connect(leader) for _ in range(len(commands) + 1)]
    for command in ("SET k 1", "DEL k", "HSET {k}h f 1", "WATCH k"):
        wire.call(command)
    servers.nodes.isolate(leader)
    for other, command in zip(others, commands, strict=True):
        other.send(command)
        servers.nodes.run()
    wire.send("MULTI", "INCR {k}n", "EXEC")
    servers.nodes.run()
    assert not any(other.unread for other in others)
    servers.nodes.heal()
    assert expected == wire.replies(3)[-1]


def test_a_history_that_is_cleared_vouches_for_no_followed_key() -> None:
    """The changes that it could not keep may have created the key."""
    history, changes = WatchHistory(Shard().machine), ChangeList()
    history.follow(b"k")
    changes.revisions, changes.lacks_records = [Revision(1)], True
    history.add(changes)
    assert history.may_have_put(0, {b"k": 0})


@pytest.mark.interpreted
@pytest.mark.parametrize(("slot", "expected"), [(1, False), (2, True)])
def test_an_unapplied_commit_in_parts_may_write_any_key_of_its_slot(slot: int, expected: bool) -> None:
    """Its keys are in earlier log entries."""
    view = Mock(watched_absent=[b"k"], slot=1, namespace=0, reader=Mock(may_have_put=lambda *_: False))
    assert expected == BatchView.watches_hold(view, [Mock(OptimisticCommit, part_count=1, slot=slot, namespace=0)])


def test_a_precondition_sees_the_earlier_writes_of_its_own_log_entry() -> None:
    """They are neither applied nor proposed yet."""
    nodes, put, check = InProcessCluster(1), Put(b"k", b"v"), Mock(return_value=True)
    requests = [Request(token, put, slot_of(b"k"), 1 << 60, local_only=True) for token in range(2)]
    requests[1].precondition = check
    leader = nodes.lead()
    for request in requests:
        leader.engine.submit([request], PendingRequest(request))
    nodes.run()
    check.assert_called_once_with([put])
