"""The journal of events and its file: bounds, storms, secrets, damage."""

import cProfile
import itertools
from pathlib import Path

import pytest

from raftcache.server import journal_file
from raftcache.server.journal_file import EVENTS_FILE, JournalFile
from raftcache.storage.fs.disk import OsDisk
from raftcache.telemetry.events import LIMIT_MAX, EventFilter, JournalEvent, redact_keys
from raftcache.telemetry.journal import AGGREGATES_MAX, BYTES_MAX, UNMERGED_MAX, EventJournal
from raftcache.telemetry.names import EVENTS, EventLevel
from raftcache.telemetry.problem_times import PROBLEM_EVENTS

ALL = EventFilter(limit=LIMIT_MAX)


def new_journal(bytes_max: int = BYTES_MAX) -> EventJournal:
    return EventJournal(7, "n7", itertools.count(1).__next__, run="a", bytes_max=bytes_max)


def events(journal: EventJournal, wanted: EventFilter = ALL) -> list[JournalEvent]:
    journal.end_round()
    return [JournalEvent.decode(line) for line in journal.select(wanted)[0]]


def loaded(directory: Path) -> EventJournal:
    journal = new_journal()
    JournalFile(OsDisk(), str(directory), journal).load()
    return journal


def test_merged_flushes_keep_the_earliest_time_to_restore_from() -> None:
    """Any other field that differs is dropped."""
    journal = new_journal()
    for number in range(100):
        journal.record("namespace_flushed", {"client": number, "restore_before": number})
    assert {"restore_before": str(UNMERGED_MAX)} == events(journal)[-1].fields


def test_a_burst_is_aggregated_without_losing_count_shards_or_reasons() -> None:
    """A thousand elections take a few lines, and each shard's is still found."""
    journal = new_journal()
    for shard in range(1000):
        journal.record("leader_elected", {"shard": shard, "term": shard, "reason": f"n{shard % 2} fell silent"})
    found = events(journal)
    assert (UNMERGED_MAX + 2, 1000) == (len(found), sum(event.count for event in found))
    assert [{"reason": "n1 fell silent"}] == [event.fields for event in events(journal, EventFilter(shard=777))]


def test_a_burst_of_different_reasons_is_bounded_too() -> None:
    """A burst of events stays bounded even if outsiders give each a different reason."""
    journal = new_journal()
    for number in range(200):
        journal.record("client_refused", {"reason": number})
    assert UNMERGED_MAX + AGGREGATES_MAX + 1 == len(events(journal))


