"""Estimates on the client's node whether commands will fit the limits of their slots, so that a command or transaction
over several slots is refused before any slot is written.
"""

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.execution.command_table import CommandCall
from raftcache.gateway.redis.execution.leader_codec import CALL_HEAD_BYTES, encoded_command_bytes
from raftcache.gateway.redis.execution.limits import check_call_size, command_memory
from raftcache.gateway.redis.execution.pacing import AT_ONCE_MAX, Steps
from raftcache.ids import Slot
from raftcache.statemachine.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES


class SlotSizes:
    """Estimates, for each slot, how many bytes of `limits.transaction_bytes_max` a list of commands will use.

    The estimate covers the request to the leader and the resulting log entry, and errs on the high side. It is made
    from the arguments, so it leaves out stored values that the commands return or extend.
    """

    def __init__(self) -> None:
        self._bytes: dict[Slot, int] = {}
        self._keyless_bytes = CALL_HEAD_BYTES
        """The bytes that count for every slot: the fixed overhead, and keyless scripts, which may run in any slot."""
        self._key_bytes: dict[bytes, int] = {}
        """The estimated bytes that each key adds to the log entry. A key counts once, however many commands use it."""
        self._keys: dict[Slot, int] = {}
        """The number of distinct keys in each slot."""
        self._arguments: dict[Slot, int] = {}
        self._keyless_arguments = 0

    def add(self, call: CommandCall) -> Steps:
        """Adds the keys and arguments of one command to the estimates of their slots. It yields after each key."""
        command, arguments = call.command, call.arguments
        if not call.keys:
            self._keyless_bytes += encoded_command_bytes(arguments)
            self._keyless_arguments += len(arguments)
        overhead, step = CONDITION_OVERHEAD_BYTES + command.writes * REQUEST_OVERHEAD_BYTES, command.key_positions[2]
        for position, key in enumerate(call.keys):
            slot = call.slot_of(key)
            if key not in self._key_bytes:
                self._keys[slot] = self._keys.get(slot, 0) + 1
            size = max(0, overhead + len(key) - self._key_bytes.get(key, 0))
            if size:
                self._key_bytes[key] = overhead + len(key)
            if command.multi_slot is not None or position == 0:
                piece = arguments
                if command.multi_slot is not None:
                    piece = [
                        command.multi_slot.per_key_command,
                        *arguments[1 + position * step : 1 + (position + 1) * step],
                    ]
                size += encoded_command_bytes(piece)
                self._arguments[slot] = self._arguments.get(slot, 0) + len(piece)
            self._bytes[slot] = self._bytes.get(slot, 0) + size
            yield
        return None

    def slots(self) -> set[Slot]:
        """Returns the slots in which the commands have keys."""
        return set(self._bytes)

    def check(self, limits: LimitsSection) -> None:
        """Raises `BatchTooLarge` if the commands of any slot may exceed the limit on bytes, keys or arguments."""
        size, bytes_max = self._keyless_bytes + max(self._bytes.values(), default=0), limits.transaction_bytes_max
        if size > bytes_max:
            raise BatchTooLarge(
                f"the commands on one slot take about {size} bytes; limits.transaction_bytes_max allows {bytes_max}"
            )
        arguments = self._keyless_arguments + max(self._arguments.values(), default=0)
        check_call_size(keys=max(self._keys.values(), default=0), arguments=arguments)


def check_multi_slot_write(call: CommandCall, limits: LimitsSection) -> Steps:
    """Raises `BatchTooLarge` if one slot's part of a write to several slots, such as an MSET, is too large."""
    if call.pinned:
        return None
    overhead = REQUEST_OVERHEAD_BYTES * (len(call.keys) + 2)
    if len(call.keys) > AT_ONCE_MAX or 2 * command_memory(call.arguments) + overhead > limits.transaction_bytes_max:
        sizes = SlotSizes()
        yield from sizes.add(call)
        if len(sizes.slots()) > 1:
            sizes.check(limits)
    return None
