"""Checks the roots and pages of a backup before a node stores them, because a backup may have been tampered with.

Each root and page is checked by itself: its fields must have the right types, and its numbers must be small enough that
no loop over the tree runs for long. Whether the pages of a collection fit together shows only when they are read, and
a mismatch then fails that one request.

Caveat: nothing proves that a collection states its true size for the quota. So only administrators may restore.
"""

from typing import Annotated, Any, Final

from msgspec import Meta, MsgspecError, Raw, msgpack

from raftcache.errors import InvalidRequest
from raftcache.statemachine.collections.bitmap import is_valid_state
from raftcache.statemachine.model.collection_records import ROOT_HEAD, field_times_of_root
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.ttl import FIELD_TIMES_BYTES

LEVELS_MAX: Final = 64
"""The greatest height of a tree. A level is added only when a node splits, so no real tree comes near it."""
NODE_FIELDS_MAX: Final = 1 << 16
"""The longest array in a node. A page of the largest size has at most 8,192 keys and values."""

# msgspec needs these types at run time, so they are values and not aliases.
_annotated: Final[Any] = Annotated
_list: Final[Any] = list
_tuple: Final[Any] = tuple
_NUMBER: Final = _annotated[int, Meta(ge=0, lt=1 << 62)]
_STRINGS: Final = _annotated[_list[bytes], Meta(max_length=NODE_FIELDS_MAX)]
_NUMBERS: Final = _annotated[_list[_NUMBER], Meta(max_length=NODE_FIELDS_MAX)]
_decode_leaf: Final = msgpack.Decoder(_STRINGS).decode
_decode_branch: Final = msgpack.Decoder(_tuple[_STRINGS, _NUMBERS, _NUMBERS, _NUMBERS]).decode
_decode_array: Final = msgpack.Decoder(_annotated[_list[Raw], Meta(max_length=8)]).decode
_decode_number: Final = msgpack.Decoder(_NUMBER).decode
_decode_string: Final = msgpack.Decoder(bytes).decode


def is_valid_root(root: bytes) -> bool:
    """Returns whether `root` is well-formed behind its head, which must have passed `check_root_head`."""
    at = ROOT_HEAD.size + (0 if field_times_of_root(root) is None else FIELD_TIMES_BYTES)
    try:
        fields = _decode_array(root[at:])
        if len(fields) < 4:
            return False
        _decode_number(fields[1])
        state: bytes = _decode_string(fields[2])
        counts = [_count_tree(tree) for tree in fields[3:]]
    except (InvalidRequest, MsgspecError, RecursionError, MemoryError):
        return False
    return root[0] != ValueType.BITMAP or is_valid_state(state, counts[0])


def is_valid_page(page: bytes) -> bool:
    """Returns whether `page` is a well-formed leaf or branch."""
    for is_leaf in (True, False):
        try:
            _count_node(page, is_leaf)
        except (InvalidRequest, MsgspecError, MemoryError):
            continue
        return True
    return False


def _count_tree(encoded: Any) -> int:
    """Returns the number of items of a tree in a root. Raises: `InvalidRequest` or `MsgspecError` if it is malformed."""
    fields = _decode_array(encoded)
    if len(fields) < 2 or _decode_number(fields[0]) > LEVELS_MAX:
        raise InvalidRequest("the tree is malformed")
    if len(fields) > 2:
        _decode_string(fields[2])
    return _count_node(fields[1], not _decode_number(fields[0]))


def _count_node(encoded: Any, is_leaf: bool) -> int:
    """Returns the number of items in or below a node. It raises as `_count_tree` does."""
    if is_leaf:
        strings: list[bytes] = _decode_leaf(encoded)
        if len(strings) % 2:
            raise InvalidRequest("a key of the leaf has no value")
        return len(strings) // 2
    bounds, pages, counts, footprints = _decode_branch(encoded)
    if not 0 < len(bounds) == len(pages) == len(counts) == len(footprints):
        raise InvalidRequest("the columns of the branch differ in length")
    count: int = sum(counts)
    return count
