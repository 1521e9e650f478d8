"""What `raftcache backup` and `import` decide without a cluster."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from raftcache.auth.hashing import new_token
from raftcache.auth.table import AuthTable
from raftcache.backup.loader import load_requests
from raftcache.backup.restore import records_of
from raftcache.client.model.credentials import Credentials
from raftcache.client.model.options import Tls
from raftcache.statemachine.loading import BATCH_RECORDS_MAX
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.operations import Put, SetNamespaces
from raftcache.statemachine.tables.namespaces import FIRST_NAMED_NAMESPACE, Namespace, QuotaAllocation, QuotaShare
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit.target import Target
from tests.framework.cli.shell import Run
from tests.framework.statemachine.shard import Shard

USERS = AuthTable().with_new_user("root", roles=("admin",), password_hash="<hash>").with_enabled(True)


def saved(location: Path, name: str, *puts: Put, cluster: int = 1, now_ms: int = 0) -> BackupArchive:
    (shard := Shard()).run(Put(b"k", b""), *puts)
    archive = BackupArchive(str(location), name)
    archive.save_states([shard.records], cluster=cluster, settings={}, auth=USERS, now_ms=now_ms)
    return archive


def test_the_newest_backup_is_chosen(run: Run, tmp_path: Path) -> None:
    """The default backup is the newest by time, not the last by name."""
    for name, now_ms in {"a": 1, "b": 3, "c": 2}.items():
        saved(tmp_path, name, now_ms=now_ms)
    assert f"verified {tmp_path}/b:" in run("backup", "verify", str(tmp_path)).stdout


def test_backups_of_two_clusters_need_a_name(run: Run, tmp_path: Path) -> None:
    """Among backups of two clusters the user must name one, since a timer may have saved the new, empty cluster."""
    saved(tmp_path, "full")
    saved(tmp_path, "empty", cluster=2)
    assert "specify a backup" in run("backup", "verify", str(tmp_path)).stderr


@pytest.mark.parametrize("action", ["list", "verify"])
def test_a_summary_tells_the_switch_and_no_hash(run: Run, tmp_path: Path, action: str) -> None:
    """`backup list` and `verify` say that access control is on, and print nothing of the users."""
    saved(tmp_path, "one")
    text, document = (run("backup", action, str(tmp_path), "-o", kind).output for kind in ("table", "json"))
    assert re.search(r"\bon\b", text)
    assert re.search(r'"access_control": ?"on", ?"users": ?1', document)
    assert "<hash>" not in text + document


def test_verify_refuses_a_slot_in_two_shards(run: Run, tmp_path: Path) -> None:
    """A restore begins with the same check, because the older of two shards would bring deleted keys back."""
    manifest = saved(tmp_path, "one").manifest()
    (manifest.shards[8],) = manifest.shards.values()
    (tmp_path / "one" / "manifest.json").write_bytes(manifest.encode())
    assert "in more than one shard" in run("backup", "verify", str(tmp_path)).stderr


def test_verify_finds_a_missing_file_of_users(run: Run, tmp_path: Path) -> None:
    """A restore runs the same check before it changes anything."""
    (tmp_path / "one" / saved(tmp_path, "one").manifest().auth.file).unlink()
    assert re.search(r"damaged: .*auth-\w+.json is missing", run("backup", "verify", str(tmp_path)).stderr)


@pytest.mark.parametrize(
    "command",
    [
        "backup list memory://ada:a@b/hunter2@host/backups",
        "backup verify memory://ada:hunter2@host/backups",
        "backup verify memory://ada:hunter2@host/backups name",
        "backup verify nothing://ada:hunter2@host/backups",
        "import valkey://:hunter2@host",
        "config show --set telemetry.otlp_endpoint=https://ada:hunter2@host:4317",
    ],
)
def test_the_password_of_a_url_is_never_printed(run: Run, command: str) -> None:
    """Each of these commands ends with a message about its URL."""
    output = run(*command.split()).output
    assert re.search(r"ada:\*\*\*@host|the URL must begin|not contain a user or password", output)
    assert "hunter2" not in output


def test_a_block_fills_several_requests(tmp_path: Path) -> None:
    """Each key is in exactly one, and a large value is alone in its request."""
    small = [Put(b"%d" % number, b"") for number in range(BATCH_RECORDS_MAX)]
    archive = saved(tmp_path, "one", *small, Put(b"large", bytes(1 << 20)))
    (shard,) = archive.manifest().shards.values()
    assert [BATCH_RECORDS_MAX, 1, 1] == [len(each.keys) for each in load_requests(records_of(archive, shard), {0: 0})]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("later", "named"),
    [
        ([Namespace(16, "pages.old"), Namespace(17, "pages")], ["pages, pages.old"]),
        ([Namespace(17, "pages", renamed_epoch=2)], ["pages"]),
        ([Namespace(17, "pages")], []),
        ([Namespace(16, "pages", renamed_epoch=1)], []),
    ],
    ids=["converted by 0.4", "converted, and the original dropped", "flushed", "converted before the backup"],
)
def test_verify_warns_of_a_conversion_between_the_copies_of_two_shards(
    run: Run, tmp_path: Path, later: list[Namespace], named: list[str]
) -> None:
    """The shard that was copied first lacks its keys of the converted namespace."""
    shards = Shard(shard=1, ranges=((0, 9),)), Shard(shard=2, ranges=((9, SLOT_COUNT),))
    for shard, epoch, listed in zip(shards, (1, 2), ([Namespace(16, "pages")], later), strict=True):
        shard.one(SetNamespaces(QuotaAllocation((1, 1), epoch, 18, tuple(map(QuotaShare, [Namespace(), *listed])))))
    states = [shard.records for shard in shards]
    BackupArchive(str(tmp_path), "one").save_states(states, cluster=1, settings={}, auth=USERS, now_ms=0)
    verified = run("backup", "verify", str(tmp_path))
    assert (0, named) == (verified.exit_code, re.findall("saved while (.*) were being renamed", verified.stderr))


def test_the_newest_list_of_namespaces_counts(tmp_path: Path) -> None:
    """The newest list of namespaces is used when one shard does not yet know a namespace in which another has keys."""
    manifest = saved(tmp_path, "one").manifest()
    (old,) = manifest.shards.values()
    listed = [Namespace(), Namespace(number=FIRST_NAMED_NAMESPACE, name="new")]
    manifest.shards[8] = replace(old, head=replace(old.head, namespaces_epoch=1, namespaces=listed))
    assert listed == manifest.namespaces


@pytest.mark.parametrize(
    ("token", "tls", "usable"),
    [("", None, 2), ("rct_1_a", Tls(), 2), ("rct_1_a", None, 1), (new_token("node"), Tls(), 0)],
    ids=["anonymous", "encrypted", "plain", "admin.token"],
)
def test_a_save_contacts_only_nodes_that_may_get_its_token(token: str, tls: Tls | None, usable: int) -> None:
    """The given endpoint relays for the nodes that would refuse the token, or get it unencrypted over a network."""
    addresses = ("127.0.0.1:7410", "192.0.2.1:7400")
    target = Target(("127.0.0.1:7400",), "", 1.0, tls, credentials=Credentials(token=token))
    assert addresses[:usable] == target.usable_addresses(addresses)
