"""DUMP and RESTORE, which exchange the value of a key with Redis and its tools, in the format of `raftcache.rdb`."""

from collections.abc import Iterable
from functools import partial
from itertools import chain
from typing import Final

from raftcache.errors import ValueTooLarge
from raftcache.rdb.encoding import Charge, RdbError, RdbReader, UnsupportedRdb, open_payload
from raftcache.rdb.item_count import count_items
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.stored import fill, fill_hash, parts_of
from raftcache.rdb.values import dump_collection, dump_string, read_value
from raftcache.redis.protocol.parser import ARGUMENT_BYTES_MAX, ARGUMENT_OVERHEAD_BYTES
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES, CostMeter
from raftcache.redis.runtime.read_write_set import DEFAULT_EXPIRY, ViewEntry, expiry_at, expiry_in
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, STRING, ArgumentReader, parse_integer
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.model.results import ValueType


def _dump(view: SlotView, key: bytes) -> object:
    return payload_of(view, key, view.look_up(key))


def payload_of(view: SlotView, key: bytes, item: ViewEntry | None) -> bytes | None:
    """Returns the value `item` of `key` as the payload of DUMP, which has no TTL, or None if the key is absent."""
    if (value := view.string_of(item)) is not None:
        view.meter.count_scan(len(value))
        return dump_string(value)
    if item is None or item.collection is None:
        return None
    if item.value_type is ValueType.HASH:
        view.hash(key).length()  # This makes the expiry of its fields final.
    charge, left = partial(_charge_output, view.meter), view.meter.read_bytes_left()
    has_ttls = item.collection.field_times is not None
    parts = parts_of(key, item.collection, view.day_offset_ms() if has_ttls else None, charge)
    payload = dump_collection(item.value_type.name.lower(), parts, charge, has_ttls=has_ttls)
    view.meter.release_read(min(len(payload), left - view.meter.read_bytes_left()))
    return payload


def _restore(view: SlotView, key: bytes, ttl: bytes, payload: bytes, options: ArgumentReader) -> object:
    """Runs RESTORE. It checks IDLETIME and FREQ, and ignores them: eviction treats the key as newly written."""
    replaces = is_absolute = False
    usage = b""
    while options.left():
        if options.accept(b"REPLACE"):
            replaces = True
        elif options.accept(b"ABSTTL"):
            is_absolute = True
        elif usage != b"FREQ" and options.accept(b"IDLETIME", 1):
            usage = b"IDLETIME"
            if options.integer() < 0:
                raise CommandError("ERR Invalid IDLETIME value, must be >= 0")
        elif usage != b"IDLETIME" and options.accept(b"FREQ", 1):
            usage = b"FREQ"
            if not 0 <= options.integer() <= 255:
                raise CommandError("ERR Invalid FREQ value, must be >= 0 and <= 255")
        else:
            raise CommandError(SYNTAX_ERROR)
    if not replaces and view.find(key) is not None:
        raise CommandError("BUSYKEY Target key name already exists.")
    if (ttl_ms := parse_integer(ttl)) < 0:
        raise CommandError("ERR Invalid TTL value, must be >= 0")
    expiry = (
        DEFAULT_EXPIRY if not ttl_ms else expiry_at(ttl_ms, now_ms=view.now_ms) if is_absolute else expiry_in(ttl_ms)
    )
    view.meter.count_scan(len(payload))
    try:
        _reserve_expanded(view.meter, payload)
        value = _decode(view, parse_payload(payload, partial(_charge_input, view.meter)))
    except UnsupportedRdb as error:
        raise CommandError(f"ERR Bad data format: {error}") from None
    except RdbError:
        raise CommandError("ERR Bad data format") from None
    if expiry.left_ms < 0:
        view.delete(key)
    elif isinstance(value, bytes):
        view.put(key, value, expiry, b"restore")
    else:
        view.save(key, value, b"restore", expiry)
    return "OK"


def parse_payload(payload: bytes, charge: Charge) -> RdbReader:
    """Returns a reader of the payload of RESTORE or FUNCTION RESTORE. Raises: `CommandError`."""
    try:
        return open_payload(payload, charge)
    except RdbError:
        raise CommandError("ERR DUMP payload version or checksum are wrong") from None


def _reserve_expanded(meter: CostMeter, payload: bytes) -> None:
    """Counts the memory that `payload` expands to, so that the call is rejected, or waits for memory, before the slow
    decoding. Decoding counts the same bytes again, so the count is taken back here, but the memory stays reserved.

    Raises: `RdbError`; what `meter` raises.
    """
    left = meter.read_bytes_left()
    for count in count_items(parse_payload(payload, partial(_charge_input, meter)), len(payload)):
        meter.count_read(ARGUMENT_OVERHEAD_BYTES * count)
        meter.pace(ELEMENT_WORK_BYTES * count // 4)
    meter.release_read(left - meter.read_bytes_left())


def _decode(view: SlotView, reader: RdbReader) -> bytes | Collection:
    """Returns the string that `reader` is at, or a new collection with its elements. Raises: `RdbError`."""
    value = read_value(reader, reader.byte(), b"")
    if isinstance(value, bytes):
        return value
    if (first := next(value, None)) is None:
        raise RdbError("the collection is empty")
    if first.type == "bitmap":
        return _string_of(view.meter, chain([first], value))
    if first.type == "hash":
        fields = view.new_hash()
        fill_hash(fields, chain([first], value), view.limits, view.now_ms)
        return fields.collection
    collection = view.new_collection(ValueType[first.type.upper()])
    fill(collection, chain([first], value), view.limits)
    return collection


def _string_of(meter: CostMeter, bitmap: Iterable[CollectionPart]) -> bytes:
    """Returns the string with the bits of `bitmap`, within the limits of a payload that holds this string."""
    string = bytearray()
    for offset, data in (element for part in bitmap for element in part.elements):
        end = int(offset) + len(data)
        if not string:  # The first element is the last byte.
            _charge_input(meter, end)
            string = bytearray(end)
        string[int(offset) : end] = data
    return bytes(string)


def _charge_output(meter: CostMeter, size: int) -> None:
    meter.count_read(size)
    meter.count_scan(ELEMENT_WORK_BYTES + size)


def _charge_input(meter: CostMeter, size: int) -> None:
    """Counts a string of a payload like an argument, so that compression admits nothing that a command could not."""
    if size > ARGUMENT_BYTES_MAX:
        raise ValueTooLarge(f"the payload holds a string of {size} bytes, which exceeds limits.value_bytes_max")
    meter.count_read(ARGUMENT_OVERHEAD_BYTES + size)
    meter.count_scan(4 * ELEMENT_WORK_BYTES + size)


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("dump", "readonly", KEY, _dump),
    RedisCommand("restore", "write denyoom", KEY + STRING + STRING + OPTIONS, _restore),
    # A node of a Redis Cluster sends this one for MIGRATE.
    RedisCommand("restore-asking", "write denyoom asking", KEY + STRING + STRING + OPTIONS, _restore),
]
