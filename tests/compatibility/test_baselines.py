"""The working tree keeps the formats and interfaces of each release, and the checks notice a break."""

from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import click
import pytest
from click.testing import CliRunner
from msgspec import Struct, defstruct, msgpack

import raftcache
from raftcache.catalog.settings import SETTINGS
from raftcache.formats.struct_format import U8, Format, Packed
from raftcache.shard.rpc import messages
from raftcache.statemachine.codec import decode_operation
from raftcache.statemachine.model.result_codec import OUTCOME_BY_TAG
from raftcache.statemachine.model.results import Result, SentError
from raftcache.statemachine.operations import OPERATION_BY_TAG
from raftcache.storage.wal import format as wal
from raftcache.version import VERSION
from tests.compatibility import __main__ as recorder
from tests.compatibility import formats, json_output, public_api
from tests.compatibility.baselines import RELEASES, RETIRED_TAGS, THIS_RELEASE, breaks, load, unrecorded
from tests.framework.cli.command_tree import ALL

NEWEST = RELEASES[-1]
RECORD = 'see "Keep releases compatible" in CONTRIBUTING.md, and run `make baselines`'
each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)


@each_release
@pytest.mark.parametrize("name", recorder.DESCRIBE)
def test_formats_and_interfaces_of_a_release_are_kept(release: Path, name: str) -> None:
    """Nothing that its nodes, programs, files of settings or scripts rely on is gone or changed."""
    assert [] == breaks(load(release, name), recorder.DESCRIBE[name]())


@each_release
def test_messages_of_a_release_are_read_and_written_alike(release: Path) -> None:
    """So either release can be the sender."""
    assert [] == formats.misread_samples(load(release, "samples"), formats.declared())


def test_each_result_keeps_its_tag() -> None:
    """Sessions store the tags, and the baselines would not notice if two results with the same fields swapped theirs."""
    released = """
        SentError GetResult WriteResult PutManyResult Failure CommitResult CheckUnchangedResult IncrementResult
        OutOfBoundsResult AppendResult TransactionResult ScanResult ListKeysResult PickKeyResult KeyCountResult
        DeleteManyResult LeaseResult RevokeLeaseResult LockResult SessionResult CloseSessionResult InternalResult
    """
    expected = {tag: name for tag, name in enumerate(released.split()) if tag not in RETIRED_TAGS["a result"]}
    assert expected == {tag: kind.__name__ for tag, kind in OUTCOME_BY_TAG.items()}
    assert {SentError, *get_args(Result)} == set(OUTCOME_BY_TAG.values())


@pytest.mark.parametrize(("name", "tags"), [("an operation", OPERATION_BY_TAG), ("a result", OUTCOME_BY_TAG)])
def test_retired_tags_are_not_used_again(name: str, tags: dict[int, type]) -> None:
    """The baselines accept any change of those tags, so exactly they must be missing."""
    recorded = {
        msgpack.decode(bytes.fromhex(s))[0] for each in RELEASES for s in load(each, "samples")[name]["samples"]
    }
    assert RETIRED_TAGS[name] == recorded - tags.keys()


@pytest.mark.slow
def test_json_of_the_commands_is_kept(tmp_path: Path) -> None:
    """Every field that a release has printed is still there, with its type."""
    current = json_output.describe(tmp_path)
    assert [] == [each for release in RELEASES for each in json_output.breaks(load(release, "json-output"), current)]


def test_every_message_and_operation_is_recorded() -> None:
    """A new RPC, operation, field or value of an enumeration fails here until its author has thought of older nodes."""
    assert [] == unrecorded(load(NEWEST, "formats"), formats.describe()), RECORD
    batch = formats.log_batch()
    assert set(get_args(wal.WalRecord)) == set(map(type, wal.decode_records(batch, wal.read_batch(batch, 0, 1), "")))


