"""Collections as the Python client and the command line see, export, import and convert them, on a node without a Redis
port.
"""

import json
import math
import re
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from click.testing import CliRunner

from raftcache import Client, ConditionFailed, WrongType, cached, ops, when
from raftcache.backup import convert
from raftcache.cli import main
from raftcache.errors import (
    BatchTooLarge,
    CrossSlot,
    InvalidRequest,
    NamespaceNotFound,
    OutcomeUnknown,
)
from raftcache.gateway.grpc.kv.service import SERVICE
from raftcache.migration.keys.collection_writer import temporary_key
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.keys.value_writer import BATCH_KEYS_MAX
from raftcache.rdb.encoding import encode_string
from raftcache.statemachine.model.slots import slot_of
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import Target
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import running, wait_until

NAMES = (f"space{number}" for number in count())


@dataclass
class Space:
    """A new sharded namespace with the hash `h`."""

    name: str
    endpoints: str
    client: Client
    commands: NamespaceCommands

    def cli(self, *words: str, code: ExitCode = ExitCode.OK, stdin: str = "") -> str:
        """Returns the standard output of a command, or its standard error if it is to fail."""
        where = [] if words[0] == "namespace" else ["--namespace", self.name]
        done = CliRunner().invoke(main, [*words, *where, "--endpoints", self.endpoints, "--timeout", "60s"], stdin)
        assert code == done.exit_code, (done.output, done.exception)
        return done.stderr if code else done.stdout

    def redis(self, command: str) -> Any:
        return self.commands.write([command.encode().split()])[0]

    def delete_once(self, key: bytes) -> None:
        """Deletes `key` in a call that has an idempotency key."""
        request = kv_pb2.DeleteRequest(key=key, namespace=self.name).SerializeToString()
        with grpc.insecure_channel(self.endpoints) as channel:
            channel.unary_unary(f"/{SERVICE}/Delete")(request, timeout=60, metadata=[("idempotency-key", next(NAMES))])

    def push(self, key: str, length: int) -> None:
        self.redis(f"RPUSH {key} " + " ".join(map(str, range(length))))

    def keys(self) -> list[bytes]:
        return [entry.key for entry in self.client.scan()]

    def described(self) -> dict[str, Any]:
        return {each["name"]: each for each in json.loads(self.cli("namespace", "list", "-o", "json"))["namespaces"]}


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    settings = {"redis.deadline_ms": 60_000, "limits.idempotency_ttl_ms": 8_000}
    with running(tmp_path_factory.mktemp("transfer"), nodes=1, shards=2, settings=settings) as cluster:
        yield cluster.endpoints


@pytest.fixture
def space(endpoints: str) -> Iterator[Space]:
    name = next(NAMES)
    with (
        Client(endpoints, timeout=60, namespace=name) as client,
        AdminClient(Target((endpoints,), "", 60.0, None)) as admin,
    ):
        space = Space(name, endpoints, client, NamespaceCommands(admin, name))
        space.cli("namespace", "create", name)
        space.redis("HSET h field value")
        yield space


def test_operations_on_values_refuse_a_collection(space: Space) -> None:
    """In a batch only they fail. TTLs, puts and deletes work."""
    rc = space.client
    refused = [ops.get("h"), ops.incr("h"), ops.append("h", b"x"), ops.cas("h", b"", b"x"), ops.get_and_delete("h")]
    *errors, _, entry = rc.batch(
        [*refused, ops.put("h", b"", return_previous=True), ops.put("k", b"v"), ops.get("k")], return_exceptions=True
    )
    assert ([WrongType] * 6, b"v") == (list(map(type, errors)), entry.value)
    assert "holds a Redis hash" in space.cli("get", "h", code=ExitCode.PRECONDITION)
    assert not rc.txn([when.value("h") == b""], [ops.delete("h")])
    assert (True, 900) == (rc.touch("h", 900), round(rc.ttl("h"), -2))
    assert (True, math.inf, b"value") == (rc.persist("h"), rc.ttl("h"), space.redis("HGET h field"))
    space.redis("SADD {cached:c} 1")
    with pytest.raises(WrongType):
        cached(rc, ttl=60, key="c", fail_open=False)(lambda: 2)()
    assert (2, 1) == (cached(rc, ttl=60, key="c")(lambda: 2)(), space.redis("DEL {cached:c}"))
    space.redis("SADD s 1")
    space.push("l", 1)
    rc.put("h", b"plain")
    assert (b"plain", True) == (rc.get("h").value, bool(rc.delete("s")))
    space.cli("del", "--yes", "--prefix", "l")
    assert {b"h", b"k"} == set(space.keys())


