"""Whether campaigns hit what they say, count what they see, and fail when they should."""

import asyncio
import base64
import json
import subprocess
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import lmdb
import pytest

from faults import doctor
from faults.campaigns import rounds
from faults.campaigns.ledger import Ledger
from faults.campaigns.results import LOST, WRONG_ABSENCE, WRONG_VALUE, Results, Round, Trial
from faults.campaigns.runner import Campaign, LoadedCluster, RoundScript, run_campaign
from faults.nemeses.disks import FREQUENT_CHECKPOINTS
from faults.preload import NAMESPACE, key_of
from faults.system.damage import (
    FLIP,
    HARD_STATE,
    PARTS,
    RECORDS,
    STATE,
    WAYS,
    DamageSite,
    contents,
    damage,
    state_spans,
)
from raftcache import AsyncClient
from raftcache.storage.lmdb.pages import read_root

SPARE = "log/03.wal"
DATABASE = "replicas/1/state-1/data.mdb"


def directory(data: Path, seed: int) -> dict[Path, bytes]:
    """Files with the names and the shapes of a node's."""
    random = Random(seed)
    sizes = {"log/01.wal": 9000, "log/02.wal": 20000, SPARE: 64, "log/hard_state.a": 99, "log/hard_state.b": 99}
    for name, size in (sizes | {"identity.json": 99}).items():
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).write_bytes(random.randbytes(size) + bytes(9000))
    (data / "replicas/1").mkdir(parents=True, exist_ok=True)
    with lmdb.open(str(data / "replicas/1/state-1"), sync=False, lib_version=0) as live, live.begin(write=True) as txn:
        for key in range(40):
            txn.put(b"%d" % key, bytes([seed]) * (300 if key else 9000))
    with (data / DATABASE).open("rb") as file:
        root = base64.b64encode(read_root(file.fileno())).decode()
    (data / "replicas/1/checkpoint.json").write_text(json.dumps({"generation": 1, "checkpoint": {"root": root}}))
    return contents(data)


@pytest.mark.slow
def test_damage_is_where_it_is_said_to_be(tmp_path: Path) -> None:
    """Every way meets every part; no other file changes, no place undoes another, and a repair is seen."""
    old, sound = directory(tmp_path, 1), directory(tmp_path, 2)
    done = set()
    for seed in range(150):
        random = Random(seed)
        places = damage(tmp_path, random, random.sample(WAYS, len(WAYS)), old=old)
        changed = {file for file, content in contents(tmp_path).items() if content != sound[file]}
        assert {place.file for place in places} - {tmp_path / SPARE} == changed
        assert all(place.remains() for place in places if place.part not in STATE)
        assert [place.part for place in places].count(HARD_STATE) <= 1
        for file in changed:
            with file.open("r+b") as repaired:
                repaired.write(sound[file])
        assert not any(place.remains() for place in places)
        done |= {(place.part, place.way) for place in places}
    assert {(part, way) for part in PARTS for way in WAYS} == done


def test_damage_in_the_free_space_of_a_page_needs_no_repair(tmp_path: Path) -> None:
    """A lost write also changes stale copies of its record there, which no node ever reads or rewrites."""
    file = tmp_path / DATABASE
    content = directory(tmp_path, 1)[file]
    pointers = next(span for part, span in state_spans(file) if part == RECORDS and len(span) < 100)
    last_used, first_free = (
        DamageSite(RECORDS, FLIP, file, at, content[at : at + 1]) for at in (pointers.stop - 1, pointers.stop)
    )
    assert (True, False) == (last_used.remains(), first_free.remains())


def test_bytes_in_use_are_all_present_values_and_no_former_ones(tmp_path: Path) -> None:
    """LMDB's free pages keep old values, where damage would prove nothing."""
    directory(tmp_path, 0xAB)
    content = directory(tmp_path, 0xCD)[tmp_path / DATABASE]
    used = b"".join(content[span.start : span.stop] for _, span in state_spans(tmp_path / DATABASE))
    assert b"\xab" * 8 in content
    assert b"\xab" * 8 not in used
    assert 39 + 9000 // 300 == used.count(b"\xcd" * 300)


@pytest.mark.parametrize(
    ("reads", "expected"),
    [
        ([b"new", b"maybe"], []),
        ([b"old"], [LOST]),
        ([b"maybe", b"new"], [LOST]),
        ([b"nex", b"new"], [WRONG_VALUE]),
        ([None], [WRONG_ABSENCE]),
    ],
)
def test_ledger_tells_the_wrong_answers_apart(reads: list[bytes | None], expected: list[str]) -> None:
    """An unanswered write may take effect late, and counts once it was seen."""
    findings: list[str] = []
    ledger = Ledger(Counter(), findings)
    ledger.acknowledged(b"k", b"old")
    ledger.unanswered(b"k", b"maybe")
    ledger.acknowledged(b"k", b"new")
    for value in reads:
        ledger.found(b"k", value)
    assert expected == [each.partition(":")[0] for each in findings]


def test_table_shows_what_went_wrong(tmp_path: Path) -> None:
    """The table of results shows each failure, also after saving and loading."""
    trial = partial(Trial, FLIP, RECORDS, "file")
    good = Round("running", [trial(detected=True, gone=True), trial(detected=False, gone=True)], 2.0)
    bad = Round("running", [trial(detected=True, gone=False)], None, {LOST: 7, WRONG_ABSENCE: 4}, ["lost"])
    Results("origin", [good, good, bad]).save(tmp_path / "results")
    table = Results.load(tmp_path / "results").table()
    assert "3 rounds, of which 1 failed" in table
    assert "| flipped bit | 5 | 3 | 2 | 2 | 1 | 4 | 7 | 2.0 / inf |" in table


