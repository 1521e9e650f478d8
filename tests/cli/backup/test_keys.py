"""Encrypted backups without a cluster: key files, rotation, and what somebody can do who may write to the store."""

import base64
import hmac
import json
import os
import random
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from raftcache.auth.table import AuthTable
from raftcache.backup.retention import BackupSeries, RetentionPolicy, delete_old
from raftcache.cli.backup.keys import KEY_FILE_VARIABLE
from raftcache.statemachine.operations import Put
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.keys import BackupKey, BackupKeyFile, generate_key
from raftcache.storage.backup.manifest import BackupManifest, decode_fields, encode_fields
from raftcache.storage.backup.stream import blocks_of
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.reporter import Reporter
from tests.framework.cli.shell import Run
from tests.framework.statemachine.shard import Shard

VALUE = random.Random(1).randbytes(4000)
"""A value that compression leaves as it is."""
USERS = AuthTable().with_new_user("root", roles=("admin",), password_hash="<secret hash>").with_enabled(True)
KEY = Path("backup.key")
NEW, OLD = Path("store/new"), Path("store/old")


@pytest.fixture(autouse=True)
def key_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Makes the key file `KEY` in a new working directory."""
    monkeypatch.chdir(tmp_path)
    return generate_key(KEY, rotate=False, created="")[0]


def fill(archive: BackupArchive, now_ms: int) -> BackupManifest:
    (shard := Shard()).run(Put(b"k", VALUE))
    return archive.save_states([shard.records], cluster=1, settings={}, auth=USERS, now_ms=now_ms, libraries="<code>")


def save(name: str, now_ms: int, key: Path | None = KEY) -> BackupManifest:
    return fill(BackupArchive("store", name, key and BackupKeyFile(key)), now_ms)


def forge(name: str, now_ms: int) -> None:
    """Saves a backup as somebody can who has the public key: it is encrypted correctly, and the HMAC is guessed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackupKey, "hmac_of", lambda *_: bytes(32))
        save(name, now_ms)


def envelope(folder: Path) -> dict[str, object]:
    return decode_fields((folder / "manifest.json").read_bytes(), path="")


def edit_envelope(**changes: object) -> None:
    (NEW / "manifest.json").write_bytes(encode_fields(envelope(NEW) | changes))


def edit_file(pattern: str, edit: Callable[[bytes], bytes]) -> None:
    (path,) = NEW.glob(pattern)
    path.write_bytes(edit(path.read_bytes()))


def take_from_old(pattern: str) -> None:
    edit_file(pattern, lambda _: next(OLD.glob(pattern)).read_bytes())


def encrypt(data: bytes) -> bytes:
    return next(iter(BackupKeyFile(KEY).load().values())).encrypt(data)


def stored_manifest() -> BackupManifest:
    return BackupArchive("store", "new", BackupKeyFile(KEY)).manifest()


def test_store_sees_no_values_users_or_functions() -> None:
    """A plain backup shows each of them."""
    save("old", 1, None)
    save("new", 2)
    secrets = [VALUE[:32], b"<secret hash>", b"<code>"]
    for folder, expected in {OLD: secrets, NEW: []}.items():
        stored = b"".join(path.read_bytes() for path in folder.iterdir())
        assert expected == [secret for secret in secrets if secret in stored]


