"""`raftcache debug recover` on what real nodes left on their disks: what it says, and which keys its backup has."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner, Result

import raftcache
from raftcache.admin.v1 import auth_pb2, auth_pb2_grpc
from raftcache.auth.table import AuthTable
from raftcache.backup.restore import verify_backup
from raftcache.cli.backup.recover import _loss_text
from raftcache.cli.main import main
from raftcache.recovery.salvage import KeyLoss
from raftcache.recovery.verify import DataDirectoryCheck
from raftcache.server.node_files import METADATA_FILE
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.model.slots import slot_of
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.quarantine import quarantine
from raftcache.storage.state.manifest import read_manifest, write_manifest
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.reporter import Reporter
from tests.framework.cli.saved_keys import restored_keys
from tests.framework.processes.cluster import running, wait_until

pytestmark = pytest.mark.slow

VALUES = [b"<value %d>" % number for number in range(10)]
EARLY = 6
"""So many were written before n3 stopped."""


@pytest.fixture(scope="module")
def originals(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """n3 stopped early and cleanly; n1 and n2 have all values and access control on, and were killed."""
    root = tmp_path_factory.mktemp("recover")
    with (
        running(root, shards=1, settings={"storage.segment_bytes": "8MiB"}) as cluster,
        raftcache.Client(cluster.endpoints, timeout=60) as client,
    ):
        for number, value in enumerate(VALUES):
            if number == EARLY:
                wait_until(
                    lambda: EARLY == cluster.nodes[2].metric("raftcache_state_records", shard="1"), "n3 to apply"
                )
                cluster.nodes[2].stop()
            client.put(f"k{number}", value)
        auth = auth_pb2_grpc.AuthServiceStub(cluster.channel(cluster.nodes[0].address))
        auth.AddUser(auth_pb2.AddUserRequest(name="root", roles=["admin"], certificate_name="root"), timeout=60)
        auth.EnableAuth(auth_pb2.EnableAuthRequest(force=True), timeout=60)
    return root


@pytest.fixture
def disks(originals: Path, tmp_path: Path) -> Iterator[list[Path]]:
    """Copies of the three directories."""
    yield [shutil.copytree(originals / name / "data", tmp_path / name) for name in ("n1", "n2", "n3")]
    shutil.rmtree(tmp_path)


def run(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["debug", "recover", *map(str, arguments)], catch_exceptions=False)


def recovered(*disks: Path) -> tuple[list[bytes], str]:
    """The values in the backup, and what the dry run called missing."""
    told, location = json.loads(run(*disks, "--dry-run", "-o", "json").stdout), disks[0].parent / "backup"
    assert ExitCode.OK == run(*disks, "--to", location, "--yes").exit_code
    archive = BackupArchive.all_in(str(location))[-1]
    shards = archive.manifest().shards.values()
    data = b"".join(b"".join(records) for shard in shards for _, records in archive.read_shard(shard))
    values = [value for value in VALUES if value in data]
    assert len(values) == told["shards"][0]["keys"]
    return values, told["shards"][0]["missing"]


def damage(disk: Path, pattern: str, data: bytes) -> None:
    [path] = [path for path in disk.glob(pattern) if data in path.read_bytes()]
    path.write_bytes(path.read_bytes().replace(data, data.upper()))


def test_one_survivor_gives_all_that_it_has_and_promises_no_more(disks: list[Path]) -> None:
    """Recovery from one survivor includes its last write, even if not known as committed, and changes none of its files."""
    before = {path: path.stat().st_mtime_ns for disk in disks for path in disk.rglob("*")}
    for disk, expected in ((disks[0], VALUES), (disks[2], VALUES[:EARLY])):
        values, missing = recovered(disk)
        assert expected == values
        assert missing.startswith("perhaps writes after entry")
    assert before == {path: path.stat().st_mtime_ns for disk in disks for path in disk.rglob("*")}


def test_recovered_backup_is_encrypted_with_a_key_file(disks: list[Path], tmp_path: Path) -> None:
    """It is verified only with that key."""
    key, location = str(tmp_path / "key"), str(tmp_path / "backup")
    CliRunner().invoke(main, ["backup", "keygen", key])
    assert "--key-file" in run(*disks, "--to", location, "--yes", "--key-file", key).stdout
    codes = [
        CliRunner().invoke(main, ["backup", "verify", location, *more]).exit_code for more in ([], ["--key-file", key])
    ]
    assert [ExitCode.PERMISSION, ExitCode.OK] == codes


def test_majority_proves_that_nothing_is_missing(disks: list[Path]) -> None:
    """Recovery combines one node's state with the other's log, and two copies of one node do not count as a majority."""
    assert (VALUES, "") == recovered(disks[2], disks[0])
    assert "perhaps" in recovered(disks[2], shutil.copytree(disks[2], disks[2].with_name("twin")))[1]


def test_logs_that_are_damaged_at_different_entries_fill_each_other(disks: list[Path]) -> None:
    """Two logs fill each other's damaged entries, although neither is whole or has the list of shards."""
    for disk in disks:
        (disk / "metadata.json").unlink()
    damage(disks[0], "log/*.wal", VALUES[2])
    damage(disks[1], "log/*.wal", VALUES[4])
    assert (VALUES, "") == recovered(*disks[:2])


