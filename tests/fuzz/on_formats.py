"""Fuzzes the decoders of all private formats: RPCs, Raft messages, operations, results, records and tokens.

The formats are found in memory, so a new one is covered as soon as it is declared. msgspec's C code gives the fuzzer no
coverage to follow. So an input is a program: it picks a format, builds a value of its type, and then damages the bytes.

A decoder may raise only its declared errors, and what it accepts must survive another round trip.
"""

import gc
import re
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any, Final

from msgspec import inspect, json, msgpack

from raftcache.errors import UnsupportedVersion
from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.formats.struct_format import Format, JsonFormat, MalformedBytes, VersionedFormat
from raftcache.gateway.grpc.kv.page_tokens import decode_delete_range_token, decode_scan_token
from raftcache.redis.runtime.key_rights import decode_key_rights
from raftcache.redis.runtime.leader_codec import decode_leader_call
from raftcache.shard.routing.forwarding import decode_requests
from raftcache.statemachine.codec import decode_batch, decode_operation, encode_batch
from raftcache.statemachine.model.result_codec import decode_outcome
from raftcache.statemachine.operations import Command, SessionStamp
from raftcache.transport.codec import decode_section
from tests.fuzz.program import Program

ROOT: Final = Path(__file__).parents[2]
_NUMBERS: Final = (
    1,
    0,
    2,
    3,
    255,
    256,
    16383,
    16384,
    1 << 16,
    (1 << 32) - 1,
    1 << 32,
    1 << 62,
    1 << 63,
    (1 << 64) - 1,
    -1,
)
_STRAYS: Final = (None, True, -1, -(1 << 63), (1 << 64) - 1, 0.5, "é", b"\xff", [], {}, [[]])
"""Values that take the place of one of the right type and range."""

CALLERS: Final[dict[str, Callable[[bytes], object]]] = {
    "a section of Raft messages": decode_section,
    "a forwarded list of requests": lambda data: decode_requests(data, 0),
    "an operation": decode_operation,
    "a result": decode_outcome,
    "a leader call": lambda data: decode_leader_call(data, 0),
    "the rights of a script": decode_key_rights,
    "a token of Scan": decode_scan_token,
    "a token of DeleteRange": decode_delete_range_token,
}
"""The functions that go on to check or convert what a format has decoded, by the format's name."""


def _find_formats() -> list[tuple[Format[Any], Any, inspect.Type]]:
    """Returns each format of the product, with the `DataclassFormat` that wraps it or else itself, and its type."""
    for path in sorted((ROOT / "raftcache").rglob("*.py")):
        if re.search(r"(Format|Rpc|Codec)\(", path.read_text()):
            import_module(".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"))
    was_frozen = gc.get_freeze_count()
    gc.unfreeze()  # `get_objects` leaves out frozen objects.
    objects = gc.get_objects()
    if was_frozen:
        gc.freeze()
    wrappers = {each._decode.__self__: each for each in objects if type(each) is DataclassFormat}
    named = {f"{each.what} {each.value_type}": each for each in objects if issubclass(type(each), Format)}
    own = [named[name] for name in sorted(named) if "tests." not in name]
    return [(form, wrappers.get(form, form), inspect.type_info(form.value_type)) for form in own]


FORMATS: Final = _find_formats()
assert len(FORMATS) <= 256, "one byte selects the format"
FORMAT_SEEDS: Final = tuple(
    bytes([number, 0, 0, member]) + rest
    for number, (_, _, kind) in enumerate(FORMATS)
    for member in range(len(kind.types) if isinstance(kind, inspect.UnionType) else 2)
    for rest in (b"", Random(number + member).randbytes(200))
)
"""The simplest value and a random one for each member of a union, and for the first two choices of any other format."""


def run_formats(data: bytes) -> None:
    """Runs the program in `data`."""
    is_accepted(data)