def test_the_json_of_every_command_is_recorded() -> None:
    """A new command needs a line in `json_output.SCRIPT`."""
    recorded, left_out = load(NEWEST, "json-output"), tuple(json_output.WITHOUT_BASELINE)
    names = [" ".join(path) for path, command in ALL.items() if any(each.name == "output" for each in command.params)]
    missing = [name for name in names if not any(f"{line} ".startswith(f"{name} ") for line in recorded)]
    assert [] == [name for name in missing if not name.startswith(left_out)], RECORD


@pytest.mark.skipif(VERSION != THIS_RELEASE, reason="a development version may add to its interfaces")
def test_a_release_has_recorded_all_that_it_offers() -> None:
    """Otherwise the next release could remove it unnoticed."""
    assert (VERSION, recorder.compile_protocol()) == (NEWEST.name, (NEWEST / "protocol.binpb").read_bytes())
    for name, describe in recorder.DESCRIBE.items():
        assert [] == unrecorded(load(NEWEST, name), describe())


def test_what_an_earlier_release_lacks_waits_for_a_feature_level() -> None:
    """That holds for operations and for cluster settings."""
    for release in RELEASES:
        if release.name != THIS_RELEASE:
            assert [] == _without_level(load(release, "formats") | load(release, "settings"))
    lacking = load(NEWEST, "formats") | public_api.settings()
    del lacking["cluster heal"], lacking["an operation: <11>{}"]
    assert ["heal", "Append"] == _without_level(lacking)


def _without_level(recorded: dict[str, Any]) -> list[str]:
    """Returns the new cluster settings and operations that are allowed at the level of a recorded release."""
    level = recorded["feature levels"]["highest"]
    found = [
        name for name, each in SETTINGS.items() if f"cluster {name}" not in recorded and each.feature_level <= level
    ]
    for sample in formats.make_samples({"": formats.declared()["an operation"]})[""]["samples"]:
        data = bytes.fromhex(sample)
        if f"an operation: <{msgpack.decode(data)[0]}>{{}}" not in recorded:
            operation = decode_operation(data)
            found += [type(operation).__name__] if operation.feature_level() <= level else []
    return found


def test_baselines_of_a_released_version_are_not_recorded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """That would hide every break."""
    monkeypatch.setattr(recorder, "VERSION", NEWEST.name)
    monkeypatch.setattr(recorder.baselines, "THIS_RELEASE", NEWEST.name)
    monkeypatch.delattr(recorder, "TemporaryDirectory")  # A failure of this test must not record anything.
    assert "is released" in CliRunner().invoke(recorder.record).stderr
    assert [True, False] == [recorder.is_released(version) for version in ("0.1.0.dev0", "99.0.0.dev0")]


def test_the_python_baseline_has_what_programs_use() -> None:
    """That includes the methods of a cached function, whose class is not exported."""
    names = public_api.python_api().keys()
    assert {"raftcache.cached().invalidate", "raftcache.RaftCacheError.metadata"} <= names
    assert [] == [name for name in names if name.endswith("_flow")]


# --- Deliberate breaks ------------------------------------------------------------------------------------------------

A, B, NEW = ("a", int), ("b", int), ("c", int, 0)


@pytest.mark.parametrize(
    ("name", "base", "fields", "is_break"),
    [
        ("RPC", Struct, [A, B, NEW], False),
        ("RPC", Struct, [B, A], False),
        ("RPC", Struct, [A, B, ("c", int)], True),
        ("RPC", Struct, [A], True),
        ("RPC", Struct, [A, ("b", U8)], True),
        ("RPC", Struct, [A, ("b", int | None)], True),
        ("RPC", Packed, [A, B, NEW], True),
        ("RPC", Packed, [B, A], True),
        ("a hashed record", Struct, [A, B, NEW], True),
        ("a hashed record", Struct, [B, A], True),
    ],
)
def test_a_changed_format_is_judged(name: str, base: type, fields: list[Any], is_break: bool) -> None:
    """Only a field with a default may be added, and only where older nodes ignore it and nobody hashes it."""
    old, new = ({name: Format(name, list[defstruct("Message", each, bases=(base,))])} for each in ([A, B], fields))
    found = breaks(formats.describe_types(old), formats.describe_types(new))
    assert is_break == bool(found + formats.misread_samples(formats.make_samples(old), new))


