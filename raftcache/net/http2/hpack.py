"""HPACK, the header compression of HTTP/2 (RFC 7541): a decoder and an encoder, each with its dynamic table.

Rules of this file:
- A decoder or encoder belongs to one connection, and must see every header block of its direction, in order.
- Names and values are bytes. The module `headers` checks what they may contain.
- For any input, the work is linear in the size of the block. Memory is bounded by the table's size, and by
  `fields_bytes_max` for a decoded list.

A client sends the same few header lists again and again. The decoder returns the same `HeaderList` object for them, on
which the layers above cache their own results. It finds that object in two ways:

- A block that does not change the dynamic table means the same until the table changes, so it is not decoded again.
- Any other block is decoded, and its headers are looked up among the recent lists. This is the way of every call from
  grpc-go that has a deadline: it adds each `grpc-timeout` to the table, which shifts the indexes of all other headers
  and evicts them every 70 calls. A server's decoder reports the timeout and the `idempotency-key` separately, so that
  the lists are equal.

Most clients keep `authorization` out of the table, and so repeat it in every block. The decoder recognises the bytes of
the last one, and does not decode them again.
"""

from typing import Any, Final

from raftcache.net.http2 import huffman
from raftcache.net.http2.errors import HpackError
from raftcache.net.http2.grpc_timeout import NO_TIMEOUT, TIMEOUT_FIELD, parse_coded_timeout, parse_timeout_ns
from raftcache.net.http2.hpack_static import STATIC_INDEX, STATIC_NAME_INDEX, STATIC_TABLE

Field = tuple[bytes, bytes]
"""One header, as its name and value."""
Fields = tuple[Field, ...]

TABLE_BYTES_DEFAULT: Final = 4096
"""SETTINGS_HEADER_TABLE_SIZE. It is never raised, because gRPC's repeated headers take about 500 bytes."""
ENTRY_OVERHEAD_BYTES: Final = 32
"""The bytes that each entry of the dynamic table counts in addition to its name and value (RFC 7541 §4.1)."""

_STATIC_COUNT: Final = 61
_INTEGER_BYTES_MAX: Final = 4
"""The most continuation bytes of an integer. They hold 28 bits, more than any valid length or index."""

_CACHED_BLOCKS_MAX: Final = 8
"""The number of decoded header blocks cached per connection, enough for a few methods with and without a timeout. A
full cache is cleared.
"""
_CACHED_BLOCK_BYTES_MAX: Final = 512
_CACHED_LISTS_MAX: Final = 8
"""The number of header lists cached per connection, enough for the methods that a client uses often. A full cache is
cleared.
"""
_CACHED_LIST_BYTES_MAX: Final = 2_048
"""The size of the largest header list that is cached. A gRPC request has about 500 bytes without a token."""

TIMEOUT_PLACEHOLDER: Final = b"0n"
"""The value that a decoder with `for_requests` puts in place of every well-formed `grpc-timeout`, so that
requests with different timeouts share one header list.
"""
IDEMPOTENCY_KEY_FIELDS: Final = frozenset({b"idempotency-key", b"idempotency_key"})
"""The second spelling is natural in Ruby and JavaScript. If it were ignored, only a failover would show the mistake."""

NEVER_INDEXED: Final = frozenset({b"authorization", b"cookie", b"set-cookie", b"proxy-authorization"})
"""The headers that hold secrets. Neither this encoder nor an intermediary may put them into a table, where compression
could reveal them (RFC 7541 §7.1.3).
"""
_NOT_INDEXED: Final = frozenset(
    {TIMEOUT_FIELD, b"grpc-message", b"grpc-status-details-bin", b"content-length", b"traceparent"}
)
"""The headers that differ from call to call. In the dynamic table they would evict those that repeat."""


class HeaderList:
    """A decoded header block, with the cached results of its validation and parsing."""

    __slots__ = ("content_length", "error", "fields", "parsed", "too_large")

    def __init__(self, fields: Fields, too_large: bool) -> None:
        self.fields = fields
        self.too_large = too_large
        """Whether the list exceeded the size limit. `fields` then holds only the headers that fitted."""
        self.error: str | None = None
        """The cached result of validation: None if not yet validated, "" if valid, and otherwise the error message. The
        HTTP/2 connection sets it.
        """
        self.content_length: int | None = None
        """The value of the `content-length` header, or None if there is none. Validation sets it."""
        self.parsed: Any = None
        """The gRPC layer's cache of what it parsed from these headers. The HTTP/2 layer does not use it."""


