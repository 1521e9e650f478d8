"""`raftcache backup`, `export` and `import` against real nodes."""

import json
import math
import random
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.request import Request, urlopen

import click
import pytest
from click.testing import CliRunner

from raftcache import Client, ops
from raftcache.admin.v1 import admin_pb2
from raftcache.cli import main
from raftcache.clock import SystemClock
from raftcache.errors import Fenced, InvalidRequest, LeaseExpired
from raftcache.statemachine.model.layout import decode_record
from raftcache.storage.backup import archive as backup_archive
from raftcache.storage.backup.archive import ArchiveError, BackupArchive
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.progress import TransferProgress
from tests.framework.processes.cluster import Cluster, running

KEYS = {b"key:%d" % number: random.Random(number).randbytes(20_000) for number in range(120)}
"""Several blocks for each of two shards."""


def command(cluster: Cluster | None, *words: object, code: int = ExitCode.OK, stdin: str = "") -> str:
    """Its standard output; standard error if it is to fail."""
    where = [] if cluster is None else ["--endpoints", cluster.endpoints]
    done = CliRunner().invoke(main, [*map(str, words), *where], stdin, env={"RAFTCACHE_TIMEOUT": "60s"})
    assert code == done.exit_code, f"{done.output}{done.exception!r}"
    return done.stderr if code else done.stdout


def client(cluster: Cluster, namespace: str = "default") -> Client:
    return Client(cluster.endpoints, timeout=60, namespace=namespace)