async def played(folder: Path, *scripts: RoundScript, bug: str = "", volume: str = "", seed: int = 1) -> Results:
    """Runs the rounds as a campaign, with a request timeout that outlasts a busy machine."""
    campaign = Campaign("flips", lambda *_: iter(scripts), volume, request_seconds=30)
    if volume and bug != "no_fsync":  # Unsynced checkpoints would stop the nodes before a lost write can be counted.
        campaign = replace(campaign, settings=FREQUENT_CHECKPOINTS)
    return await run_campaign(campaign, len(scripts), seed=seed, folder=folder, bug=bug)


@pytest.mark.long
async def test_every_node_is_checked_for_the_preloaded_keys(tmp_path: Path) -> None:
    """One of them is overwritten and one deleted on purpose."""

    async def tamper(loaded: LoadedCluster, _: Round) -> None:
        async with AsyncClient(loaded.context.nodes[0].address, namespace=NAMESPACE, timeout=30) as client:
            await client.put(key_of(7), b"other")
            await client.delete(key_of(1_199))

    campaign = Campaign("flips", lambda *_: iter([tamper]), request_seconds=30)
    results = await run_campaign(campaign, 1, seed=1, folder=tmp_path, keys=1_200)
    assert [f"n{number} has 1 wrong and 1 missing of 1,200 preloaded keys" for number in (1, 2, 3)] == results.problems


@pytest.mark.long
async def test_no_request_fails_while_a_segment_is_repaired(tmp_path: Path) -> None:
    """The segment is the leader's, and the Python client goes on writing and reading."""
    results = await played(tmp_path, rounds.one_segment)
    assert [] == results.problems
    assert [(True, True)] == [(each.detected, each.gone) for each in results.rounds[0].trials]


@pytest.mark.long
async def test_damaged_states_are_repaired_while_the_leader_stays_dead(tmp_path: Path) -> None:
    """The damaged node has the longest log, and every acknowledged write is served before the leader returns."""
    results = await played(tmp_path, rounds.dead_node)
    assert [] == results.problems
    assert any(each.detected and each.gone for each in results.rounds[0].trials)


@pytest.mark.long
async def test_records_that_are_damaged_on_all_replicas_need_no_operator(tmp_path: Path) -> None:
    """Each replica of a shard has three damaged records, first while the nodes run and then while they are down."""
    results = await played(tmp_path, *[partial(rounds.all_replicas, stops=stops) for stops in (False, True)])
    assert [] == results.problems
    assert all(sum(trial.detected and trial.gone for trial in each.trials) >= 3 for each in results.rounds)


@pytest.mark.long
async def test_flips_find_a_node_that_serves_damaged_records(tmp_path: Path) -> None:
    """With checksums disabled, a flipped bit reaches a client and the campaign counts it.

    A campaign on a broken build ends at its first problem. That may also be a flipped bit that nobody reads and that
    is therefore never repaired, so the test tries several seeds.
    """
    scripts, problems = [partial(rounds.running, [FLIP] * 10)] * 20, []
    for seed in range(1, 4):
        results = await played(tmp_path / str(seed), *scripts, bug="records_without_checksums", seed=seed)
        assert results.problems, "the campaign has passed a broken build"
        if WRONG_VALUE in results.rounds[-1].counts:
            return
        problems += results.problems
    pytest.fail(f"no campaign has counted a wrong value: {problems}")


@pytest.mark.long
@pytest.mark.parametrize("bug", ["", "no_fsync"])
async def test_power_cuts_find_a_missing_sync(tmp_path: Path, bug: str) -> None:
    """A power cut loses writes if the nodes skip fsync, and none if they do not."""
    if why := doctor.CAPABILITIES["power-cut"]():
        pytest.skip(why)

    async def cut(loaded: LoadedCluster, round_: Round) -> None:
        # Without this sync the bug leaves no cluster that could be asked. All disks must show the same moment, or the
        # nodes recognise each other as old copies.
        nodes = loaded.context.nodes
        for node in nodes:
            node.pause()
        await asyncio.to_thread(subprocess.run, ["sync", "--file-system", *(node.data for node in nodes)], check=True)
        for node in nodes:
            node.resume()
        await rounds.power_cut("all nodes", "power-cut-all", loaded, round_)

    for attempt in range(3):
        results = await played(tmp_path / str(attempt), cut, bug=bug, volume="loop")
        # The kernel may write some files back by itself, or all of them. Then no write is lost despite the bug.
        if not bug or LOST in results.rounds[0].counts:
            break
    assert bool(bug) == bool(results.problems) == (LOST in results.rounds[0].counts), results.problems


@pytest.mark.long
async def test_power_cuts_find_a_checkpoint_that_is_unpinned_too_early(tmp_path: Path) -> None:
    """Its pages are overwritten while the manifest still names it, so the next start finds it damaged."""
    if why := doctor.CAPABILITIES["power-cut"]():
        pytest.skip(why)
    cuts = [partial(rounds.power_cut, "during a checkpoint", "power-cut-checkpoint")] * 15
    results = await played(tmp_path, *cuts, bug="old_checkpoint_released_early", volume="loop")
    assert any("damage_found" in problem for problem in results.problems), results.problems
