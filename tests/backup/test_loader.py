"""A restore of a namespace or of a cluster under faults, on nodes that run in the test's process."""

import re
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.table import AuthTable
from raftcache.backup import loader, namespace_restore, restore_space
from raftcache.backup.namespace_restore import COUNT_POLLS_MAX
from raftcache.backup.restore import records_of
from raftcache.config.settings import LimitsSection
from raftcache.errors import PreconditionFailed, Unavailable
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import ShardId
from raftcache.server.http.console.cluster import fetch_cluster
from raftcache.statemachine.loading import count_lasting
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.statemachine.model.layout import data_prefix
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.target import Target
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.cli.shell import Run
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import administer
from tests.framework.statemachine.collections import check_pages

pytestmark = pytest.mark.interpreted

SMALL = LimitsSection(collection_page_bytes=128)
ELEMENTS = [b"element %d" % number for number in range(150)]
STRINGS = [b"key %02d" % number for number in range(30)]
NAMESPACE, CLUSTER = ("--namespace", "redis-0", "--yes"), ()
BOTH_RESTORES = pytest.mark.parametrize("scope", [NAMESPACE, CLUSTER], ids=["namespace", "cluster"])


@pytest.fixture(autouse=True)
def small_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a restore send many requests from one thread. It does without the client that looks at the replaced keys."""
    monkeypatch.setattr(loader, "BATCH_RECORDS_MAX", 4)
    monkeypatch.setattr(loader, "THREADS", 1)
    monkeypatch.setattr(restore_space, "POLL_SECONDS", 0)
    monkeypatch.setattr(namespace_restore, "first_key", lambda *_: None)


def machines(servers: RedisServers) -> list[StateMachine]:
    node = servers.nodes[1]
    return [node.replica(ShardId(shard)).machine for shard in node.engine.registry.owners]


def save(location: Path, servers: RedisServers) -> None:
    for machine in machines(servers):
        machine.flush()
    states = [machine.table.records.stored for machine in machines(servers)]
    BackupArchive(str(location), "one").save_states(states, cluster=1, settings={}, auth=AuthTable(), now_ms=0)


@pytest.fixture
def backup(tmp_path: Path) -> str:
    """The location of a backup of a sharded database with `STRINGS`, and with a list of `ELEMENTS`."""
    old = RedisServers(1, kind="sharded", limits=SMALL)
    old.connect(old.nodes[1]).pipeline([b"RPUSH", b"list", *ELEMENTS], *([b"SET", key, key] for key in STRINGS))
    save(tmp_path, old)
    return str(tmp_path)


def assert_restored(servers: RedisServers) -> None:
    wire = servers.connect(servers.nodes[1])
    assert [ELEMENTS, STRINGS, 31] == wire.pipeline("LRANGE list 0 -1", [b"MGET", *STRINGS], "DBSIZE")
    assert sum(map(check_pages, machines(servers))) >= 20


def recording(loads: list[Any], *, interrupt: Callable[[], bool] = lambda: False) -> Callable[[Any], None]:
    """Returns a hook that appends each request that writes records to `loads`, or presses Ctrl-C before it."""

    def before(request: Any) -> None:
        if isinstance(request, admin_pb2.LoadRecordsRequest) and request.records:
            if interrupt():
                raise KeyboardInterrupt
            loads.append(request)

    return before


def send(request: Any) -> None:
    with AdminClient(Target(("127.0.0.1:1",), "", 1.0, None)) as admin:
        admin.call_with_retries(request)


@pytest.mark.slow
@BOTH_RESTORES
@pytest.mark.parametrize("sent", [5, 12], ids=["among the keys", "among the pages"])
def test_a_restore_resumes_after_a_power_failure_of_all_nodes(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch, scope: tuple[str, ...], sent: int
) -> None:
    """The second run repeats only the last request of the first."""
    new, first, second = RedisServers(3, shards=2, kind="sharded", limits=SMALL), [], []
    serve_admin_calls(new, monkeypatch, recording(first, interrupt=lambda: len(first) == sent))
    stopped = run("backup", "restore", backup, *scope)
    assert (ExitCode.INTERRUPTED, True) == (stopped.exit_code, "continue" in stopped.stderr)
    assert (sent == 12) == bool(first[-1].owners)
    for node in new.nodes:
        node.crash(power_cut=True)
        new.drop_timers(node)
    for node in new.nodes:
        node.start()
        new.attach(node)
    for shard in range(3):
        new.nodes.lead(ShardId(shard))
    serve_admin_calls(new, monkeypatch, recording(second))
    resumed = run("backup", "restore", backup, *scope)
    assert 0 == resumed.exit_code, resumed.output
    assert [first[-1]] == [each for each in second if each in first]
    assert_restored(new)


@pytest.mark.slow
def test_every_node_shows_how_far_the_restore_of_a_namespace_has_got(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entry disappears when the restore has ended."""
    new, first = RedisServers(2, kind="sharded", limits=SMALL), []

    def shown() -> list[list[dict[str, Any]]]:
        return [administer(new.nodes, fetch_cluster(node.server))["restores"] for node in new.nodes]

    serve_admin_calls(new, monkeypatch, recording(first, interrupt=lambda: len(first) == 5))
    run("backup", "restore", backup, *NAMESPACE)
    (restore,), other = shown()
    assert ([restore], True) == (other, 0 < restore["percent"] < 99)
    assert restore["namespace"].startswith("redis-0.restoring-")
    assert re.search(f"{restore['namespace']} +{restore['percent']}%", run("status").stdout)
    serve_admin_calls(new, monkeypatch)
    assert 0 == run("backup", "restore", backup, *NAMESPACE).exit_code
    assert [[], []] == shown()


