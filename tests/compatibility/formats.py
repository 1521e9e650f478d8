"""The baseline of the messages between nodes and of the stored types, with samples of their bytes.

The declared formats and RPCs are found in the product's modules. The baseline describes each type field by field, under the path
that leads to it, so a class may be renamed or moved. It has a sample for each member of a union, such as each operation.
The encodings that no type declares have samples that are built here.
"""

import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import count
from types import SimpleNamespace
from typing import Any

from msgspec import inspect, json, msgpack

from raftcache.errors import RaftCacheError, error_classes
from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.formats.feature_level import NEWEST
from raftcache.formats.struct_format import Format, JsonFormat, VersionedFormat
from raftcache.raft.configuration import encode_configuration
from raftcache.raft.messages import Configuration, EntryKind, LogEntry, SnapshotMeta
from raftcache.redis.protocol.keyspace_events import encode_event
from raftcache.redis.protocol.packing import pack
from raftcache.shard.raft_groups.coalesced_heartbeats import QuiescedLeaders
from raftcache.shard.routing.forwarding import encode_requests
from raftcache.shard.rpc.declaration import Rpc
from raftcache.statemachine import codec
from raftcache.statemachine.idempotency.records import TOKEN_BYTES
from raftcache.statemachine.model import limits
from raftcache.statemachine.model.result_codec import encode_outcome
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.statemachine.operations import Command, Put, SessionStamp, WriteResult
from raftcache.storage.boot_ids import BootHistoryFile
from raftcache.storage.data_directory import DATA_FORMAT, AddressBookFile, DataDirectoryIdentity
from raftcache.storage.state.manifest import CheckpointManifest
from raftcache.storage.wal import format as wal
from raftcache.transport import handshake, outbound, requests, snapshots
from raftcache.transport.codec import encode_head
from raftcache.transport.frames import FrameType, encode_frame
from tests.compatibility.baselines import ACCEPTED, RETIRED_TAGS, Baseline
from tests.framework.sources import TOP

_JSON_FILES = {
    "identity.json": DataDirectoryIdentity,
    "addresses.json": AddressBookFile,
    "boots.json": BootHistoryFile,
    "checkpoint.json": CheckpointManifest,
}
_WITHIN_ONE_RELEASE = {"a step of a verification"}
"""The formats that a node only exchanges with its own child processes."""
_MEMBERS = Configuration((1, 2), (1, 3), (4,), (3,))
_VALID: dict[str, object] = {"Configuration": _MEMBERS, "sha1": "0" * 40, "source": b"#!lua\n", "cached_slots": b""}
"""Samples for the classes and fields whose types do not say which values are valid, by name."""

Classes = inspect.StructType | inspect.DataclassType | inspect.NamedTupleType


@cache
def declared() -> dict[str, Format[Any]]:
    """Returns all formats by name, with one for the request and one for the response of each RPC."""
    found: dict[str, Format[Any]] = {
        name: JsonFormat(name, kind, sort_keys=False) for name, kind in _JSON_FILES.items()
    }
    for path in sorted((TOP / "raftcache").rglob("*.py")):
        if re.search(r"(Format|Rpc)\(", path.read_text()):
            module = import_module(".".join(path.relative_to(TOP).with_suffix("").parts).removesuffix(".__init__"))
            for name, form in _formats_in([value for key, value in vars(module).items() if not key.startswith("__")]):
                other = found.setdefault(name, form)
                if other.value_type != form.value_type:
                    assert issubclass(form.value_type, other.value_type), f"two formats have the name {name!r}"
                    found[name] = form
    return {name: form for name, form in found.items() if name not in _WITHIN_ONE_RELEASE}


def _formats_in(value: Any) -> Iterator[tuple[str, Format[Any]]]:
    if isinstance(value, Rpc):
        for side in ("request", "response"):
            yield f"RPC {value.number} {side}", getattr(getattr(value, side)._decode, "__self__", Format("raw", bytes))
    elif isinstance(value, DataclassFormat):
        yield from _formats_in(value._decode.__self__)
    elif isinstance(value, Format):
        yield value.what, value
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _formats_in(item)


