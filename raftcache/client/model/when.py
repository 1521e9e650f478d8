"""Functions that build the conditions of a transaction, for `Client.txn`.

    from raftcache import when

    rc.txn([when.version("{cart}.v") == 3, when.absent("{cart}.lock")], then=[...])

`exists` and `absent` return a complete condition. `value`, `version`, `revision` and `create_revision` return a
placeholder, which becomes a condition when you compare it using `==`, `!=`, `<` or `>`, as in `when.version(key) == 3`.

If a key does not exist, its `version`, `revision` and `create_revision` are 0, and every condition on its `value` is
false.
"""

from dataclasses import dataclass

from raftcache.client.model.arguments import UINT64_MAX, check_integer
from raftcache.client.model.keys import encode_key, encode_value
from raftcache.v1 import types_pb2

__all__ = ["absent", "create_revision", "exists", "revision", "value", "version"]


@dataclass(frozen=True, slots=True)
class Condition:
    """A condition on one key, which a transaction checks. Create conditions with the functions in `raftcache.when`."""

    key: bytes
    target: str
    """The property of the key that is compared: `exists`, `version`, `mod_revision`, `create_revision` or `value`."""
    comparison: str
    """The comparison operator: `==`, `!=`, `>` or `<`."""
    operand: bool | int | bytes


_COMPARISONS = {
    "==": types_pb2.COMPARISON_EQUAL,
    "!=": types_pb2.COMPARISON_NOT_EQUAL,
    ">": types_pb2.COMPARISON_GREATER,
    "<": types_pb2.COMPARISON_LESS,
}


def fill_condition(message: types_pb2.Condition, condition: Condition) -> None:
    """Copies a condition into its protobuf message."""
    message.key = condition.key
    message.comparison = _COMPARISONS[condition.comparison]
    setattr(message, condition.target, condition.operand)


class _NumberOperand:
    """Stands for the version or a revision of a key. Comparing it with a number gives a transaction's `Condition`."""

    __slots__ = ("_key", "_target")
    # `==` returns a `Condition`, so an instance must not become a dict key by accident.
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: bytes, target: str) -> None:
        self._key = key
        self._target = target

    def __eq__(self, number: int) -> Condition:  # type: ignore[override]
        return Condition(self._key, self._target, "==", check_integer(self._target, number, hi=UINT64_MAX))

    def __ne__(self, number: int) -> Condition:  # type: ignore[override]
        return Condition(self._key, self._target, "!=", check_integer(self._target, number, hi=UINT64_MAX))

    def __gt__(self, number: int) -> Condition:
        return Condition(self._key, self._target, ">", check_integer(self._target, number, hi=UINT64_MAX))

    def __lt__(self, number: int) -> Condition:
        return Condition(self._key, self._target, "<", check_integer(self._target, number, hi=UINT64_MAX))


class _ValueOperand:
    """Stands for the value of a key. Comparing it with bytes gives a transaction's `Condition`."""

    __slots__ = ("_key",)
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: bytes) -> None:
        self._key = key

    def __eq__(self, value: bytes) -> Condition:  # type: ignore[override]
        return Condition(self._key, "value", "==", encode_value(value))

    def __ne__(self, value: bytes) -> Condition:  # type: ignore[override]
        return Condition(self._key, "value", "!=", encode_value(value))

    def __gt__(self, value: bytes) -> Condition:
        return Condition(self._key, "value", ">", encode_value(value))

    def __lt__(self, value: bytes) -> Condition:
        return Condition(self._key, "value", "<", encode_value(value))


def exists(key: str | bytes) -> Condition:
    """Returns a transaction condition that holds if the key exists."""
    return Condition(encode_key(key), "exists", "==", True)


def absent(key: str | bytes) -> Condition:
    """Returns a transaction condition that holds if the key does not exist."""
    return Condition(encode_key(key), "exists", "==", False)


def version(key: str | bytes) -> _NumberOperand:
    """Builds a transaction condition on a key's version, as in `when.version(key) == 3`.

    The version is the number of times that the key has been written since it was created, or 0 if the key does not
    exist. You can compare it using `==`, `!=`, `<` or `>`.
    """
    return _NumberOperand(encode_key(key), "version")


def revision(key: str | bytes) -> _NumberOperand:
    """Builds a transaction condition on the revision of a key's last write, as in
    `when.revision(key) == entry.revision`.

    Use it to check that a key has not changed since you read it. The revision is 0 if the key does not exist. You can
    compare it using `==`, `!=`, `<` or `>`.
    """
    return _NumberOperand(encode_key(key), "mod_revision")


def create_revision(key: str | bytes) -> _NumberOperand:
    """Builds a transaction condition on the revision at which a key was created, as in
    `when.create_revision(key) == entry.create_revision`.

    The revision is 0 if the key does not exist. You can compare it using `==`, `!=`, `<` or `>`.
    """
    return _NumberOperand(encode_key(key), "create_revision")


def value(key: str | bytes) -> _ValueOperand:
    """Builds a transaction condition on a key's value, as in `when.value(key) == b"1"`.

    You can compare the value with bytes using `==`, `!=`, `<` or `>`. Values are compared byte by byte, so `b"10"` is
    less than `b"9"`. If the key does not exist or holds a Redis collection, the condition is false for every operator.
    """
    return _ValueOperand(encode_key(key))
