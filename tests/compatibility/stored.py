"""Records and opens the fixtures of a release: the data directory of a killed node, and backups of it.

The checkpoints hold the sample data `early`, and the log after them holds `late`. The log is complete, and has every operation
that writes. So it also shows whether this tree applies entries exactly as the release did.
"""

import tarfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path

import pytest

from raftcache import Cache, Client, Fenced, Guard, LeaseExpired, QuotaExceeded, ops, when
from raftcache.admin.v1 import admin_pb2
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.recovery.verify import survey_log
from raftcache.statemachine.codec import PutRun, decode_batch
from raftcache.statemachine.model.layout import TABLE_EXPIRY, TABLE_TREE, table_end
from raftcache.statemachine.model.result_codec import encode_cached_result
from raftcache.statemachine.model.results import Failure
from raftcache.statemachine.operations import TAG_BY_OPERATION, Evict, PutMany
from raftcache.statemachine.tables.meta import ShardPhase
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.lmdb.pages import CommitReader
from raftcache.storage.state.manifest import CheckpointManifest, read_manifest
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.target import Target
from tests.compatibility import baselines, sample_data
from tests.compatibility.baselines import Baseline
from tests.compatibility.sample_data import LASTING, run
from tests.framework.cli.shell import Shell
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port
from tests.framework.statemachine.shard import Shard

ARCHIVE = "data-directory.tar.xz"
KEY_FILE = "test-key.txt"
_SETTINGS = {"storage.segment_bytes": "1MiB", "limits.step_records": 64}
"""They keep the fixture small: a Redis call of a hundred keys is then committed in parts."""
_LEFT_OUT = ("lock", "admin.token", "events.log", "audit")
"""The beginnings of the names of files that describe the recording machine, and on which nothing depends."""
WRITES = {kind for kind in TAG_BY_OPERATION if kind.writes()} - {Evict}
"""The writes that a new cluster logs. `Evict` is only in the logs of earlier releases."""


@contextmanager
def one_node(root: Path) -> Iterator[Cluster]:
    """Yields a cluster of one node with a Redis port, not started yet."""
    settings = _SETTINGS | {"listen.redis": f"127.0.0.1:{free_port()}"}
    with closing(Cluster(root, nodes=1, shards=1, settings=settings)) as cluster:
        yield cluster


