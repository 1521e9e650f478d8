"""What clients saw, one operation a line: the only thing that the checkers judge by.

Rules of the file: plain JSON lines, one object for each operation, in any order. The schema is given below, so that
another checker can judge the same file. All times come from one monotonic clock of one
machine: an operation starts before its first byte is sent and ends after its last byte has come in.

- `ok`: the answer came; `result` says what it was. A refused condition (a CAS that did not swap) is an answer, too.
- `fail`: it certainly had no effect and never will. It says nothing about the state.
- `info`: nobody knows. It may have taken effect at any time after its start, also after `end_ns`, or never.

Caveat: `fail` is a claim of the client library. A checker believes it, and so a failed write that is read is a violation.

The fields
----------
- `client` (integer): a client, which runs one operation at a time. Its number is never reused after an `info`.
- `key` (string): the object of the operation, such as a key or a bank. Each object is checked separately.
- `op` (string): the operation, from the next table.
- `argument` (JSON): the input of the operation.
- `result` (JSON): the response. It is meaningful only if the status is `ok`.
- `start_ns` (integer): the time just before the request was sent, in nanoseconds on a single monotonic clock.
- `end_ns` (integer or null): the time just after the response arrived. For an `info`, it is null or the time when the
  client gave up.
- `status` (string): `ok` if the operation completed, `fail` if it definitely had no effect and never will, or `info` if
  the outcome is unknown.
- `index` (integer or null): the log index in the reply: the position of a write, or the index that a read waited for.
- `revision` (integer or null): the shard revision in the reply. Each change has a unique revision.
- `node` (string): the node that received the request.
- `extra` (object): additional information. The checkers use only the fields in the last table.

Give each write a unique value. Most checks then take linear time, and can ignore unknown writes that no client
observed.

The operations
--------------
- `read`. Argument: null. Result: the value, or null if the key is absent. A set is a list, a counter is a number, and a
  bank is an object with all balances at one moment.
- `stale_read`. Argument: null. Result: as for `read`, but possibly stale.
- `write`. Argument: the new value, or null to delete. A bank is written once, with its initial accounts. Result: null.
- `cas`. Argument: `[expected, new]`, where null means absent. Result: `{"swapped": true}`, or `{"swapped": false}` with
  the current `value` as an optional field.
- `increment`. Argument: a nonzero amount. Result: the new number, or null.
- `append`. Argument: a unique element. Result: the resulting list, or null.
- `list`. Argument: null. Result: the list, or `[]` if the key is absent.
- `write_cached`. Argument: a unique value, which may be evicted. Result: whether the write created the key.
- `usage`. Argument: null. The key is a namespace. Result: `keys`, `keys_max` and `evictions`.
- `write_ttl`. Argument: `ttl_ms` and `sliding`. The key is written only once. Result: null.
- `add`. Argument: a unique element. Result: null.
- `write_pair`. Argument: a unique value for both halves of the object. Result: null.
- `watch`. Argument: for each object, the revision after which to resume, or null to start now. Result: the responses,
  each with a `position` (in the format of the argument), `at_ns` and `events` (object, half, revision, value).
- `push`. Argument: `side` and unique `elements`. Result: null.
- `move`. Argument: pairs of source and target lists. Result: for each pair, the moved element or null.
- `push_move`. Argument: an `element` to push to the left of `waiting`, and the `target` of a move from that list.
  Result: the moved element, or null.
- `ack`. Argument: elements of a consumer group. Result: for each element, 1 if it was pending and 0 otherwise.
- `reread`. Argument: null. Result: some pending elements of a consumer group.
- `lag`. Argument: null. Result: for each consumer group, the number of undelivered entries.
- `idle`. Argument: null. The operation waits for keys that stay empty. Result: none.
- `pop`. Argument: null. Result: the element, or null.
- `snapshot`. Argument: null. Result: all lists of the queue at one moment, by name.
- `hset`. Argument: a `group` of fields and their common `value` (null to delete), and `expires` if the hash gets a TTL.
  Result: null.
- `hincrby`. Argument: a `group` of fields, and the amount `by`. Result: as for `hget`.
- `hget`. Argument: a group, or null for all groups. Result: the field values of each group.
- `flush`, `drop`, `convert`. Argument: null. The key is a namespace. Result: null.
- `backup`. Argument: null. The key is a namespace, and the times are those of the backup. Result: the restored values,
  by key.
- `allow`, `disallow`. Argument: the user who gains or loses read permission. The key is a namespace. Result: for
  `disallow`, the nodes that have not confirmed it.
- `guest_read`. Argument: such a user, or "" for no credentials. The key is a namespace. Result: the value of a key in
  the namespace.
- `txn`. Argument: `{"from": account, "to": account, "amount": number}`, and optionally the `"expected"` balances as a
  condition. Result: true, or false if the balance was insufficient.

The fields of `extra`
---------------------
- `session`, `seq`: attempts with the same pair are retries of one operation, which may take effect only once.
- `shard`: the shard that responded. If present, the real-time order is checked across all keys of the shard.
- `incarnation`: the number of the node's process that served a `stale_read`, if known. Stale reads must be monotonic
  within one process.
- `reason`: why the status is not `ok`. A `pop` may lose its element only with `own node died` or `connection lost`.
- `cache`: `hit` or `miss`, for a read by a caching client. Such a read has no index or revision, and its `node` is the
  name of the client.
- `recalls`: the number of keys recalled from that client's cache since its previous read.
- `blocks`: the `move` or `pop` has a timeout, so a null result does not prove that the list was empty.
- `died`: the nodes whose processes exited during the operation.
- `unexpected`: a reply that a correct server never sends.
- `served_by`: the node that served a `stale_read`, if it differs from `node`.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal, TypeAlias

Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"
"""What JSON can say. Read-only types, so that a `list[int]` is one, too."""
Status: TypeAlias = Literal["ok", "fail", "info"]

STATUSES: tuple[Status, ...] = ("ok", "fail", "info")


class HistoryError(ValueError):
    """A line of a history file is not a valid operation. The message names the file and the line."""


@dataclass(frozen=True, slots=True)
class Op:
    """One operation of one client."""

    client: int
    """A sequential client: one operation at a time. After an `info` its number is never used again."""
    key: str
    op: str
    """What was asked: `read`, `write`, `cas`, `increment`, `append`, `list`, `add`, `txn`, `stale_read`."""
    argument: Json
    result: Json
    start_ns: int
    end_ns: int | None
    """When the response arrived, or when the client gave up (`info`). None if there is no such time."""
    status: Status
    index: int | None = None
    """The log index that the reply claims: of a write its own, of a read the index that it waited for."""
    node: str = ""
    """The name of the node that received the request."""
    revision: int | None = None
    """The shard's revision that the reply claims. A command that changed something has one of its own."""
    extra: Mapping[str, Json] = field(default_factory=dict)
    """Further facts; those that checkers know are in the schema (`session`, `seq`, `shard`, `incarnation`, ...)."""

    @property
    def log_position(self) -> tuple[int, int] | None:
        """The shard and the log index that the reply claims, or None if it claims no index. These pairs order the
        operations on one key: a split moves the key to a shard with a higher id, whose log begins anew.
        """
        shard = self.extra.get("shard")
        return None if self.index is None else (shard if isinstance(shard, int) else 0, self.index)

    @property
    def ok(self) -> bool:
        return self.status == "ok"

    @property
    def end(self) -> float:
        """The time by which the operation has certainly taken effect, if ever. It is infinite if the outcome is
        unknown.
        """
        return self.end_ns if self.status != "info" and self.end_ns is not None else float("inf")


