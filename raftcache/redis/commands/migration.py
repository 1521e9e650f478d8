"""MIGRATION EXPECT and MIGRATION READ, which `raftcache.gateway.redis.commands.migration` defines and explains."""

from typing import Final

from raftcache.errors import PreconditionFailed
from raftcache.redis.commands.collections.dump import payload_of
from raftcache.redis.protocol.replies import text
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.collections.bitmap import Bitmap
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.model.results import ValueType

EXPECT: Final = "migration|expect"
WHOLE_ELEMENTS_MAX: Final = 20_000
WHOLE_BYTES_MAX: Final = 4 << 20
"""READ returns a collection whole up to these limits. A read of a key that keeps changing holds up its writers, here for
less than a tenth of a second.
"""
CALL_BYTES: Final = 2 << 20
"""Once a call has read so much, READ postpones the remaining keys."""


def run_expect(view: SlotView, key: bytes, value: bytes | None) -> object:
    """Rejects the whole transaction unless `key` has this `value`, or is absent for None. From here on, any error reply
    rejects it too. Raises: `PreconditionFailed`.
    """
    item = view.get(key)
    if (item is None) != (value is None) or view.string_of(item) != value:
        raise PreconditionFailed(f"the key {text(key)!r} does not have the expected value; nothing was changed")
    view.rejects_errors = True
    return "OK"


def run_read(view: SlotView, key: bytes) -> object:
    """Returns `[revision, type, Unix time of expiry in milliseconds or 0, restriction, content]`, or nil if the key must
    be asked for again in another call.

    The restriction is `lease`, `sliding` or empty. The content is a string's value or a collection's payload. It is nil
    if the type is `none`, or the collection must be read in parts.
    """
    if view.limits.redis_call_bytes_max - view.meter.read_bytes_left() > CALL_BYTES:
        return None
    # An export reads each key that is written. If that counted as a use, every key of a cache would seem to be reused.
    item = view.inspect(key)
    # The call may have paused. It runs again if `key` has changed since.
    revision = view.batch.reader.latest_revision()
    if item is None:
        return [revision, "none", 0, "", None]
    stored, expiry = view.stored_entry(key), item.expiry
    restriction = "" if stored is None else "lease" if stored.lease else "sliding" if stored.sliding_ms else ""
    at_ms = expiry.left_ms and (expiry.unix_ms or view.now_ms + expiry.left_ms)
    value_type = item.value_type
    content: object = None
    if item.collection is None or _is_small(item.collection):
        if (content := view.string_of(item)) is not None:
            value_type = ValueType.STRING
        else:
            content = payload_of(view, key, item)
    return [revision, value_type.name.lower(), at_ms, restriction, content]


def _is_small(collection: Collection) -> bool:
    if collection.value_type is ValueType.BITMAP:
        return Bitmap(collection).length <= WHOLE_BYTES_MAX
    elements = sum([tree.count for tree in collection.trees[: 1 if collection.value_type is ValueType.ZSET else None]])
    return elements <= WHOLE_ELEMENTS_MAX and collection.stored_footprint <= WHOLE_BYTES_MAX