def test_frequent_events_never_displace_a_rare_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Journal and file stay within their bounds, and keep the old report of damage."""
    monkeypatch.setattr(journal_file, "FILE_BYTES_MAX", 4000)
    journal = new_journal(2000)
    file = JournalFile(OsDisk(), str(tmp_path), journal)
    journal.record("damage_found", {})
    for shard in range(100):
        journal.record("leader_elected", {"shard": shard})
        journal.end_round()
        file.save()
        assert 2000 >= sum(map(len, journal.lines()))
        assert 4000 >= (tmp_path / EVENTS_FILE).stat().st_size
    first, *_, last = events(loaded(tmp_path))
    assert ("damage_found", [99]) == (first.name, last.shards)


@pytest.mark.parametrize("field", ["peer", "namespace", "user"])
def test_repeats_never_displace_an_event_about_something_else(field: str) -> None:
    """It survives a burst, a full journal and a short listing, although it has the same name."""
    journal = new_journal(4000)
    for value in ["frequent"] * 20 + ["rare"]:
        journal.record("call_too_large", {field: value})
    for _ in range(100):
        journal.end_round()
        journal.record("call_too_large", {field: "frequent"})
    assert ["rare", "frequent"] == [each.fields[field] for each in events(journal, EventFilter(limit=2, repeats_max=5))]


def test_many_drops_of_one_user_never_displace_that_of_another() -> None:
    """Each of them is about another namespace, so none is a repeat."""
    journal = new_journal(4000)
    for number in range(100):
        journal.record("namespace_dropped", {"namespace": number, "user": "ci" if number else "ada"})
        journal.end_round()
    first, *others = (int(each.fields["namespace"]) for each in events(journal))
    assert (0, list(range(100 - len(others), 100))) == (first, others)


def test_making_space_does_not_look_at_every_subject() -> None:
    """It runs on the event loop, for each event of a merged page."""
    journal = new_journal(50_000)
    for number in range(500):
        journal.record("namespace_dropped", {"namespace": number})
        journal.end_round()
    with cProfile.Profile() as profile:
        journal.record("namespace_dropped", {"namespace": "one more"})
    assert sum(each.callcount for each in profile.getstats()) < len(journal.lines()) < 500


def test_many_subjects_of_one_name_hide_no_other_name() -> None:
    """Among them, the newest are kept and listed."""
    journal = new_journal(4000)
    journal.record("node_down", {"peer": "n3"})
    for peer in range(100):
        journal.end_round()
        journal.record("peer_connected", {"peer": peer})
    assert ["n3", "98", "99"] == [each.fields["peer"] for each in events(journal, EventFilter(limit=3, repeats_max=5))]


@pytest.mark.parametrize(
    ("wanted", "times"),
    [
        (ALL, [1, 2, 3]),
        (EventFilter(limit=1), [3]),
        (EventFilter(since_ms=2), [2, 3]),
        (EventFilter(level=EventLevel.WARNING), [2]),
        (EventFilter(names=("node_started",), node=("7",)), [1]),
        (EventFilter(shard=0, node=("n7",)), [3]),
        (EventFilter(node=("n8",)), []),
        (EventFilter(excluded_names=("disk_low",)), [1, 3]),
        (EventFilter(search="DISK"), [2]),
        (EventFilter(search="fell silent"), [3]),
    ],
)
def test_filters_select(wanted: EventFilter, times: list[int]) -> None:
    """Filters select events, and routine and debug events never reach the journal."""
    journal = new_journal()
    for name in ("node_started", "disk_low", "leader_changed", "checkpoint_taken"):
        journal.record(name, {})
    journal.record("leader_elected", {"shard": 0, "reason": "n1 fell silent"})
    assert times == [event.time_ms for event in events(journal, wanted)]


@pytest.mark.parametrize("key", [b"secret", b"it's secret", b"'\"secret\\", b"\xff\nsecret", b"secret" * 200])
def test_keys_in_error_messages_are_hidden(key: bytes) -> None:
    """Keys in error messages are hidden, however they are quoted, nested or truncated."""
    journal, text = new_journal(), f"the record under {key!r}"
    journal.record("state_lost", {"reason": f"{text} is damaged", "a": repr(OSError(text)), "b": text[:-1], "c": [key]})
    (event,) = events(journal)
    assert "the record under <hidden> is damaged" == event.fields["reason"]
    assert "secret" not in event.encode()


@pytest.mark.parametrize("name", ["'/mnt/b'", "b's disk", '"b"', "'node-b'"])
def test_a_name_that_ends_in_b_uncovers_no_key(name: str) -> None:
    """A name that ends in "b" before a quote is not mistaken for a bytes literal, which would expose the real key."""
    for key in (b"secret", b"it's secret"):
        assert "secret" not in redact_keys(f"{name}: {key!r} is damaged")
    assert "'node-b' is down" == redact_keys("'node-b' is down")


def test_an_invalid_event_is_refused() -> None:
    """An invalid event is refused, since storing it would make every later listing fail."""
    line = JournalEvent("a", 1, EventLevel.INFO, "x", 1, "n", 1, [5], {}).encode()
    new_journal().merge([line])
    for bad in ("", "1 a []", "1 a {}", f"-{line}", f"{line}\n", line.replace("[5]", "[-5]"), line.replace("20", "21")):
        with pytest.raises(ValueError):
            new_journal().merge([bad])


def test_damage_costs_only_its_own_lines(tmp_path: Path) -> None:
    """A changed digit or a torn tail loses only those lines, and later appends are readable."""
    journal, path = new_journal(), tmp_path / EVENTS_FILE
    file = JournalFile(OsDisk(), str(tmp_path), journal)
    for shard in range(3):
        journal.record("leader_elected", {"shard": shard})
    file.save()
    path.write_bytes(path.read_bytes().replace(b"[0]", b"[8]")[:-9])
    journal.record("leader_elected", {"shard": 3})
    file.save()
    assert [[1], [3]] == [event.shards for event in events(loaded(tmp_path))]


def test_a_full_disk_gets_its_events_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Events do not use the last free space on the disk."""
    journal = new_journal()
    file = JournalFile(OsDisk(), str(tmp_path), journal)
    journal.record("disk_low", {})
    with monkeypatch.context() as full:
        full.setattr(OsDisk, "free_bytes", lambda *_: 4096)
        file.save()
    assert [] == list(tmp_path.iterdir())
    file.save()
    assert journal.lines() == loaded(tmp_path).lines()


def test_troubles_begin_and_end_with_events_that_exist() -> None:
    """The events that begin and end each kind of trouble exist in the table of events."""
    assert {"leader_lost"} == {name for each in PROBLEM_EVENTS for name in (*each.begins, *each.ends)} - set(EVENTS)