def test_a_new_rpc_is_no_break_and_must_be_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is found wherever it is declared."""
    before, rpc = formats.describe(), copy(messages.FIND_LEADER)
    rpc.number = 255
    monkeypatch.setattr(messages, "ADDED", rpc, raising=False)
    monkeypatch.setattr(formats, "declared", formats.declared.__wrapped__)
    after = formats.describe()
    assert ([], ["RPC 255 request", "RPC 255 response"]) == (breaks(before, after), unrecorded(before, after))
    assert "RPC 255 request is gone" in breaks(after, before)


@pytest.mark.parametrize(
    ("method", "is_break"),
    [
        (lambda self, key, more=1, *, timeout=None, other=2: None, False),
        (lambda self, key=b"", *, timeout=None: None, False),
        (lambda self, name, *, timeout=None: None, True),
        (lambda self, key, *, timeout=1: None, True),
        (lambda self, key, *, more, timeout=None: None, True),
        (lambda self, *, key, timeout=None: None, True),
        (lambda self, key: None, True),
        (None, True),
    ],
)
def test_a_changed_method_is_judged(monkeypatch: pytest.MonkeyPatch, method: object, is_break: bool) -> None:
    """Each call that worked must still work, and mean the same."""
    before = public_api.python_api(raftcache.Client)
    monkeypatch.setattr(raftcache.Client, "persist", method)
    assert is_break == bool(breaks(before, public_api.python_api(raftcache.Client)))


@pytest.mark.parametrize(
    ("change", "is_break"),
    [({"maximum": 101}, False), ({"maximum": 99}, True), ({"minimum": 1}, True), ({"field": "replicas"}, True)],
)
def test_a_changed_setting_is_judged(monkeypatch: pytest.MonkeyPatch, change: dict[str, Any], is_break: bool) -> None:
    """A range may only grow."""
    before = public_api.settings()
    monkeypatch.setitem(SETTINGS, "heal.limit", replace(SETTINGS["heal.limit"], **change))
    assert is_break == bool(breaks(before, public_api.settings()))


@pytest.mark.parametrize(
    ("parameters", "is_break"),
    [
        ([click.Option(["--to", "--until"], default=1), click.Argument(["more"], required=False)], False),
        ([click.Option(["--until"], default=1)], True),
        ([click.Option(["--to"], default=2)], True),
        ([click.Option(["--to"], default=1), click.Option(["--more"], required=True)], True),
        ([click.Option(["--to"], default=1), click.Argument(["more"])], True),
    ],
)
def test_a_changed_command_is_judged(parameters: list[click.Parameter], is_break: bool) -> None:
    """Each command line that worked must still work."""
    old, new = (
        {("go",): click.Command("go", params=each)} for each in ([click.Option(["--to"], default=1)], parameters)
    )
    assert is_break == bool(breaks(public_api.commands(old), public_api.commands(new)))


@pytest.mark.parametrize(
    ("change", "is_break"),
    [
        ({"nodes": [{"id": "2", "host": "h", "more": 1}]}, False),
        ({"nodes": []}, False),
        ({"nodes": [{"id": 2, "host": None}]}, True),
        ({"nodes": [{"id": "2"}]}, True),
        ({"nodes": {}}, True),
        ({"schema": "v2"}, True),
    ],
)
def test_changed_json_is_judged(change: dict[str, object], is_break: bool) -> None:
    """Fields may only be added."""
    old = {"schema": "v1", "nodes": [{"id": "1", "host": None}]}
    assert is_break == bool(
        json_output.breaks({"": json_output.shape_of(old)}, {"": json_output.shape_of(old | change)})
    )
