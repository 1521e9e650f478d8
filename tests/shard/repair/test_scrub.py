"""A running node finds damage that nobody reads, and repairs it before its next start needs the file."""

import errno
from contextlib import closing

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.shard.repair.checkpoint_verification import RETRY_TICKS
from raftcache.shard.repair.scrub import FILE_BYTES, PASS_BYTES_MIN, PIECE_BYTES
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.scrub import STEP_BYTES
from raftcache.storage.fs.disk import read_file, write_file_atomically
from raftcache.storage.state.manifest import manifest_paths
from raftcache.storage.state.verification_pass import CheckpointReplaced
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, administer
from tests.framework.nodes.replica_state import KEY, checkpoint, damage_checkpoint, machine_of, value
from tests.framework.statemachine.shard import Shard
from tests.simulation.zoo import broken

FILES = [
    "manifest",
    "mirror",
    "sealed segment",
    "open segment",
    "log/hard_state.b",
    "identity.json",
    "boots.json.mirror",
    "metadata.json",
]


def scrubbing(rate: int = 5 * PASS_BYTES_MIN) -> tuple[InProcessCluster, InProcessNode]:
    """Nodes with a checkpoint and several segments after it, and their leader."""
    nodes = InProcessCluster(3, segment_bytes=32 << 10, scrub_bytes_per_second=rate)
    leader = nodes.lead()
    nodes.put(leader, KEY)
    checkpoint(nodes, leader)
    for number in range(8):
        nodes.put(leader, b"k%d" % number, bytes(10_000))
    return nodes, leader


def path_of(node: InProcessNode, file: str) -> str:
    if file.endswith("segment"):
        return node.engine.log.wal.segment_checks()[-1 if file == "open segment" else -2]._path
    state = node.replica().state
    manifest, mirror = manifest_paths(state.directory)
    return {"manifest": manifest, "mirror": mirror}.get(file, f"data/{file}")


def findings(node: InProcessNode) -> list[str]:
    return [str(fields["file"]) for name, fields in node.observer.events if name in ("damage_found", "log_damaged")]


def passes(nodes: InProcessCluster, node: InProcessNode, count: int, ticks: int = 200) -> None:
    wanted = len(node.observer.of("scrub_finished")) + count
    nodes.until(lambda: len(node.observer.of("scrub_finished")) >= wanted, "the scrub", ticks)


@pytest.mark.slow
@pytest.mark.parametrize("harm", ["flipped", "cut", "deleted"])
@pytest.mark.parametrize("file", FILES)
def test_damaged_file_is_repaired_while_the_node_runs(file: str, harm: str) -> None:
    """The scrub reports a damaged file once and repairs it, so that a later power cut finds nothing wrong."""
    nodes, node = scrubbing()
    nodes.tick(12)  # An idle node does not write its hard state.
    path = path_of(node, file)
    if harm == "flipped":
        node.disk.flip_bit(path, 70, 3)
    elif harm == "cut":
        write_file_atomically(node.disk, path, read_file(node.disk, path)[:70])
    else:
        node.disk.unlink(path)
    passes(nodes, node, 10)
    assert [True] == [path.startswith(found) for found in findings(node)]
    assert 0 == node.observer.of("scrub_finished")[-1]["damaged"]
    assert node.leads()
    node.crash()
    node.start()
    assert not {"damage_found", "log_damaged", "state_lost", "metadata_lost"} & set(node.observer.names())
    nodes.until(nodes.caught_up, "the node to be level")


@pytest.mark.slow
def test_live_record_is_repaired_though_the_checkpoint_is_damaged_too() -> None:
    """If a live record and the checkpoint are both damaged, the state is fetched from another replica."""
    nodes, node = scrubbing()
    damage_checkpoint(node)
    machine_of(node).table.records.stored.delete(DEFAULT_PREFIX + KEY)
    nodes.until(lambda: "snapshot_installed" in node.observer.names() and nodes.caught_up(), "a new state")
    assert b"v" == value(nodes, nodes.make_leader(node))


@pytest.mark.slow
def test_live_record_is_repaired_before_anybody_reads_it() -> None:
    """The scrub repairs a damaged live record that nobody reads, and `status` advises to check the disk."""
    nodes, node = scrubbing()
    stored = machine_of(node).table.records.stored
    stored.put(DEFAULT_PREFIX + KEY, stored.get(DEFAULT_PREFIX + KEY)[:-1] + b"?")
    passes(nodes, node, 2)
    assert [node.replica().state.files.data_path] == findings(node)
    assert 1 == len(node.observer.of("record_repaired"))
    assert machine_of(node).table.get(KEY) is not None
    assert any("check its disk" in notice for notice in administer(nodes, node.administration.cluster()).notices)