def test_entry_that_is_damaged_everywhere_ends_the_shard(disks: list[Path]) -> None:
    """The loss is reported. A state that has applied the entry bridges it, unless that is lost too."""
    for disk in disks:
        damage(disk, "log/*.wal", VALUES[3])
    assert (VALUES, "") == recovered(*disks)
    for path in disks[2].glob("replicas/*/state-*/data.mdb"):
        path.unlink()
    values, missing = recovered(*disks)
    assert VALUES[:3] == values
    assert "no survivor has the next entry intact; the log went up to entry" in missing


def test_directory_that_forgot_gives_its_data_but_proves_nothing(disks: list[Path]) -> None:
    """A directory without hard state, or a quarantined copy, contributes its data but does not count toward a majority."""
    for path in disks[0].glob("log/hard_state.*"):
        path.unlink()
    BootHistory(OsDisk(), str(disks[1])).mark_stale("an old copy")
    quarantine(OsDisk(), str(disks[1]))
    assert "quarantine/1 holds older data" in run(*disks, "--dry-run").stdout
    for forgetful in (disks[0], disks[1] / "quarantine/1"):
        values, missing = recovered(disks[2], forgetful)
        assert (VALUES, True) == (values, bool(missing))


def test_state_is_enough_and_a_log_only_from_its_first_entry(disks: list[Path]) -> None:
    """A state needs no log, the empty first state needs no file, and a shard without any state is reported as lost."""
    shutil.rmtree(disks[2] / "log")
    assert VALUES[:EARLY] == recovered(disks[2])[0]
    for path in disks[0].glob("replicas/*/state-*/data.mdb"):
        path.unlink()
    assert VALUES == recovered(disks[0])[0]
    shutil.rmtree(disks[0] / "replicas")
    assert "all its keys" in run(disks[0], "--dry-run").stdout


def test_only_state_is_damaged_and_the_lost_key_is_named(disks: list[Path]) -> None:
    """All other keys are saved, also without a manifest, and the report says where the lost key was."""
    damage(disks[2], "replicas/*/state-*/data.mdb", VALUES[2])
    for path in disks[2].glob("replicas/*/checkpoint.json*"):
        path.unlink()
    # The file still holds the shard's first state, which is whole, and the log after that loses nothing.
    assert VALUES[:EARLY] == recovered(disks[2])[0]
    shutil.rmtree(disks[2] / "log")
    values, missing = recovered(disks[2])
    assert ([*VALUES[:2], *VALUES[3:EARLY]], "up to 1 key") == (values, missing.partition(";")[0])
    report = run(disks[2], "--dry-run").stdout
    assert "between 'k1' in default and 'k3' in default" in report
    assert f"in the slots {slot_of(b'k2')}\n" in report


