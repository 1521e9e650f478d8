"""The runs with more data than memory notice what must fail them."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.cold.dataset import Overwrites, key_of, value_of
from benchmarks.cold.phases import Phase
from benchmarks.cold.repair_cost import find_values
from benchmarks.cold.small_keys import Loaded, load_once
from benchmarks.run import TOP

OLD, NEW, FOREIGN = value_of(0), value_of(0, overwritten=True), value_of(1)


def accepted(writes: Overwrites) -> list[bytes | None]:
    """Returns the values that a read of the first key may find."""
    return [found for found in (None, OLD, NEW, FOREIGN) if not writes.read([0]).check([found])]


@pytest.mark.parametrize(("keys", "before"), [(5, OLD), (0, None)], ids=["overwrite", "new key"])
def test_acknowledged_write_must_be_read(keys: int, before: bytes | None) -> None:
    """Until then a read may find either value, even if its reply comes later."""
    writes = Overwrites(keys)
    assert [before] == accepted(writes)
    write, concurrent = writes.write(), writes.read([0])
    assert [before, NEW] == accepted(writes)
    write.check([b"OK"])
    assert [NEW] == accepted(writes)
    assert [] == concurrent.check([before])


def test_each_key_is_written_once_and_checked() -> None:
    """A second write would hide the loss of the first."""
    writes, keys = Overwrites(150), [key_of(number) for number in range(250)]
    assert keys == sorted(writes.write().commands[0][1] for _ in keys)
    for reads in (writes.read_all(), writes.read_overwritten()):
        assert keys == [key for read in reads for key in read.check([FOREIGN[1:]] * len(read.commands))]


@pytest.mark.parametrize(
    ("finding", "is_excused"),
    [
        ({"elections": 1}, True),
        ({"failed_probes": ["n1/livez"]}, True),
        ({"errors": Counter(["UNCERTAIN"])}, True),
        ({"wrong_keys": ["key"]}, False),
        ({"oom_kills": 1}, False),
    ],
)
def test_outage_excuses_only_unavailability(finding: dict[str, object], is_excused: bool) -> None:
    """Without an outage, each finding fails the run."""
    assert 1 == len(Phase(name="load", leader_transfers=1, **finding).problems())
    assert is_excused == (not Phase(name="kill", has_outage=True, **finding).problems())


def test_a_directory_is_loaded_again_only_if_its_loading_was_interrupted(tmp_path: Path) -> None:
    """What was seen during the loading is kept with it."""

    def interrupted() -> Loaded:
        (tmp_path / "kept/half").touch()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        load_once(tmp_path / "kept", interrupted)
    assert 7 == load_once(tmp_path / "kept", lambda: Loaded(evictions=7)).evictions
    assert 7 == load_once(tmp_path / "kept", interrupted).evictions
    assert not (tmp_path / "kept/half").exists()


@pytest.mark.long
def test_small_run_with_many_keys_restarts_a_copy_and_scans_it(tmp_path: Path) -> None:
    """The times depend on the machine's speed, so only the counts are checked."""
    options = ["--keys", "3000", "--runs", "1", "--only", "restart", "scan"]
    options += ["--directory", tmp_path, "--keep", tmp_path, "--output", tmp_path]
    subprocess.run([sys.executable, "-m", "benchmarks.cold.many_keys", *options], cwd=TOP, check=False)
    results = json.loads((tmp_path / "results.json").read_text())
    if results["skipped"]:
        pytest.skip(results["skipped"][0])
    assert [0, 0, 0] == [each["measured"] for each in results["figures"] if each["wanted"] == "none, firm"]
    assert not any(each["wrong_keys"] for each in results["phases"])


@pytest.mark.long
def test_small_recovery_run_loses_nothing(tmp_path: Path) -> None:
    """It sees the outage that it causes, and its canary. Other elections and probes depend on the machine's speed."""
    options = ["--megabytes", "5", "--seconds", "1", "--directory", tmp_path, "--output", tmp_path]
    subprocess.run([sys.executable, "-m", "benchmarks.cold.recovery", *options], cwd=TOP, check=False)
    results = json.loads((tmp_path / "results.json").read_text())
    if results["skipped"]:
        pytest.skip(results["skipped"][0])
    figures = {each["figure"]: each["measured"] for each in results["figures"]}
    assert (0, 1) == (figures["wrong or lost values"], figures["writes undone on purpose, and found"])
    assert all(each["elections"] and each["errors"] for each in results["phases"] if each["has_outage"])


def test_a_value_is_damaged_only_if_the_file_has_one_copy_of_it(tmp_path: Path) -> None:
    """Of two copies, one is in a free page, where no client would meet the damage."""
    path = tmp_path / "data.mdb"
    path.write_bytes(b"".join(key_of(number) + value_of(number) for number in (0, 1, 0, 2)))
    (value,) = find_values(path, {0, 1, 3})
    assert (1, False) == (value.number, value.is_damaged())
    value.flip_bit()
    assert value.is_unrepaired()
    path.write_bytes(path.read_bytes() + key_of(1) + value_of(1))
    assert (True, False) == (value.is_damaged(), value.is_unrepaired())


@pytest.mark.long
def test_small_repair_run_needs_no_snapshot_and_resumes_those_that_it_breaks(tmp_path: Path) -> None:
    """Elections and probes depend on the machine's speed, so only the counts are checked."""
    options = ["--megabytes", "80", "--absent-seconds", "2", "--seconds", "10"]
    options += ["--directory", tmp_path, "--output", tmp_path]
    subprocess.run([sys.executable, "-m", "benchmarks.cold.repair_cost", *options], cwd=TOP, check=False)
    results = json.loads((tmp_path / "results.json").read_text())
    if results["skipped"]:
        pytest.skip(results["skipped"][0])
    assert [0] * 6 == [each["measured"] for each in results["figures"] if each["wanted"] == "none, firm"]
    assert [True, True] == [0 < each["measured"] < 90 for each in results["figures"] if each["wanted"] == "at most 20"]
