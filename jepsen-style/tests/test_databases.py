"""The checks of flushes, conversions, backups, access control and lost writes pass correct histories and fail broken ones."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import lmdb
import pytest

from faults.checkers import combine, judge
from faults.checkers.access import REVOCATION_NS, check_access
from faults.history import Json, Op, Status
from faults.nemeses import database_commands
from faults.nemeses.lost_write import wrong_number
from faults.system.cluster import Cluster
from faults.system.damage import put_back, records
from raftcache.admin.v1 import admin_pb2
from tests.framework.sources import PACKAGE


def op(what: str, start: int, argument: Json = None, result: Json = None, status: Status = "ok", key: str = "x") -> Op:
    """Returns an operation of node n1 that takes 5 ns."""
    return Op(start, key, what, argument, result, start, start + 5, status, node="n1")


def read(value: Json, start: int, key: str = "x") -> Op:
    return op("read", start, result=value, key=key)


def command(what: str, start: int, status: Status = "ok", result: Json = None) -> Op:
    return op(what, start, None, result, status, "redis-2")


HISTORIES = {
    "flushed key is gone": ("ok", [command("flush", 10), read(None, 20)]),
    "flushed key stays": ("violation", [command("flush", 10), read(1, 20)]),
    "dropped key stays": ("violation", [command("drop", 10), read(1, 20)]),
    "write after a flush is lost": ("violation", [command("flush", 10), op("write", 20, 2), read(None, 30)]),
    "refused flush deletes": ("violation", [command("flush", 10, "fail"), read(None, 20)]),
    "unknown flush deletes late": ("ok", [command("flush", 10, "info"), read(1, 20), read(None, 30)]),
    "unknown flush is undone": ("violation", [command("flush", 10, "info"), read(None, 20), read(1, 30)]),
    "conversion keeps the key": ("ok", [command("convert", 10), read(1, 20)]),
    "conversion loses the key": ("violation", [command("convert", 10), read(None, 20)]),
    "original is still served": ("violation", [command("convert", 10), op("write", 20, 2), read(1, 30)]),
    "unknown conversion leaves a late write behind": (
        "violation",
        [op("write", 6, 2, status="info"), command("convert", 12, "info"), read(2, 13), read(1, 30)],
    ),
    "unknown conversion excuses no later key": (
        "violation",
        [command("convert", 10, "info"), op("write", 20, 2, key="y"), read(None, 30, "y")],
    ),
    "backup lacks a concurrent write": ("ok", [op("write", 10, 2), command("backup", 12, result={"x": 1})]),
    "backup lacks an earlier write": ("violation", [op("write", 10, 2), command("backup", 20, result={"x": 1})]),
    "backup lacks a key": ("violation", [command("backup", 10, result={}), command("convert", 11)]),
    "backup has a flushed key": ("violation", [command("flush", 10), command("backup", 20, result={"x": 1})]),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_commands_on_a_database_are_judged_key_by_key(name: str) -> None:
    """Each history follows an acknowledged write of 1."""
    kind, history = HISTORIES[name]
    assert kind == combine(judge([op("write", 0, 1), *history])).kind


LATE = op("guest_read", 100 + REVOCATION_NS, "guest")
DENIED = replace(LATE, status="fail", extra={"reason": "PERMISSION_DENIED"})


@pytest.mark.parametrize(
    ("kind", "attempt"),
    [
        ("ok", op("guest_read", 10, "guest")),
        ("ok", op("guest_read", 100, "guest")),
        ("ok", DENIED),
        ("ok", replace(LATE, node="n2")),
        ("violation", LATE),
        ("violation", op("guest_read", 10, "guest", key="x.old")),
        ("violation", op("guest_read", 10, "")),
        ("violation", replace(DENIED, op="read")),
    ],
)
def test_a_guest_reads_only_its_namespace_and_only_until_the_revocation(kind: str, attempt: Op) -> None:
    """The node n2 has not confirmed the revocation."""
    assert kind == check_access([op("allow", 0, "guest"), op("disallow", 50, "guest", ["n2"]), attempt]).kind


@pytest.mark.parametrize(("increment", "right"), [("ok", [b"8"]), ("fail", [b"7"]), ("info", [b"7", b"8"])])
def test_a_number_must_fit_the_outcome_of_its_increment(increment: Status, right: list[bytes]) -> None:
    """A lost or doubled increment is wrong, and so is one that was computed from an older number."""
    assert right == [found for found in (None, b"4", b"7", b"8", b"9") if not wrong_number(found, 7, increment)]


def test_a_lost_write_changes_only_the_chosen_records(tmp_path: Path) -> None:
    """The database stays readable, and its other records keep their new values."""
    folder = tmp_path / "replicas" / "1" / "state-1"
    folder.mkdir(parents=True)
    with lmdb.open(str(folder), sync=False) as database, database.begin(write=True) as transaction:
        transaction.put(b"a", b"new value of a")
        transaction.put(b"b", b"new value of b")
    assert 1 == len(put_back(tmp_path, {(folder / "data.mdb", b"a"): b"old value of a"}))
    assert [b"old value of a", b"new value of b"] == [*records(tmp_path).values()]


async def test_a_nemesis_finds_a_database_that_a_node_lists_late() -> None:
    """A node answers the listing from its own copy of the metadata."""
    shard = admin_pb2.Shard(shard=1, leader_node=7, ranges=[{"lo": 0, "hi": 10}])
    info = admin_pb2.GetClusterResponse(shards=[shard], nodes=[{"node": 7, "name": "n1"}])
    cluster = Mock(pinned_slot=AsyncMock(side_effect=[None, 5]), until=AsyncMock(return_value=info), node=str)
    assert (shard, "n1", []) == await Cluster.shard_of(cluster, 3)


@pytest.mark.parametrize("start", [database_commands.CONVERSION_BEGUN, database_commands.RESTORE_INTERRUPTED])
def test_the_lines_that_name_a_temporary_namespace_are_still_printed(start: str) -> None:
    """If the command words them differently, the nemeses silently stop looking into those namespaces."""
    assert any(f'note(f"{start}{{' in path.read_text() for path in (PACKAGE / "backup").glob("*.py"))