def test_scans_watches_and_failed_conditions_show_the_type(space: Space) -> None:
    """None of them shows an empty value."""
    rc = space.client
    position = space.cli("watch", "--events", "0").strip()
    for command in ("SADD s 1", "RPUSH l 1", "ZADD z 1 a", "XADD x * a 1", "SET v 1"):
        space.redis(command)
    assert ["hash", "list", "set", "string", "stream", "zset"] == [entry.type for entry in rc.scan()]
    assert "h\t(hash)\n" == space.cli("scan", "h")
    (entry,) = json.loads(space.cli("scan", "h", "-o", "json"))["entries"]
    assert ("hash", False) == (entry["type"], "value" in entry)
    with pytest.raises(ConditionFailed) as failed:
        rc.put("h", b"", if_absent=True)
    assert "hash" == failed.value.current.type
    assert "it holds a Redis hash" in space.cli("put", "h", "x", "--if-absent", code=ExitCode.PRECONDITION)
    with rc.watch("h", previous=True) as events:
        space.redis("HSET h other value")
        event = next(iter(events))
    assert (None, "hash", "hash") == (event.value, event.entry.type, event.previous.type)
    assert "put\th\t(hash)\t(hash)\n" == space.cli("watch", "h", "--position", position, "--previous", "--events", "1")


@pytest.mark.parametrize(
    ("commands", "error"),
    [
        ([], InvalidRequest),
        ([[]], InvalidRequest),
        ([[b"FLUSHALL"]], InvalidRequest),
        ([[b"EVAL", b"return 1", b"1", b"h"]], InvalidRequest),
        ([[b"DEL", b"h"], [b"HSET", b"h"]], InvalidRequest),
        ([[b"RENAME", b"h", b"elsewhere"]], CrossSlot),
        ([[b"DEL", b"h"]] * 513, BatchTooLarge),
    ],
)
def test_the_admin_call_runs_only_commands_on_keys(endpoints: str, commands: list[list[bytes]], error: type) -> None:
    """It refuses everything else before it runs a command, and creates no namespace."""
    with AdminClient(Target((endpoints,), "", 60.0, None)) as admin:
        with pytest.raises(error):
            NamespaceCommands(admin, "").write(commands)
        with pytest.raises(NamespaceNotFound):
            NamespaceCommands(admin, "redis-5").write([[b"SADD", b"s", b"1"]])


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"k", b"{tag}k", b"a{}b", b"open{", b"x" * 500 + b"{tag}"])
def test_a_temporary_key_has_the_slot_and_the_prefix_of_its_key(key: bytes) -> None:
    """So it can be renamed in a sharded namespace, by a user with rights on a prefix."""
    temporary = temporary_key(key)
    assert (slot_of(key), key[:400]) == (slot_of(temporary), temporary[: min(400, len(key))])


@pytest.mark.slow
def test_a_file_that_lacks_a_part_changes_no_key(space: Space) -> None:
    """That holds if the file ends early, or lacks its first or a middle line. The whole file replaces the key."""
    space.push("l", 1200)
    first, second, last = space.cli("export", "--prefix", "l").splitlines(keepends=True)
    space.redis("LTRIM l 0 0")
    for lines in (first + second, first + last, second + last):
        assert "missing" in space.cli("import", stdin=lines, code=ExitCode.FAILURE)
        assert (1, [b"h", b"l"]) == (space.redis("LLEN l"), space.keys())
    space.cli("import", stdin=first + second + last)
    assert ([b"%d" % at for at in range(1200)], -1) == (space.redis("LRANGE l 0 -1"), space.redis("TTL l"))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["export", "backup"])
