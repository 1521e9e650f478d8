"""`raftcache backup restore --namespace` against a real node."""

import json
import math
import re
import shutil
import signal
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import cycle
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from raftcache import Client, ops
from raftcache.admin.v1 import admin_pb2
from raftcache.backup import loader, namespace_restore
from raftcache.cli import main
from raftcache.client.flows.failure import CallFailure, response_lost
from raftcache.errors import Corruption, InvalidRequest, StorageFull
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.manifest import BackupManifest
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.processes.cluster import Cluster, running, wait_until

MANY = [f"member {number:04}" for number in range(700)]
"""Enough elements for several pages, and for two parts."""
COLLECTIONS = [
    {"key": "hash", "type": "hash", "elements": [[each, each[::-1]] for each in MANY]},
    {"key": "set", "type": "set", "elements": MANY},
    {"key": "long" * 200, "type": "list", "elements": MANY[::-1], "expire_at_ms": 4_102_444_800_000},
    {"key": "zset", "type": "zset", "elements": [["last", "inf"], *([m, str(at / 3)] for at, m in enumerate(MANY))]},
    {
        "key": "stream",
        "type": "stream",
        "elements": [[f"{at}-1", "f", "v" * 300] for at in range(30)],
        "last_id": "99-0",
    },
    {"key": "wide", "type": "stream", "elements": [[f"{at}-1", *"fv" * 500] for at in range(20)]},
    {"key": "emptied", "type": "stream", "elements": [], "last_id": "7-7", "entries_added": 3, "max_deleted_id": "5-0"},
    {"key": "small", "type": "hash", "elements": [["b", ""], ["a", "1"]]},
]


def command(cluster: Cluster, *words: object, stdin: str = "", code: int = ExitCode.OK) -> Result:
    variables = {"RAFTCACHE_TIMEOUT": "60s", "RAFTCACHE_ENDPOINTS": cluster.endpoints}
    done = CliRunner().invoke(main, list(map(str, words)), stdin, env=variables)
    assert code == done.exit_code, f"{done.output}{done.exception!r}"
    return done


def restore(cluster: Cluster, name: str, into: str, code: int = ExitCode.OK, location: Path | None = None) -> str:
    words = ["backup", "restore", location or cluster.root / "backups", "--namespace", name, "--into", into]
    return command(cluster, *words, code=code).output


def namespaces(cluster: Cluster) -> dict[str, admin_pb2.NamespaceSettings]:
    listed = cluster.admin(cluster.nodes[0]).ListNamespaces(admin_pb2.ListNamespacesRequest()).namespaces
    return {each.name: each.settings for each in listed}


