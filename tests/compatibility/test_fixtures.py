"""The working tree starts on the data directory of each release, applies its log alike, and restores its backups."""

from contextlib import closing
from pathlib import Path

import pytest

from raftcache import Client
from raftcache.recovery.verify import DataDirectoryCheck
from raftcache.statemachine.model import layout
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.lease_records import FENCES, LEASES, LOCKS, MEMBERS
from raftcache.statemachine.operations import Append
from raftcache.storage.lmdb.pages import CommitReader
from tests.compatibility import sample_data, stored
from tests.compatibility.baselines import RELEASES, breaks, load

pytestmark = pytest.mark.slow
each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)


@each_release
def test_node_starts_on_the_data_directory_of_a_release(release: Path, tmp_path: Path) -> None:
    """It serves what the checkpoints and the log after them hold, and takes more writes."""
    with stored.one_node(tmp_path) as cluster:
        (node,) = cluster.nodes
        assert [] == DataDirectoryCheck(str(stored.unpack(release, node.data))).damage
        node.start()
        assert [] == breaks(load(release, "contents"), stored.contents(node))
        with Client(node.address, routing="gateway", timeout=120) as client:
            assert [b"leased"] == list(client.lease_info(client.get("leased").lease).keys)
            assert client.lock_holder("held") is not None
        with sample_data.redis_at(node) as redis:
            assert 1 == redis.hset("early paged hash", mapping={"element 7": "w", "new": "w"})
        # The log is complete, so a node that refused a checkpoint might still have served everything.
        assert [] == node.events("state_discarded") + node.events("damage_found")


@each_release
def test_log_of_a_release_is_applied_alike(release: Path, tmp_path: Path) -> None:
    """Otherwise its replicas and ours would differ during an upgrade, and the minority would discard its state."""
    assert [] == breaks(load(release, "replay"), stored.replay(stored.unpack(release, tmp_path)))


@pytest.mark.interpreted
def test_another_effect_of_an_operation_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The canary of the test above."""
    monkeypatch.setattr(Append, "value", property(lambda self: b"other", lambda self, value: None))
    assert "states was" in str(
        breaks(load(RELEASES[-1], "replay"), stored.replay(stored.unpack(RELEASES[-1], tmp_path)))
    )


@each_release
@pytest.mark.parametrize("name", ["backup", "encrypted-backup"])
def test_backup_of_a_release_is_restored(release: Path, name: str, tmp_path: Path) -> None:
    """Keys, collections, namespaces, users and Lua libraries come back."""
    with stored.one_node(tmp_path) as cluster:
        cluster.start()
        key = "--no-key" if name == "backup" else f"--key-file {release / stored.KEY_FILE}"
        sample_data.run(cluster.nodes[0], f"backup restore {release} {name} {key}")
        assert [] == breaks(load(release, "contents"), stored.contents(cluster.nodes[0]))


@each_release
def test_namespaces_of_a_backup_of_a_release_are_restored(release: Path, tmp_path: Path) -> None:
    """The database is flushed in between, so its collections come from the second restore."""
    with stored.one_node(tmp_path) as cluster:
        cluster.start()
        (node,) = cluster.nodes
        sample_data.run(node, f"backup restore {release} backup --no-key")
        with sample_data.redis_at(node) as redis:
            redis.flushdb()
        sample_data.run(node, f"backup restore {release} backup --no-key --namespace * --yes")
        assert [] == breaks(load(release, "contents"), stored.contents(node))


def test_newest_data_directory_has_every_kind_of_operation_and_record(tmp_path: Path) -> None:
    """A new one must be caused in `stored.record`, and then recorded with `make baselines`."""
    data = stored.unpack(RELEASES[-1], tmp_path)
    assert [] == stored.missing_operations(data)
    assert any(1 < each.checkpoint < each.log_end for each in DataDirectoryCheck(str(data)).replicas if each.shard)
    assert all(each["reaches its checkpoint"] for each in load(RELEASES[-1], "replay").values())
    assert {"FENCED", "LEASE_EXPIRED", "QUOTA_EXCEEDED"} <= set(load(RELEASES[-1], "replay")["shard 1"]["refusals"])
    keys: list[bytes] = []
    for directory, manifest in stored.manifests(data).items():
        with closing(CommitReader(manifest.data_path(directory), manifest.checkpoint.root)) as reader:
            keys += [key for key, _ in reader.scan(b"", None)]
    prefixes = [value for name, value in vars(layout).items() if name.startswith("TABLE_")]
    prefixes += map(layout.data_prefix, (layout.SYSTEM_NAMESPACE, LEASES, MEMBERS, LOCKS, FENCES, PAGES))
    assert [] == [prefix for prefix in prefixes if not any(key.startswith(prefix) for key in keys)]
