"""Watchers against a dictionary, while they come, stall and move between nodes, and leaders change."""

from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from raftcache.model.ids import ShardId
from raftcache.statemachine.operations import Delete, Put
from raftcache.v1.watch_pb2 import EVENT_KIND_DELETE, EVENT_KIND_PUT
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.nodes.watch_stream import Stream

KEYS = st.sampled_from([b"a", b"a\0", b"ab", b"a\xff", b"b", b"\xff"])
NODES = st.integers(1, 3)
SHARDS = (ShardId(1), ShardId(2))
SELECTIONS = st.one_of(
    st.fixed_dictionaries({name: KEYS, "kinds": st.sampled_from([[], [], [EVENT_KIND_DELETE]])})
    for name in ("key", "prefix", "lo", "hi")
)


@dataclass
class Follower:
    """One watcher, over all its streams."""

    wanted: dict[str, Any]
    streams: list[Stream]
    expected: list[tuple[Any, ...]] = field(default_factory=list)

    def wants(self, kind: int, key: bytes) -> bool:
        get = self.wanted.get
        selected = key == get("key", key) and key.startswith(get("prefix", b"")) and kind in (get("kinds") or [kind])
        return selected and get("lo", b"") <= key < get("hi", b"\xff\xff")


class Watched(RuleBasedStateMachine):
    """A Hypothesis state machine that compares what watchers receive with the changes of a dict."""

    followers = Bundle("followers")

    def __init__(self) -> None:
        super().__init__()
        self.nodes = InProcessCluster(3, shards=len(SHARDS))
        for shard in SHARDS:
            self.nodes.lead(shard)
        self.nodes.tick(3)
        self.values: dict[bytes, bytes] = {}
        self.all: list[Follower] = []

    @initialize(target=followers, at=NODES)
    def watch_everything(self, at: int) -> Follower:
        return self.watch(at, {})

    @rule(target=followers, at=NODES, wanted=SELECTIONS)
    def watch(self, at: int, wanted: dict[str, Any]) -> Follower:
        self.all.append(Follower(wanted, [Stream(self.nodes[at]).watch(previous=True, **wanted)]))
        assert self.all[-1].streams[0].last.created
        return self.all[-1]

    @rule(writes=st.lists(st.tuples(KEYS, st.sampled_from([b"1", b"2", b""])), min_size=1, max_size=4))
    def write(self, writes: list[tuple[bytes, bytes]]) -> None:
        for key, value in writes:
            reply = self.nodes.ask(self.nodes[1], Put(key, value) if value else Delete(key)).reply
            kind, old = EVENT_KIND_PUT if value else EVENT_KIND_DELETE, self.values.get(key, b"")
            self.values[key] = value
            for follower in self.all:
                if (old or value) and follower.wants(kind, key):
                    follower.expected.append((reply.shard, reply.result.revision, kind, key, old, value))

    @rule(follower=followers)
    def read(self, follower: Follower) -> None:
        follower.streams[-1].read()

    @rule(follower=followers, to=NODES)
    def lose_the_connection(self, follower: Follower, to: int) -> None:
        lost = follower.streams[-1]
        lost.handler.cancel()
        position = lost.responses[-1].position
        follower.streams.append(Stream(self.nodes[to]).watch(previous=True, position=position, **follower.wanted))

    @rule(to=NODES, shard=st.sampled_from(SHARDS))
    def change_the_leader(self, to: int, shard: ShardId) -> None:
        self.nodes.make_leader(self.nodes[to], shard)

    def teardown(self) -> None:
        self.nodes.tick(3)
        for follower in self.all:
            self.read(follower)
            told = [
                (response.shard, event.revision, event.kind, event.key, event.previous.value, event.entry.value)
                for stream in follower.streams
                for response in stream.responses
                for event in response.events
            ]
            assert sorted(follower.expected) == sorted(told, key=lambda event: event[0])


@pytest.mark.slow
@pytest.mark.interpreted
def test_watchers_are_told_what_a_dictionary_went_through() -> None:
    """Watchers see exactly the changes of a model dict, although tiny windows and pages make them fall behind."""
    with (
        patch("raftcache.gateway.grpc.kv.watch.UNSENT_BYTES_MAX", 100),
        patch("raftcache.shard.watch.history.PAGE_BYTES", 400),
    ):
        examples = max(10, settings().max_examples // 5)
        run_state_machine_as_test(Watched, settings=settings(max_examples=examples, stateful_step_count=25))
