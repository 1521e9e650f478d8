"""Limits on the memory and work of Redis commands, which apply to every command without code of its own.

- `CostMeter` counts what the commands of a call read, write and return. Commands reach keys only through a `SlotView`,
  and only the meter encodes their replies, so they cannot avoid it. It also makes long commands `pause`.
- `RedisReplyLimit` limits a reply that is assembled from several slots or commands.

The limits of a call count keys and bytes, never time. So every leader refuses the same calls, and a refusal is final.
"""

from io import BytesIO
from typing import Final

from raftcache.config.settings import VALUE_BYTES_CEILING, LimitsSection
from raftcache.errors import BatchTooLarge, MemoryShort, OutcomeUnknown
from raftcache.flow_control.reservations import Reservation
from raftcache.redis.protocol.parser import arguments_memory
from raftcache.redis.protocol.replies import EncodedReply, encode, encoded_bytes, refusal
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.pausing import AT_ONCE_MAX, pause

WORK_UNIT_BYTES: Final = 8 << 10
"""The bytes of values whose processing counts as 1 in `limits.redis_call_work_max`, and takes about 10 us."""
PAUSE_BYTES: Final = 32 * WORK_UNIT_BYTES
"""The work between two pauses of a command: about 0.3 ms."""
ELEMENT_WORK_BYTES: Final = 512
"""The work of handling one element in memory, such as sorting or encoding it, in bytes of values."""
KEY_BYTES: Final = 256
"""The memory that a call takes for each key that it reads or writes, beyond the key's bytes and its value."""
KEPT_ITEM_BYTES: Final = 96
"""The memory that an item of a decoded page takes beyond its bytes: two `bytes` objects, and their places in lists."""
SHORT_REPLY_BYTES_MAX: Final = 256
"""A reply of up to this size is never replaced by a "too large" error, because the error would be no shorter."""