class TableEntry:
    """One header, with the `size` that counts towards the limits of the HPACK table and of a header list."""

    __slots__ = ("is_idempotency_key", "name", "size", "timeout_ns", "value")

    def __init__(self, name: bytes, value: bytes) -> None:
        self.name = name
        self.value = value
        self.size = len(name) + len(value) + ENTRY_OVERHEAD_BYTES
        self.timeout_ns = NO_TIMEOUT
        """The real timeout if this is a `grpc-timeout` whose `value` is a placeholder, or else `NO_TIMEOUT`."""
        self.is_idempotency_key = False


_STATIC_ENTRIES: Final = [TableEntry(name, value) for name, value in STATIC_TABLE]


class _RecentList:
    """A recently decoded header list with its table entries. A later block with the same headers reuses the list."""

    __slots__ = ("entries", "headers")

    def __init__(self, entries: list[TableEntry], headers: HeaderList) -> None:
        self.entries = entries
        self.headers = headers


class DynamicTable:
    """The recently indexed headers of one direction of a connection, oldest first."""

    __slots__ = ("_bytes", "bytes_max", "entries")

    def __init__(self) -> None:
        self.entries: list[TableEntry] = []
        self._bytes = 0
        self.bytes_max = TABLE_BYTES_DEFAULT
        """The capacity of the table. Invariant: the sizes of all entries add up to at most this."""

    def add(self, entry: TableEntry) -> None:
        """Adds an entry and evicts the oldest as needed. One larger than the table empties it (RFC 7541 §4.4)."""
        self.entries.append(entry)
        self._bytes += entry.size
        if self._bytes > self.bytes_max:
            self._evict()

    def index_of(self, name: bytes, value: bytes) -> int:
        """Returns the HPACK index of the header with this name and value, or 0 if the table does not have it."""
        for at, entry in enumerate(self.entries):
            if entry.name == name and entry.value == value:
                return _STATIC_COUNT + len(self.entries) - at
        return 0

    def resize(self, bytes_max: int) -> None:
        """Sets the capacity of the table, and evicts the oldest entries until the rest fits."""
        self.bytes_max = bytes_max
        self._evict()

    def _evict(self) -> None:
        """Removes the oldest entries of the HPACK table until the rest fits its capacity."""
        while self._bytes > self.bytes_max:
            self._bytes -= self.entries.pop(0).size