def test_long_bitmaps_are_copied_without_their_gaps(space: Space, tmp_path: Path, way: str) -> None:
    """One has the greatest length, and GET can still read the other. Both take several parts, and end with zeros."""
    lengths, data = {"long": 512 << 20, "short": 5 << 20}, bytes(range(256)) * 2400
    for key, length in lengths.items():
        space.commands.write([[b"SETRANGE", key.encode(), b"70000", data], [b"EXPIRE", key.encode(), b"9000"]])
        space.redis(f"BITFIELD {key} SET u16 {8 * length - 16} 256")
    saved = space.cli("export") if way == "export" else output_of(space.endpoints, "backup", "save", str(tmp_path))
    space.cli("del", "long")
    space.redis("SETBIT short 0 1")
    space.cli(*(["import"] if way == "export" else ["backup", "restore", str(tmp_path), "--yes"]), stdin=saved)
    for key, length in lengths.items():
        assert (length, b"\1\0") == (space.redis(f"STRLEN {key}"), space.redis(f"GETRANGE {key} -2 -1"))
        assert hash(data) == hash(space.redis(f"GETRANGE {key} 70000 {69_999 + len(data)}"))
        assert (4 * len(data) + 1, 9000) == (space.redis(f"BITCOUNT {key}"), round(space.redis(f"TTL {key}"), -3))
        assert space.redis(f"MEMORY USAGE {key}") < 2 * len(data)


@pytest.mark.slow
def test_get_says_how_to_read_a_long_bitmap(space: Space) -> None:
    """It is a string to Redis clients, so it has no elements to ask for."""
    space.redis(f"SETBIT k {2**32 - 1} 1")
    said = " ".join(space.cli("get", "k", code=ExitCode.PRECONDITION).split())
    assert ("too long" in said, "GETRANGE" in said) == (True, True), said


@pytest.mark.long
def test_a_conversion_copies_a_long_bitmap(space: Space) -> None:
    """GET cannot read it."""
    space.redis(f"SETBIT k {2**32 - 1} 1")
    space.cli("namespace", "convert", space.name, "--pinned", "--ignore-retries")
    assert 2**32 - 1 == space.redis("BITPOS k 1")


@pytest.mark.slow
def test_a_long_string_of_redis_is_imported_as_a_bitmap(space: Space, tmp_path: Path) -> None:
    """Redis stores a bitmap as a string."""
    (tmp_path / "rdb").write_bytes(b"REDIS0004\0\1k" + encode_string(bytes(17 << 20) + b"\x80") + b"\xff")
    assert "imported 1 key" in space.cli("import", str(tmp_path / "rdb"))
    assert 17 << 23 == space.redis("BITPOS k 1")


@pytest.mark.slow
def test_bad_lines_are_named_and_stop_no_others(space: Space) -> None:
    """A good line follows each bad one."""
    group = {"name": "g", "last_id": "1-0", "entries_read": 1, "consumers": [["c", 1, 1]], "pending": []}
    stream = {"key": "h", "type": "stream", "elements": [], "last_id": "1-0"}
    bad = [
        {"key": "h", "value": 1},
        {"key": "", "value": ""},
        {"key": "h", "value": "", "expire_at_ms": 60},
        {"key": "h", "value": "", "expire_at_ms": 1 << 63},
        {"key": "h", "type": "hash", "elements": [["f", "v", 1_800_000_000]]},
        {"key": "h", "value": "", "sliding_ttl_ms": 0},
        stream | {"groups": [group | {"last_id": "$"}]},
        stream | {"groups": [group | {"pending": [["1-0", "c", 1, -1]]}]},
        {"key": "k" * 70_000, "value": ""},
        {"key": "h", "type": "list", "elements": ["a"], "more": True},
        {"key": "h", "type": "list", "elements": ["a"], "part": 1},
        {"key": "h", "type": "stream", "elements": [["2-0", "a", "1"], ["1-0", "a", "1"]]},
        {"key": "h", "type": "bitmap", "elements": [[1 << 30, "a"]]},
    ]
    lines = [json.dumps(line) for at, each in enumerate(bad) for line in (each, {"key": f"good{at}", "value": ""})]
    said = space.cli("import", stdin="\n".join(lines), code=ExitCode.FAILURE)
    assert len(bad) == len(re.findall(r"(line \d+|key h): ", said)), said
    assert (b"value", len(bad) + 1) == (space.redis("HGET h field"), len(space.keys()))