class CostMeter:
    """Counts and limits the bytes that one leader call reads, writes and returns. Its memory is counted in
    `ExecutionEnv.in_flight` until `close` is called.

    The methods that count raise `BatchTooLarge` if the call exceeds a limit. They raise `MemoryShort` if its
    `reservation` cannot grow now.
    """

    def __init__(self, env: ExecutionEnv, user: int, request_bytes: int) -> None:
        self.limits: LimitsSection = env.limits
        self.request_bytes = request_bytes
        """The memory of the call before any command has run."""
        self.first_script_ns = 0
        """The monotonic time at which the call's first script began, or 0."""
        self._read_bytes = 0
        self._written_bytes = 0
        self._reply_bytes = 0
        self._work_bytes = 0
        self._unpaused_bytes = 0
        self.changed_pages = 0
        """The number of pages of collections that the commands have changed."""
        self.held_bytes = request_bytes
        """The memory that the call holds."""
        share, bytes_max = env.in_flight.share_of(user), env.limits.in_flight_bytes_max
        self.reservation: Reservation = Reservation(env.call_pool, share, bytes_max)

    def begin_command(self) -> None:
        """Counts a command. The work of earlier ones does not make it pause, because its caller may pause between them."""
        self._unpaused_bytes = 0
        self.count_scan(WORK_UNIT_BYTES)

    def count_read(self, size: int) -> None:
        """Counts `size` bytes that were read from the shard. Call it before keeping them."""
        self._read_bytes += size
        check_call_bytes("reads", self._read_bytes, self.limits.redis_call_bytes_max)
        self._reserve_memory()

    def count_write(self, size: int, *, replaced: int) -> None:
        """Counts a write of `size` bytes. `replaced` is the size of this call's earlier write that it overwrites."""
        self._written_bytes += size - replaced
        check_call_bytes("changes", self._written_bytes, self.limits.redis_call_bytes_max)
        self._reserve_memory()
        self.count_scan(size)

    def count_scan(self, size: int) -> None:
        """Counts work that takes as long as processing `size` bytes of a value, such as counting their bits."""
        self._work_bytes += size
        work_max = self.limits.redis_call_work_max
        if self._work_bytes > work_max * WORK_UNIT_BYTES:
            what = f"the command, transaction or script does more than {work_max} units of work"
            raise BatchTooLarge.beyond("limits.redis_call_work_max", what, limit=work_max, actual=work_max + 1)
        self.pace(size)

    def pace(self, size: int) -> None:
        """Pauses after every `PAUSE_BYTES` of work. Unlike `count_scan`, it counts against no limit."""
        self._unpaused_bytes += size
        if self._unpaused_bytes >= PAUSE_BYTES:
            self._unpaused_bytes = 0
            pause()

    def is_small_with(self, size: int) -> bool:
        """Returns whether the call has read so little that it may as well keep `size` bytes more."""
        return self._read_bytes + size <= self.limits.step_bytes

    def read_bytes_left(self) -> int:
        """Returns how many more bytes `count_read` accepts."""
        return self.limits.redis_call_bytes_max - self._read_bytes

    def release_read(self, size: int) -> None:
        """Stops counting `size` bytes that `count_read` has counted, because they are no longer kept."""
        self._read_bytes -= size

    def count_page_read(self, size: int) -> None:
        """Counts the work of reading a page of `size` bytes, which is not kept."""
        self.count_scan(max(WORK_UNIT_BYTES, size))

    def count_kept_page(self, size: int, items: int) -> None:
        """Counts a page that stays in memory in both stored and decoded form. It has `size` bytes and `items` items."""
        self.count_read(2 * size + KEPT_ITEM_BYTES * items)

    def encode_array(self, replies: list[object], protocol: int) -> EncodedReply:
        """Encodes a long array, with pauses. The result must still pass through `encode`."""
        data = BytesIO()
        data.write(b"*%d\r\n" % len(replies))
        for at in range(0, len(replies), AT_ONCE_MAX):
            part = replies[at : at + AT_ONCE_MAX]
            check_reply_bytes(data.tell() + encoded_bytes(part), self.limits.batch_reply_bytes_max)
            data.writelines([encode(each, protocol) for each in part])
            pause()
        return EncodedReply(data.getvalue())

    def encode(self, reply: object, protocol: int, *, kept: bool) -> bytes:
        """Checks the size of a reply against the limits, and only then encodes it. `kept` is False if the reply goes to
        a script instead of the client. Such a reply does not count as memory in flight.
        """
        size = encoded_bytes(reply)
        check_reply_bytes(size + (self._reply_bytes if kept else 0), self.limits.batch_reply_bytes_max)
        self.count_scan(size)
        if kept:
            self._reply_bytes += size
            self._reserve_memory()
        return encode(reply, protocol)

    def restart(self) -> None:
        """Resets the counts because the commands will run again."""
        self._read_bytes = self._written_bytes = self._reply_bytes = self._work_bytes = self.changed_pages = 0
        self.first_script_ns = 0
        self.held_bytes = self.request_bytes

    def close(self) -> None:
        """Stops counting the call's memory as in flight."""
        self.reservation.release()

    def _reserve_memory(self) -> None:
        """Reserves the memory that the call now holds. Raises: `MemoryShort`."""
        self.held_bytes = self.request_bytes + self._read_bytes + self._written_bytes + self._reply_bytes
        if not self.reservation.try_grow(self.held_bytes):
            raise MemoryShort("other calls hold the memory for requests at the replica")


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
        what = f"the reply has {size} bytes or more"
        raise BatchTooLarge.beyond("limits.batch_reply_bytes_max", what, limit=bytes_max, actual=size)


def check_call_bytes(verb: str, size: int, bytes_max: int) -> None:
    """Raises `BatchTooLarge` if `size` exceeds `bytes_max`, the value of `limits.redis_call_bytes_max`."""
    if size > bytes_max:
        what = f"the command, transaction or script {verb} {size} bytes or more"
        raise BatchTooLarge.beyond("limits.redis_call_bytes_max", what, limit=bytes_max, actual=size)


def check_string_read(size: int) -> None:
    """Raises `InvalidRequest` if a command needs more bytes of a bitmap in one piece than any value may have."""
    if size > VALUE_BYTES_CEILING:
        raise refusal(
            f"ERR the command needs {size} bytes of a string in one piece: "
            f"read it in parts of up to {VALUE_BYTES_CEILING >> 20} MiB with GETRANGE"
        )


def command_memory(arguments: list[bytes]) -> int:
    """Estimates the bytes of memory that one command with these arguments holds."""
    return 64 + arguments_memory(arguments)


def commands_memory(commands: list[list[bytes]]) -> int:
    size = 0
    for arguments in commands:
        size += command_memory(arguments)
    return size