def unpack(release: Path, target: Path) -> Path:
    """Unpacks the release's data directory into `target`, and returns that."""
    with tarfile.open(release / ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(target)
    return target


def contents(node: Node) -> Baseline:
    """Returns what clients read from a node that has the data of the fixtures."""
    return sample_data.read(node, "early") | sample_data.read(node, "late")


def manifests(data: Path) -> dict[str, CheckpointManifest]:
    """Returns the manifest of each replica's checkpoint, by its directory."""
    return {directory: read_manifest(OsDisk(), directory)[0] for directory in map(str, data.glob("replicas/*"))}


def converted_shards(data: Path) -> int:
    """Returns the number of checkpoints in a data directory that have a Merkle tree and entries of an expiry index."""
    found = 0
    for directory, manifest in manifests(data).items():
        with closing(CommitReader(manifest.data_path(directory), manifest.checkpoint.root)) as reader:
            found += all(any(reader.scan(table, table_end(table))) for table in (TABLE_TREE, TABLE_EXPIRY))
    return found


def _logs(data: Path) -> dict[int, list[LogEntry]]:
    """Returns the entries of each shard but the catalog."""
    with closing(survey_log(str(data))) as found:
        return {
            log.shard: list(found.entries_after(replica, log.start_index, log.start_term))
            for replica, log in found.logs.items()
            if log.shard
        }


def _operations(entries: list[LogEntry]) -> set[type]:
    kinds: set[type] = set()
    for entry in entries:
        for command in decode_batch(entry.data)[1] if entry.kind is EntryKind.COMMANDS else ():
            if isinstance(command, PutRun):
                kinds.add(PutMany)
            else:
                kinds |= {type(each) for each in (command.operation, *getattr(command.operation, "changes", ()))}
    return kinds


def missing_operations(data: Path) -> list[str]:
    """Returns the names of the writing operations that the log of a data directory lacks."""
    return sorted(kind.__name__ for kind in WRITES.difference(*map(_operations, _logs(data).values())))


def replay(data: Path) -> Baseline:
    """Applies each log to an empty state, and returns digests of all that replicas compare, taken after every entry."""
    found: Baseline = {}
    checkpoints = {(each.checkpoint.index, each.checkpoint.state_hash) for each in manifests(data).values()}
    for number, entries in _logs(data).items():
        shard = Shard(shard=1) if number == 1 else Shard(shard=number, ranges=(), phase=ShardPhase.FILLING)
        reaches_checkpoint, refusals = False, set()
        machine, results, states = shard.machine, sha256(), sha256()
        for entry in entries:
            if entry.kind is EntryKind.COMMANDS:
                applied = machine.apply(entry.index, entry.term, entry.data)
                results.update(b"".join(map(encode_cached_result, applied)))
                refusals |= {each.reason for each in applied if isinstance(each, Failure)}
            elif entry.kind is EntryKind.CONFIGURATION:
                machine.apply_configuration(entry.index, entry.term, entry.data)
            else:
                machine.apply_empty(entry.index, entry.term)
            states.update(b"%d %d %d" % (machine.state_hash, machine.revision, machine.clock_ms))
            states.update(machine.table_hashes())
            reaches_checkpoint |= (entry.index, f"{machine.state_hash:032x}") in checkpoints
        records = sha256(repr(list(shard.records.scan(b"", None))).encode())
        digests = {"results": results, "states": states, "records": records}
        found[f"shard {number}"] = {"entries": len(entries), "reaches its checkpoint": reaches_checkpoint} | {
            name: digest.hexdigest()[:16] for name, digest in digests.items()
        }
        found[f"shard {number}"]["refusals"] = sorted(refusals)
    return found


def record(release: Path, scratch: Path) -> None:
    """Writes the fixtures into the folder `release`."""
    with one_node(scratch / "source") as source:
        source.start()
        run(source.nodes[0], "put restored v")
        with sample_data.redis_at(source.nodes[0], 5) as redis:
            redis.rpush("restored", *range(1000))
        run(source.nodes[0], f"backup save {scratch}/backups")
    with one_node(scratch) as cluster:
        cluster.start()
        (node,) = cluster.nodes
        run(node, f"backup restore {scratch}/backups")
        sample_data.write(cluster, node, "early")
        _cause_rare_operations(node)
        _cause_rare_outcomes(node)
        _flush_and_rename(node)
        _split(node)
        with Client(node.address, timeout=120) as client, client.lock("held", ttl=LASTING):
            client.put("leased", b"v", lease=client.grant_lease("leased", ttl=LASTING))
            assert 0 == node.stop(), node.tail()  # It takes checkpoints.
            node.start()
            sample_data.write(cluster, node, "late")
            baselines.save(release, "contents", contents(node))
            run(node, f"backup save {release} backup")
            Shell(scratch)("backup", "keygen", str(release / KEY_FILE))
            run(node, f"backup save {release} encrypted-backup --key-file {release / KEY_FILE}")
            node.kill()
            assert not (missing := missing_operations(node.data)), f"_cause_rare_operations must cause {missing}"
            _pack(node.data, release / ARCHIVE)
            baselines.save(release, "replay", replay(node.data))
            node.start()  # The client releases its lock when the block ends.


def _cause_rare_operations(node: Node) -> None:
    """Has the node log the operations that the sample data does not need."""
    run(node, "namespace create cache --max-keys 2 --evict lru")
    with Client(node.address, namespace="cache", timeout=120) as client:
        for number in range(5):
            client.put(str(number), b"v")
    wait_until(lambda: "StrictEvict" not in missing_operations(node.data), "an eviction", poll_seconds=0.2)
    run(node, "namespace drop cache --yes")
    with Client(node.address, timeout=120) as client:
        lease = client.grant_lease("revoked", ttl=600)
        client.keep_alive(lease)
        client.revoke_lease(lease)
        client.put("expired", b"v", ttl=0.001)
        client.put("renewed", b"v", ttl=3, sliding=True)
        with Client(node.address, cache=Cache(), timeout=120) as caching:

            def is_logged() -> bool:
                client.get("renewed")
                caching.get("early 0")
                return not {"Renew", "SetCachedSlots", "Purge"}.intersection(missing_operations(node.data))

            wait_until(is_logged, "the node's own operations", poll_seconds=0.2)
    with sample_data.redis_at(node) as redis:
        keys = [f"many {number}" for number in range(100)]
        redis.pipeline().mset(dict.fromkeys(keys, "v")).rpush("garbage", *keys * 20).execute()
        redis.pipeline().delete("garbage", *keys).execute()
        redis.set("exact", "v", pxat=1 << 53)
    run(node, "namespace create redis-6 --pinned --max-keys 2")
    with sample_data.redis_at(node, database=6) as redis:
        redis.sadd("from", "a", "b", "c")
        redis.set("filler", "v")
        assert redis.smove("from", "to", "a")
        assert redis.pipeline().srem("from", "b").expire("filler", LASTING).execute()
        assert redis.srem("to", "a")


def _cause_rare_outcomes(node: Node) -> None:
    """Has the node log writes with predecessors, a failed condition, a fenced write and a write beyond a quota."""
    run(node, "namespace create full --max-keys 2")
    with Client(node.address, namespace="full", timeout=120) as client:
        client.batch([ops.put("k", b"1"), ops.incr("k"), ops.append("k", b"3")])
        assert not client.txn([when.absent("k")], then=[ops.delete("k")], otherwise=[ops.incr("k")]).succeeded
        client.put("guarded", b"v", guard=Guard("lock", 1 << 60))
        for token in (1 << 59, 1):  # The second is below the namespace's token floor.
            with pytest.raises(Fenced):
                client.put("guarded", b"w", guard=Guard("lock", token))
        with pytest.raises(QuotaExceeded):
            client.put("third", b"v")


def _flush_and_rename(node: Node) -> None:
    """Has the node log FLUSHDB, a keep-alive after it, SWAPDB, and a replacement of `default` and its reversal."""
    with sample_data.redis_at(node, database=1) as redis:
        redis.set("flushed", "v")
        with Client(node.address, namespace="redis-1", timeout=120) as client:
            lease = client.grant_lease("flushed", ttl=LASTING)
            redis.flushdb()
            with pytest.raises(LeaseExpired):
                client.keep_alive(lease)
        redis.set("swapped", "v")
        redis.swapdb(1, 2)
        assert redis.set("swapped", "w", nx=True)
    run(node, "namespace create other")
    for replacement, old_name in (("other", "original"), ("original", "other")):
        with AdminClient(Target((node.address,), "the fixture", 120)) as admin:
            admin.send(
                admin_pb2.ReplaceNamespaceRequest(
                    name="default", replacement=replacement, old_name=old_name, ignore_retries=True
                )
            )
        run(node, f"put replaced {old_name}")


def _split(node: Node) -> None:
    """Cancels one split of the only shard, and completes another."""
    run(node, "cluster set jobs.bytes-per-second 1B")
    (job,) = run(node, "shard split 1")["jobs"]
    wait_until(lambda: bool(node.events("split_copy_started")), "the split to begin")
    run(node, f"jobs cancel {job} --wait")
    run(node, "cluster set jobs.bytes-per-second 0")
    run(node, "shard split 1 --wait")


def _pack(data: Path, target: Path) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid = member.gid = member.mtime = 0
        member.uname = member.gname = ""
        return None if Path(member.name).name.startswith(_LEFT_OUT) else member

    with tarfile.open(target, "w:xz") as archive:
        archive.add(data, ".", filter=anonymous)
