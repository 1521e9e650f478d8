"""A shard's state machine with shorthands for leases and locks."""

from typing import Any

from raftcache.statemachine.codec import decode_operation, encode_operation
from raftcache.statemachine.model.result_codec import decode_result, encode_result
from raftcache.statemachine.operations import Condition, ConditionKind, Expire, Failure, Operation
from tests.framework.statemachine.shard import TERM, Shard, slot_for

KEYS = [b"{t}a", b"{t}b", b"{t}c"]


class LeasingShard(Shard):
    """A `Shard` with shorthands for reading and writing, advancing the shard's time, and removing expired keys."""

    def ask(self, operation: Operation) -> Any:
        """Runs a read or a write, and returns its result. Both pass through the encoding that nodes use between
        them.
        """
        operation = decode_operation(encode_operation(operation))
        result = self.one(operation) if operation.writes() else self.machine.read(operation, slot_for(operation))
        return decode_result(encode_result(result))

    def pass_time(self, ms: int) -> None:
        self.run(at_ms=self.machine.clock_ms + ms)

    def sweep(self) -> None:
        """Applies one `Expire` entry for each namespace with expired keys, as the leader would propose it."""
        now_ms, index = self.machine.clock_ms, self.machine.expiries
        for namespace in index.namespaces_due(now_ms):
            self.one(Expire(TERM, index.expired(namespace, now_ms, 64), namespace))


def guard(key: bytes, name: bytes, token: int) -> tuple[Condition]:
    return (Condition(key, ConditionKind.GUARD, number=token, value=name),)


def reason_of(result: object) -> str:
    return result.reason if isinstance(result, Failure) else ""
