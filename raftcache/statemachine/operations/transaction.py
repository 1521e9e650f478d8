"""`Transaction`: compare, then run one of two lists of operations, atomically."""

from collections.abc import Sequence
from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge, CrossSlot, InvalidRequest
from raftcache.formats.feature_level import BASE
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, SYSTEM_NAMESPACE
from raftcache.statemachine.model.limits import (
    TRANSACTION_REPLY_BYTES_CEILING,
    check_namespace,
    describe_key,
    limit_metadata,
)
from raftcache.statemachine.model.requester import Requester
from raftcache.statemachine.model.results import KeyResult, TransactionResult, value_bytes
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in
from raftcache.statemachine.operations.conditions import Conditions, all_hold, conditions_bytes, guard_accesses
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, KeyOperation, Operation
from raftcache.statemachine.tables.write_set import WriteSet


@dataclass(slots=True)
class Transaction(Operation):
    """An operation that runs `then` if all `conditions` hold, and `otherwise` if not, atomically and at one revision.

    All keys must lie in one slot. The operations of a branch have no conditions of their own, and write different keys.
    """

    conditions: Conditions = ()
    then: tuple[KeyOperation, ...] = ()
    otherwise: tuple[KeyOperation, ...] = ()
    namespace: U32 = DEFAULT_NAMESPACE

    def may_change(self) -> bool:
        return any(operation.writes() for operation in self.then + self.otherwise)

    def feature_level(self) -> int:
        return max([operation.feature_level() for operation in self.then + self.otherwise], default=BASE)

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        items_max = limits.transaction_operations_max
        for name, count in (
            ("conditions", len(self.conditions)),
            ("then", len(self.then)),
            ("otherwise", len(self.otherwise)),
        ):
            if count > items_max:
                raise BatchTooLarge(
                    f"`{name}` of the transaction has {count} items; the server allows "
                    f"{items_max}: split the transaction",
                    metadata=limit_metadata("transaction_operations_max", items_max, count),
                )
        key_by_slot: dict[Slot, bytes] = {}
        """An example key for each slot that the transaction touches, to be named in a `CrossSlot` error."""
        size = 0
        for condition in self.conditions:
            condition.check(limits)
            key_by_slot.setdefault(slot_in(self.namespace, condition.key), condition.key)
            size += len(condition.key) + len(condition.value)
        for branch in (self.then, self.otherwise):
            size += self._check_branch(branch, key_by_slot, limits, internal=internal)
        if size > limits.transaction_bytes_max:
            raise BatchTooLarge(
                f"the transaction's keys and values have {size} bytes; limits.transaction_bytes_max allows "
                f"{limits.transaction_bytes_max}: split the transaction",
                metadata=limit_metadata("transaction_bytes_max", limits.transaction_bytes_max, size),
            )
        if not key_by_slot:
            raise InvalidRequest("the transaction names no key: give it a condition or an operation")
        check_namespace(self.namespace, internal=internal)
        if self.namespace == SYSTEM_NAMESPACE:
            return SHARD_WIDE
        if len(key_by_slot) > 1:
            raise _cross_slot(*list(key_by_slot.items())[:2])
        return next(iter(key_by_slot))

    def _check_branch(
        self, branch: Sequence[KeyOperation], key_by_slot: dict[Slot, bytes], limits: LimitsSection, *, internal: bool
    ) -> int:
        """Validates a branch, adds a key of each slot to `key_by_slot`, and returns the bytes of keys and values."""
        size = 0
        written: dict[bytes, None] = {}
        for operation in branch:
            key = operation.key
            if operation.namespace != self.namespace:
                raise InvalidRequest(
                    f"the operation on {describe_key(key)} is in namespace {operation.namespace}, its transaction in "
                    f"{self.namespace}"
                )
            key_by_slot.setdefault(operation.check(limits, internal=internal), key)
            if operation.has_conditions():
                raise InvalidRequest(
                    f"the operation on {describe_key(key)} inside a transaction has conditions of its own, or bounds: move them to the "
                    f"transaction's conditions"
                )
            # Without conditions an operation is its keys and values.
            size += operation.request_bytes() - REQUEST_OVERHEAD_BYTES
            if operation.writes():
                # As in etcd: with two writes of one key, one revision could not tell which of them it means.
                if key in written:
                    raise InvalidRequest(
                        f"the key {describe_key(key)} is written twice in one branch of the transaction: keep the last write only"
                    )
                written[key] = None
        return size

    def step_records(self) -> int:
        return len(self.conditions) + len(self.then) + len(self.otherwise)

    def accesses(self) -> Sequence[KeyAccess]:
        """Returns the accesses of the conditions, of both branches, and to the lock of a fencing token, if any."""
        accesses = [
            KeyAccess(each.key, each.key + b"\0", reads=True, writes=False, namespace=self.namespace)
            for each in self.conditions
        ]
        for operation in self.then + self.otherwise:
            accesses += operation.accesses()
        return accesses + guard_accesses(self.conditions, self.namespace)

    def needs_requester(self) -> bool:
        return any(operation.needs_requester() for operation in self.then + self.otherwise)

    def set_requester(self, requester: Requester) -> None:
        for operation in self.then + self.otherwise:
            if operation.needs_requester():
                operation.set_requester(requester)

    def request_bytes(self) -> int:
        size = REQUEST_OVERHEAD_BYTES + conditions_bytes(self.conditions)
        for operation in self.then + self.otherwise:
            size += operation.request_bytes()
        return size

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        branches = (self.then, self.otherwise)
        size = max(sum([operation.reply_bytes_max(value_bytes_max) for operation in branch]) for branch in branches)
        return min(size, TRANSACTION_REPLY_BYTES_CEILING)

    def evaluate(self, state: WriteSet) -> TransactionResult:
        """Tests the conditions and runs the chosen branch. Raises: `InvalidRequest`; then nothing takes effect."""
        succeeded = all_hold(self.conditions, state)
        results: list[KeyResult] = []
        reply_bytes = 0
        for operation in self.then if succeeded else self.otherwise:
            result = operation.evaluate(state)
            reply_bytes += value_bytes(result)
            if reply_bytes > TRANSACTION_REPLY_BYTES_CEILING:
                raise BatchTooLarge(
                    f"the transaction's results exceed {TRANSACTION_REPLY_BYTES_CEILING} bytes: read less data in one "
                    "transaction"
                )
            results.append(result)
        # All of it happens at one revision, and only now is it known whether that is a new one.
        for result in results:
            result.revision = state.revision_after
        return TransactionResult(state.revision_after, succeeded, results)


def _cross_slot(one: tuple[Slot, bytes], other: tuple[Slot, bytes]) -> CrossSlot:
    """Returns the error for a transaction whose keys lie in different slots, given two of them as `(slot, key)`."""
    (slot, key), (other_slot, other_key) = one, other
    return CrossSlot(
        f"the transaction's keys {describe_key(key)} (slot {slot}) and {describe_key(other_key)} (slot {other_slot}) "
        "are in different slots, but a transaction is limited to one slot: give its keys the same hash tag (a common "
        "part in braces), such as {user1}name and {user1}mail",
        metadata={"slot": str(slot), "other_slot": str(other_slot)},
    )
