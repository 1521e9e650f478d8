"""The position of a Python watch in the middle of a response."""

from types import SimpleNamespace

from raftcache.client.model.options import ClientOptions
from raftcache.client.watch import _EventBuffer
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.v1.watch_pb2 import EVENT_KIND_PUT, WatchCreate, WatchEvent, WatchResponse
from tests.framework.nodes.split_cluster import HIGH_KEY, MIDDLE


def test_events_of_one_new_shard_do_not_advance_the_other() -> None:
    """After a split, a position within the first response of one child skips no event of the other child."""
    before = WatchPosition(1, [(0, SLOT_COUNT, 5)]).encode()
    after = WatchPosition(1, [(0, MIDDLE, 5), (MIDDLE, SLOT_COUNT, 9)]).encode()
    buffer = _EventBuffer(
        SimpleNamespace(options=ClientOptions(endpoints=("127.0.0.1:7400",))), WatchCreate(position=before), 1
    )
    events = [WatchEvent(kind=EVENT_KIND_PUT, key=HIGH_KEY, revision=revision) for revision in (8, 9)]
    buffer._fill([WatchResponse(events=events, position=after)])
    buffer._take()
    assert [(0, MIDDLE, 5), (MIDDLE, SLOT_COUNT, 8)] == WatchPosition.decode(buffer._position()).spans