@pytest.mark.slow
def test_a_bad_part_of_a_collection_is_reported_once(space: Space) -> None:
    """An error for each later part would use up the errors that are shown, and hide other bad keys."""
    parts = [{"key": "l", "type": "list", "elements": ["a"], "part": at, "more": at < 29} for at in range(30)]
    lines = [*map(json.dumps, parts), json.dumps({"key": "", "value": ""}), json.dumps({"key": "good", "value": ""})]
    lines[1] = "{"
    said = space.cli("import", stdin="\n".join(lines), code=ExitCode.FAILURE)
    assert ["line 2", "line 31"] == re.findall(r"(line \d+): ", said), said
    assert {b"good", b"h"} == set(space.keys())


@pytest.mark.slow
def test_lines_take_effect_in_order_and_get_the_default_ttl(space: Space) -> None:
    """A collection and a plain value of one key do not overtake each other, also across batches."""
    space.cli("namespace", "set", space.name, "--default-ttl", "1h")
    lines = [{"key": f"k{number}", "value": ""} for number in range(BATCH_KEYS_MAX + 1)]
    lines += [{"key": "h", "type": "set", "elements": ["a"]}, {"key": "h", "value": "last"}]
    lines += [
        {"key": "z", "type": "zset", "elements": [["a", 1.5]]},
        {"key": "x", "type": "stream", "elements": [["1-1", "a", ""]]},
    ]
    assert f"imported {len(lines)} keys" in space.cli("import", stdin="\n".join(map(json.dumps, lines)))
    assert (b"last", b"1.5") == (space.redis("GET h"), space.redis("ZSCORE z a"))
    assert {3600} == {round(entry.ttl, -2) for entry in space.client.scan()}


@pytest.mark.parametrize(
    "fields",
    [
        {"type": "tree", "elements": ["a"]},
        {"type": "set", "elements": []},
        {"type": "hash", "elements": ["a"]},
        {"type": "zset", "elements": [["a", "nan"]]},
        {"type": "stream", "elements": [["2-0", "a", "1"], ["1-0", "a", "1"]]},
    ],
)
@pytest.mark.long
def test_a_bad_collection_leaves_its_key_as_it_was(space: Space, fields: dict[str, object]) -> None:
    """The import fails, and leaves no temporary key."""
    code = ExitCode.USAGE if fields["type"] == "stream" else ExitCode.FAILURE
    space.cli("import", stdin=json.dumps({"key": "h", **fields}), code=code)
    assert (b"value", [b"h"]) == (space.redis("HGET h field"), space.keys())