ATTACKS: dict[str, tuple[Callable[[], object], str]] = {
    "edited part": (lambda: edit_file("shard-*", lambda data: data[:-1] + bytes([data[-1] ^ 1])), "fails its checksum"),
    "cut part": (lambda: edit_file("shard-*", lambda data: data[:-1]), "fails its checksum"),
    "cut manifest": (lambda: edit_file("manifest.json", lambda data: data[:-1]), "fails its checksum"),
    "missing part": (lambda: next(NEW.glob("shard-*")).unlink(), "is missing"),
    "part of another backup": (lambda: take_from_old("shard-*"), "fails its checksum"),
    "users of another backup": (lambda: take_from_old("auth-*"), "fails its checksum"),
    "manifest of another backup": (lambda: take_from_old("manifest.json"), "belongs to the backup old"),
    "renamed backup": (lambda: (shutil.rmtree(NEW), OLD.rename(NEW)), "belongs to the backup old"),
    "renamed envelope": (lambda: (shutil.rmtree(NEW), OLD.rename(NEW), edit_envelope(name="new")), "authentication"),
    "edited time": (lambda: edit_envelope(started_ms=0), "fails authentication"),
    "no HMAC": (lambda: edit_envelope(hmac=""), "fails authentication"),
    "forged users": (lambda: edit_file("auth-*", lambda _: encrypt(AuthTable().encode())), "fails its checksum"),
    "forged manifest": (
        lambda: edit_envelope(
            encrypted_manifest=base64.b64encode(encrypt(replace(stored_manifest(), libraries="").encode())).decode()
        ),
        "fails authentication",
    ),
    "forged backup": (lambda: (shutil.rmtree(NEW), forge("new", 2)), "fails authentication"),
    "plain backup": (lambda: (shutil.rmtree(NEW), save("new", 2, None)), "is not encrypted"),
    "plain manifest with a key id": (lambda: edit_file("man*", lambda _: stored_manifest().encode()), "malformed"),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_backup_that_was_tampered_with_is_refused(run: Run, attack: str) -> None:
    """It is refused by name, and as the newest backup. A restore begins with the same verification."""
    save("old", 1)
    save("new", 2)
    assert "verified store/new" in run("backup", "verify", "store", "--key-file", str(KEY)).stdout
    tamper, complaint = ATTACKS[attack]
    tamper()
    for name in ([], ["new"]):
        done = run("backup", "verify", "store", *name, "--key-file", str(KEY))
        assert (True, "") == (done.exit_code != 0, done.stdout)
        assert complaint in done.stderr


def test_missing_or_wrong_key_is_named(run: Run, key_id: str) -> None:
    """Neither is reported as damage, and an older backup that could be read is not taken instead."""
    (other,) = generate_key(Path("other.key"), rotate=False, created="")
    save("old", 1, Path("other.key"))
    save("new", 2)
    for options, given in (
        ([], "no key file is given"),
        (["--key-file", "other.key"], f"the key file has only {other}"),
    ):
        done = run("backup", "verify", "store", *options)
        assert ExitCode.PERMISSION == done.exit_code
        assert f"store/new is encrypted with the key {key_id}, and {given}" in done.stderr


def test_forgotten_key_does_not_choose_a_planted_plain_backup(run: Run) -> None:
    """The encrypted backup beside it shows that the location needs a key."""
    save("old", 1)
    save("new", 2, None)
    assert ExitCode.PERMISSION == run("backup", "verify", "store").exit_code


def test_plain_backups_from_before_stay_usable(run: Run, key_id: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are listed, do not hinder the choice of the newest backup, and are read only on request."""
    save("old", 1, None)
    save("new", 2)
    monkeypatch.setenv(KEY_FILE_VARIABLE, str(KEY))
    assert f"encrypted with the key {key_id}" in run("backup", "verify", "store").stdout
    assert ExitCode.PERMISSION == run("backup", "verify", "store", "old").exit_code
    assert "not encrypted" in run("backup", "verify", "store", "old", "--no-key").stdout
    for options, new, old in (([], "complete", "unauthenticated"), (["--no-key"], "needs-key", "complete")):
        listed = json.loads(run("backup", "list", "store", "-o", "json", *options).stdout)["backups"]
        assert {(new, key_id), (old, None)} == {(each["state"], each["key_id"]) for each in listed}
        assert key_id in run("backup", "list", "store", *options).stdout


def test_retention_follows_a_rotation_and_counts_only_authentic_backups(run: Run, key_id: str) -> None:
    """A plain, a forged and a copied backup displace no good one, and those of the old key are deleted in their turn."""
    series = BackupSeries("store", key_file=BackupKeyFile(KEY))
    names = [series.archive_at(1000 * second).name for second in range(6)]
    save(names[0], 0)
    save(names[1], 1000)
    save(names[2], 2000, None)
    forge(names[3], 3000)
    shutil.copytree(f"store/{names[1]}", f"store/{names[4]}")
    rotated = json.loads(run("backup", "keygen", str(KEY), "--rotate", "-o", "json").stdout)
    newest = fill(series.archive_at(5000), 5000)
    assert (newest.key_id, [key_id]) == (rotated["key_id"], rotated["older_key_ids"])
    assert 0 == delete_old(series.up_to(newest, Reporter()), RetentionPolicy(2), Reporter())
    assert names[1:] == sorted(path.name for path in Path("store").iterdir())
    assert key_id in run("backup", "verify", "store", names[1], "--key-file", str(KEY)).stdout


def test_keygen_loses_no_key_and_shows_none(run: Run) -> None:
    """A new file is private, an existing one is not replaced, and a rotation keeps the keys and the mode."""
    before = KEY.read_text()
    assert 0o600 == KEY.stat().st_mode & 0o777
    assert ExitCode.PRECONDITION == run("backup", "keygen", str(KEY)).exit_code
    assert ExitCode.USAGE == run("backup", "keygen", "misspelt.key", "--rotate").exit_code
    KEY.chmod(0o640)
    assert "SECRET" not in run("backup", "keygen", str(KEY), "--rotate").output
    assert (0o640, before) == (KEY.stat().st_mode & 0o777, KEY.read_text()[-len(before) :])
    assert [KEY] == list(Path().glob("*key*"))


def test_keygen_prints_a_key_file_on_request(run: Run) -> None:
    """A container can then make a key without a volume."""
    KEY.write_text(printed := run("backup", "keygen", "-").stdout)
    assert save("new", 1).key_id in printed
    assert ExitCode.USAGE == run("backup", "keygen", "-", "--rotate").exit_code


@pytest.mark.parametrize(
    ("content", "complaint"),
    [("# none\n", "has no key"), ("age1hunter2", "only a public key"), ("\nAGE-SECRET-KEY-1hunter2", "line 2")],
)
def test_bad_key_file_is_refused_without_quoting_it(run: Run, content: str, complaint: str) -> None:
    """A save stops at once, and does not fall back to a plain backup."""
    KEY.write_text(content)
    done = run("backup", "save", "store", "--key-file", str(KEY))
    assert (ExitCode.USAGE, True, False) == (done.exit_code, complaint in done.stderr, "hunter2" in done.output)


@pytest.mark.parametrize("words", [[""], ["missing"], ["AGE-SECRET-KEY-1hunter2"], [str(KEY), "--no-key"]])
def test_bad_key_option_is_refused(run: Run, words: list[str]) -> None:
    """An empty value comes from an unset variable of a script."""
    done = run("backup", "save", "store", "--key-file", *words)
    assert (ExitCode.USAGE, False) == (done.exit_code, "hunter2" in done.output)


def test_key_may_come_from_a_pipe(run: Run) -> None:
    """A secret manager can then pass the key without a file."""
    save("new", 1)
    reader, writer = os.pipe()
    with open(reader):
        with open(writer, "wb") as file:
            file.write(KEY.read_bytes())
        assert ExitCode.OK == run("backup", "verify", "store", "--key-file", f"/dev/fd/{reader}").exit_code


@pytest.mark.skipif(not shutil.which("age"), reason="age is not installed")
def test_program_age_shares_keys_and_files() -> None:
    """A key of `age-keygen` encrypts a backup, and `age` decrypts each file with the rotated key file."""

    def decrypt(data: bytes) -> bytes:
        return subprocess.check_output(["age", "--decrypt", "--identity", KEY], input=data)

    KEY.write_bytes(subprocess.check_output(["age-keygen"]))
    manifest = save("new", 1)
    generate_key(KEY, rotate=True, created="now")
    assert manifest.encode() == decrypt(base64.b64decode(str(envelope(NEW)["encrypted_manifest"])))
    assert USERS.encode() == decrypt(next(NEW.glob("auth-*.json.age")).read_bytes())
    _, block, _ = blocks_of([decrypt(next(NEW.glob("shard-*.part.age")).read_bytes())])
    assert VALUE in block.columns()[1][0]


def test_the_hmac_needs_the_secret_half_of_the_key() -> None:
    """Its key is derived here by RFC 5869. One from the public half would let anybody forge a backup."""
    secret = KEY.read_text().split()[-1]
    extracted = hmac.digest(bytes(32), secret.encode(), "sha256")
    derived = hmac.digest(extracted, b"raftcache backup manifest v1\1", "sha256")
    assert hmac.digest(derived, b"data", "sha256") == BackupKey(secret).hmac_of(b"data")