# --- Types ------------------------------------------------------------------------------------------------------------


def describe_types(formats: dict[str, Format[Any]]) -> Baseline:
    """Returns the baseline of the types of `formats`."""
    found: Baseline = {}
    for name, form in formats.items():
        found[name] = {"type": _describe(inspect.type_info(form.value_type), f"{name}: ", found)}
    return found


def _describe(kind: inspect.Type, path: str, found: Baseline) -> str:
    """Returns a type as text, and adds the classes and enumerations in it to `found`."""
    if isinstance(kind, Classes):
        tag = getattr(kind, "tag", None)
        path += "" if tag is None else f"<{tag}>"
        names = [field.encode_name for field in kind.fields]
        facts: dict[str, object] = {
            f".{name}": _describe(field.type, f"{path}.{name}", found)
            for name, field in zip(names, kind.fields, strict=True)
        }
        if getattr(kind, "forbid_unknown_fields", False) or isinstance(kind, inspect.NamedTupleType):
            facts["exactly"] = names
        else:
            facts["requires"] = [field.encode_name for field in kind.fields if field.required]
            facts |= {"order": names} if getattr(kind, "array_like", False) else {}
        found[f"{path}{{}}"] = facts
        return "class"
    match kind:
        case inspect.UnionType():
            return "|".join(sorted({_describe(member, path, found) for member in kind.types}))
        case inspect.EnumType():
            found[f"{path}()"] = {member.name: member.value for member in kind.cls}
            return "enum"
        case inspect.TupleType():
            return f"({','.join(_describe(item, f'{path}[{at}]', found) for at, item in enumerate(kind.item_types))})"
        case inspect.DictType():
            return f"{{{_describe(kind.key_type, f'{path}[key]', found)}:{_describe(kind.value_type, path, found)}}}"
    bounds = {
        name: getattr(kind, name, None) for name in ("ge", "gt", "le", "lt", "min_length", "max_length", "values")
    }
    text = "".join(f" {name} {bound}" for name, bound in bounds.items() if bound is not None)
    if isinstance(kind, inspect.CollectionType):
        return f"[{_describe(kind.item_type, path, found)}]{text}"
    return type(kind).__name__.removesuffix("Type").lower() + text


# --- Samples ----------------------------------------------------------------------------------------------------------


def make_samples(formats: dict[str, Format[Any]]) -> Baseline:
    """Returns encoded values of each format, in hexadecimal or as JSON text."""
    found: Baseline = {}
    for name, form in formats.items():
        is_json = isinstance(form, JsonFormat)
        head = bytes([form.version]) if isinstance(form, VersionedFormat) else b""
        values = _values(inspect.type_info(form.value_type), count(1))
        encoded = [form.encode(form.decode(head + (json if is_json else msgpack).encode(value))) for value in values]
        found[name] = {"samples": [data.decode() if is_json else data.hex() for data in encoded]}
    return found