@pytest.mark.slow
def test_an_evicted_temporary_key_fails_the_import(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the key would get only the later elements."""
    space.push("l", 1200)
    lines, write = space.cli("export", "--prefix", "l"), NamespaceCommands.write

    def evicting(self: NamespaceCommands, commands: list[list[bytes]]) -> list[Any]:
        if any(b"500" in each for each in commands):
            space.cli("del", "--yes", "--prefix", "l:")
        return write(self, commands)

    monkeypatch.setattr(NamespaceCommands, "write", evicting)
    assert "temporary key" in space.cli("import", stdin=lines, code=ExitCode.PRECONDITION)
    assert (1200, [b"h", b"l"]) == (space.redis("LLEN l"), space.keys())


@pytest.mark.slow
def test_an_import_outlasts_lost_responses(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write of each collection, and a RENAME, take effect, and then their node dies. No element is doubled."""
    space.push("l", 1200)
    space.redis("SADD s " + " ".join(map(str, range(600))))
    space.redis("XADD x 1 f v")
    lines, write = space.cli("export"), NamespaceCommands.write
    fatal = {(b"HSET", b"value"), (b"RPUSH", b"500"), (b"SADD", b"7"), (b"RENAME", b"s"), (b"RESTORE", b"x")}

    def dying(self: NamespaceCommands, commands: list[list[bytes]]) -> list[Any]:
        replies = write(self, commands)
        if met := fatal & {(each[0], word) for each in commands for word in each}:
            fatal.difference_update(met)
            raise OutcomeUnknown("the connection was closed")
        return replies

    space.cli("del", "h", "l", "s", "x")
    monkeypatch.setattr(NamespaceCommands, "write", dying)
    space.cli("import", stdin=lines)
    lengths = [space.redis(each) for each in ("HLEN h", "LLEN l", "SCARD s", "XLEN x")]
    assert ([1, 1200, 600, 1], set()) == (lengths, fatal)


@pytest.mark.slow
def test_an_export_says_which_collection_has_changed(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    """So does an import of its file."""
    space.push("l", 1200)
    lines: list[str] = []
    with monkeypatch.context() as patch:
        patch.setattr(
            "raftcache.migration.line_export.click.echo",
            lambda line, err=False, **_: err or (lines.append(line), space.redis("LPOP l")),
        )
        space.cli("export", "--prefix", "l", code=ExitCode.FAILURE)
    assert "the list l changed" in space.cli("import", stdin="\n".join(lines), code=ExitCode.FAILURE)


@pytest.mark.slow
def test_fields_keep_their_ttls_in_a_file(space: Space) -> None:
    """A hash is imported whole although all fields of its first part have expired, and one without live fields is not."""
    pairs = " ".join(f"{number} v" for number in range(600))
    space.redis(f"HSETEX large PXAT 4000000000001 FIELDS 600 {pairs}")
    space.redis("HSETEX h PXAT 4000000000002 FIELDS 1 timed v")
    lines = [json.loads(line) for line in space.cli("export").splitlines()]
    first = next(line for line in lines if line.get("more"))
    first["elements"] = [[field, value, 10**12] for field, value, _ in first["elements"]]
    lines.append({"key": "gone", "type": "hash", "elements": [["f", "v", str(10**12)]]})
    space.cli("del", "--all", "--yes")
    space.cli("import", stdin="\n".join(map(json.dumps, lines)))
    assert ({b"h", b"large"}, 600 - len(first["elements"])) == (set(space.keys()), space.redis("HLEN large"))
    assert [-1, 4_000_000_000_002] == space.redis("HPEXPIRETIME h FIELDS 2 field timed")
    assert [4_000_000_000_001] == space.redis(f"HPEXPIRETIME large FIELDS 1 {space.redis('HRANDFIELD large').decode()}")


@pytest.mark.slow
def test_a_field_that_expires_does_not_stop_a_conversion(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its removal is no change of the namespace, and the copy has the same expiries."""
    space.redis("HSETEX h PXAT 4000000000002 FIELDS 1 timed v")
    space.redis("HSETEX h PX 1500 FIELDS 1 brief v")
    copy = convert._copy_keys

    def copy_and_wait(*arguments: Any, **targets: Any) -> None:
        copy(*arguments, **targets)
        wait_until(lambda: space.commands.read([[b"HLEN", b"h"]]) == [2], "the field to expire")

    monkeypatch.setattr(convert, "_copy_keys", copy_and_wait)
    space.cli("namespace", "convert", space.name, "--pinned")
    assert [-1, 4_000_000_000_002] == space.redis("HPEXPIRETIME h FIELDS 2 field timed")


def test_a_namespace_is_converted_in_both_directions(space: Space) -> None:
    """It keeps its keys, TTLs and settings, and its clients. The original stays until it is dropped."""
    name = space.name
    space.cli("namespace", "set", name, "--max-keys", "1000", "--default-ttl", "1h")
    space.push("l", 200)
    space.client.put("k", b"v", ttl=9000)
    for kind in ("pinned", "sharded"):
        space.cli("namespace", "convert", name, f"--{kind}")
        new, old = (space.described()[each] for each in (name, f"{name}.old"))
        assert (kind, "1000", "3", "3") == (new["kind"], new["keys_max"], new["keys"], old["keys"])
        assert [math.inf, 9000, 3600] == [round(entry.ttl, -2) for entry in space.client.scan()]
        assert (b"199", b"v") == (space.redis("LINDEX l -1"), space.client.get("k").value)
        assert "nothing to do" in space.cli("namespace", "convert", name, f"--{kind}")
        other = "--sharded" if kind == "pinned" else "--pinned"
        assert f"{name}.old is left" in space.cli("namespace", "convert", name, other, code=ExitCode.PRECONDITION)
        space.cli("namespace", "drop", f"{name}.old", "--yes")


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("HSET h new 1", marks=pytest.mark.slow),
        *(
            pytest.param(each, marks=pytest.mark.long)
            for each in ("SET z 1", "SET a 1", "DEL h", "EXPIRE h 9000", "DEL timed")
        ),
    ],
)
def test_a_write_during_a_conversion_stops_it(space: Space, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    """The namespace stays as it is, and the copy is dropped."""
    space.redis("SET timed 1 EX 9000")
    copy = convert._copy_keys
    monkeypatch.setattr(convert, "_copy_keys", lambda *of, **targets: (copy(*of, **targets), space.redis(command)))
    assert "were changed" in space.cli("namespace", "convert", space.name, "--pinned", code=ExitCode.PRECONDITION)
    described = space.described()
    assert ("sharded", False) == (described[space.name]["kind"], f"{space.name}.converting" in " ".join(described))


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--ignore-retries"]])
def test_a_conversion_waits_until_no_write_can_be_retried(space: Space, options: list[str]) -> None:
    """The operator may skip that."""
    began = time.monotonic()
    space.delete_once(b"h")
    said = output_of(space.endpoints, "namespace", "convert", space.name, "--pinned", *options)
    assert "is pinned now" in said
    assert "waiting" not in said if options else time.monotonic() - began > 7.9


@pytest.mark.slow
@pytest.mark.parametrize(("key", "error"), [(b"h", "were changed"), (b"absent", "change nothing")])
def test_a_conversion_stops_waiting_if_writes_go_on(
    space: Space, monkeypatch: pytest.MonkeyPatch, key: bytes, error: str
) -> None:
    """It notices a changed key at its first look, and other writes when the wait should be over."""
    copy, sleep = convert._copy_keys, Mock(side_effect=lambda seconds: (time.sleep(seconds), space.delete_once(key)))
    monkeypatch.setattr(convert, "_copy_keys", lambda *of, **to: (copy(*of, **to), space.delete_once(b"absent")))
    monkeypatch.setattr(convert, "time", Mock(sleep=sleep))
    monkeypatch.setattr(convert, "WAIT_SLACK_NS", 0)
    assert error in space.cli("namespace", "convert", space.name, "--pinned", code=ExitCode.PRECONDITION)
    assert key == b"absent" or sleep.call_count == 1


def test_a_key_with_a_lease_stops_a_conversion(space: Space) -> None:
    """The lease would end with the old namespace."""
    with space.client.lease("leased", ttl=600) as lease:
        space.client.put("leased", b"", lease=lease)
        said = space.cli("namespace", "convert", space.name, "--pinned", code=ExitCode.PRECONDITION)
    assert ("1 key" in said, "because of a lease" in said) == (True, True)


@pytest.mark.slow
def test_a_conversion_stops_before_its_copy_makes_the_cache_evict(
    space: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the nodes report that the cache nears its space limit once the copy has begun."""
    listed = convert.AdminClient.namespaces

    def namespaces(admin: convert.AdminClient, name: str) -> object:
        found = listed(admin, name)
        if any(f"{space.name}.converting" in each.name for each in listed(admin, "")):
            found[0].limited_by.append("disk of n1")
        return found

    monkeypatch.setattr(convert.AdminClient, "namespaces", namespaces)
    assert "disk of n1" in space.cli("namespace", "convert", space.name, "--pinned", code=ExitCode.PRECONDITION)
    described = space.described()
    assert ("sharded", False) == (described[space.name]["kind"], f"{space.name}.converting" in " ".join(described))


def output_of(endpoints: str, *words: str, stdin: str | bytes = "") -> str:
    """Returns the standard output and standard error of a command."""
    return CliRunner().invoke(main, [*words, "--endpoints", endpoints, "--timeout", "60s"], stdin).output


@pytest.mark.slow
def test_commands_in_the_default_namespace_point_to_the_redis_databases(endpoints: str) -> None:
    """An import creates a Redis database, names its namespace, and warns if Redis clients will not see its keys."""
    plain, hash_ = '{"key": "k", "value": "v"}', '{"key": "h", "type": "hash", "elements": [["f", "v"]]}'
    assert "imported 1 key into namespace default\n" == output_of(endpoints, "import", stdin=plain)
    assert "Redis clients see only" in output_of(endpoints, "import", stdin=hash_)
    assert "redis-0" not in output_of(endpoints, "scan", "absent")
    said = output_of(endpoints, "import", "--namespace", "redis-0", stdin=hash_)
    assert ("imported 1 key into namespace redis-0" in said, "see only" in said) == (True, False)
    assert "Redis clients see only" in output_of(endpoints, "import", stdin=plain)
    assert "there is no namespace" in output_of(endpoints, "import", "--namespace", "redis-16", stdin=plain)
    for command in ("get", "ttl", "scan", "scan --count", "export --prefix"):
        assert "--namespace redis-0" in output_of(endpoints, *command.split(), "absent"), command
    assert "redis-0" not in output_of(endpoints, "scan") + output_of(endpoints, "export")


@pytest.mark.slow
@pytest.mark.parametrize("mebibytes", [17, 21])
def test_an_import_names_the_limit_that_a_large_value_needs(space: Space, mebibytes: int) -> None:
    """That holds also for a value that exceeds the limit on a whole request."""
    line = json.dumps({"key": "large", "value": "v" * (mebibytes << 20)})
    assert "limits.value_bytes_max" in space.cli("import", code=ExitCode.USAGE, stdin=line)


def test_an_append_only_file_is_recognised() -> None:
    """The error says how to import its keys, and needs no cluster."""
    assert "BGSAVE" in output_of("127.0.0.1:1", "import", stdin=b"*2\r\n$6\r\nSELECT")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["del --all", "namespace drop {}", "namespace set {} --max-bytes 4B --evict lru"])
def test_keys_are_counted_and_kept_without_a_confirmation(space: Space, command: str) -> None:
    """The count includes the key that was written a moment ago."""
    space.client.put("k", b"")
    assert "2 keys" in space.cli(*command.format(space.name).split(), code=ExitCode.PRECONDITION)
    assert [b"h", b"k"] == space.keys()


def test_a_conversion_never_uses_the_copy_of_a_killed_one(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    """That copy has a key which the original no longer has. The command says how to drop it."""
    space.client.put("deleted", b"v")
    copy_keys = convert._copy_keys
    with monkeypatch.context() as patch:
        patch.setattr(convert, "_copy_keys", lambda *of, **targets: (copy_keys(*of, **targets), sys.exit(1)))
        said = space.cli("namespace", "convert", space.name, "--pinned", code=ExitCode.FAILURE)
    (left,) = re.findall(r"^copying the keys into (.*)", said, re.MULTILINE)
    space.client.delete("deleted")
    assert f"drop {left} --yes" in output_of(space.endpoints, "namespace", "convert", space.name, "--pinned")
    assert ("pinned", [b"h"]) == (space.described()[space.name]["kind"], space.keys())