@contextmanager
def filled(root: Path, nodes: int) -> Iterator[Cluster]:
    with running(root, nodes=nodes, shards=2) as cluster:
        with client(cluster) as rc:
            rc.batch([ops.put(key, value) for key, value in KEYS.items()])
        yield cluster


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with `KEYS`."""
    with filled(tmp_path_factory.mktemp("old"), 1) as cluster:
        yield cluster


def content(location: object) -> dict[bytes, bytes]:
    (archive,) = BackupArchive.all_in(str(location))
    blocks = [columns for shard in archive.manifest().shards.values() for columns in archive.read_shard(shard)]
    return {entry.key: entry.value for columns in blocks for entry in map(decode_record, *columns)}


def before_each_part(monkeypatch: pytest.MonkeyPatch, act: Callable[[str], None]) -> None:
    """Each block is a part, and `act` gets its name."""
    write = BackupArchive._write

    def acting(archive: BackupArchive, file: str, data: bytes) -> None:
        if ".part" in file:
            act(file)
        write(archive, file, data)

    monkeypatch.setattr(backup_archive, "PART_BYTES", 1)
    monkeypatch.setattr(BackupArchive, "_write", acting)


@pytest.mark.slow
def test_a_restored_cluster_has_the_keys_and_fools_nobody(old: Cluster, tmp_path: Path) -> None:
    """A backup restores into another number of shards, even if one shard then holds all of a namespace that evicts.
    Namespaces get the kind and the slot that they had, also if they exist already.
    """
    command(old, "namespace", "create", "hot", "--max-keys", 100, "--evict", "lru", "--default-ttl", "1h")
    command(old, "cluster", "set", "read-leases", "on")
    command(old, "namespace", "create", "queue", "--pinned")
    with client(old, "queue") as queue:
        queue.batch([ops.put(f"job{number}", b"") for number in range(20)])
        with queue.lock("turn", ttl=600) as first:
            fenced_off = first.guard
        with queue.lock("turn", ttl=600) as second:
            queue.put("job0", b"", guard=second.guard)
    with client(old) as rc, client(old, "hot") as hot:
        hot.batch([ops.put(f"{{t}}{number}", b"", ttl=math.inf) for number in range(45)])
        rc.put("timed", b"", ttl=5_000)
        with rc.lock("job", ttl=600) as deposed, rc.watch(prefix="") as watch:
            position, stale_guard = watch.position, deposed.guard
        with rc.lock("job", ttl=600) as holder, rc.lease("leased", ttl=600) as lease:
            rc.put("guarded", b"", guard=holder.guard)
            rc.put("leased", b"", lease=lease)
            command(old, "backup", "save", tmp_path / "b")
        later, left = rc.put("job", b"after the backup").revision, rc.ttl("timed")
    assert "holds keys" in command(old, "backup", "restore", tmp_path / "b", code=ExitCode.PRECONDITION)

    with running(tmp_path / "new", nodes=1, shards=3) as new, client(new) as rc, client(new, "hot") as hot:
        command(new, "namespace", "create", "queue", "--pinned")
        command(new, "namespace", "create", "hot", "--pinned")
        command(new, "backup", "restore", tmp_path / "b")
        assert KEYS == {entry.key: entry.value for entry in rc.scan(prefix="key:")}
        with client(new, "queue") as queue:
            assert 20 == queue.count(prefix="job")
            with pytest.raises(Fenced):
                queue.put("job7", b"", guard=fenced_off)
        assert 3_000 < rc.ttl("timed") < left + 1
        assert [math.inf] * 45 == [entry.ttl for entry in hot.scan()]
        assert settings(old) == settings(new)
        assert (None, None) == (rc.get("leased"), rc.get("job"))
        with pytest.raises(LeaseExpired):
            rc.put("leased", b"", lease=lease)
        with pytest.raises(Fenced):
            rc.put("guarded", b"", guard=stale_guard)
        with pytest.raises(InvalidRequest, match="another cluster"), rc.watch(prefix="", position=position):
            pass
        with rc.lock("job", wait=0, ttl=600) as lock:
            assert lock.token > later
        rc.delete("key:1")
        assert "already" in command(new, "backup", "restore", tmp_path / "b", code=ExitCode.PRECONDITION)
        assert rc.get("key:1") is None
        assert 1 == new.nodes[0].metric("raftcache_backup_unconfigured")
        command(new, "backup", "save", tmp_path / "b", "successor")
        assert "/successor:" in command(None, "backup", "verify", tmp_path / "b")


@pytest.mark.slow
def test_the_scheduler_saves_deletes_and_tells_the_cluster(old: Cluster, tmp_path: Path) -> None:
    """The real command replaces its first backup by the second, the node exports both times, and SIGTERM ends it well."""
    words = [sys.executable, "-m", "raftcache.cli", "backup", "schedule", tmp_path, "--every", "1s", "--keep", "1"]
    began = SystemClock().wall_ms() / 1000
    with subprocess.Popen([*words, "-o", "json", "--endpoints", old.endpoints], stdout=subprocess.PIPE) as scheduler:
        try:
            first, _ = (json.loads(scheduler.stdout.readline())["name"] for _ in range(2))
        finally:
            scheduler.terminate()
        assert 0 == scheduler.wait()
    assert not (tmp_path / first).exists()
    command(None, "backup", "verify", tmp_path)
    (node,) = old.nodes
    saved = node.metric("raftcache_backup_last_success_timestamp_seconds")
    assert began < saved < SystemClock().wall_ms() / 1000
    assert 1 == node.metric("raftcache_backup_interval_seconds")
    assert saved + 600 < node.metric("raftcache_backup_deadline_timestamp_seconds")
    old.admin(node).ReportBackup(admin_pb2.ReportBackupRequest(undeleted=2))
    assert 2 == node.metric("raftcache_backups_undeleted")
    command(old, "backup", "expect", "never")
    assert [0, 0] == [node.metric(f"raftcache_{name}") for name in ("backups_undeleted", "backup_unconfigured")]
    assert 0 == node.metric("raftcache_backup_deadline_timestamp_seconds")


@pytest.mark.slow
def test_a_save_with_keep_deletes_older_backups(old: Cluster, tmp_path: Path) -> None:
    """The backup from an earlier run of cron goes, and the cluster hears of the new one."""
    command(old, "backup", "save", tmp_path, "20260101T000000Z")
    earlier = old.nodes[0].metric("raftcache_backup_last_success_timestamp_seconds")
    name = json.loads(command(old, "backup", "save", tmp_path, "--keep", 1, "-o", "json"))["name"]
    assert [name] == [path.name for path in tmp_path.iterdir()]
    assert 0 < earlier < old.nodes[0].metric("raftcache_backup_last_success_timestamp_seconds")


@pytest.mark.slow
def test_a_save_asks_before_it_deletes_several_backups(old: Cluster, tmp_path: Path) -> None:
    """The new backup is saved all the same."""
    for day in (1, 2):
        command(old, "backup", "save", tmp_path, f"2026010{day}T000000Z")
    assert "delete 2 of 3" in command(old, "backup", "save", tmp_path, "--keep", 1, code=ExitCode.PRECONDITION)
    assert 3 == len(list(tmp_path.iterdir()))


def settings(cluster: Cluster) -> tuple[Any, ...]:
    listed = cluster.admin(cluster.nodes[0]).ListNamespaces(admin_pb2.ListNamespacesRequest()).namespaces
    return dict(cluster.info().settings), {each.name: (each.settings, each.pinned_slot) for each in listed}


@pytest.mark.slow
def test_an_interrupted_save_goes_on_behind_its_last_part(
    old: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An interrupted save resumes from the same copy, and an incomplete or damaged backup is not restored."""
    written: list[str] = []

    def fail_once(file: str) -> None:
        written.append(file)
        if len(written) == 3:
            raise ArchiveError("the store is away")

    before_each_part(monkeypatch, fail_once)
    assert "--resume" in command(old, "backup", "save", tmp_path, "one", code=ExitCode.FAILURE)
    assert "unfinished" in command(None, "backup", "list", tmp_path)
    assert "unfinished" in command(old, "backup", "restore", tmp_path, "one", code=ExitCode.PRECONDITION)
    command(old, "backup", "save", tmp_path, "--resume")
    assert written[2] == written[3]
    assert KEYS.items() <= content(tmp_path).items()
    assert "backup" not in str(old.info().notices)
    (tmp_path / "one" / written[1]).write_bytes(b"other")
    assert written[1] in command(old, "backup", "restore", tmp_path, code=ExitCode.FAILURE)


