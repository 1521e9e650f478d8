"""Copies for backups, and the stages of a restore, on nodes in this process."""

from typing import Any

import pytest

from raftcache.auth.table import AuthTable
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.catalog.restore import RESTORING_MESSAGE
from raftcache.clock import NS_PER_MS
from raftcache.errors import PreconditionFailed, SessionExpired, Unavailable
from raftcache.model.ids import ShardId
from raftcache.shard.rpc.messages import MakeBackupCopyRequest, ReleaseBackupCopyRequest
from raftcache.shard.state import backups
from raftcache.statemachine.model.restore_revisions import COUNTED_FROM_MS, LOADING_REVISIONS, first_revision
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.statemachine.operations import Delete, GrantLease, OpenSession, Put, SessionStamp
from raftcache.statemachine.operations.internal.restore import SavedKey
from raftcache.storage.backup.stream import END, blocks_of
from raftcache.storage.state.engine import ExportPiece
from tests.framework.fakes.state import PagedExport
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.replica_state import make_cold
from tests.framework.nodes.restoring import load_keys
from tests.framework.nodes.watch_stream import Stream

BACKUP = 7
DAY_MS = 86_400_000


@pytest.fixture
def nodes() -> InProcessCluster:
    return InProcessCluster(3)


def ask(nodes: InProcessCluster, method: str, *arguments: object, backup: int = BACKUP, **options: object) -> Any:
    return administer(nodes, getattr(nodes.lead().administration.backups, method)(backup, *arguments, **options))


def begin(nodes: InProcessCluster, backup: int = BACKUP) -> int:
    now_ms = nodes[1].clock.wall_ms()
    return ask(nodes, "begin_restore", backup=backup, revision=100, saved_ms=now_ms, auth=AuthTable()).spec.revision


def load(nodes: InProcessCluster, *keys: SavedKey) -> None:
    administer(nodes, load_keys(nodes.lead().administration.backups, BACKUP, *keys))


def restore(nodes: InProcessCluster, *keys: SavedKey) -> int:
    revision = begin(nodes)
    load(nodes, *keys)
    ask(nodes, "finish_restore")
    nodes.tick(3)
    return revision


def follower(nodes: InProcessCluster) -> InProcessNode:
    leader = nodes.lead()
    return next(node for node in nodes if node is not leader)


def copied(nodes: InProcessCluster, node: InProcessNode, backup: int = BACKUP) -> int:
    while not (copy := ask(nodes, "make_backup_copy", SHARD, node.node, backup=backup)[0]):
        nodes.tick()
    return copy


# --- Copies ---------------------------------------------------------------------------------------------------------


def test_a_follower_catches_up_before_it_is_copied(nodes: InProcessCluster) -> None:
    """A follower catches up before it is copied, so that the backup has every write acknowledged before it."""
    late = follower(nodes)
    nodes.isolate(late)
    index = nodes.put(nodes.lead(), b"k").reply.index
    nodes.heal()
    with pytest.MonkeyPatch.context() as deaf:
        deaf.setattr(
            InProcessNode, "take", lambda node, *mail, take=InProcessNode.take: node is late or take(node, *mail)
        )
        ask(nodes, "make_backup_copy", SHARD, late.node)
        nodes.tick(2)
        assert late.replica().raft.applied < index
    copied(nodes, late)
    assert late.observer.of("backup_copy_taken")[0]["index"] >= index


def test_a_copy_does_not_use_a_flush_that_began_before_the_last_write(nodes: InProcessCluster) -> None:
    """A checkpoint's flush waits for the disk while a write is acknowledged and the backup begins."""
    node = nodes.lead()
    make_cold(nodes)
    nodes.put(node, b"k", b"old")
    node.page_cache.drop()
    with node.page_cache.hanging():
        node.engine.storage.checkpointer.begin(node.replica())
        index = nodes.put(node, b"k", b"new").reply.index
        ask(nodes, "make_backup_copy", SHARD, node.node)
        assert node.replica().machine.write_back.storing
    copied(nodes, node)
    assert node.observer.of("backup_copy_taken")[0]["index"] >= index


def test_a_backup_is_not_continued_from_another_copy_after_a_power_cut(nodes: InProcessCluster) -> None:
    """Its parts would belong to two states."""
    old = copied(nodes, node := follower(nodes))
    offset = len(ask(nodes, "read", SHARD, node.node, copy=old, offset=0)[0])
    node.crash()
    nodes.put(nodes.lead(), b"k")
    node.start()
    nodes.tick(3)
    new = copied(nodes, node)
    with pytest.raises(PreconditionFailed, match="no longer"):
        ask(nodes, "read", SHARD, node.node, copy=old, offset=offset)
    assert ask(nodes, "read", SHARD, node.node, copy=new, offset=0)[0]


