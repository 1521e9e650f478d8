"""Limits on the memory and work of Redis commands, which apply to every command without code of its own.

- `RedisCommand.checked_keys` limits the arguments that one step handles (`STEP_ARGUMENTS_MAX`).
- `CostMeter` counts the keys and bytes that the commands of a call read, write and return. Commands reach keys only
  through a `SlotView`, and only the meter encodes their replies, so they cannot avoid it.
- `RedisReplyLimit` limits a reply that is assembled from several slots or commands.

The limits of a call count keys and bytes, never time. So every leader refuses the same calls, and a refusal is final.
"""

from itertools import chain
from typing import Final

from raftcache.errors import BatchTooLarge, OutcomeUnknown, Overloaded
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.redis.protocol.replies import encode, encoded_bytes

CALL_KEYS_MAX: Final = 10_000
"""The maximum number of distinct keys that one leader call may read, and that it may change. Every replica applies the
call's commit in one step, which takes up to a tenth of a second.
"""
CALL_PAGES_MAX: Final = 12_000
"""The maximum number of pages of collections that one leader call may change. It is enough to add 5,000 members to a
sorted set of any size, and each replica applies it in about a tenth of a second.
"""

PAGE_READ_COST_BYTES: Final = 7 << 10
"""The bytes charged against `WORK_BYTES_MAX` for reading one page of a collection, on top of the page's length. This
limits a leader call to about 130,000 pages. Reading those takes 2 to 3 seconds, so a larger call is refused before the
default `redis.deadline_ms` expires.
"""

KEPT_ITEM_BYTES: Final = 96
"""The memory that an item of a decoded page takes beyond its bytes: two `bytes` objects, and their places in lists."""

CALL_ARGUMENTS_MAX: Final = 65_536
"""The maximum total number of arguments in one leader call: enough for a SET and an EXPIRE of `CALL_KEYS_MAX` keys. It
is limited because a call is encoded and decoded in one step, at about a microsecond per argument.
"""
WORK_BYTES_MAX: Final = 1 << 30
"""The maximum bytes of all values and replies that the commands of a leader call produce, including those that are
overwritten later. Producing that much takes about half a second, during which the slot's other calls wait.
"""
SHORT_REPLY_BYTES_MAX: Final = 256
"""A reply of up to this size is never replaced by a "too large" error, because the error would be no shorter."""


