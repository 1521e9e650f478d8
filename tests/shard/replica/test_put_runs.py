"""A leader merges the consecutive puts of a session into one command."""

import pytest

from raftcache.model.ids import Index
from raftcache.statemachine.codec import PutRun, decode_batch
from raftcache.statemachine.operations import OpenSession, Put, PutMany, SessionResult, SessionStamp
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.simulation.zoo import broken


def test_only_single_puts_with_consecutive_stamps_share_a_run() -> None:
    """A gap in the numbers ends a run, a request's own lists never grow, and a retry gets the first result."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    opened = nodes.ask(leader, OpenSession(), shard=SHARD).result
    assert isinstance(opened, SessionResult)
    many, put = PutMany([b"a", b"b"], [b"", b""]), Put(b"k", b"v")
    writes = [(many if number == 1 else put, SessionStamp(opened.session, number, 1)) for number in (1, 3, 4, 5, 7)]
    asked = [nodes.ask(leader, operation, stamp=stamp, run=False) for operation, stamp in writes]
    nodes.run()
    index = asked[0].reply.index
    _, commands = decode_batch(leader.replica().log.entries(index, Index(index + 1), 1)[0].data)
    assert [2, 3, 1] == [len(each.keys) if isinstance(each, PutRun) else 1 for each in commands]
    assert [b"a", b"b"] == many.keys
    assert [each.result for each in asked] == [nodes.ask(leader, each, stamp=stamp).result for each, stamp in writes]


@pytest.mark.interpreted
def test_build_that_ignores_stamps_is_caught() -> None:
    """The previous test fails for a leader that merges puts across a gap."""
    with broken("run_ignores_stamps"), pytest.raises(AssertionError):
        test_only_single_puts_with_consecutive_stamps_share_a_run()