@pytest.mark.slow
def test_write_that_only_the_page_cache_has_is_found() -> None:
    """The scrub reads the disk, not the page cache, and so finds a write that was lost."""
    nodes, node = scrubbing()
    path = path_of(node, "manifest")
    content = read_file(node.disk, path)
    node.disk.flip_bit(path, 70, 3)
    with closing(node.disk.open(path)) as file:
        file._inode.lost[0] = content[:4096].ljust(4096, b"\0")
        assert content == file.pread(len(content), 0)
    passes(nodes, node, 2)
    assert 1 == len(findings(node))


@pytest.mark.slow
def test_disk_that_is_damaged_below_cached_pages_is_repaired_from_them() -> None:
    """A sole replica whose file is wrong only on the disk replaces it from the page cache, and survives a power cut."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=5 * PASS_BYTES_MIN)
    node = nodes.lead()
    nodes.put(node, KEY)
    checkpoint(nodes, node)
    with closing(node.disk.open(node.replica().state.files.data_path)) as file:
        cached = file.pread(4096, 0).ljust(4096, b"\0")
        path = damage_checkpoint(node)
        file._inode.lost[0] = bytearray(cached)
    nodes.until(lambda: "state_compacted" in node.observer.names(), "a new file", ticks=60)
    assert {path} == set(findings(node))
    node.crash()
    node.start()
    assert b"v" == value(nodes, nodes.lead())


def test_damaged_page_that_only_the_checkpoint_uses_costs_no_rebuild() -> None:
    """A sole replica replaces a damaged checkpoint by its intact live state, and so survives the next power cut."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=5 * PASS_BYTES_MIN)
    node = nodes.lead()
    nodes.put(node, KEY, b"old")
    checkpoint(nodes, node)
    nodes.put(node, KEY)
    path = damage_checkpoint(node)
    passes(nodes, node, 3)
    assert ([path], False) == (findings(node), "state_lost" in node.observer.names())
    node.crash()
    node.start()
    assert b"v" == value(nodes, nodes.lead())


def test_verifier_that_cannot_run_is_reported_and_is_no_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """The operator learns of it while the node still serves, and not at the next start."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=5 * PASS_BYTES_MIN)
    node = nodes.lead()
    nodes.put(node, KEY)
    monkeypatch.setattr(node.replica().state.verification, "resume", lambda done, **_: done(Unavailable("no memory")))
    nodes.until(lambda: "state_verification_failed" in node.observer.names(), "the verification")
    passes(nodes, node, 1, ticks=4 * RETRY_TICKS)
    assert ([], b"v") == (findings(node), value(nodes, node))


def test_check_of_a_checkpoint_retains_nothing() -> None:
    """A checkpoint that is replaced while it is being verified releases its pages, and the check proves nothing."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    nodes.put(node, KEY)
    state, outcomes = node.replica().state, list[RaftCacheError | None]()
    damage_checkpoint(node)
    state.verification.request()
    state.verification.resume(outcomes.append)
    machine_of(node).flush()
    state.checkpoint_now()
    assert 1 == len(state._live._database.retained_commits)
    nodes.run()
    assert [CheckpointReplaced] == [type(outcome) for outcome in outcomes]


@pytest.mark.slow
@pytest.mark.interpreted
def test_pass_that_new_keys_outrun_still_checks_the_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    """If ascending keys arrive faster than they are read, a retained commit is added up instead, which finds a wrong
    sum.
    """
    monkeypatch.setattr("raftcache.statemachine.scrub.STEP_RECORDS", 2)
    nodes = InProcessCluster(1)
    node = nodes.lead()
    for key in (b"a", b"b", b"c"):
        nodes.put(node, key)
    machine_of(node)._keys.hashes.touch(slot_of(b"a")).low += 1
    for number, wait in enumerate(node.engine.repair.scrub._check_live_records(node.replica())):
        for suffix in range(3):
            nodes.put(node, b"z%03d%d" % (number, suffix))
        if callable(wait):
            wait(lambda: None)
        nodes.run()
    assert (1, True) == (len(findings(node)), "state_lost" in node.observer.names())
    assert f"slot {slot_of(b'a')} has 1 records" in str(node.observer.of("damage_found"))