def is_accepted(data: bytes) -> bool:
    """Runs the program in `data`, and returns whether its format has accepted the bytes."""
    program = Program(data)
    form, codec, kind = program.choice(FORMATS)
    damages = program.byte() % 4
    encoded = (json if isinstance(form, JsonFormat) else msgpack).encode(_draw(program, kind))
    if isinstance(form, VersionedFormat):
        encoded = bytes([form.version]) + encoded
    encoded = _damage(program, encoded, damages)
    declared = (type(form.error("")), UnsupportedVersion)
    if form.what in CALLERS:
        with suppress(*declared):
            CALLERS[form.what](encoded)
    try:
        value = codec.decode(encoded)
    except declared:
        return False
    again = codec.decode(codec.encode(value))
    # A NaN is not equal to itself.
    assert value == again or repr(value) == repr(again), f"{form.what}: {value} became {again}"
    if form.what == "an operation" and value.writes():
        batch = encode_batch([Command(value, 0, SessionStamp(1, at, 1)) for at in (1, 2)], proposed_ms=1)
        decode_batch(batch)
        with suppress(MalformedBytes, UnsupportedVersion):
            decode_batch(_damage(program, batch, 2))
    return True


def _damage(program: Program, data: bytes, times: int) -> bytes:
    """Replaces, inserts or deletes a few bytes, that many `times`."""
    for _ in range(times):
        at = program.size(len(data) + 1)
        data = data[:at] + program.take(program.byte() % 6) + data[at + program.byte() % 6 :]
    return data


def _draw(program: Program, kind: inspect.Type) -> object:
    """Returns plain data that mostly is a value of the type `kind`."""
    return program.choice(_STRAYS) if program.byte() == 0xFF else _draw_valid(program, kind)


def _draw_key(program: Program, kind: inspect.Type) -> object:
    """Returns a value of the type `kind` that can be the key of a dict."""
    if isinstance(kind, inspect.TupleType):
        return tuple(_draw_key(program, item) for item in kind.item_types)
    return _draw_valid(program, kind)


def _draw_valid(program: Program, kind: inspect.Type) -> object:  # noqa: C901 - one branch for each kind of type
    """Returns plain data of the type `kind`. Only its parts may be of other types."""
    match kind:
        case inspect.UnionType():
            return _draw_valid(program, program.choice(kind.types))
        case inspect.IntType():
            hi = kind.lt or (1 << 64 if kind.le is None else kind.le + 1)
            return max(min(program.choice(_NUMBERS), hi - 1), -1 if kind.ge is None else kind.ge)
        case inspect.FloatType():
            return program.choice(_NUMBERS) / 2
        case inspect.BoolType():
            return program.flag()
        case inspect.NoneType() | inspect.AnyType():
            return None
        case inspect.BytesType():
            return bytes(kind.min_length) if kind.min_length else program.take(program.byte() % 20)
        case inspect.StrType():
            return program.take(program.byte() % 8).decode(errors="ignore")
        case inspect.EnumType():
            return program.choice(list(kind.cls))
        case inspect.LiteralType():
            return program.choice(kind.values)
        case inspect.TupleType():
            return [_draw(program, item) for item in kind.item_types]
        case inspect.CollectionType():
            items = [_draw(program, kind.item_type) for _ in range(program.byte() % 3)]
            missing = (kind.min_length or 0) - len(items)
            return items + [_draw(program, kind.item_type)] * missing if missing > 0 else items
        case inspect.DictType():
            count = program.byte() % 3
            return {_draw_key(program, kind.key_type): _draw(program, kind.value_type) for _ in range(count)}
        case inspect.NamedTupleType():
            return [_draw(program, field.type) for field in kind.fields]
        case inspect.DataclassType():
            return {field.encode_name: _draw(program, field.type) for field in kind.fields}
        case inspect.StructType():
            fields = {} if kind.tag is None else {kind.tag_field: kind.tag}
            fields |= {field.encode_name: _draw(program, field.type) for field in kind.fields}
            return list(fields.values()) if kind.array_like else fields
    raise NotImplementedError(f"add a case for {kind}")