def _values(kind: inspect.Type, numbers: Iterator[int]) -> list[Any]:
    """Returns plain values of a type, in which each member of each union occurs."""
    if isinstance(kind, Classes):
        if kind.cls.__name__ in _VALID:
            return [_VALID[kind.cls.__name__]]
        tag = {} if getattr(kind, "tag", None) is None else {kind.tag_field: kind.tag}
        names = [field.encode_name for field in kind.fields]
        columns = [[_VALID[f.name]] if f.name in _VALID else _values(f.type, numbers) for f in kind.fields]
        rows = [tag | dict(zip(names, row, strict=True)) for row in _rows(columns)]
        is_array = getattr(kind, "array_like", isinstance(kind, inspect.NamedTupleType))
        return [tuple(row.values()) for row in rows] if is_array else rows
    match kind:
        case inspect.UnionType():
            members = [member for member in kind.types if not isinstance(member, inspect.NoneType)]
            return [value for member in members for value in _values(member, numbers)] or [None]
        case inspect.TupleType():
            return _rows([_values(item, numbers) for item in kind.item_types])
        case inspect.CollectionType():
            # A list with one item for each slot would be larger than all other samples together.
            return [] if kind.min_length == limits.SLOT_COUNT else [_values(kind.item_type, numbers)]
        case inspect.DictType():
            return [{_values(kind.key_type, numbers)[0]: value for value in _values(kind.value_type, numbers)}]
        case inspect.EnumType():
            return [list(kind.cls)[-1]]
        case inspect.LiteralType():
            return [kind.values[0]]
        case inspect.IntType():
            return [max(next(numbers) % (kind.lt or kind.le or 100), kind.ge or 1)]
        case inspect.BytesType():
            return [b"b" * (kind.min_length or 1)]
    simple = {inspect.StrType: "s", inspect.BoolType: True, inspect.FloatType: 0.5, inspect.NoneType: None}
    return [None if isinstance(kind, inspect.AnyType) else simple[type(kind)]]


def _rows(columns: list[list[Any]]) -> list[tuple[Any, ...]]:
    return [tuple(each[at % len(each)] for each in columns) for at in range(max(map(len, columns), default=1))]


def misread_samples(recorded: Baseline, formats: dict[str, Format[Any]]) -> list[str]:
    """Decodes and encodes each sample, and returns a sentence for each that does not survive.

    RPCs, the handshake and JSON may gain fields. All other bytes must stay the same, because replicas hash them.
    """
    found = []
    for name in sorted((recorded.keys() & formats.keys()) - ACCEPTED.keys()):
        form = formats[name]
        is_json = isinstance(form, JsonFormat)
        may_grow = is_json or name.startswith(("RPC", "a peer's handshake"))
        parse = (json if is_json else msgpack).decode
        for text in recorded[name]["samples"]:
            old = text.encode() if is_json else bytes.fromhex(text)
            if name in RETIRED_TAGS and parse(old)[0] in RETIRED_TAGS[name]:
                continue
            try:
                new = form.encode(form.decode(old))
            except (ValueError, RaftCacheError) as error:
                found.append(f"{name} cannot be read: {error}")
                continue
            if old != new and not (may_grow and _is_part(parse(old), of=parse(new))):
                found.append(f"{name} was written as {old!r}, and is written as {new!r}")
    return found


def _is_part(old: Any, *, of: Any) -> bool:
    if isinstance(old, dict) and isinstance(of, dict):
        return all(key in of and _is_part(item, of=of[key]) for key, item in old.items())
    if isinstance(old, list) and isinstance(of, list):
        return len(old) <= len(of) and all(_is_part(item, of=of[at]) for at, item in enumerate(old))
    return old == of


# --- Encodings without a declared type --------------------------------------------------------------------------------


def describe() -> Baseline:
    """Returns the baseline of all formats, and of the constants on which nodes must agree."""
    found = describe_types(declared())
    payloads = _frame_payloads()
    found |= {f"frame {kind.name}": {"bytes": encode_frame(kind, payloads[kind]).hex()} for kind in FrameType}
    found |= {name: {"bytes": data.hex()} for name, data in _other_encodings().items()}
    found |= {f"error {reason}": {"definite": kind.definite} for reason, kind in error_classes().items()}
    return found | {
        "data directory": {"format": DATA_FORMAT},
        "feature levels": {"highest": NEWEST},
        "peer protocol": {"lowest": handshake.PROTOCOL_VERSION_MIN, "highest": handshake.PROTOCOL_VERSION_MAX},
        "refusals of a handshake": {each.name: each.value for each in handshake.HelloRefusalReason},
        "statuses of a response": {each.name: each.value for each in requests.ResponseStatus},
        "limits during apply": {name: value for name, value in vars(limits).items() if name.endswith("_CEILING")},
    }