def exported(cluster: Cluster, namespace: str) -> dict[str, object]:
    """Returns each collection's elements, stream counters and whether it has a TTL. Only lists keep their order."""
    found, elements = {}, []
    for line in map(json.loads, command(cluster, "export", "--namespace", namespace).stdout.splitlines()):
        elements += line.pop("elements")
        if not line.get("more"):
            rest = line | {"part": None, "expire_at_ms": bool(line["expire_at_ms"])}
            found[line["key"]["text"]], elements = (rest, elements if line["type"] == "list" else sorted(elements)), []
    return found


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A node with two shards, and its backup: `default` and `queue` hold `COLLECTIONS`, and `hot` plain values."""
    with running(tmp_path_factory.mktemp("saved"), nodes=1, shards=2) as cluster:
        command(cluster, "namespace", "create", "queue", "--pinned")
        command(
            cluster, "namespace", "create", "hot", "--max-keys", 5000, "--evict", "volatile-lru", "--default-ttl", "1h"
        )
        for name in ("default", "queue"):
            command(cluster, "import", "-", "--namespace", name, stdin="\n".join(map(json.dumps, COLLECTIONS)))
        with Client(cluster.endpoints, timeout=60, namespace="hot") as hot, hot.lease("leased", ttl=600) as lease:
            hot.batch([ops.put(each, each.encode(), ttl=math.inf) for each in MANY])
            hot.put("fixed", b"", ttl=50_000)
            hot.put("sliding", b"", ttl=90_000, sliding=True)
            hot.put("brief", b"")
            hot.put("leased", b"", lease=lease)
            command(cluster, "backup", "save", cluster.root / "backups", "one")
            hot.put(MANY[0], b"later")
        yield cluster


def changed_backup(cluster: Cluster, location: Path, field: str, difference: int, source: Path | None = None) -> Path:
    """Copies the backup to `location`, and adds `difference` to a field in the header of each shard."""
    shutil.copytree(source or cluster.root / "backups", location)
    manifest = BackupArchive(str(location), "one").manifest()
    for number, shard in manifest.shards.items():
        head = replace(shard.head, **{field: getattr(shard.head, field) + difference})
        manifest.shards[number] = replace(shard, head=head)
    (location / "one" / "manifest.json").write_bytes(manifest.encode())
    return location


def test_values_come_back_with_their_ttls_and_limits(cluster: Cluster, tmp_path: Path) -> None:
    """The backup is made to look 10,000 s old. The expired and the leased key are left out, and the original stays."""
    said = restore(cluster, "hot", "new", location=changed_backup(cluster, tmp_path / "b", "day_offset_ms", -(10**7)))
    assert "702 keys" in said
    assert "1 had expired" in said
    assert namespaces(cluster)["hot"] == namespaces(cluster)["new"]
    with Client(cluster.endpoints, timeout=60, namespace="new") as new:
        fixed, *members, sliding = new.scan()
        new.get("sliding")
        wait_until(lambda: new.get("sliding").ttl > 88_000, "the read to renew the sliding TTL")
    assert [(each.encode(), math.inf) for each in MANY] == [(entry.value, entry.ttl) for entry in members]
    assert 38_000 < fixed.ttl <= 40_001
    assert (b"sliding", True) == (sliding.key, 78_000 < sliding.ttl <= 80_001)
    assert "later" == command(cluster, "get", MANY[0], "--namespace", "hot").stdout.strip()


@pytest.mark.slow
def test_a_restore_beyond_a_volatile_limit_says_which_keys_are_evicted(cluster: Cluster) -> None:
    """Most of the restored keys have no TTL, so they stay."""
    command(cluster, "namespace", "create", "tight", "--max-keys", 5, "--evict", "volatile-lru")
    assert "only keys with a TTL, and rejects writes" in " ".join(restore(cluster, "hot", "tight").split())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["default", "queue"])
def test_collections_come_back_whole(cluster: Cluster, name: str) -> None:
    """A backup has the keys of the default namespace before their pages, and those of a pinned one after them."""
    restore(cluster, name, f"{name}-new")
    assert len(COLLECTIONS) == len(original := exported(cluster, name))
    assert original == exported(cluster, f"{name}-new")
    assert namespaces(cluster)[name] == namespaces(cluster)[f"{name}-new"]


def test_a_refused_or_failed_restore_leaves_nothing(cluster: Cluster, tmp_path: Path) -> None:
    """A wrong hash of a shard is noticed only after its keys are read."""
    before = namespaces(cluster)
    assert "add --yes" in restore(cluster, "hot", "queue", ExitCode.PRECONDITION)
    assert "the backup contains default, " in restore(cluster, "cold", "other", ExitCode.NOT_FOUND)
    assert "a-z" in restore(cluster, "hot", "Other", ExitCode.USAGE)
    damaged = changed_backup(cluster, tmp_path / "b", "state_hash", 1)
    assert "damaged" in restore(cluster, "hot", "x" * 64, ExitCode.FAILURE, damaged)
    command(cluster, "backup", "restore", damaged, "--into", "other", code=ExitCode.USAGE)
    assert before == namespaces(cluster)


def failing_loads(monkeypatch: pytest.MonkeyPatch, fail: Callable[[Callable[[], object]], object]) -> None:
    """Passes each call that writes records to `fail`, as a function that makes the call."""
    call = AdminClient._call

    def intercept(admin: AdminClient, endpoint: str, request: object, *rest: object) -> object:
        is_load = isinstance(request, admin_pb2.LoadRecordsRequest) and request.records
        attempt = partial(call, admin, endpoint, request, *rest)
        return fail(attempt) if is_load else attempt()

    monkeypatch.setattr(AdminClient, "_call", intercept)


def test_a_refused_record_fails_the_restore(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A namespace that lacks keys must not appear, and another run would not help."""
    before = namespaces(cluster)
    failing_loads(monkeypatch, Mock(side_effect=InvalidRequest("the record is malformed")))
    assert "the record is malformed" in restore(cluster, "hot", "partial", ExitCode.USAGE)
    assert before == namespaces(cluster)


