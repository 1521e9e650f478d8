"""`raftcache debug verify` and `raftcache debug log` on what a real node left behind, sound and damaged."""

import json
import os
import random
import re
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcache import Client
from raftcache.admin.v1 import admin_pb2
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.lmdb.pages import MetaPage
from raftcache.storage.state.manifest import read_manifest
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.shell import Run
from tests.framework.processes.cluster import running


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    settings = {"storage.segment_bytes": "8MiB"}
    with running(tmp_path_factory.mktemp("verify"), nodes=1, shards=1, settings=settings) as cluster:
        with Client(cluster.nodes[0].address) as client:
            shutil.copytree(cluster.nodes[0].data / "replicas", cluster.nodes[0].data.with_name("early"))
            for number in range(30):
                client.put(f"key{number:02}", b"secret%02d" % number)
        cluster.admin(cluster.nodes[0]).ChangeSetting(admin_pb2.ChangeSettingRequest(name="heal", value="off"))
        assert 0 == cluster.nodes[0].stop()
        return cluster.nodes[0].data


@pytest.fixture
def data(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original, tmp_path / "data"))


def stamps(data: Path) -> dict[Path, int]:
    return {path: path.stat().st_ctime_ns for path in (data, *data.rglob("*"))}


def verified(run: Run, data: Path) -> Any:
    before = stamps(data)
    result = run("debug", "verify", str(data), "-o", "json")
    assert before == stamps(data)
    assert result.stdout, result.stderr
    found = json.loads(result.stdout)
    assert (ExitCode.OK if found["verdict"] == "sound" else ExitCode.UNHEALTHY) == result.exit_code
    return found


def flip(path: Path, offset: int = 40) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


def damage_entry(data: Path) -> None:
    segment = min(data.glob("log/*.wal"))
    flip(segment, segment.read_bytes().index(b"secret10"))


def test_sound_directory_is_left_as_it_is(run: Run, data: Path) -> None:
    """Verifying an intact directory changes no file, not even LMDB's lock file."""
    found = verified(run, data)
    assert ("sound", []) == (found["verdict"], found["damage"])
    assert [True, True] == [each["checkpoint"] == each["reaches"] == each["log_end"] for each in found["replicas"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("patterns", "verdict"),
    [
        ("identity.json metadata.json log/hard_state.a", "repairs_itself"),
        ("replicas/*/checkpoint.json", "repairs_itself"),
        ("replicas/*/checkpoint.json*", "needs_peers"),
        ("log/hard_state.*", "needs_replacing"),
        ("identity.json*", "needs_replacing"),
    ],
)
def test_verdict_says_what_to_do(run: Run, data: Path, patterns: str, verdict: str) -> None:
    """Each damaged file is named, and no other."""
    paths = [path for pattern in patterns.split() for path in data.glob(pattern)]
    for path in paths:
        flip(path)
    found = verified(run, data)
    assert verdict == found["verdict"]
    named = {each["file"].removesuffix(".mirror") for each in found["damage"]}
    assert {str(path).removesuffix(".mirror") for path in paths} == named
    assert [0, 1] == [each["shard"] for each in found["replicas"]]


@pytest.mark.slow
def test_lost_entries_are_named(run: Run, original: Path, data: Path) -> None:
    """Entries are reported as lost only if no state has applied them."""
    lines = run("debug", "log", str(data), "--shard", "1").stdout.splitlines()
    first = next(line for line in lines if "key10" in line).split()[1]
    damage_entry(data)
    assert "repairs_itself" == verified(run, data)["verdict"]
    shutil.copytree(original.with_name("early"), data / "replicas", dirs_exist_ok=True)
    assert f"entries {first} to {lines[-1].split()[1]}" in run("debug", "verify", str(data)).stdout


def test_page_that_would_kill_lmdb_is_a_finding(run: Run, data: Path) -> None:
    """A page that points beyond itself is reported, and the replica needs its peers."""
    directory = str(max(data.glob("replicas/*")))
    manifest, _ = read_manifest(OsDisk(), directory)
    assert manifest is not None
    meta, state = MetaPage(manifest.checkpoint.root), Path(manifest.data_path(directory))
    content = bytearray(state.read_bytes())
    # A page lists the offsets of its nodes from byte 16 on.
    content[meta.records.root_page * meta.page_bytes + 17] = 0xF0
    state.write_bytes(content)
    found = verified(run, data)
    assert ("needs_peers", [str(state)]) == (found["verdict"], [each["file"] for each in found["damage"]])


def test_damaged_meta_pages_are_no_finding(run: Run, data: Path) -> None:
    """A start rewrites LMDB's meta pages from the manifest, so what a power cut has done to them is no damage."""
    for state in data.glob("replicas/*/state-*/data.mdb"):
        flip(state, 16)
    assert "sound" == verified(run, data)["verdict"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(15, 300), marks=pytest.mark.long)], ids=["few", "many"]
)
def test_no_garbage_stops_the_tools(run: Run, original: Path, data: Path, seeds: range) -> None:
    """The tools survive files that are replaced by noise, other files, directories or pipes, or that vanish."""
    sound = sorted(path for path in original.rglob("*") if path.is_file())
    for seed in seeds:
        rng = random.Random(seed)
        for source in rng.sample(sound, rng.randint(1, 6)):
            path, content = data / source.relative_to(original), source.read_bytes()
            path.unlink()
            cut = content[: rng.randrange(4000)]
            garbage = [b"", b"[]", b"[" * 9999, cut, cut + rng.randbytes(999), rng.choice(sound).read_bytes()]
            if rng.random() < 0.8:
                path.write_bytes(rng.choice(garbage))
            elif rng.random() < 0.5:
                (os.mkdir if rng.random() < 0.5 else os.mkfifo)(path)
        verified(run, data)
        assert isinstance(run("debug", "log", str(data)).exception, SystemExit | None), seed
        shutil.rmtree(data)
        shutil.copytree(original, data)