@pytest.mark.slow
def test_keys_that_are_missing_after_a_resumed_restore_do_not_count_as_expired(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the probes wrongly say that everything is loaded, as they do if a client has deleted the earlier keys."""
    new, first = RedisServers(1, shards=2, kind="sharded", limits=SMALL), []
    serve_admin_calls(new, monkeypatch, recording(first, interrupt=lambda: len(first) == 2))
    assert ExitCode.INTERRUPTED == run("backup", "restore", backup, *NAMESPACE).exit_code
    serve_admin_calls(new, monkeypatch)
    monkeypatch.setattr(loader.RecordLoader, "_has_begun", lambda *_: True)
    resumed = run("backup", "restore", backup, *NAMESPACE)
    assert (ExitCode.PRECONDITION, True) == (resumed.exit_code, "instead of 31" in resumed.stderr)
    assert 0 == new.connect(new.nodes[1]).call("DBSIZE")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("surplus", "code"),
    [([-1] * COUNT_POLLS_MAX, ExitCode.PRECONDITION), ([1] * COUNT_POLLS_MAX, ExitCode.PRECONDITION), ([-1, 0], 0)],
    ids=["one is missing", "one too many", "outdated statistics"],
)
def test_a_restore_needs_the_exact_number_of_keys(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch, surplus: list[int], code: int
) -> None:
    """No saved key has a TTL. A number that is wrong only at first does not fail the restore."""
    describe_filled, errors = namespace_restore.describe_filled, iter(surplus)

    def miscount(admin: AdminClient, name: str) -> admin_pb2.Namespace:
        filled = describe_filled(admin, name)
        filled.keys += next(errors)
        return filled

    monkeypatch.setattr(namespace_restore, "describe_filled", miscount)
    serve_admin_calls(RedisServers(1, limits=SMALL), monkeypatch)
    assert code == run("backup", "restore", backup, *NAMESPACE).exit_code


@pytest.mark.parametrize(
    "commands",
    [["SET k v EX 5"], ["RPUSH k v", "EXPIRE k 5"], ["HSETEX k EX 5 FIELDS 1 f v"]],
    ids=["string", "list", "fields"],
)
def test_a_key_that_can_expire_may_be_missing_after_a_restore(commands: list[str]) -> None:
    """Of these three keys, only the other two count as lasting."""
    servers = RedisServers(1, kind="pinned")
    servers.connect(servers.nodes[1]).pipeline("SET string v", "HSET hash f v", *commands)
    (machine,) = machines(servers)
    prefix = data_prefix(servers.nodes[1].engine.metadata.namespaces.by_name["redis-0"].number)
    assert 2 == count_lasting([machine.table.records.get(prefix + key) for key in (b"string", b"hash", b"k")])


@pytest.mark.slow
def test_a_restore_does_not_depend_on_its_progress_reports(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of them fails here."""

    def refuse_reports(request: Any) -> None:
        if isinstance(request, admin_pb2.ReportRestoreProgressRequest):
            raise Unavailable("the node is busy")

    new = RedisServers(1, limits=SMALL)
    serve_admin_calls(new, monkeypatch, refuse_reports)
    assert 0 == run("backup", "restore", backup, *NAMESPACE).exit_code
    assert_restored(new)


@pytest.mark.slow
@BOTH_RESTORES
def test_a_late_duplicate_does_not_undo_the_writes_of_clients(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch, scope: tuple[str, ...]
) -> None:
    """Every request of the restore arrives again after clients have changed and deleted keys and pages."""
    new, loads = RedisServers(1, shards=2, kind="sharded", limits=SMALL), []
    serve_admin_calls(new, monkeypatch, recording(loads))
    assert 0 == run("backup", "restore", backup, *scope).exit_code
    assert_restored(new)
    wire = new.connect(new.nodes[1])
    wire.pipeline([b"SET", STRINGS[0], b"later"], [b"DEL", STRINGS[1]], "LTRIM list 100 -1", "LSET list 0 later")
    serve_admin_calls(new, monkeypatch)
    assert any(request.owners for request in loads)
    for request in loads:
        with pytest.raises(PreconditionFailed):
            send(request)
    assert [[b"later", None], [b"later", *ELEMENTS[101:]]] == wire.pipeline([b"MGET", *STRINGS[:2]], "LRANGE list 0 -1")
    assert sum(map(check_pages, machines(new)))


@pytest.mark.slow
def test_dropping_an_unfinished_restore_frees_its_pages(run: Run, backup: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command has named the namespace to drop."""
    new, loads = RedisServers(1, limits=SMALL), []
    serve_admin_calls(new, monkeypatch, recording(loads, interrupt=lambda: len(loads) == 12))
    advice = run("backup", "restore", backup, *NAMESPACE).stderr.partition("to abandon the restore: raftcache ")[2]
    (machine,) = machines(new)
    assert machine.keys_in(PAGES)
    assert 0 == run(*advice.split()[:4]).exit_code
    new.until(lambda: not machine.record_count)


@pytest.mark.slow
def test_unused_pages_of_a_collection_are_not_restored(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large LTRIM has left them for later. The copy goes into the same shard as its original, and outlives it."""
    servers = RedisServers(1, kind="pinned", limits=LimitsSection(collection_page_bytes=64))
    wire, (machine,) = servers.connect(servers.nodes[1]), machines(servers)
    with monkeypatch.context() as patch:
        patch.setattr(servers.nodes[1].engine.caching.page_gc, "_remove_some", lambda _: None)
        wire.pipeline([b"RPUSH", b"list", *ELEMENTS * 10], "LTRIM list -150 -1")
        assert machine.keys_in(GARBAGE)
        save(tmp_path, servers)
    monkeypatch.setattr(loader, "BATCH_RECORDS_MAX", 1000)
    serve_admin_calls(servers, monkeypatch)
    assert 0 == run("backup", "restore", str(tmp_path), *NAMESPACE).exit_code
    servers.until(lambda: not machine.keys_in(GARBAGE) and not machine.namespaces.dropped_with_keys())
    check_pages(machine)
    assert ELEMENTS == wire.call("LRANGE list 0 -1")


@pytest.mark.slow
def test_fields_are_not_removed_while_their_hash_is_loaded(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their removal would free pages, which a repeated request would then store again. It follows the restore."""
    old, new = RedisServers(1, limits=SMALL), RedisServers(1, limits=SMALL)
    pairs = [word for element in ELEMENTS[:40] for word in (element, b"v")]
    old.connect(old.nodes[1]).pipeline([b"HSETEX", b"h", b"EX", b"5", b"FIELDS", b"40", *pairs], "HSET h kept v")
    save(tmp_path, old)
    new.nodes[1].clock.advance_ns(30 * 10**9)
    loads: list[Any] = []
    (machine,), record = machines(new), recording(loads)

    def repeat_before_the_end(request: Any) -> None:
        record(request)
        if isinstance(request, admin_pb2.ChangeNamespaceRequest):
            for _ in range(20):
                new.tick()
            for each in loads.copy():
                send(each)
            assert check_pages(machine) > 10

    serve_admin_calls(new, monkeypatch, repeat_before_the_end)
    done = run("backup", "restore", str(tmp_path), *NAMESPACE)
    assert 0 == done.exit_code, done.output
    new.until(lambda: not machine.keys_in(PAGES))
    assert [b"kept"] == new.connect(new.nodes[1]).call("HKEYS h")


@pytest.mark.slow
def test_a_temporary_namespace_that_may_have_evicted_is_filled_anew(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first run was interrupted after it had given that namespace the limits of the database."""
    new, loads = RedisServers(1, limits=SMALL), []
    new.connect(new.nodes[1]).pipeline("CONFIG SET maxmemory 1gb", "CONFIG SET maxmemory-policy allkeys-lru")

    def interrupt(request: Any) -> None:
        if isinstance(request, admin_pb2.ReplaceNamespaceRequest):
            raise KeyboardInterrupt

    serve_admin_calls(new, monkeypatch, interrupt)
    assert ExitCode.INTERRUPTED == run("backup", "restore", backup, *NAMESPACE).exit_code
    serve_admin_calls(new, monkeypatch, recording(loads))
    assert 0 == run("backup", "restore", backup, *NAMESPACE).exit_code
    assert STRINGS[0] == loads[0].keys[0]
    assert_restored(new)


@pytest.mark.parametrize(
    "command",
    ["backup restore {}", "backup restore {} --namespace redis-0 --yes", "namespace convert redis-0 --sharded"],
)
def test_the_room_is_checked_before_anything_changes(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """The node reports room for ten bytes. With --force the command goes on."""
    new, check = RedisServers(1, kind="pinned"), restore_space.check_room
    if "convert" in command:
        new.connect(new.nodes[1]).call("SET k v")
    load = admin_pb2.GetLoadResponse(nodes=[{"node": new.nodes[1].node, "disk_room_bytes": 10}])
    monkeypatch.setattr(restore_space, "check_room", lambda wanted, cluster, _: check(wanted, cluster, load))
    before = new.nodes[1].engine.metadata.namespaces
    serve_admin_calls(new, monkeypatch)
    refused = run(*command.format(backup).split())
    assert (ExitCode.PRECONDITION, True) == (refused.exit_code, "has room for 10B" in refused.stderr)
    assert (before, False) == (new.nodes[1].engine.metadata.namespaces, new.nodes[1].engine.metadata.restoring)
    forced = run(*command.format(backup).split(), "--force")
    assert 0 == forced.exit_code, forced.output


@pytest.mark.parametrize("supported", [1, 2, NEWEST])
@pytest.mark.parametrize(
    "command",
    ["backup restore {}", "backup restore {} --namespace redis-0 --yes", "namespace convert redis-0 --sharded"],
)
def test_nothing_is_loaded_into_an_older_release_at_level_1(
    run: Run, backup: str, monkeypatch: pytest.MonkeyPatch, command: str, supported: int
) -> None:
    """Its nodes would lock the clients out and then refuse the records. Nodes of this release load them at any level."""
    new, describe = RedisServers(1, kind="pinned", feature_level=1), AdminClient.cluster
    if "convert" in command:
        new.connect(new.nodes[1]).call("SET k v")

    def as_that_release(admin: AdminClient) -> admin_pb2.GetClusterResponse:
        cluster = describe(admin)
        cluster.nodes[0].feature_level = supported
        return cluster

    monkeypatch.setattr(AdminClient, "cluster", as_that_release)
    before = new.nodes[1].engine.metadata.namespaces
    serve_admin_calls(new, monkeypatch)
    result = run(*command.format(backup).split())
    if supported == NEWEST:
        assert 0 == result.exit_code, result.output
        return
    assert (ExitCode.PRECONDITION, True) == (result.exit_code, "raftcache help upgrade" in result.stderr)
    assert (before, False) == (new.nodes[1].engine.metadata.namespaces, new.nodes[1].engine.metadata.restoring)


def test_full_temporary_directory_is_an_error_of_the_system(backup: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands handle `OSError` by saying how to continue."""
    monkeypatch.setattr(
        loader._PageOwners, "add_collections", Mock(side_effect=sqlite3.OperationalError("disk is full"))
    )
    archive = BackupArchive(backup, "one")
    manifest = archive.manifest()
    shards = [records_of(archive, shard) for shard in manifest.shards.values()]
    numbers = {each.number: each.number for each in manifest.namespaces}
    with pytest.raises(OSError, match="TMPDIR"):
        [list(loader.load_requests(shard, numbers)) for shard in shards]