def encode(op: Op) -> str:
    """Returns an operation as one line of JSON, without a newline."""
    return json.dumps(asdict(op), ensure_ascii=False, separators=(",", ":"))


def decode(line: str) -> Op:
    """Reads what `encode` wrote. Unknown fields are refused: a misspelt one would silently weaken a check.

    Raises: HistoryError, with what is wrong.
    """
    try:
        op = Op(**json.loads(line))
    except (TypeError, ValueError) as error:
        raise HistoryError(str(error)) from error
    flaw = flaw_of(op)
    if flaw:
        raise HistoryError(flaw)
    return op


def flaw_of(op: Op) -> str:
    """Returns why the operation is malformed, or an empty string."""
    if op.status not in STATUSES:
        return f"status {op.status!r} is none of {', '.join(STATUSES)}"
    if type(op.start_ns) is not int or not (op.end_ns is None or type(op.end_ns) is int):
        return "times are whole nanoseconds"
    if op.end_ns is not None and op.end_ns < op.start_ns:
        return f"it ends at {op.end_ns}, before it starts at {op.start_ns}"
    if op.status == "ok" and op.end_ns is None:
        return "an operation that was answered has an end"
    return ""


def write_history(path: Path, ops: Iterable[Op]) -> int:
    """Writes all operations, one a line. Returns how many."""
    count = 0
    with path.open("w", encoding="utf-8") as file:
        for op in ops:
            file.write(encode(op) + "\n")
            count += 1
    return count


def read_history(path: Path) -> list[Op]:
    """All operations, in the order of their starts. Raises: HistoryError, with the line."""
    ops = []
    with path.open(encoding="utf-8") as file:
        for number, line in enumerate(file, start=1):
            if not line.strip():
                continue
            try:
                ops.append(decode(line))
            except HistoryError as error:
                raise HistoryError(f"{path.name}:{number}: {error}") from error
    ops.sort(key=lambda op: op.start_ns)
    return ops