def test_other_directories_are_refused(run: Run, data: Path) -> None:
    """It refuses a foreign directory, and one whose node is running: files that change would look damaged."""
    assert ExitCode.USAGE == run("debug", "verify", str(data / "log")).exit_code
    with closing(OsDisk().open(str(data / "lock"))) as lock:
        assert lock.lock()
        assert ExitCode.PRECONDITION == run("debug", "verify", str(data)).exit_code


def test_dump_goes_on_behind_damage_and_hides_values(run: Run, data: Path) -> None:
    """Only the damaged entry is missing."""
    damage_entry(data)
    before = stamps(data)
    result = run("debug", "log", str(data))
    assert (ExitCode.UNHEALTHY, before) == (result.exit_code, stamps(data))
    assert [10] == [number for number in range(30) if f"key{number:02}" not in result.stdout]
    assert "secret" not in result.stdout
    _, index, _, status, *_ = next(line for line in result.stdout.splitlines() if "key11" in line).split()
    one = run("debug", "log", str(data), "--shard", "1", "--from", index, "--to", index, "--values", "-o", "json")
    assert ("remnant", {"text": "secret11"}) == (status, json.loads(one.stdout)["commands"][0]["value"])


def test_dump_never_shows_the_values_of_the_catalog(run: Run, data: Path) -> None:
    """They hold the hashes of passwords and tokens, so `--values` shows only their sizes."""
    lines = run("debug", "log", str(data), "--shard", "0", "--values").stdout
    assert re.search(r"key='metadata/\d+', value=<\d+ bytes>", lines)
    assert "next_replica" not in lines


def test_the_folder_above_a_data_directory_points_to_it(run: Run, data: Path) -> None:
    """Given the parent of a data directory, as `raftcache dev` lays it out, the tool points to the data directory."""
    assert f"did you mean {data}?" in run("debug", "verify", str(data.parent)).stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "reason"),
    [("replicas/2/state-*/data.mdb", "data.mdb: it is missing"), ("log/hard_state.*", "hard_state")],
)
def test_only_replica_is_told_to_recover(run: Run, data: Path, pattern: str, reason: str) -> None:
    """A node whose shards have no other replica is not told to fetch what it has lost from other nodes."""
    for path in data.glob(pattern):
        path.unlink()
    found = verified(run, data)
    assert any(reason in each["reason"] for each in found["damage"])
    assert "No other node has a replica" in found["advice"]
    assert found["advice"] in run("debug", "verify", str(data)).stdout


def test_missing_manifest_is_reported(run: Run, data: Path) -> None:
    """A deleted `checkpoint.json` is damage, which the node repairs from the mirror."""
    (data / "replicas/2/checkpoint.json").unlink()
    found = verified(run, data)
    assert "repairs_itself" == found["verdict"]
    assert found["advice"].startswith("Nothing is lost")


def test_damaged_record_promises_no_repair(run: Run, data: Path) -> None:
    """The description of a damaged record does not say that a replica rebuilds it, which a stopped node cannot know."""
    (state,) = data.glob("replicas/2/state-*/data.mdb")
    state.write_bytes(state.read_bytes().replace(b"secret10", b"secret1O"))
    (damage,) = verified(run, data)["damage"]
    assert "fails its checksum" in damage["reason"]
    assert "rebuil" not in damage["reason"]
