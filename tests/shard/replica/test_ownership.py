"""`Replica` owns its state: other modules change it only through its methods, or in a record of their own."""

import ast
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import pytest

import raftcache
from raftcache.shard.replica.bookkeeping import ElectionHistory, ReplicaSpace, TransferAttempts

ROOT = Path(raftcache.__file__).parent
REPLICA = ROOT / "shard/replica/replica.py"
RECORDS = {"space": ReplicaSpace, "election": ElectionHistory, "transfer": TransferAttempts}


def assigned(source: str) -> Iterator[ast.Attribute]:
    """Yields each attribute that the source assigns or deletes."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            yield node


def last_name(node: ast.expr) -> str:
    """Returns `b` for the expressions `b` and `a.b`, and "" for any other."""
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def replica_fields_assigned_in(source: str) -> list[str]:
    """Returns the assignments to an attribute named like a field of `Replica`, on anything but `self` or a request."""
    names = {node.attr for node in assigned(REPLICA.read_text()) if last_name(node.value) == "self"}
    return [
        ast.unparse(node)
        for node in assigned(source)
        if node.attr in names and last_name(node.value) not in ("self", "request")
    ]


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    """The text of each other module that could get hold of a replica, by path."""
    paths = [path for package in ("shard", "controller", "node") for path in (ROOT / package).rglob("*.py")]
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths if path != REPLICA}


@pytest.mark.slow
def test_no_other_module_assigns_a_field_of_a_replica(sources: dict[str, str]) -> None:
    """A module that needs to change a replica calls a method, or gets a record in `bookkeeping`."""
    assert {} == {path: found for path, text in sources.items() if (found := replica_fields_assigned_in(text))}


@pytest.mark.slow
def test_each_field_of_a_record_has_one_writer(sources: dict[str, str]) -> None:
    """Exactly one module assigns each field of a replica's records."""
    writers = {(name, field.name): set[str]() for name, record in RECORDS.items() for field in fields(record)}
    for path, text in sources.items():
        for node in assigned(text):
            writers.get((last_name(node.value), node.attr), set()).add(path)
    assert {} == {field: paths for field, paths in writers.items() if len(paths) != 1}


@pytest.mark.parametrize("source", ["replica.stopped = 'x'", "each.idle_ticks += 1", "a, local(1).machine = 1, None"])
def test_assignment_to_a_replica_is_noticed(source: str) -> None:
    """The check finds plain, augmented and unpacking assignments, whatever the replica is called."""
    assert replica_fields_assigned_in(source)