@pytest.mark.slow
@pytest.mark.parametrize("megabytes", [1, 4])
def test_rate_follows_the_size(megabytes: int) -> None:
    """A pass takes most of `scrub_pass_ms` and no more, however much data there is and however low the lowest rate."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=1, scrub_pass_ms=20_000)
    node = nodes.lead()
    for number in range(4 * megabytes):
        nodes.put(node, b"%d" % number, bytes(256 << 10))
    checkpoint(nodes, node)
    node.engine.repair.scrub._rate.credit_bytes = 0
    node.engine.repair.scrub._adjust_rate()
    nodes.until(lambda: "scrub_finished" in node.observer.names(), "the scrub", ticks=200)
    finished = node.observer.of("scrub_finished")[0]
    assert (True, True) == (finished["seconds"] >= 10, finished["bytes"] >= 3 * megabytes << 19)


@pytest.mark.slow
@pytest.mark.interpreted
def test_broken_scrubs_are_caught() -> None:
    """The scrub tests fail for builds that skip live records or read the page cache."""
    with broken("scrub_skips_records"), pytest.raises(AssertionError):
        test_live_record_is_repaired_before_anybody_reads_it()
    with broken("scrub_reads_the_cache"), pytest.raises(AssertionError):
        test_write_that_only_the_page_cache_has_is_found()
    with broken("scrub_reads_the_cache"), pytest.raises(AssertionError, match="a new file"):
        test_disk_that_is_damaged_below_cached_pages_is_repaired_from_them()


@pytest.mark.slow
def test_files_that_go_while_they_are_read_are_no_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Files that checkpoints and compactions delete during a slow scrub are not reported as damage, and the scrub keeps
    its rate.
    """
    # The pauses after verifying a checkpoint would only make the test long.
    monkeypatch.setattr("raftcache.shard.repair.scrub.VERIFIER_BYTES", 0)
    nodes, node = scrubbing(rate := 400_000)
    scrub = node.engine.repair.scrub
    for _ in range(3):
        nodes.put(node, b"large", bytes(2 * PIECE_BYTES))
        checkpoint(nodes, node)
        scrub._rate.credit_bytes, finished = 0, len(node.observer.of("scrub_finished"))
        while len(node.observer.of("scrub_finished")) == finished:
            nodes.put(node, KEY, bytes(20_000))
            checkpoint(nodes, node)
            nodes.tick(5)
    assert [] == findings(node)
    for fields in node.observer.of("scrub_finished"):
        assert PIECE_BYTES < float(str(fields["bytes"])) <= rate * (float(str(fields["seconds"])) + 0.1)


@pytest.mark.slow
def test_records_that_are_not_cached_do_not_stall_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scrubbing records that each cost a 1 ms page fault does not stall the event loop."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=2 << 20)
    node = nodes.lead()
    for number in range(60):
        nodes.put(node, b"%d" % number)
    checkpoint(nodes, node)
    stored, faults = machine_of(node).table.records.stored, list[int]()
    get = stored.get

    def cold(key: bytes) -> bytes | None:
        node.clock.advance_ns(NS_PER_MS)
        faults[-1] += 1
        return get(key)

    monkeypatch.setattr(stored, "get", cold)
    node.engine.repair.scrub._rate.credit_bytes = 0
    while "scrub_finished" not in node.observer.names():
        faults.append(0)
        nodes.tick()
    assert sum(faults) >= 60
    assert max(faults) <= 6


def test_file_that_was_saved_while_it_was_read_is_no_damage() -> None:
    """A file that the scrub thread suspects is checked again on the event loop, and left alone if it is intact."""
    assert not InProcessCluster(1).lead().engine.repair.scrub._files.repair("data/metadata.json")


def test_pass_leaves_a_state_that_a_snapshot_replaces() -> None:
    """The scrub stops reading a state once a snapshot has replaced it."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=0)
    node = nodes.lead()
    for key in (b"a", b"b", b"c"):
        nodes.put(node, key, bytes(STEP_BYTES // 2))
    steps = node.engine.repair.scrub._check_live_records(node.replica())
    next(steps)
    node.replica().machine = Shard().machine
    assert [] == list(steps)


@pytest.mark.slow
def test_shortage_of_descriptors_is_no_damage() -> None:
    """Running out of file descriptors during a scrub is not reported as damage."""
    nodes, node = scrubbing()
    for part in ("checkpoint.json", "data.mdb", ".wal", "identity", "hard_state"):
        node.disk.inject("pread", errno.EMFILE, path_part=part, times=2)
    passes(nodes, node, 3)
    assert [] == findings(node)


@pytest.mark.slow
def test_checkpoint_that_is_damaged_when_it_is_sent_is_replaced() -> None:
    """A checkpoint that is found damaged while it is sent as a snapshot is replaced without waiting for the scrub."""
    nodes, node = scrubbing(rate=0)
    damage_checkpoint(node)
    follower = next(other for other in nodes if other is not node)
    follower.engine.lifecycle.rebuild(follower.replica(), "a test", from_peers=True)
    nodes.until(nodes.caught_up, "a sound snapshot")
    assert 1 == len(findings(node))
    assert "scrub_finished" not in node.observer.names()


@pytest.mark.slow
def test_opening_an_empty_shard_counts() -> None:
    """Opening an empty shard counts against the scrub's rate, so that many of them are not scrubbed in one burst."""
    nodes = InProcessCluster(1, shards=4, scrub_bytes_per_second=8 * FILE_BYTES)
    node = nodes.lead()
    nodes.until(lambda: "scrub_finished" in node.observer.names(), "the scrub", ticks=400)
    assert node.observer.of("scrub_finished")[0]["seconds"] >= 1