class CostMeter:
    """Counts and limits the bytes that one leader call reads, writes and returns. Its memory is counted in
    `Gateway.in_flight` until `close` is called.

    `count_read`, `count_write`, `count_kept_page` and `encode` raise `BatchTooLarge` if the call exceeds a per-call
    limit. They raise `Overloaded` if the call is large and other requests already hold half of
    `limits.in_flight_bytes_max`, because the other half is kept for small requests.
    """

    def __init__(self, gateway: Gateway, request_bytes: int) -> None:
        self._gateway = gateway
        self._request_bytes = request_bytes
        self._read_bytes = 0
        self._written_bytes = 0
        self._reply_bytes = 0
        self._work_bytes = 0
        self._decoded_bytes = 0
        """The memory that decoded pages of collections take. It is bounded by the limits on pages and on bytes read."""
        self.changed_pages = 0
        """The number of pages of collections that the commands have changed."""
        self.held_bytes = request_bytes
        """The bytes that this meter has added to `Gateway.in_flight`."""
        gateway.in_flight.bytes += request_bytes

    def count_read(self, size: int) -> None:
        """Counts `size` bytes that were read from the shard. Call it before keeping them."""
        self._read_bytes += size
        check_reply_bytes(self._read_bytes, self._gateway.limits.batch_reply_bytes_max)
        self._reserve_memory()

    def count_write(self, size: int, *, replaced: int) -> None:
        """Counts a write of `size` bytes. `replaced` is the size of this call's earlier write that it overwrites."""
        self._written_bytes += size - replaced
        if self._written_bytes > (bytes_max := self._gateway.limits.transaction_bytes_max):
            raise BatchTooLarge(
                f"the commands on one slot write more than limits.transaction_bytes_max allows, {bytes_max} bytes"
            )
        self._count_work(size)
        self._reserve_memory()

    def count_scan(self, size: int) -> None:
        """Counts work that takes as long as processing `size` bytes of a value, such as counting their bits. Raises:
        `BatchTooLarge` beyond `WORK_BYTES_MAX`.
        """
        self._count_work(size)

    def read_bytes_left(self) -> int:
        """Returns how many more bytes `count_read` accepts."""
        return self._gateway.limits.batch_reply_bytes_max - self._read_bytes

    def release_read(self, size: int) -> None:
        """Stops counting `size` bytes that `count_read` has counted, because they are no longer kept."""
        self._read_bytes -= size

    def count_page_read(self, size: int) -> None:
        """Counts the work of reading a page of `size` bytes, which is not kept. Raises: `BatchTooLarge`."""
        self._count_work(PAGE_READ_COST_BYTES + size)

    def count_kept_page(self, size: int, items: int) -> None:
        """Counts a page that stays in memory in both stored and decoded form. It has `size` bytes and `items` items."""
        self._decoded_bytes += size + KEPT_ITEM_BYTES * items
        self.count_read(size)

    def count_changed_page(self) -> None:
        """Counts a page of a collection that the commands change. Raises: `BatchTooLarge` beyond `CALL_PAGES_MAX`."""
        self.changed_pages += 1
        if self.changed_pages > CALL_PAGES_MAX:
            raise BatchTooLarge(
                f"a command, script or transaction may change at most {CALL_PAGES_MAX} pages of collections: add or remove "
                "fewer elements at a time. Nothing was changed"
            )

    def encode(self, reply: object, protocol: int, *, kept: bool) -> bytes:
        """Checks the size of a reply against the limits, and only then encodes it. `kept` is False if the reply goes to
        a script instead of the client. Such a reply does not count as memory in flight.
        """
        size = encoded_bytes(reply)
        check_reply_bytes(size + (self._reply_bytes if kept else 0), self._gateway.limits.batch_reply_bytes_max)
        self._count_work(size)
        if kept:
            self._reply_bytes += size
            self._reserve_memory()
        return encode(reply, protocol)

    def restart(self) -> None:
        """Resets the counts because the commands will run again."""
        self._read_bytes = self._written_bytes = self._reply_bytes = self._work_bytes = self.changed_pages = 0
        self._decoded_bytes = 0
        self._set_held_bytes(self._request_bytes)

    def close(self) -> None:
        """Stops counting the call's memory as in flight."""
        self._set_held_bytes(0)

    def _count_work(self, size: int) -> None:
        """Counts `size` bytes of work, which bounds the CPU time. Raises: `BatchTooLarge` past `WORK_BYTES_MAX`."""
        self._work_bytes += size
        if self._work_bytes > WORK_BYTES_MAX:
            raise BatchTooLarge(
                f"the commands on one slot process more than {WORK_BYTES_MAX} bytes of values: send fewer at a time, or read a large collection in parts"
            )

    def _reserve_memory(self) -> None:
        """Counts the memory that the call now holds as in flight. Raises: `Overloaded`."""
        gateway, size = self._gateway, self._request_bytes + self._read_bytes + self._written_bytes + self._reply_bytes
        size += self._decoded_bytes
        others_bytes = gateway.in_flight.bytes - self.held_bytes
        if size > gateway.limits.transaction_bytes_max and others_bytes > gateway.limits.in_flight_bytes_max // 2:
            raise Overloaded("other large requests hold half of the memory for requests at the leader")
        self._set_held_bytes(size)

    def _set_held_bytes(self, size: int) -> None:
        self._gateway.in_flight.bytes += size - self.held_bytes
        self.held_bytes = size


class RedisReplyLimit:
    """Limits the total size of a reply that is assembled from many parts to `limits.batch_reply_bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._size = 0

    def fit(self, part: bytes, *, wrote: bool) -> bytes:
        """Counts the encoded `part` against the limit and returns it, or returns an encoded error if it does not fit. A
        short part always fits.

        Set `wrote` if the part's command may have written: the error then reports an unknown outcome.
        """
        if len(part) <= SHORT_REPLY_BYTES_MAX:
            return part
        if self._size + len(part) <= self._bytes_max:
            self._size += len(part)
            return part
        reason = f"the whole reply exceeds limits.batch_reply_bytes_max, {self._bytes_max} bytes"
        return encode(OutcomeUnknown(f"the command ran, but {reason}") if wrote else BatchTooLarge(reason), 2)


def check_reply_bytes(size: int, bytes_max: int) -> None:
    """Raises `BatchTooLarge` if `size` exceeds `bytes_max`, the value of `limits.batch_reply_bytes_max`."""
    if size > bytes_max:
        raise BatchTooLarge(
            f"the command reads or returns {size} bytes or more; limits.batch_reply_bytes_max allows {bytes_max}"
        )


def check_call_size(*, keys: int = 0, arguments: int = 0) -> None:
    """Raises `BatchTooLarge` if a leader call has too many distinct keys or too many arguments."""
    if keys > CALL_KEYS_MAX:
        raise BatchTooLarge(
            f"a command, script or transaction may use at most {CALL_KEYS_MAX} keys of a pinned database, or of one slot of a "
            "sharded one: split it"
        )
    if arguments > CALL_ARGUMENTS_MAX:
        raise BatchTooLarge(
            f"the commands on a pinned database, or on one slot of a sharded one, may have at most {CALL_ARGUMENTS_MAX} "
            "arguments together: split them"
        )


def command_memory(arguments: list[bytes]) -> int:
    """Estimates the bytes of memory that one command with these arguments holds."""
    size = 64
    for argument in arguments:
        size += 48 + len(argument)
    return size


def commands_memory(commands: list[list[bytes]]) -> int:
    """Estimates the bytes of memory that the commands hold. It equals the sum of `command_memory`, but is faster."""
    return 64 * len(commands) + 48 * sum(map(len, commands)) + sum(map(len, chain.from_iterable(commands)))