def _frame_payloads() -> dict[FrameType, bytes]:
    """Returns a payload for each type of frame. The part of it that has a declared format is left out."""
    identity = handshake.PeerIdentity(1, 2, 3, ("host", 4), 5)
    hello = handshake.Hello(identity, 6, handshake.ConnectionPurpose.LINK, version_min=7, version_max=8)
    refusal = handshake.HelloRefusal(handshake.HelloRefusalReason.STALE_COPY, "why", (1, 2, 3))
    return {
        FrameType.HELLO: handshake.encode_hello(hello).removesuffix(msgpack.encode(hello)),
        FrameType.HELLO_REPLY: b"",
        FrameType.REFUSE: handshake.encode_refusal(refusal),
        FrameType.RAFT: encode_head(2),
        FrameType.REQUEST: b"".join(requests.encode_request(1, 2, b"body").buffers),
        FrameType.RESPONSE: b"".join(requests.encode_response(1, requests.ResponseStatus.PART, b"body").buffers),
        FrameType.SNAPSHOT_BEGIN: b"",
        FrameType.SNAPSHOT_CHUNK: b"chunk",
        FrameType.SNAPSHOT_END: snapshots._CHECKSUM.pack(1),
        FrameType.SNAPSHOT_RESULT: b"\0why",
        FrameType.PING: outbound.PING.pack(1),
        FrameType.PONG: outbound.PING.pack(1),
        FrameType.GOODBYE: requests.encode_goodbye(1),
        FrameType.DURABLE: handshake.DURABLE.pack(1, 2),
        FrameType.FRAGMENT: b"part\0",
    }


def _other_encodings() -> dict[str, bytes]:
    leaders, follower = QuiescedLeaders(), SimpleNamespace(responsive=True)
    leaders.add(1, SimpleNamespace(raft=SimpleNamespace(progress={1: follower}, term=2, last_index=3)))
    put, stamp, token = Put(b"k", b"v"), SessionStamp(1, 2, 3, 4), bytes(range(TOKEN_BYTES))
    commands = [
        *(Command(put, 5), Command(put, 5, stamp), Command(put, 5, None, token)),
        Command(Put(b"k", b"v", ttl_ms=6, namespace=7), 5, stamp),
        codec.PutRun([b"a", b"b"], [b"1", b"2"], stamp),
        codec.PutRun([b"a", b"b"], [b"1", b"2"], None, tokens=[token, token]),
    ]
    return {
        "a coalesced heartbeat": leaders.encode_heartbeat(),
        "a log entry": codec.encode_batch(commands, proposed_ms=8, time_of_day=(9, 10), namespaces_epoch=11),
        "a plain result": encode_outcome(WriteResult(1)),
        "the head of a forwarded list": encode_requests(1, [], 0),
        "a configuration": encode_configuration(_MEMBERS),
        "a watch position": WatchPosition(1, [(2, 3, 4)], 5).encode().encode(),
        "a keyspace event": encode_event(1, b"set"),
        "packed Redis strings": pack([b"a", b"bc"]),
        "a segment of the log": wal.encode_segment_header(1, 2, 3, 4) + log_batch(),
    }


def log_batch() -> bytes:
    """Returns a batch of the write-ahead log with a record of each kind."""
    batch, meta = wal.WalBatchBuilder(), SnapshotMeta(1, 2, _MEMBERS)
    batch.opening(wal.OpeningRecord(1, 2, [wal.LogState(3, 4, 5, 6, 7, meta)], [8]))
    batch.create(1, 2)
    entries = [LogEntry(index=2 + kind, term=7, kind=kind, data=b"data") for kind in EntryKind]
    for moved, remnant in ((False, False), (True, False), (False, True)):
        batch.entries(1, entries, previous_term=6, moved=moved, remnant=remnant)
    batch.snapshot(3, meta)
    batch.compact(1, 2, 3)
    batch.remove(1)
    batch.release(2)
    batch.ends([wal.encode_end(1, (2, 3))])
    return bytes(batch.frame(seed=1, offset=0, previous_crc=2, sequence=3, synced_upto=4)[0])