def test_progress_goes_to_standard_error(disks: list[Path], monkeypatch: pytest.MonkeyPatch) -> None:
    """A large shard takes minutes, so the command says which file it reads, and how far it has got."""
    monkeypatch.setattr("raftcache.recovery.salvage.REPORT_EVERY_RECORDS", EARLY // 2)
    damage(disks[2], "replicas/*/state-*/data.mdb", VALUES[2])
    progress = run(disks[2], "--dry-run").stderr
    for line in (f"shard 1: reading {disks[2]}/replicas/", "50% of its records", "searching for the missing keys"):
        assert line in progress


def test_damaged_states_are_compared_only_once(disks: list[Path], tmp_path: Path) -> None:
    """The backup is written from the state that the trial has chosen."""
    damage(disks[2], "replicas/*/state-*/data.mdb", VALUES[2])
    shutil.rmtree(disks[2] / "log")
    twin = shutil.copytree(disks[2], disks[2].with_name("twin"))
    progress = run(disks[2], twin, "--to", tmp_path / "backup", "--yes").stderr
    assert 1 == progress.partition("writing the backup")[2].count("shard 1: reading")


def test_wrong_directory_is_not_simply_called_damaged(disks: list[Path]) -> None:
    """It is easy to name the parent of the data directories by mistake."""
    assert "not a node's data directory" in run(disks[0].parent, "--dry-run").stderr


def test_refused_state_is_the_last_resort(disks: list[Path]) -> None:
    """A state that differed from the other replicas is used only if there is no other, and with a warning."""
    for directory in map(str, disks[2].glob("replicas/*")):
        manifest, _ = read_manifest(OsDisk(), directory)
        assert manifest is not None
        write_manifest(OsDisk(), directory, msgspec.structs.replace(manifest, refused="it differs"))
    values, missing = recovered(disks[2])
    assert (VALUES[:EARLY], True) == (values, "values may be wrong" in missing)
    assert (VALUES, "") == recovered(disks[2], disks[0])


def test_discarded_state_is_not_taken_for_damage(disks: list[Path]) -> None:
    """Its replica's log still helps to prove that the other survivor has every write."""
    for directory in map(str, disks[2].glob("replicas/*")):
        manifest, _ = read_manifest(OsDisk(), directory)
        assert manifest is not None
        write_manifest(OsDisk(), directory, msgspec.structs.replace(manifest, outdated=True))
        shutil.rmtree(manifest.database_directory(directory))
    assert {"its state"} == {report.lost for report in DataDirectoryCheck(str(disks[2])).replicas}
    assert "no survivor has the shard's database" in " ".join(run(disks[2], "--dry-run").stdout.split())
    assert (VALUES, "") == recovered(disks[2], disks[0])


def test_nothing_is_written_in_doubt(disks: list[Path], tmp_path: Path) -> None:
    """No backup is written in a dry run, without a confirmation, from two clusters, or while a node runs."""
    to = ("--to", tmp_path / "backup")
    assert ExitCode.OK == run(disks[0], *to, "--dry-run").exit_code
    assert ExitCode.PRECONDITION == run(disks[0], *to).exit_code
    BootHistory(OsDisk(), str(disks[1]), realm="staging").begin(0, 0)
    assert "different clusters" in run(*disks, *to).stderr
    lock = OsDisk().open(f"{disks[0]}/lock")
    assert lock.lock()
    assert "a node is running" in run(disks[0], *to).stderr
    lock.close()
    assert not to[1].exists()


def test_log_of_another_node_costs_only_that_log(disks: list[Path]) -> None:
    """A log that belongs to another node, as after a mix-up in copying, is ignored and the rest is used."""
    shutil.copytree(disks[0] / "log", disks[2] / "log", dirs_exist_ok=True)
    assert VALUES[:EARLY] == recovered(disks[2])[0]


def recovered_users(*arguments: Path | str) -> AuthTable:
    """The users in the backup from these directories, of which the first must have its identity."""
    first = Path(arguments[0])
    done = run(*arguments, "--to", first.parent / "backup", "--yes")
    assert ExitCode.OK == done.exit_code, done.output
    archive = BackupArchive.all_in(str(first.parent / "backup"))[-1]
    return archive.read_auth(archive.manifest())


def test_newest_users_are_taken_from_the_saved_metadata_or_the_catalog(disks: list[Path]) -> None:
    """The node that stopped before access control was switched on does not decide, though only its metadata is left."""
    shutil.rmtree(disks[0] / "log")
    (disks[1] / "metadata.json").unlink()
    for closed in disks[:2]:
        table = recovered_users(disks[2], closed)
        assert (True, ["root"]) == (table.enabled, list(table.users))


def test_lost_users_never_give_an_open_cluster(disks: list[Path], tmp_path: Path) -> None:
    """An old open table is not believed beside a directory that may have known better, and the way out is closed."""
    shutil.rmtree(disks[0] / "log")
    (disks[0] / "metadata.json").write_bytes(b"$argon2id$ damaged")
    refused = run(disks[0], disks[2], "--to", tmp_path / "backup")
    assert (ExitCode.PRECONDITION, False) == (refused.exit_code, (tmp_path / "backup").exists())
    assert "access control: unknown" in refused.stdout
    assert AuthTable(enabled=True) == recovered_users(disks[0], disks[2], "--without-users")


def test_each_slot_comes_from_the_youngest_shard(tmp_path: Path) -> None:
    """The children are used although the metadata is older than their split. The closed parent stands in for a lost
    one, without bringing back a key that the other has deleted.
    """
    disk, low, high = tmp_path / "n1" / "data", "bar", "foo"
    with running(tmp_path, nodes=1, shards=1) as cluster, raftcache.Client(cluster.endpoints, timeout=60) as client:
        client.put(low, b"old")
        client.put(high, b"old")
        older = (disk / METADATA_FILE).read_bytes()
        split = ["shard", "split", "1", "--at", "8192", "--wait", "--endpoints", cluster.endpoints]
        assert ExitCode.OK == CliRunner().invoke(main, split).exit_code
        client.delete(low)
        client.put(high, b"new")
    replicas = {
        report.shard: disk / "replicas" / str(report.replica) for report in DataDirectoryCheck(str(disk)).replicas
    }
    assert {0, 2, 3} == DataDirectoryCheck(str(disk)).unreplicated, "nothing depends on the closed shard"
    (disk / METADATA_FILE).write_bytes(older)
    shutil.rmtree(replicas[0])

    def outcome(location: Path) -> tuple[list[tuple[int, int, str]], list[bytes]]:
        told = json.loads(run(disk, "--dry-run", "-o", "json").stdout)
        assert ExitCode.OK == run(disk, "--to", location, "--yes").exit_code
        (archive,) = BackupArchive.all_in(str(location))
        verify_backup(archive, Reporter())
        values = [entry.value for entry in restored_keys(archive)]
        return [(each["shard"], each["keys"], each["missing"]) for each in told["shards"]], values

    assert ([(2, 0, ""), (3, 1, "")], [b"new"]) == outcome(tmp_path / "whole")
    shutil.rmtree(replicas[3])
    missing = "perhaps writes to the slots 8192-16383 since its split: their new shard is lost"
    assert ([(1, 1, missing), (2, 0, "")], [b"old"]) == outcome(tmp_path / "partial")


def test_lost_page_is_reported_only_as_its_collection() -> None:
    """The slot lacks a record, but no key is missing without being named."""
    recovery = Mock(**{"metadata.namespaces.by_name": {}})
    loss = KeyLoss(count=0, slots=[7], gaps=[(b"", None)], keys=[DEFAULT_PREFIX + b"hash"])
    text = _loss_text(recovery, Mock(lost=loss, refused=""))
    assert (True, False) == ("'hash'" in text, "anywhere" in text)