class HpackDecoder:
    """Decodes the HPACK header blocks that one connection receives."""

    def __init__(
        self, fields_bytes_max: int, table_bytes_max: int = TABLE_BYTES_DEFAULT, *, for_requests: bool = False
    ) -> None:
        """Creates a decoder with an empty dynamic table, for header lists of up to `fields_bytes_max` bytes.

        With `for_requests`, a well-formed `grpc-timeout` has the value `TIMEOUT_PLACEHOLDER` in the decoded list,
        and its real value is in `timeout_ns`. An `idempotency-key` is left out, and is in `idempotency_key`.
        """
        self._for_requests = for_requests
        self.timeout_ns = NO_TIMEOUT
        """The real value of the `grpc-timeout` that a placeholder replaced in the last block, or `NO_TIMEOUT`."""
        self.idempotency_key: bytes | None = None
        """The `idempotency-key` of the last block, or None. The values of a repeated one are joined by commas."""
        self._fields_bytes_max = fields_bytes_max
        self._table_bytes_max = table_bytes_max
        """The largest dynamic table that the peer may ask for, according to this end's settings."""
        self._table = DynamicTable()
        self._cache: dict[bytes, tuple[HeaderList, int]] = {}
        """Maps recent encoded blocks that did not change the dynamic table to their (header list, `timeout_ns`)."""
        self._lists: list[_RecentList] = []
        self._secret: TableEntry | None = None
        """The last `authorization` header that the peer sent without using the dynamic table, or None."""
        self._secret_encoded = b""
        """The encoded bytes of the `authorization` header in `_secret`. They do not depend on the dynamic table."""
        self.table_version = 0
        """A counter that grows whenever the dynamic table changes. A block that was decoded under another version may
        mean something else now.
        """

    def decode(self, block: bytes) -> HeaderList:
        """Returns the header list that a complete header block encodes. Raises: `HpackError` if it is malformed."""
        cached, self.idempotency_key = self._cache.get(block), None
        if cached is None:
            return self._decode(block)
        headers, self.timeout_ns = cached
        return headers

    def cached(self, block: bytes) -> HeaderList | None:
        """Returns the cached header list for `block`, or None. Blocks that change the table are never cached."""
        cached = self._cache.get(block)
        return None if cached is None else cached[0]

    def _decode(self, block: bytes) -> HeaderList:
        """Decodes a block that is not cached, and caches it if possible. Raises: `HpackError` if it is malformed."""
        table_version, end = self.table_version, len(block)
        entries: list[TableEntry] = []
        free_bytes = self._fields_bytes_max
        position = 0
        self.timeout_ns = NO_TIMEOUT
        while position < end:
            first = block[position]
            if first & 0x80:  # §6.1: indexed
                if first < 0xFF:  # the shortest way for the most frequent
                    index, position = first - 0x80, position + 1
                else:
                    index, position = _decode_integer(block, position, 7)
                entry = self._entry(index)
            elif first & 0xE0 == 0x20:  # §6.3: the table's size; §4.2: only where a block begins
                if free_bytes < self._fields_bytes_max:
                    raise HpackError("a table size update inside of a header block")
                position = self._resize_table(block, position)
                continue
            elif first < 0x20 and self._secret is not None and self._is_secret_at(block, position):
                entry, position = self._secret, position + len(self._secret_encoded)
            else:  # §6.2: literal
                entry, position = self._decode_literal(block, position)
            # RFC 9113 §6.5.2: the size of a list counts 32 bytes for each field. Past the limit the block is decoded to its
            # end, because the table must stay in step, but nothing more is kept: what a small block unfolds to is bounded.
            free_bytes -= entry.size
            if free_bytes >= 0 and entry.is_idempotency_key:
                earlier = self.idempotency_key
                self.idempotency_key = entry.value if earlier is None else earlier + b"," + entry.value
            elif free_bytes >= 0:
                entries.append(entry)
                if entry.timeout_ns != NO_TIMEOUT:
                    self.timeout_ns = entry.timeout_ns
        headers = self._header_list(entries, self._fields_bytes_max - free_bytes)
        if self.table_version != table_version:
            self._cache.clear()  # Indexes mean something else from now on.
        else:
            self._maybe_cache(block, headers)
        return headers

    def _resize_table(self, block: bytes, position: int) -> int:
        """Applies the table size update at `position`, and returns the position after it. Raises: `HpackError`."""
        size, position = _decode_integer(block, position, 5)
        if size > self._table_bytes_max:
            raise HpackError(f"a table of {size} bytes; {self._table_bytes_max} are allowed")
        self._table.resize(size)
        self.table_version += 1
        return position

    def _decode_literal(self, block: bytes, position: int) -> tuple[TableEntry, int]:
        """Returns the literal header at `position`, and the position after it. Its first bits say whether it is added
        to the table (01), or not (0000), or never by anybody (0001). Raises: `HpackError`.
        """
        start, is_indexed = position, block[position] & 0x40
        index, position = _decode_integer(block, position, 6 if is_indexed else 4)
        if index:
            name = self._entry(index).name
        else:
            name, position = _decode_string(block, position)
        if self._for_requests and name == TIMEOUT_FIELD:
            entry, position = _decode_timeout(block, position)
        else:
            value, position = _decode_string(block, position)
            entry = TableEntry(name, value)
            entry.is_idempotency_key = self._for_requests and name in IDEMPOTENCY_KEY_FIELDS
        if is_indexed:
            self._table.add(entry)
            self.table_version += 1
        elif name == b"authorization" and index <= _STATIC_COUNT and position - start <= _CACHED_LIST_BYTES_MAX:
            self._secret, self._secret_encoded = entry, block[start:position]
        return entry, position

    def _maybe_cache(self, block: bytes, headers: HeaderList) -> None:
        """Caches the block that was just decoded, unless it is large or has an idempotency key."""
        if len(block) <= _CACHED_BLOCK_BYTES_MAX and self.idempotency_key is None:
            if len(self._cache) >= _CACHED_BLOCKS_MAX:
                self._cache.clear()
            self._cache[block] = (headers, self.timeout_ns)

    def _is_secret_at(self, block: bytes, position: int) -> bool:
        """Returns whether the bytes at `position` are those of the last `authorization` header."""
        encoded = self._secret_encoded
        return block[position] == encoded[0] and block[position : position + len(encoded)] == encoded

    def _header_list(self, entries: list[TableEntry], size: int) -> HeaderList:
        """Returns a `HeaderList` of `entries`, reusing an equal recent list if there is one. `size` is the bytes of all
        headers in the block, including those that the size limit kept out of `entries`.
        """
        too_large = size > self._fields_bytes_max
        may_cache = not too_large and size <= _CACHED_LIST_BYTES_MAX
        if may_cache:
            for recent in self._lists:
                if _have_same_headers(recent.entries, entries):
                    recent.entries = entries  # The next list will probably have these very objects.
                    return recent.headers
        headers = HeaderList(tuple([(entry.name, entry.value) for entry in entries]), too_large)
        if may_cache:
            if len(self._lists) >= _CACHED_LISTS_MAX:
                self._lists.clear()
            self._lists.append(_RecentList(entries, headers))
        return headers

    def _entry(self, index: int) -> TableEntry:
        """Returns the header at `index` of the static or the dynamic table. Raises: `HpackError` if there is none."""
        if 0 < index <= _STATIC_COUNT:
            return _STATIC_ENTRIES[index - 1]
        entries = self._table.entries
        if _STATIC_COUNT < index <= _STATIC_COUNT + len(entries):
            return entries[len(entries) + _STATIC_COUNT - index]
        raise HpackError(f"index {index} of a table with {_STATIC_COUNT + len(entries)} entries")


