"""`Increment`: add to the number at a key."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.struct_format import I64, U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN, check_integer, describe_key
from raftcache.statemachine.model.results import IncrementResult, KeyEntry, OutOfBoundsResult
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations.keys.timed_write import TimedWrite
from raftcache.statemachine.tables.changes import INCREMENTED
from raftcache.statemachine.tables.write_set import WriteSet

INTEGER_DIGITS_MAX = len(str(INTEGER_MIN))


@dataclass(slots=True)
class Increment(TimedWrite):
    """An operation that adds `delta` to the signed 64-bit decimal number at `key`. Overflow is refused.

    An absent key starts from `initial`. The TTL is set only if the key was absent.

    Result: an `IncrementResult`, or an `OutOfBoundsResult` if the sum would pass `minimum` or `maximum` in the
    direction of `delta`.
    """

    key: bytes
    delta: I64 = 1
    initial: I64 = 0
    namespace: U32 = DEFAULT_NAMESPACE
    ttl_ms: int = 0
    ttl_kind: TtlKind = TtlKind.FIXED
    minimum: I64 = INTEGER_MIN
    maximum: I64 = INTEGER_MAX

    def has_conditions(self) -> bool:
        return self.minimum != INTEGER_MIN or self.maximum != INTEGER_MAX

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        slot = self.check_key(limits, internal=internal)
        check_integer("delta", self.delta, lo=INTEGER_MIN)
        check_integer("initial", self.initial, lo=INTEGER_MIN)
        check_integer("minimum", self.minimum, lo=INTEGER_MIN)
        check_integer("maximum", self.maximum, lo=self.minimum)
        return slot

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        """Returns the most bytes of values in the reply. An increment with a minimum or maximum may return the key's
        current number when it is out of bounds. For any other increment this is 0.
        """
        return INTEGER_DIGITS_MAX if self.has_conditions() else 0

    def evaluate(self, state: WriteSet) -> IncrementResult | OutOfBoundsResult:
        """Raises: `InvalidRequest` if the value is no number, or the sum overflows 64 bits."""
        entry = state.get(self.key)
        require_plain(entry)
        number = self.delta + (self.initial if entry is None else number_of(entry))
        if not INTEGER_MIN <= number <= INTEGER_MAX:
            raise InvalidRequest(
                f"adding {self.delta} to {describe_key(self.key)} gives {number}, which does not fit into a signed 64-bit number; "
                f"nothing was changed"
            )
        if (self.delta > 0 and number > self.maximum) or (self.delta < 0 and number < self.minimum):
            return OutOfBoundsResult(state.revision, entry)
        state.put(self.key, b"%d" % number, self.lifetime_if_new(state, entry))
        state.annotate(self.key, INCREMENTED)
        return IncrementResult(state.revision, number)


def number_of(entry: KeyEntry) -> int:
    """Parses a signed 64-bit value without plus sign, leading zero or space. Raises: `InvalidRequest`."""
    value = entry.value
    if len(value) <= INTEGER_DIGITS_MAX:
        try:
            number = int(value)
        except ValueError:
            pass
        else:
            # `int` accepts more than that ("+1", "1_0", " 1"): the number must format to the same bytes.
            if b"%d" % number == value and INTEGER_MIN <= number <= INTEGER_MAX:
                return number
    raise InvalidRequest(
        f"the value of {describe_key(entry.key)} ({len(value)} bytes) is not a 64-bit decimal number; nothing was "
        "changed"
    )
