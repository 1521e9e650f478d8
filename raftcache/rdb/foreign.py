"""Names what RDB data can hold and raftcache cannot, and skips it where the format shows its end.

module's value   id, [kind, number or string]..., 0
module's data    id, 2, whether it precedes the keys, [kind, number or string]..., 0
key metadata     count, [class in 4 bytes, [kind, number or string]..., 0]...                       Redis 8.6
array            count, 0 or 1 and the next index, [index, kind, 8 bytes or a string]...            Redis 8.8
path hash        count, [path, count, [field, value]...]...                                         Valkey 9.2
"""

from typing import Final

from raftcache.rdb.encoding import VALKEY_VERSION, RdbError, RdbReader, UnsupportedRdb

OPCODE_MIN: Final = 0x80
"""Types count up from 0 and opcodes down from 255, so an unknown byte from here on is taken for an opcode."""

_MODULE_VALUE, _PATH_HASH, _ARRAY, _KEY_METADATA = 7, 23, 28, 0xF3
_REDIS_7_VERSION_MAX: Final = 12
_NAMES: Final = {
    6: (0, "values of modules in the format of Redis 4.0's release candidates"),
    _MODULE_VALUE: (0, "values of modules"),
    _PATH_HASH: (81, "path hashes"),
    _ARRAY: (14, "arrays"),
    0xF2: (81, "commands inside a snapshot, which Valkey writes for a replica without forking"),
    _KEY_METADATA: (13, "the metadata that modules attach to keys"),
    0xF6: (0, "functions in the format of Redis 7.0's release candidates"),
}
"""For a type or an opcode: the version that has introduced it, or 0 if both servers have it, and what it stands for."""
_ARRAY_NUMBER_KINDS, _ARRAY_STRING_KINDS = (1, 2), (0, 3)
_KEY_METADATA_CLASSES_MAX: Final = 64
"""Far more than Redis allows."""
_ALPHABET: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"


def type_error(reader: RdbReader, code: int) -> RdbError:
    """Returns the error for a type or an opcode that cannot be read."""
    if _is_named(reader, code):
        return UnsupportedRdb(f"raftcache does not support {_NAMES[code][1]}")
    server = "Valkey's " if reader.version >= VALKEY_VERSION else ""
    text = f"the {'type' if code < OPCODE_MIN else 'opcode'} {code} of {server}RDB version {reader.version} is unknown"
    # No release of Redis 7 has other types, so such data is malformed.
    return UnsupportedRdb(text) if reader.version > _REDIS_7_VERSION_MAX else RdbError(text)


def _is_named(reader: RdbReader, code: int) -> bool:
    return code in _NAMES and (not (first_version := _NAMES[code][0]) or reader.is_from(first_version))


def is_skippable(reader: RdbReader, rdb_type: int) -> bool:
    """Returns whether `skip_value` finds the end of a value of this type."""
    return rdb_type in (_MODULE_VALUE, _PATH_HASH, _ARRAY) and _is_named(reader, rdb_type)


def skip_value(reader: RdbReader, rdb_type: int) -> str:
    """Skips a value, and returns the name of its type. It returns "" and reads nothing unless that `is_skippable`."""
    if not is_skippable(reader, rdb_type):
        return ""
    if rdb_type == _ARRAY:
        _skip_array(reader)
        return "array"
    if rdb_type == _PATH_HASH:
        for _ in range(reader.length()):
            reader.string()
            for _ in range(2 * reader.length()):
                reader.string()
        return "pathhash"
    name = _name_in(reader.length() >> 10, letters=9)
    _skip_items(reader)
    return name


def _skip_array(reader: RdbReader) -> None:
    count = reader.length()
    if reader.length():
        reader.length()
    for _ in range(count):
        _, kind = reader.length(), reader.length()
        if kind in _ARRAY_NUMBER_KINDS:
            reader.take(8)
        elif kind in _ARRAY_STRING_KINDS:
            reader.string()
        else:
            raise RdbError("an array is malformed")


def is_key_metadata(reader: RdbReader, opcode: int) -> bool:
    return opcode == _KEY_METADATA and _is_named(reader, opcode)


def skip_key_metadata(reader: RdbReader) -> str:
    """Skips what modules have attached to the next key, and describes it."""
    if (count := reader.length()) > _KEY_METADATA_CLASSES_MAX:
        raise RdbError("the metadata of a key is malformed")
    names = []
    for _ in range(count):
        names.append(_name_in(reader.integer(4) >> 8, letters=4))
        _skip_items(reader)
    return f"{_NAMES[_KEY_METADATA][1]} ({', '.join(names)})"


def skip_module_data(reader: RdbReader) -> None:
    """Skips the data that a module keeps outside of keys, such as the definitions of search indexes.

    Modules that are loaded but unused, like those that come with Redis, may still save that they have 0 indexes or
    dictionaries. So data that consists of zeros is no loss. Any other is passed to `RdbReader.omit`.
    """
    name = _name_in(reader.length() >> 10, letters=9)
    reader.length(), reader.length()
    if _skip_items(reader):
        reader.omit(f"the data that a module keeps outside of keys, such as search indexes ({name})")


def _skip_items(reader: RdbReader) -> bool:
    """Skips the items that a module has saved, each of which begins with its kind. Returns whether any of them holds
    data, that is, more than a zero or an empty string.
    """
    readers = [reader.length, reader.length, lambda: reader.integer(4), lambda: reader.integer(8), reader.string]
    has_content = False
    while kind := reader.length():
        if kind > len(readers):
            raise RdbError("the data of a module is malformed")
        has_content |= bool(readers[kind - 1]())
    return has_content


def _name_in(number: int, *, letters: int) -> str:
    """Decodes a name that has 6 bits for each letter."""
    return "".join(_ALPHABET[number >> 6 * at & 63] for at in reversed(range(letters)))