class HpackEncoder:
    """Encodes the header lists that one connection sends as HPACK blocks."""

    def __init__(self) -> None:
        self._table = DynamicTable()
        self._resized_to: list[int] = []
        """The table sizes to announce at the start of the next block: the smallest since the previous block, and the
        current one (RFC 7541 §4.2).
        """
        self.table_version = 0
        """A counter that grows whenever the dynamic table changes. A block that was encoded under another version must
        not be sent again.
        """

    def resize(self, table_bytes_max: int) -> None:
        """Applies the peer's SETTINGS_HEADER_TABLE_SIZE. The table never grows beyond the default size."""
        size = min(table_bytes_max, TABLE_BYTES_DEFAULT)
        if size == self._table.bytes_max and not self._resized_to:
            return
        self._resized_to = [min([size, *self._resized_to]), size]
        self._table.resize(size)
        self.table_version += 1

    def encode(self, fields: Fields) -> bytes:
        """Returns `fields` as one header block, and updates the dynamic table."""
        parts: list[bytes] = []
        if self._resized_to:
            parts += [_encode_integer(size, 5, 0x20) for size in dict.fromkeys(self._resized_to)]
            self._resized_to = []
            self.table_version += 1  # this block must not be sent a second time
        for field in fields:
            self._encode_field(field, parts)
        return b"".join(parts)

    def _encode_field(self, field: Field, parts: list[bytes]) -> None:
        """Appends one encoded header to `parts`, and indexes it unless it is secret, large or unlikely to repeat."""
        name, value = field
        index = STATIC_INDEX.get(field, 0) or self._table.index_of(name, value)
        if index:
            parts.append(_encode_integer(index, 7, 0x80))
            return
        size = len(name) + len(value) + ENTRY_OVERHEAD_BYTES
        name_index = STATIC_NAME_INDEX.get(name, 0)
        if name in NEVER_INDEXED:
            parts.append(_encode_integer(name_index, 4, 0x10))
        elif name in _NOT_INDEXED or size > self._table.bytes_max // 4:
            parts.append(_encode_integer(name_index, 4, 0x00))
        else:
            parts.append(_encode_integer(name_index, 6, 0x40))
            self._table.add(TableEntry(name, value))
            self.table_version += 1
        if not name_index:
            parts.append(_encode_string(name))
        if name in NEVER_INDEXED:
            # Huffman coding would take both ends longer than it takes to send the few bytes that it saves.
            parts.append(_encode_integer(len(value), 7, 0x00) + value)
        else:
            parts.append(_encode_string(value))