@pytest.mark.slow
@pytest.mark.parametrize("is_taken", [False, True])
def test_a_released_copy_retains_no_pages(nodes: InProcessCluster, is_taken: bool) -> None:
    """That also holds if its flush was still running."""
    node = nodes.lead()
    node.engine.storage.backups.on_make(MakeBackupCopyRequest(BACKUP, SHARD, 0))
    if is_taken:
        nodes.run()
    assert is_taken == bool(node.replica().state.state_copies.streams)
    node.engine.storage.backups.on_release(ReleaseBackupCopyRequest(BACKUP, SHARD))
    nodes.tick()
    assert [] == node.replica().state.state_copies.streams


def test_a_copy_that_was_read_to_its_end_can_be_read_again(nodes: InProcessCluster) -> None:
    """The client may have been interrupted before it stored the last part."""
    copy, stream = copied(nodes, node := follower(nodes)), b""
    while data := ask(nodes, "read", SHARD, node.node, copy=copy, offset=len(stream))[0]:
        stream += data
    nodes.tick(2)
    assert stream[:20] == ask(nodes, "read", SHARD, node.node, copy=copy, offset=0)[0][:20]


def test_a_copy_does_not_expire_while_it_is_read(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading a large shard takes longer than an idle copy is kept."""
    monkeypatch.setattr(backups, "KEEP_NS", 3 * nodes.settings.raft.tick_ns)
    copy = copied(nodes, node := follower(nodes))
    for _ in range(4):
        nodes.tick(2)
        assert ask(nodes, "read", SHARD, node.node, copy=copy, offset=0)[0]


def test_a_copy_and_a_checkpoint_share_a_flush(nodes: InProcessCluster) -> None:
    """A backup copy and a checkpoint that begin together both complete."""
    node = nodes.lead()
    nodes.put(node, b"k")
    node.engine.storage.backups.on_make(MakeBackupCopyRequest(backup=7, shard=SHARD, index_min=0))
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.until(lambda: {"backup_copy_taken", "checkpoint_taken"} <= set(node.observer.names()), "both")


def test_copies_give_way_to_a_full_disk(nodes: InProcessCluster) -> None:
    """A disk that fills drops the backup copies that retain pages. A new copy retains none, so it can be read."""
    node = follower(nodes)
    copy = copied(nodes, node)
    nodes.put(nodes.lead(), b"k")
    newer = copied(nodes, node, BACKUP + 1)
    node.disk_free = 0
    nodes.tick()
    with pytest.raises(PreconditionFailed, match="nearly full"):
        ask(nodes, "read", SHARD, node.node, copy=copy, offset=0)
    assert ask(nodes, "read", SHARD, node.node, copy=newer, offset=0, backup=BACKUP + 1)[0]


@pytest.mark.parametrize("during_the_flush", [False, True])
def test_a_disk_too_full_for_a_flush_is_saved(during_the_flush: bool) -> None:
    """The backup has the writes and deletes that are only in the memtable."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    for key in (b"b", b"c", b"d"):
        nodes.put(node, key, b"old")
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.tick()
    for write in (Put(b"a", b"new"), Delete(b"b"), Put(b"d", b"new")):
        nodes.ask(node, write)
    if during_the_flush:
        node.engine.storage.backups.on_make(MakeBackupCopyRequest(BACKUP, SHARD, 0))
    node.disk_free = 0
    copy, stream = copied(nodes, node), b""
    while not stream.endswith(END):
        nodes.tick()
        stream += ask(nodes, "read", SHARD, node.node, copy=copy, offset=len(stream))[0]
    saved = zip(*list(blocks_of([stream]))[1].columns(), strict=True)
    assert [(b"a", True), (b"c", False), (b"d", True)] == [(key[-1:], b"new" in record) for key, record in saved]


def test_a_copy_that_its_request_takes_has_no_negative_age(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a full disk the copy is taken without a flush, so the clock advances between the request and the response."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    node.disk_free = 0
    nodes.tick()
    copies = node.replica().state.state_copies
    open_backup = copies.open_backup

    def open_slowly(recent: bytes) -> object:
        node.clock.advance_ns(19 * NS_PER_MS)
        return open_backup(recent)

    monkeypatch.setattr(copies, "open_backup", open_slowly)
    status = node.engine.storage.backups.on_make(MakeBackupCopyRequest(BACKUP, SHARD, 0))
    assert (node.clock.monotonic_ns(), 0) == (status.copy, status.age_ms)


def test_damage_that_a_backup_finds_is_repaired(nodes: InProcessCluster) -> None:
    """The backup is sent to another replica, and the damaged one is rebuilt."""
    node = follower(nodes)
    copy, path = copied(nodes, node), node.replica().state.files.data_path
    for offset in range(512, node.disk.size_of(path), 512):
        node.disk.flip_bit(path, offset, 1)
    with pytest.raises(PreconditionFailed, match="damaged"):
        ask(nodes, "read", SHARD, node.node, copy=copy, offset=0)
    nodes.until(lambda: "snapshot_installed" in node.observer.names(), "the repair")


def test_a_disk_that_hangs_during_a_read_leaves_the_backup_to_another_node(
    nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup is not told to ask again for ever."""
    monkeypatch.setattr(PagedExport, "read", lambda *_: ExportPiece())
    monkeypatch.setattr(backups, "STUCK_NS", 10**9)
    copy = copied(nodes, node := follower(nodes))
    assert (b"", False) == ask(nodes, "read", SHARD, node.node, copy=copy, offset=0)
    nodes.tick(20)
    with pytest.raises(PreconditionFailed, match="stuck"):
        ask(nodes, "read", SHARD, node.node, copy=copy, offset=0)


@pytest.mark.slow
def test_a_stuck_disk_leaves_the_backup_to_another_node(
    nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup uses another node if the preferred one's disk is stuck, and later backups do not queue behind it."""
    monkeypatch.setattr(backups.BackupCopies, "_on_flushed", lambda *_: None)
    monkeypatch.setattr(backups, "STUCK_NS", 10**8)
    node = follower(nodes)
    for backup in (BACKUP, BACKUP + 1):
        ask(nodes, "make_backup_copy", SHARD, node.node, backup=backup)
        nodes.tick(20)
        with pytest.raises(PreconditionFailed, match="stuck"):
            ask(nodes, "make_backup_copy", SHARD, node.node, backup=backup)


def test_copies_are_bounded_in_number_and_time(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Backup copies of abandoned saves are limited in number and lifetime, and `status` reports them."""
    node = follower(nodes)
    first, *_ = [copied(nodes, node, BACKUP + number) for number in range(backups.BACKUPS_MAX + 1)]
    with pytest.raises(PreconditionFailed, match="no longer"):
        ask(nodes, "read", SHARD, node.node, copy=first, offset=0)
    assert [] == administer(nodes, node.administration.cluster()).notices, "a running backup needs no attention"
    monkeypatch.setattr(backups, "INTERRUPTED_NS", 0)
    nodes.tick()
    assert "interrupted backup" in str(administer(nodes, node.administration.cluster()).notices)
    monkeypatch.setattr(backups, "KEEP_NS", 0)
    nodes.tick()
    assert [] == node.engine.storage.backups.notices()


# --- Restoring ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_clients_are_refused_until_a_restore_is_complete(nodes: InProcessCluster) -> None:
    """Clients are refused until a restore completes, and a restore resumes after a power cut with the same
    revisions.
    """
    revision = begin(nodes)
    load(nodes, SavedKey(b"a", b"1"))
    for node in nodes:
        node.crash()
    for node in nodes:
        node.start()
    nodes.lead()
    for node in nodes:
        assert isinstance(nodes.get(node, b"b").result, Unavailable)
        assert RESTORING_MESSAGE in administer(nodes, node.administration.cluster()).problems
    assert revision == restore(nodes, SavedKey(b"a", b"1"), SavedKey(b"b", b"2", version=5))
    entry = nodes.get(nodes.lead(), b"b").result.entry
    assert (b"2", 5) == (entry.value, entry.version)
    assert entry.mod_revision > revision
    assert nodes.caught_up()


def test_a_late_duplicate_does_not_undo_a_clients_write(nodes: InProcessCluster) -> None:
    """A late duplicate of a restore request is refused by the shard, and does not overwrite a client's write."""
    restore(nodes, SavedKey(b"k", b"old"))
    nodes.put(nodes.lead(), b"k", b"new")
    with pytest.raises(PreconditionFailed):
        load(nodes, SavedKey(b"k", b"old"))
    ask(nodes, "finish_restore")
    assert b"new" == nodes.get(nodes.lead(), b"k").result.entry.value


def test_only_a_new_cluster_takes_a_restore(nodes: InProcessCluster) -> None:
    """A restore is refused if the cluster holds keys or is restoring another backup."""
    nodes.put(nodes.lead(), b"k")
    with pytest.raises(PreconditionFailed, match=r"holds keys.*--namespace NAME.*If this cluster is new.*delete"):
        begin(nodes)
    begin(other := InProcessCluster(1))
    with pytest.raises(PreconditionFailed, match="another backup"):
        begin(other, BACKUP + 1)


@pytest.mark.slow
def test_keys_that_are_gone_do_not_prevent_a_restore(nodes: InProcessCluster) -> None:
    """A cluster whose keys have all expired or been deleted accepts a restore."""
    leader = nodes.lead()
    watcher = Stream(leader).watch(prefix=b"k")
    nodes.ask(leader, Put(b"health", b"1", ttl_ms=100))
    nodes.put(leader, b"k", b"early")
    early = nodes.ask(leader, Delete(b"k")).result.revision
    nodes.tick(20)
    restore(nodes, SavedKey(b"k", b"saved"))
    entry = nodes.get(nodes.lead(), b"k").result.entry
    assert (b"saved", True, True) == (entry.value, entry.mod_revision > early, nodes.caught_up())
    assert watcher.last.ended or b"saved" == watcher.events()[-1].entry.value, "the watcher has missed the restore"


def test_keys_of_any_namespace_and_leases_prevent_a_restore(nodes: InProcessCluster) -> None:
    """Keys in any namespace, leases and locks each prevent a restore."""
    leader = nodes.lead()
    administer(nodes, leader.administration.namespaces.create("pages", NamespaceChange()))
    nodes.tick(20)
    number = leader.engine.metadata.namespaces.named("pages").number
    assert nodes.ask(leader, Put(b"k", b"v", namespace=number)).result.succeeded
    with pytest.raises(PreconditionFailed, match="keys in the namespace pages"):
        begin(nodes)
    nodes.ask(leader, Delete(b"k", namespace=number))
    nodes.ask(leader, GrantLease(b"k", 60_000))
    with pytest.raises(PreconditionFailed, match="leases or locks"):
        begin(nodes)


def test_a_key_in_any_shard_prevents_a_restore() -> None:
    """A single key in any one shard prevents a restore."""
    nodes = InProcessCluster(1, shards=2)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    keys = {node.engine.owner(slot_of(b"%d" % number)): b"%d" % number for number in range(20)}
    for key in (keys[SHARD], keys[ShardId(2)]):
        nodes.put(node, key)
        with pytest.raises(PreconditionFailed, match="holds keys"):
            begin(nodes)
        nodes.ask(node, Delete(key))


@pytest.fixture
def closed() -> InProcessCluster:
    """A cluster that was made for a restore."""
    nodes = InProcessCluster(3, init=False)
    administer(nodes, nodes[1].administration.init([node.address for node in nodes], 1, for_restore=True))
    nodes.lead()
    return nodes


@pytest.mark.slow
def test_a_cluster_made_for_a_restore_refuses_clients_from_its_start(closed: InProcessCluster) -> None:
    """No node takes a write or reports a key as absent before the restore is complete, also after a power cut."""
    for restarted in (False, True):
        for node in closed if restarted else ():
            node.crash()
            node.start()
        closed.lead()
        for node in closed:
            assert isinstance(closed.put(node, b"early").result, Unavailable)
            assert isinstance(closed.get(node, b"k").result, Unavailable)
    with pytest.raises(PreconditionFailed, match="no restore has begun"):
        ask(closed, "finish_restore", backup=0)
    restore(closed, SavedKey(b"k", b"saved"))
    assert b"saved" == closed.get(closed.lead(), b"k").result.entry.value
    assert [] == closed.lead().engine.metadata.open_jobs()


def test_a_cluster_that_waits_for_a_restore_is_opened_by_a_cancel(closed: InProcessCluster) -> None:
    """Cancelling the restore job of a cluster made for a restore opens it to clients, and it can still take a
    restore.
    """
    (job,) = closed.lead().engine.metadata.open_jobs()
    administer(closed, closed.lead().administration.jobs.cancel(job.id))
    closed.tick(3)
    assert closed.get(closed.lead(), b"k").result.entry is None
    restore(closed, SavedKey(b"k", b"saved"))
    assert b"saved" == closed.get(closed.lead(), b"k").result.entry.value


def test_init_for_a_restore_does_not_pass_off_an_open_cluster_as_closed() -> None:
    """A repeated `init` is refused if it disagrees with the first one about waiting for a restore."""
    nodes = InProcessCluster(1, init=False)
    administer(nodes, nodes[1].administration.init([nodes[1].address], 1))
    with pytest.raises(PreconditionFailed, match="without --for-restore"):
        administer(nodes, nodes[1].administration.init([nodes[1].address], 1, for_restore=True))


def test_ttls_go_on_by_the_time_of_day(nodes: InProcessCluster) -> None:
    """Restored keys expire at their original time of day, and those that are already expired are not stored."""
    now_ms = nodes.lead().clock.wall_ms()
    restore(nodes, SavedKey(b"gone", b"", 1, now_ms - 1_000), SavedKey(b"left", b"", 1, now_ms + 60_000, 61_000))
    leader = nodes.lead()
    assert 1 == leader.replica().machine.record_count
    entry = nodes.get(leader, b"left").result.entry
    assert now_ms + 60_000 - leader.clock.wall_ms() == pytest.approx(entry.ttl_ms, abs=200)
    assert 61_000 == entry.sliding_ms


def test_no_old_watcher_is_fooled(nodes: InProcessCluster) -> None:
    """A watch position from before a restore is reported as compacted, and new watchers work."""
    restore(nodes, SavedKey(b"old", b""))
    node = follower(nodes)
    position = WatchPosition(node.engine.metadata.cluster, [(0, SLOT_COUNT, 50)]).encode()
    old, new = Stream(node).watch(prefix=b"", position=position), Stream(node).watch(prefix=b"")
    nodes.put(nodes.lead(), b"new")
    nodes.tick(3)
    assert ([], [b"new"]) == (old.keys(), new.keys())
    assert "COMPACTED" in str(old.last)


@pytest.mark.slow
def test_no_old_session_is_fooled(nodes: InProcessCluster) -> None:
    """A session id from another cluster is refused as expired after a restore."""

    def sessions(of: InProcessCluster) -> list[int]:
        return [of.ask(of.lead(), OpenSession(), shard=SHARD).result.session for _ in range(20)]

    restore(nodes)
    sessions(nodes)
    for session in sessions(InProcessCluster(1)):
        assert isinstance(nodes.put(nodes.lead(), b"k", stamp=SessionStamp(session, 1, 1)).result, SessionExpired)


def test_revisions_pass_those_of_an_earlier_restore() -> None:
    """Revisions after a restore exceed those of the backup, and those of any earlier restore at up to 200,000 writes a
    second.
    """
    noon_ms = COUNTED_FROM_MS + 400 * DAY_MS
    reached = first_revision(saved=10**9, saved_ms=noon_ms, now_ms=noon_ms) + LOADING_REVISIONS + 200 * DAY_MS
    assert first_revision(saved=5, saved_ms=noon_ms - DAY_MS, now_ms=noon_ms + DAY_MS) > reached
    assert first_revision(saved=reached, saved_ms=noon_ms, now_ms=0) > reached
    with pytest.raises(PreconditionFailed, match="clock"):
        first_revision(saved=0, saved_ms=0, now_ms=10 * noon_ms)


BROKEN = {
    "raftcache.shard.state.backups.HeldBackupCopy": (
        lambda replica, _, now_ns, held=backups.HeldBackupCopy: held(replica, 0, now_ns),
        test_a_follower_catches_up_before_it_is_copied,
    ),
    "raftcache.shard.routing.router._serves_restore": (
        lambda _: True,
        test_clients_are_refused_until_a_restore_is_complete,
    ),
    "raftcache.node.admin.backup.LOADING_REVISIONS": (0, test_a_late_duplicate_does_not_undo_a_clients_write),
    "raftcache.node.admin.backup.first_revision": (lambda **_: 1, test_no_old_session_is_fooled),
    "raftcache.statemachine.tables.keys.KeyTable.compacted_revision": (
        property(lambda _: 0, lambda *_: None),
        test_no_old_watcher_is_fooled,
    ),
}


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("target", BROKEN)
def test_a_mechanism_that_is_switched_off_is_missed(
    target: str, nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup tests fail for builds in which the mechanism that they cover is switched off."""
    broken, test = BROKEN[target]
    monkeypatch.setattr(target, broken, raising=False)
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        test(nodes)
