"""Merges several requests into one: the commands of a pipeline, or the short writes of different connections.

The problem
-----------
A leader call costs much more than a short command such as HSET: an RPC, a `SlotView`, a copy of the path through a
collection's tree, and a cached reply on every replica. The commands of a pipeline share all that (`SlotQueues`), but
most programs have many connections with one command each. These could share a call too. But a call succeeds, fails and
waits as a whole, and no client may suffer from what another one sends.

The design
----------
A *short write* is a single, small command on one key that has Redis' flag `fast` but no fast path, such as HSET or ZADD.
Its client must not use CLIENT TRACKING. The short writes that leave a `WriteQueue` together are *combined* into one call
with one sequence number. They have the same user and database, because their queue does, and the dispatcher has already
checked each of them for its own client. A combined call has these rules:

- Unless it is in doubt, it is never sent again. After any error its parts go singly, so each gets the outcome that it
  would have got alone.
- In doubt, it keeps its number and all its parts, even those whose client has hung up, because the session's cached
  reply has one item for each. The parts have the same deadline, so they can only time out together.
- The leader rejects it if one part would hold up the others, for example because it needs the disk (see
  `redis.execution.reruns`).
- A write waits at the leader while its key is being committed. So if this node has that key in flight, the write is
  combined only with those of the same key.

A rejection costs each part a round trip to the leader. Some loads cause rejections all the time, such as those on cold
data or on keys that several nodes write. The combiner then pauses, so that only one write in a hundred pays that price.

Rejected alternatives
---------------------
- Collecting writes while an earlier call is in flight would make larger calls, but a write would then take up to two
  round trips. Under load, the writes of one event-loop iteration are enough, because clients get their replies together.
- The leader could leave out only the part that has to wait. But it cannot undo half a command, and so would have to run
  the earlier parts again for each part that it leaves out.

An example
----------
`ZADD board` is in flight when four more commands arrive from different connections: `HSET a`, `ZADD board`, `SADD b` and
`ZADD board`. They leave as two calls. The leader commits the first, with `a` and `b`, immediately. The second waits for the
earlier commit of `board`, as each of its two commands would have had to.
"""

from itertools import accumulate
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.dispatch.slot_request import (
    GatewaySession,
    RequestOwner,
    Sender,
    SenderContext,
    SlotRequest,
)

COMBINED_MAX: Final = 32
"""The most parts of a combined call. More would save little, and make a rejection both likelier and costlier."""
DEBT_PER_RETURNED_WRITE: Final = 100
"""The number of short writes that must pass for each write that is sent again singly. So in the long run only 1 % of
the writes take a second round trip, which does not raise the 99th percentile of latency.
"""
DEBT_MAX: Final[int] = 2 * COMBINED_MAX * DEBT_PER_RETURNED_WRITE
"""Combining pauses while `WriteCombiner._debt` exceeds this. It tolerates two full rejected calls, which may be chance."""


class MergedRequest(SlotRequest):
    """Requests for one slot, its *parts*, which share a round trip and a log entry. It has the first part's origin."""

    def __init__(self, owner: RequestOwner, parts: list[SlotRequest], sender: Sender, *, writes: bool) -> None:
        first, commands = parts[0], [command for part in parts for command in part.commands]
        super().__init__(first.client, first.origin, owner, first.slot, commands, sender, writes=writes)
        self._parts = parts

    def parts(self) -> list[SlotRequest]:
        return self._parts

    def part_starts(self) -> list[int] | None:
        return list(accumulate([len(part.commands) for part in self._parts[:-1]])) if self.writes else None

    def _pass_replies(self, replies: list[bytes]) -> int:
        """Passes each part its replies, and returns how many have got theirs. The leader has left the others out."""
        at = 0
        for position, part in enumerate(self._parts):
            if at == len(replies):
                return position
            part.succeed(replies[at : at + len(part.commands)])
            at += len(part.commands)
        return len(self._parts)


class _CombinedWrite(MergedRequest):
    """Short writes of different connections. It takes over the `Delivery` of the first, with its sequence number."""

    def __init__(self, combiner: "WriteCombiner", parts: list[SlotRequest]) -> None:
        first = parts[0]
        super().__init__(combiner, parts, first.sender, writes=True)
        self.delivery, self.deadline_ns, self.command_bytes = first.delivery, first.deadline_ns, first.delivery.size

    def is_combined(self) -> bool:
        return True

    def is_withdrawn(self) -> bool:
        return all(part.is_withdrawn() for part in self._parts)

    def succeed(self, replies: list[bytes]) -> None:
        count = self._pass_replies(replies)
        for part in self._parts[:count]:
            part.owner.on_finished(part)
        self._send_singly(self._parts[count:])

    def fail(self, error: RaftCacheError) -> None:
        if error.definite:
            self._send_singly(self._parts)
            return
        for part in self._parts:
            part.fail(error)
            part.owner.on_finished(part)

    def _send_singly(self, parts: list[SlotRequest]) -> None:
        for part in parts:
            part.deadline_ns, part.extensions = self.deadline_ns, self.extensions
        self.owner.requeue(parts, 1)


class WriteCombiner(RequestOwner):
    """Combines the short writes that leave one `WriteQueue` together."""

    def __init__(self, context: SenderContext) -> None:
        self._context = context
        self._calls: list[list[SlotRequest]] = []
        """The parts of each call that `take_calls` will return. Only the first part has a sequence number."""
        self._open_calls: dict[tuple[int, int, int, int, bytes | None], list[SlotRequest]] = {}
        """The calls that take further parts, by what their parts have in common."""
        self._debt = 0
        """Rises for each write that must be sent again singly, and falls by 1 with each short write."""

    def add(self, write: SlotRequest, key: bytes, session: GatewaySession) -> None:
        """Adds a short write of `key` to a call. If it begins a new call, it gets a sequence number of `session`."""
        delivery = write.delivery
        awaited_key = key if key in session.keys_in_flight else None
        kind = delivery.slot, delivery.namespaces_epoch, write.client.protocol, write.deadline_ns, awaited_key
        self._debt = max(0, self._debt - 1)
        may_combine = write.merged_max > 1 and self._debt <= DEBT_MAX
        parts = self._open_calls.get(kind) if may_combine else None
        if parts is not None and len(parts) < COMBINED_MAX:
            session.add_to_write(parts[0].delivery, key, delivery.size)
            parts.append(write)
            return
        parts, delivery.keys = [write], [key]
        session.assign_sequence(write)
        self._calls.append(parts)
        if may_combine:
            self._open_calls[kind] = parts

    def take_calls(self, session: GatewaySession) -> list[SlotRequest]:
        """Returns the requests that carry the added writes, and must now be sent. A lone write is its own request."""
        requests: list[SlotRequest] = []
        for parts in self._calls:
            session.note_keys(parts[0].delivery)
            requests.append(parts[0] if len(parts) == 1 else _CombinedWrite(self, parts))
        self._calls.clear()
        self._open_calls.clear()
        return requests

    def requeue(self, requests: list[SlotRequest], merged_max: int) -> None:
        self._debt += DEBT_PER_RETURNED_WRITE * len(requests)
        for request in requests:
            request.merged_max = merged_max
            self._context.send(request)