@pytest.mark.slow
def test_a_restore_that_fills_a_disk_gives_its_space_back(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike after an outage, the temporary namespace is dropped."""
    before = namespaces(cluster)
    failing_loads(monkeypatch, lambda _: CallFailure(StorageFull("the disk is full"), definite=True, retryable=True))
    words = ("backup", "restore", cluster.root / "backups", "--namespace=hot", "--into=full", "--timeout=3s")
    assert "the disk is full" in command(cluster, *words, code=ExitCode.UNAVAILABLE).output
    assert before == namespaces(cluster)


@pytest.mark.slow
def test_a_lost_response_doubles_no_element(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every request takes effect twice."""
    before, is_lost = namespaces(cluster), cycle([True, False])

    def lose_response(attempt: Callable[[], object]) -> object:
        response = attempt()
        return response_lost("the node", "the connection was closed") if next(is_lost) else response

    failing_loads(monkeypatch, lose_response)
    restore(cluster, "queue", "again")
    assert exported(cluster, "queue") == exported(cluster, "again")
    assert {*before, "again"} == set(namespaces(cluster))


@pytest.mark.slow
def test_a_long_outage_leaves_the_restore_to_the_next_run(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command says so, and the next run leaves no temporary namespace."""
    before = namespaces(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(loader.RecordLoader, "_send", Mock(side_effect=CliError("no node", code=ExitCode.UNAVAILABLE)))
        assert "to continue this restore" in restore(cluster, "hot", "down", ExitCode.UNAVAILABLE)
    assert "continuing an interrupted restore" in restore(cluster, "hot", "down")
    assert {*before, "down"} == set(namespaces(cluster))


@pytest.mark.slow
def test_an_interrupted_restore_names_its_backup_and_the_unfinished_namespaces(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not advise restoring a finished namespace again, because clients may have written to it since."""
    loads = Mock(side_effect=[loader.LoadedKeys(0, 0), KeyboardInterrupt])
    monkeypatch.setattr(loader.RecordLoader, "load", loads)
    words = ("backup", "restore", cluster.root / "backups", "--namespace=*", "--yes")
    said = " ".join(command(cluster, *words, code=ExitCode.INTERRUPTED).output.split())
    command(cluster, "namespace", "drop", *re.findall(r"namespace drop (\S+)", said), "--yes")
    assert "specify the backup one after the location, with only --namespace queue --namespace hot" in said


@pytest.mark.slow
def test_sigterm_interrupts_a_restore_as_ctrl_c_does(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The restore of another namespace under the same name does not take over its keys, and names what is left."""

    def terminate(*_: object) -> None:
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL, "the signal would end the tests"
        signal.raise_signal(signal.SIGTERM)

    with monkeypatch.context() as patch:
        patch.setattr(namespace_restore, "change_namespace", terminate)
        (left,) = re.findall(r"namespace drop (\S+)", restore(cluster, "hot", "stopped", ExitCode.INTERRUPTED))
    assert f"drop {left} --yes" in restore(cluster, "default", "stopped")
    assert exported(cluster, "default") == exported(cluster, "stopped")
    command(cluster, "namespace", "drop", left, "--yes")


@pytest.mark.slow
def test_a_damaged_save_is_never_the_newest_backup(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`save --keep` removes a backup that fails its verification, because a restore without a name would choose it."""
    monkeypatch.setattr(BackupArchive, "read_shard", Mock(side_effect=Corruption("a wrong checksum")))
    command(cluster, "backup", "save", tmp_path, "--keep", 1, code=ExitCode.FAILURE)
    assert [] == BackupArchive.all_in(str(tmp_path))


@pytest.mark.slow
def test_a_name_that_is_taken_meanwhile_stays_with_its_owner(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Redis client creates a database with its first write, which the restore must not replace unasked."""

    def write(*_: object) -> None:
        cluster.admin(cluster.nodes[0]).CreateNamespace(admin_pb2.CreateNamespaceRequest(name="redis-9"))
        with Client(cluster.endpoints, timeout=60, namespace="redis-9") as client:
            client.put("first", b"mine")

    before = namespaces(cluster)
    monkeypatch.setattr(namespace_restore, "change_namespace", write)
    assert "replaces namespace redis-9" in restore(cluster, "hot", "redis-9", ExitCode.PRECONDITION)
    assert {*before, "redis-9"} == set(namespaces(cluster))
    assert "mine" == command(cluster, "get", "first", "--namespace", "redis-9").stdout.strip()


@pytest.mark.slow
def test_a_backup_whose_keys_have_all_expired_replaces_nothing(cluster: Cluster, tmp_path: Path) -> None:
    """That shows only after the user has agreed."""
    command(cluster, "namespace", "create", "brief")
    command(cluster, "put", "k", "v", "--namespace=brief", "--ttl=1h")
    command(cluster, "backup", "save", tmp_path / "saved", "one")
    before = namespaces(cluster)
    old = changed_backup(cluster, tmp_path / "old", "day_offset_ms", -(10**7), source=tmp_path / "saved")
    command(cluster, "backup", "restore", old, "--namespace=brief", "--yes", code=ExitCode.NOT_FOUND)
    assert before == namespaces(cluster)


@pytest.mark.slow
def test_an_existing_namespace_keeps_its_kind(cluster: Cluster) -> None:
    """The clients of a pinned namespace rely on transactions over any keys."""
    command(cluster, "namespace", "create", "pinned", "--pinned")
    before = namespaces(cluster)
    restore(cluster, "hot", "pinned")
    assert before == namespaces(cluster)


@pytest.mark.slow
def test_the_last_step_of_a_restore_can_be_repeated(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its response may be lost, and the temporary name is gone by then."""
    call = AdminClient.call_with_retries

    def repeat(admin: AdminClient, request: object, **options: object) -> object:
        if isinstance(request, admin_pb2.ReplaceNamespaceRequest):
            call(admin, request, **options)
        return call(admin, request, **options)

    monkeypatch.setattr(AdminClient, "call_with_retries", repeat)
    assert "703 keys" in restore(cluster, "hot", "repeated")


@pytest.mark.slow
def test_a_pinned_namespace_is_restored_into_its_own_shard(cluster: Cluster) -> None:
    """That is where a flush has left free pages."""
    admin, request = cluster.admin(cluster.nodes[0]), admin_pb2.ListNamespacesRequest(name="staying")
    command(cluster, "namespace", "create", "staying", "--pinned")
    slot = admin.ListNamespaces(request).namespaces[0].pinned_slot
    restore(cluster, "hot", "staying")
    assert slot == admin.ListNamespaces(request).namespaces[0].pinned_slot


@pytest.mark.slow
def test_a_restore_that_would_fill_a_disk_needs_force(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """--yes is not enough, because scripts give it."""
    manifest = BackupArchive(str(cluster.root / "backups"), "one").manifest()
    assert all(manifest.used_bytes(each) > 10_000 for each in manifest.namespaces)
    wait_until(
        lambda: cluster.admin(cluster.nodes[0]).GetLoad(admin_pb2.GetLoadRequest()).replica_rooms, "a load report"
    )
    monkeypatch.setattr(BackupManifest, "used_bytes", lambda *_: 1 << 55)
    words = ("backup", "restore", cluster.root / "backups", "--namespace=hot", "--into=huge", "--yes")
    assert "has room for" in command(cluster, *words, code=ExitCode.PRECONDITION).output
    command(cluster, *words, "--force")


@pytest.mark.slow
def test_a_wildcard_names_what_it_skips(cluster: Cluster) -> None:
    """A database that is younger than the backup stays as it is."""
    command(cluster, "namespace", "create", "hotter")
    assert "skipping hotter" in restore(cluster, "hot*", "queue", ExitCode.PRECONDITION)


@pytest.mark.slow
def test_a_wildcard_does_not_claim_to_skip_the_restore_that_it_continues(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pattern also matches the temporary namespace of the interrupted run."""
    with monkeypatch.context() as patch:
        patch.setattr(loader.RecordLoader, "_send", Mock(side_effect=CliError("no node", code=ExitCode.UNAVAILABLE)))
        restore(cluster, "queue*", "queued", ExitCode.UNAVAILABLE)
    said = restore(cluster, "queue*", "queued")
    assert (True, []) == ("continuing" in said, re.findall(r"skipping .*\.restoring", said))
