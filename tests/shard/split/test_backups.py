"""What the admin calls of a backup and of a restore do while a shard is split."""

import pytest

from raftcache.auth.table import AuthTable
from raftcache.catalog.jobs import JobState
from raftcache.errors import PreconditionFailed, ShardWasSplit, Unavailable
from raftcache.statemachine.operations.internal.restore import SavedKey
from tests.framework.nodes.cluster import SHARD, administer
from tests.framework.nodes.restoring import load_keys
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, LOWER, SplitCluster


def test_neither_a_filling_nor_a_closed_shard_is_copied() -> None:
    """A backup is told to wait for a new shard, and to save the new shards in place of a closed one."""
    nodes = SplitCluster()
    node, job = nodes[1], nodes.begin_split()
    nodes.until(lambda: LOWER in node.engine.metadata.shards, "the children")
    with pytest.raises(Unavailable, match="is not serving yet"):
        administer(nodes, node.administration.backups.make_backup_copy(1, LOWER, node.node))
    nodes.end_of(job)
    with pytest.raises(PreconditionFailed) as refusal:
        administer(nodes, node.administration.backups.make_backup_copy(1, SHARD, node.node))
    assert isinstance(refusal.value, ShardWasSplit)


@pytest.mark.slow
def test_split_that_has_begun_ends_during_a_restore() -> None:
    """The cluster refuses clients during a restore, but not the commands of a split. No restored key is lost."""
    nodes = SplitCluster()
    backups, job = nodes[1].administration.backups, nodes.begin_split()
    nodes.until(lambda: LOWER in nodes[1].engine.metadata.shards, "the children")
    administer(nodes, backups.begin_restore(7, revision=5, saved_ms=0, auth=AuthTable()))
    administer(nodes, load_keys(backups, 7, SavedKey(LOW_KEY, b"before", 1)))
    assert nodes.job(job).is_open
    assert (JobState.DONE, 0) == (nodes.end_of(job).state, nodes.job(job).retries)
    administer(nodes, load_keys(backups, 7, SavedKey(HIGH_KEY, b"after", 1)))
    administer(nodes, backups.finish_restore(7))
    assert [b"before", b"after"] == [nodes.value(LOW_KEY), nodes.value(HIGH_KEY)]
