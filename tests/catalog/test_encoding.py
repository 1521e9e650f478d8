"""The encoding of the cluster metadata."""

from dataclasses import replace
from typing import get_args

import pytest

from raftcache.catalog.changes.membership import with_replica_change
from raftcache.catalog.changes.split import with_split_begun, with_split_finished
from raftcache.catalog.jobs import (
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobSpec,
    JobState,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
    ReplicaCountSpec,
    RollingRestartSpec,
    SplitSpec,
    UndrainSpec,
)
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, NodeState, initial_metadata, with_setting
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.catalog.restore import RestoreSpec, RestoreStage
from raftcache.model.ids import ClusterId, NodeId, ShardId, Slot
from raftcache.statemachine.tables.namespaces import Eviction

ONE, LAST = NodeId(1), NodeId(2**64 - 1)
SPECS: list[JobSpec] = [
    ReplicaChangeSpec(ShardId(1), "move", ONE, LAST),
    SplitSpec(ShardId(2), Slot(9000)),
    ReplicaCountSpec(5),
    DrainSpec((ONE,)),
    UndrainSpec((ONE,)),
    LabelSpec((ONE, LAST), {"zone": "a", "rack": ""}),
    DecommissionSpec((ONE,)),
    ReplaceSpec(ONE, LAST),
    RestoreSpec(2**64 - 1, 5, RestoreStage.LOADED),
    RollingRestartSpec("1.0.0", 7, (ONE,), paused=True),
]


def rich_metadata() -> ClusterMetadata:
    """Returns metadata with every kind of job and shard change, labels, a setting and a namespace."""
    nodes = [NodeMetadata(ONE, "a", "a:1", "a:2", "a:3"), NodeMetadata(LAST, "b", "b:1", "b:2", "b:3", zone="z")]
    metadata = initial_metadata(ClusterId(9), nodes, 3, {"b": 2, "a": 1})
    metadata = with_replica_change(metadata, ShardId(1), action="remove", node=ONE)
    metadata = metadata.with_job(Job(9, SPECS[1], "what", JobOrigin(), JobState.RUNNING, 3))
    for shard, at in ((2, 9000), (3, 15_000)):
        metadata = with_split_begun(metadata, SplitSpec(ShardId(shard), Slot(at)), 9, [[ONE], [LAST]])
    metadata = with_split_finished(metadata, parent=ShardId(2), first_child=ShardId(4), now_ms=5)
    metadata = with_setting(metadata, "read-leases", "on")
    return replace(
        metadata,
        nodes=metadata.nodes | {ONE: replace(nodes[0], state=NodeState.DRAINED)},
        namespaces=metadata.namespaces.with_new("cache", NamespaceChange(keys_max=5, eviction=Eviction.S3FIFO)),
        jobs={n: Job(n, spec, "what", JobOrigin(key="k"), JobState.RUNNING, 3) for n, spec in enumerate(SPECS, 10)},
    )


def test_every_part_survives_the_encoding() -> None:
    """Decoding gives equal metadata, with each job spec in its own class."""
    metadata = rich_metadata()
    assert set(get_args(JobSpec)) == {type(spec) for spec in SPECS}
    assert metadata == ClusterMetadata.decode(metadata.encode(), metadata.epoch)


def test_equal_metadata_gives_equal_bytes() -> None:
    """Neither the order of a dict nor a setting that was set back to its default shows in the encoding."""
    metadata = rich_metadata()
    reordered = replace(
        with_setting(with_setting(metadata, "heal.after", "1h"), "heal.after", "10m"),
        nodes=dict(reversed(metadata.nodes.items())),
        shards=dict(reversed(metadata.shards.items())),
        jobs=dict(reversed(metadata.jobs.items())),
        session_limits={"a": 1, "b": 2},
    )
    assert metadata.encode() == reordered.encode()


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        (b'"cluster":9', b'"cluster":"9"'),
        (b'"type":"drain"', b'"type":"other"'),
        (b'"read_leases":true', b'"read_leases":2'),
        (b'"nodes":[{', b'"nodes":[['),
    ],
)
def test_malformed_metadata_is_refused(right: bytes, wrong: bytes) -> None:
    """A value of the wrong type, an unknown kind of job and broken JSON all raise `ValueError`."""
    data = rich_metadata().encode()
    assert right in data
    with pytest.raises(ValueError):
        ClusterMetadata.decode(data.replace(right, wrong), 1)
