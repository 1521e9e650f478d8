"""How the client follows a shard split: its shard map, its sessions and its retries. The tests use no network."""

from typing import Any

import pytest

from raftcache.client.flows import unary
from raftcache.client.flows.batch.sender import run_batch
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model import ops
from raftcache.client.model.errors import DeadlineExceeded
from raftcache.client.model.results import PutResult
from raftcache.errors import OutcomeUnknown, Unavailable, WrongShard
from raftcache.v1 import kv_pb2
from tests.framework.client.scripted_driver import Scripted, get_response, lost, put_response, refused, table

KEY = "bar"
"""A key in slot 5061."""


def shard_map(*shards: tuple[int, int, str], epoch: int = 1) -> Any:
    """Returns a map of the given shards, each as its id, its first slot and its leader, in the order of their slots."""
    response = table(epoch)
    del response.shards[:]
    for (shard, lo, leader), hi in zip(shards, [*[each[1] for each in shards[1:]], 16384], strict=True):
        response.shards.add(shard=shard, leader_address=leader, replica_nodes=(1, 2, 3)).ranges.add(lo=lo, hi=hi)
    return response


WHOLE = shard_map((1, 0, "a:1"))
SPLIT = shard_map((2, 0, "b:1"), (3, 8192, "c:1"))
SPLIT_TWICE = shard_map((4, 0, "b:1"), (5, 4096, "c:1"), (3, 8192, "c:1"))


def client_of_one_shard(*answers: Any) -> Scripted:
    """Returns a client that knows the map `WHOLE` and has the session 100 with its shard."""
    script = Scripted(put_response(), *answers)
    script.table = WHOLE
    put(script)
    script.calls.clear()
    return script


def put(script: Scripted) -> PutResult:
    return script.run(unary.run_operation(script.core, ops.put(KEY, b"v"), None))


def get(script: Scripted) -> None:
    script.run(unary.run_operation(script.core, ops.get(KEY), None))


def was_split() -> Any:
    return refused(WrongShard("split", metadata={"shard": "1"}), retry_after=0.02)


def test_write_follows_two_splits_within_one_epoch() -> None:
    """A refused write goes to the shard that owns its slot now, without a pause, and the old shard is forgotten."""
    script = client_of_one_shard(was_split(), put_response(shard=5))
    script.table = SPLIT_TWICE
    put(script)
    assert (["a:1", "c:1"], [(100, 2, 2), (101, 1, 1)], []) == (script.endpoints, script.stamps, script.pauses)
    assert script.core.sessions is not None
    assert [5] == [session.shard for session in script.core.sessions.idle()]
    assert {3, 4, 5} == set(script.core.routes.leaders)


def test_wrong_shard_proves_that_a_lost_attempt_had_no_effect() -> None:
    """After WRONG_SHARD the write gets a new stamp, and a later failure is definite although an attempt was lost."""
    script = client_of_one_shard(lost(OutcomeUnknown("broken")), was_split(), *[refused(Unavailable("no"))] * 99)
    script.table = SPLIT
    with pytest.raises(DeadlineExceeded):
        put(script)
    assert [(100, 2, 2), (100, 2, 2), (101, 1, 1)] == script.stamps[:3]


def test_batch_stamps_a_lost_write_anew_after_wrong_shard() -> None:
    """A batch also takes WRONG_SHARD as proof that a lost attempt had no effect."""
    script = client_of_one_shard(lost(OutcomeUnknown("broken")), was_split(), *[refused(Unavailable("no"))] * 99)
    script.table = SPLIT
    (outcome,) = script.run(run_batch(script.core, [ops.put(KEY, b"v")], None, None))
    assert isinstance(outcome, DeadlineExceeded)
    assert [100, 100, 101] == [call.message.operations[0].put.stamp.session for call in script.calls[:3]]


def test_lost_write_keeps_its_stamp_when_the_map_changes() -> None:
    """Only the closed shard knows whether a lost write was applied, so its retry stays in the forgotten session."""

    def split_and_lose(_: ClientCall) -> Any:
        script.table, script.core.routes.needs_refresh = SPLIT, True
        return lost(OutcomeUnknown("broken"))

    script = client_of_one_shard(split_and_lose, put_response())
    put(script)
    assert [(100, 2, 2)] * 2 == script.stamps


@pytest.mark.parametrize("knows", ["a:1", "b:1", "c:1"])
def test_map_is_fetched_from_the_node_that_knows_of_the_split(knows: str) -> None:
    """The client asks the node that has refused its write, since the others may not have heard of the split."""
    script = client_of_one_shard(was_split(), put_response(shard=2))
    script.core.routes.leaders[1] = knows
    script.table = lambda call: SPLIT if call.endpoint == knows else WHOLE
    put(script)
    assert [100, 101] == [session for session, _, _ in script.stamps]


def test_response_of_an_unknown_shard_refreshes_the_map() -> None:
    """Reads are never refused because of a split, so a response from a new shard is what tells the client."""
    script = client_of_one_shard(*[get_response(shard=2)] * 3)
    script.table = SPLIT
    for _ in range(3):
        get(script)
    assert (["a:1", "b:1", "b:1"], 2) == (script.endpoints, script.maps)


def test_map_from_before_the_split_is_ignored() -> None:
    """A node that has not heard of a split does not take the client back to the closed shard."""
    routes = client_of_one_shard().core.routes
    routes.update_shard_map(SPLIT, "a:1")
    routes.update_shard_map(WHOLE, "b:1")
    assert 2 == routes.shard_of(0)


def test_writes_that_wait_for_a_session_of_the_split_shard_move_on() -> None:
    """A write that waits while another opens a session is woken by the new map, and opens one in the child."""
    script = Scripted(put_response(shard=2))
    script.table = WHOLE
    core = script.core
    assert core.sessions is not None
    assert core.sessions.take(1) is None
    script.on_wait = lambda: script.run(unary.apply_shard_map(core, unary.RetryState(core, None), SPLIT))
    put(script)
    core.sessions.on_opened(1, 99)
    assert ([2], 1, []) == ([session.shard for session in core.sessions.idle()], script.maps, script.pauses)


def test_closing_skips_the_session_of_a_removed_shard() -> None:
    """The other sessions are closed although the first one's shard no longer exists."""
    script = Scripted(put_response(), put_response(shard=2), was_split(), kv_pb2.CloseSessionResponse())
    for key in ("bar", "foo"):
        script.run(unary.run_operation(script.core, ops.put(key, b"v"), None))
    assert script.core.sessions is not None
    script.run(unary.close_sessions(script.core, script.core.sessions.idle()))
    assert [] == script.answers