@pytest.mark.slow
def test_an_encrypted_backup_is_resumed_and_restored_only_with_its_key(
    old: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The save continues within a shard after a rotation. A refused restore leaves the new cluster empty and serving."""
    location, key = tmp_path / "b", ("--key-file", tmp_path / "key")

    def fail(file: str) -> None:
        if file.startswith("shard-0001-00002"):
            raise ArchiveError("the store is away")

    command(None, "backup", "keygen", key[1])
    command(old, "backup", "save", location, "plain")
    with monkeypatch.context() as failing:
        before_each_part(failing, fail)
        command(old, "backup", "save", location, "one", *key, code=ExitCode.FAILURE)
    part = next(location.glob("one/shard-0001-00001-*.part.age"))
    command(None, "backup", "keygen", key[1], "--rotate")
    command(old, "backup", "save", location, "one", "--resume", code=ExitCode.PERMISSION)
    command(old, "backup", "save", location, "--resume", *key)
    with running(tmp_path / "new", nodes=1, shards=1) as new, client(new) as rc, client(new, "copy") as copy:
        one_namespace = ("--namespace", "default", "--into", "copy")
        part.write_bytes((whole := part.read_bytes())[:-1])
        for scope in ((), one_namespace):
            command(new, "backup", "restore", location, *scope, code=ExitCode.PERMISSION)
            command(new, "backup", "restore", location, "plain", *scope, *key, code=ExitCode.PERMISSION)
            assert part.name in command(new, "backup", "restore", location, *scope, *key, code=ExitCode.FAILURE)
        assert [] == list(rc.scan())
        assert "copy" not in command(new, "namespace", "list")
        part.write_bytes(whole)
        for scope, reader in (((), rc), (one_namespace, copy)):
            command(new, "backup", "restore", location, *scope, *key)
            assert KEYS.items() <= {entry.key: entry.value for entry in reader.scan()}.items()


@pytest.mark.slow
def test_every_kind_of_save_encrypts(old: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment variable is enough for a named, an unnamed and a scheduled backup."""
    command(None, "backup", "keygen", tmp_path / "key")
    monkeypatch.setenv("RAFTCACHE_BACKUP_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setattr("raftcache.backup.schedule.sleep", Mock(side_effect=KeyboardInterrupt))
    for verb, *words in (("save", "named"), ("save", "--keep", "1"), ("schedule", "--every", "365d")):
        command(old, "backup", verb, tmp_path / "b", *words, "--rate", "0")
    command(old, "backup", "expect", "never")
    assert 3 == command(None, "backup", "list", tmp_path / "b", "--no-key").count("needs-key")


@pytest.mark.slow
def test_a_shard_whose_copy_is_gone_is_saved_from_its_start(
    old: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shard whose copy is gone is saved from the start, since parts of two copies do not fit together."""

    def fail(file: str) -> None:
        if file.startswith("shard-0001-00002"):
            raise ArchiveError("the store is away")

    with monkeypatch.context() as failing:
        before_each_part(failing, fail)
        command(old, "backup", "save", tmp_path, "one", code=ExitCode.FAILURE)
    begun = (archive := BackupArchive(str(tmp_path), "one")).manifest()
    of = admin_pb2.CopyOf(backup=begun.id, shard=1, node=begun.shards[1].source.node)
    old.admin(old.nodes[0]).ReleaseCopy(admin_pb2.ReleaseCopyRequest(of=of))
    command(old, "backup", "save", archive.url, "--resume")
    assert begun.shards[1].parts[0] not in archive.manifest().parts
    assert KEYS.items() <= content(tmp_path).items()


@pytest.mark.slow
def test_shards_that_are_split_during_a_save_are_saved_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both shards are split while the first is read, which is saved to its end. The second one's children take its
    place. One of them is split while it is unfinished, and `--resume` drops its parts.
    """
    location, written = tmp_path / "b", []
    with filled(tmp_path / "old", 1) as cluster:

        def split_and_interrupt(file: str) -> None:
            written.append(file)
            if len(written) == 1:
                command(cluster, "shard", "split", 2, "--wait")
                command(cluster, "shard", "split", 1, "--wait")
            if file.startswith("shard-0004-00001"):
                raise ArchiveError("the store is down")

        before_each_part(monkeypatch, split_and_interrupt)
        command(cluster, "backup", "save", location, code=ExitCode.FAILURE)
        command(cluster, "shard", "split", 4, "--wait")
        command(cluster, "backup", "save", location, "--resume")
    (archive,) = BackupArchive.all_in(str(location))
    assert ([1, 3, 7, 8], KEYS) == (sorted(archive.manifest().shards), content(location))
    assert [] == list(location.glob("*/shard-0004-*"))
    command(None, "backup", "verify", location)


def test_export_and_import_keep_bytes_and_ttls(old: Cluster) -> None:
    """Export and import keep bytes and TTLs, and the namespace's default TTL applies only to lines without one."""
    command(old, "namespace", "create", "copy", "--default-ttl", "1h")
    with client(old) as rc, client(old, "copy") as copy:
        rc.batch([ops.put(b"x:\xff", b"\xfe\n"), ops.put("x:é", b"", ttl=10_800)])
        lines = command(old, "export", "--prefix", "x:") + '\n{"key": "y", "value": "1"}\n'
        lines += json.dumps({"key": "z", "value": "", "expire_at_ms": 10**12})
        assert "imported 3 keys into namespace copy; skipped 1" in command(
            old, "import", "--namespace", "copy", stdin=lines
        )
        found = [(entry.key, entry.value, round(entry.ttl / 3600, 0)) for entry in copy.scan()]
    assert [("x:é".encode(), b"", 3), (b"x:\xff", b"\xfe\n", math.inf), (b"y", b"1", 1)] == found


@pytest.mark.interpreted
def test_the_cluster_decides_which_imported_lines_have_expired(old: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command's clock is a day ahead: a line with an hour left is imported, and an expired one overwrites nothing."""
    command(old, "namespace", "create", "ahead")
    now_ms = SystemClock().wall_ms()
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: now_ms + 86_400_000)
    times_ms = {"alive": now_ms + 3_600_000, "expired": now_ms - 3_600_000}
    lines = "\n".join(json.dumps({"key": key, "value": "new", "expire_at_ms": at}) for key, at in times_ms.items())
    with client(old, "ahead") as rc:
        rc.put("expired", b"kept")
        assert "imported 1 key into namespace ahead; skipped 1" in command(
            old, "import", "--namespace", "ahead", stdin=lines
        )
        assert [(b"alive", b"new"), (b"expired", b"kept")] == [(entry.key, entry.value) for entry in rc.scan()]


@pytest.mark.interpreted
def test_a_slow_reader_of_an_export_prolongs_no_ttl(old: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An export keeps true expiry times although its reader takes an hour for each line."""
    with client(old) as rc:
        rc.batch([ops.put(f"slow:{{t}}{number}", b"", ttl=600) for number in range(2)])
    lines: list[str] = []
    monkeypatch.setattr(click, "echo", lambda line, **_: lines.append(line))
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: 3_600_000 * len(lines))
    command(old, "export", "--prefix", "slow:")
    assert json.loads(lines[1])["expire_at_ms"] < 3_600_000


@pytest.mark.parametrize(
    "line",
    [
        "{",
        "[]",
        '{"key": "", "value": ""}',
        '{"key": "k", "value": 1}',
        '{"key": "k", "value": "", "expire_at_ms": 60}',
    ],
)
def test_import_names_the_line_that_is_wrong(old: Cluster, line: str) -> None:
    """An import error names the line number, counting empty lines too."""
    assert "line 2: " in command(old, "import", stdin=f"\n{line}", code=ExitCode.FAILURE)


@pytest.mark.long
def test_a_save_under_load_outlives_the_node_that_it_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Transactions on the first and the last key of a shard stay whole; the backup goes into another number of nodes.

    This checks the guarantee that a backup never contains a part of a transaction.
    """
    with filled(tmp_path / "old", 3) as old, client(old) as rc, ThreadPoolExecutor(1) as pool:
        stop, pair = threading.Event(), [ops.incr("a{b}"), ops.incr("z{b}")]

        def load() -> None:
            while not stop.wait(0.005):
                rc.txn(then=pair)

        def kill_source(file: str) -> None:
            if file.startswith("shard-0001-00001") and all(node.running for node in old.nodes):
                source = BackupArchive(str(tmp_path / "b"), "one").manifest().shards[1].source.node
                next(node for node in old.nodes if old.node_id(node) == source).kill()

        before_each_part(monkeypatch, kill_source)
        rc.txn(then=pair)
        loading = pool.submit(load)
        try:
            command(old, "backup", "save", tmp_path / "b", "one", "--timeout", "15s")
        finally:
            stop.set()
        loading.result()
        assert 2 == sum(node.running for node in old.nodes)
    with running(tmp_path / "new", nodes=4, shards=3) as new, client(new) as rc:
        command(new, "backup", "restore", tmp_path / "b")
        found = {entry.key: entry.value for entry in rc.scan()}
    assert found.pop(b"a{b}") == found.pop(b"z{b}")
    assert KEYS == found


@pytest.mark.long
def test_one_reachable_node_relays_for_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup works through one reachable node, as with containers whose own addresses are unreachable."""
    with filled(tmp_path / "old", 3) as old:
        seen, leader = old.info(), old.leader_of(1)
        for node in seen.nodes:
            node.client_address = "127.0.0.1:1"
        monkeypatch.setattr(AdminClient, "cluster", lambda _: seen)
        command(None, "backup", "save", tmp_path / "b", "--endpoints", leader.address)
        assert any(node.metric("raftcache_backup_sent_bytes_total") for node in old.nodes if node is not leader)
    assert KEYS == content(tmp_path / "b")


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, True])
def test_a_backup_goes_through_a_server_of_the_s3_protocol(old: Cluster, tmp_path: Path, encrypted: bool) -> None:
    """A backup is saved to and restored from an S3 server, using the documented variables and separate processes."""
    moto = pytest.importorskip("moto.server", reason="`make test-long` installs it")
    server = moto.ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    url = "http://{}:{}".format(*server.get_host_and_port())
    variables = {"AWS_ENDPOINT_URL": url, "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
    urlopen(Request(f"{url}/moto-api/reset", method="POST")).close()
    if encrypted:
        command(None, "backup", "keygen", tmp_path / "key")
        variables["RAFTCACHE_BACKUP_KEY_FILE"] = str(tmp_path / "key")

    def backup(action: str, cluster: Cluster, *options: str) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, "-m", "raftcache.cli", "backup", action, "s3://bucket/cache", *options]
        where = {"RAFTCACHE_ENDPOINTS": cluster.endpoints, "RAFTCACHE_TIMEOUT": "60s"}
        return subprocess.run(words, env=variables | where, capture_output=True, text=True, check=False)

    try:
        assert backup("save", old).stderr.startswith("raftcache: s3://bucket/cache")
        urlopen(Request(f"{url}/bucket", method="PUT")).close()
        assert "saved s3://bucket/cache/" in backup("save", old).stdout
        assert "deleted s3://bucket/cache/" in backup("save", old, "--keep=1").stderr
        assert 1 == backup("list", old).stdout.count("complete")
        assert encrypted == ("needs-key" in backup("list", old, "--no-key").stdout)
        with running(tmp_path, nodes=1, shards=1) as new, client(new) as rc:
            assert "restored" in backup("restore", new).stdout
            assert KEYS == {entry.key: entry.value for entry in rc.scan(prefix="key:")}
    finally:
        server.stop()


@pytest.mark.slow
@pytest.mark.parametrize("rate", [(), ("--rate", "1GiB")])
def test_only_the_default_rate_gives_way_to_slowed_writes(
    old: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rate: tuple[str, ...]
) -> None:
    """The default rate exists to spare the clients, whereas an operator may have other reasons."""
    call, limits = AdminClient.call_with_retries, []

    def slowing(admin: AdminClient, request: Any, **options: Any) -> Any:
        if isinstance(response := call(admin, request, **options), admin_pb2.ReadCopyResponse):
            response.slows_writes = True
        return response

    monkeypatch.setattr(AdminClient, "call_with_retries", slowing)
    monkeypatch.setattr(TransferProgress, "expect_more", lambda self, **_: limits.append(self._bytes_per_second))
    command(old, "backup", "save", tmp_path, *rate)
    assert (1 << 30 if rate else 0) == limits[0]