def _have_same_headers(first: list[TableEntry], second: list[TableEntry]) -> bool:
    """Returns whether two lists have the same names and values in the same order."""
    if len(first) != len(second):
        return False
    for at in range(len(first)):
        one, other = first[at], second[at]
        if one is not other and (one.value != other.value or one.name != other.name):
            return False
    return True


def _decode_timeout(block: bytes, position: int) -> tuple[TableEntry, int]:
    """Decodes the HPACK string at `position` as the value of `grpc-timeout`. Returns the header and the position after
    it.

    A well-formed timeout goes into the header's `timeout_ns`, and `TIMEOUT_PLACEHOLDER` becomes its value. A malformed
    one stays as it is. Raises: `HpackError`.
    """
    timeout_ns, length, end = NO_TIMEOUT, 0, position
    if position < len(block) and block[position] & 0x80:
        end = position + 1 + (block[position] & 0x7F)
        if end <= len(block):
            timeout_ns, length = parse_coded_timeout(block, position + 1, end)
    if timeout_ns == NO_TIMEOUT:
        value, end = _decode_string(block, position)
        timeout_ns, length = parse_timeout_ns(value), len(value)
        if timeout_ns == NO_TIMEOUT:
            return TableEntry(TIMEOUT_FIELD, value), end
    entry = TableEntry(TIMEOUT_FIELD, TIMEOUT_PLACEHOLDER)
    # The table must evict as the peer's does, so the entry has the size of the real value.
    entry.size += length - len(TIMEOUT_PLACEHOLDER)
    entry.timeout_ns = timeout_ns
    return entry, end


def _decode_integer(block: bytes, position: int, prefix_bits: int) -> tuple[int, int]:
    """Returns the integer at `position` (RFC 7541 §5.1) and the position after it. Raises: `HpackError`."""
    full = (1 << prefix_bits) - 1
    try:
        value = block[position] & full
        position += 1
        if value < full:
            return value, position
        for count in range(_INTEGER_BYTES_MAX):
            byte = block[position]
            position += 1
            value += (byte & 0x7F) << 7 * count
            if byte < 0x80:
                return value, position
    except IndexError:
        raise HpackError("a header block ends inside of an integer") from None
    raise HpackError("an integer is too long")


def _decode_string(block: bytes, position: int) -> tuple[bytes, int]:
    """Returns the string at `position` (RFC 7541 §5.2) and the position after it. Raises: `HpackError`."""
    if position >= len(block):
        raise HpackError("a header block ends where a string should begin")
    is_huffman = block[position] & 0x80
    length, position = _decode_integer(block, position, 7)
    end = position + length
    if end > len(block):
        raise HpackError(f"a string of {length} bytes in a block that has {len(block) - position} left")
    data = block[position:end]
    return (huffman.decode(data) if is_huffman else data), end


def _encode_integer(value: int, prefix_bits: int, pattern: int) -> bytes:
    """Encodes an integer (RFC 7541 §5.1). `pattern` holds the bits of the first byte above the prefix."""
    full = (1 << prefix_bits) - 1
    if value < full:
        return bytes((pattern | value,))
    out = bytearray((pattern | full,))
    value -= full
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _encode_string(data: bytes) -> bytes:
    """Encodes an HPACK string literal (RFC 7541 §5.2): its length and its bytes, Huffman-coded if that is shorter."""
    short = huffman.encode(data)
    if len(short) < len(data):
        return _encode_integer(len(short), 7, 0x80) + short
    return _encode_integer(len(data), 7, 0x00) + data
