"""One operation of a Redis client, as the bytes that it sends and receives. It speaks RESP2 and never retries."""

from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import hiredis

from faults.history import Json, Op, Status

Command: TypeAlias = tuple[str | bytes | int | float, ...]
Steps: TypeAlias = Generator[list[Command], list[Any], Json]
"""A generator that yields pipelines of commands, is sent their replies, and returns the result for the history. Only
its last pipeline may have an effect on that history.
"""
STATUS_OF_ERROR: dict[str, Status] = {"TRYAGAIN": "fail", "OOM": "fail", "UNCERTAIN": "info"}
"""The error codes that faults explain, and what each says about the outcome."""


class Aborted(Exception):
    """The steps of an operation have ended without any effect, as after a WATCH whose key has changed."""


class UnexpectedReply(Exception):
    """A reply is one that a correct server never sends."""


@dataclass(slots=True)
class Exchange:
    """One operation on one connection. Send what `begin` and `receive` return until `status` is set.

    The connection may be used again only if the status is `ok`.
    """

    op: str
    key: str
    argument: Json
    way: str
    """The commands by which the operation is done, for people."""
    steps: Steps
    is_atomic: bool = True
    """Whether a refused command means that no command has taken effect."""
    status: Status | None = None
    result: Json = None
    extra: dict[str, Json] = field(default_factory=dict)
    _reader: hiredis.Reader = field(default_factory=hiredis.Reader)
    _replies: list[Any] = field(default_factory=list)
    _awaited: int = 0

    @property
    def is_conclusive(self) -> bool:
        """Whether the operation has got a result or an unexpected reply, so that repeating it would show nothing new."""
        return self.status == "ok" or "unexpected" in self.extra

    def begin(self) -> bytes:
        """Returns the first bytes to send."""
        return self._pack(next(self.steps))

    def receive(self, data: bytes) -> bytes:
        """Takes bytes from the server, and returns the bytes to send next, if any."""
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)
        if len(self._replies) < self._awaited:
            return b""
        try:
            for error in _errors(self._replies):
                code = error.partition(" ")[0]
                if code not in STATUS_OF_ERROR:
                    raise UnexpectedReply(error)
                self.end(STATUS_OF_ERROR[code] if self.is_atomic else "info", code)
                return b""
            return self._pack(self.steps.send(self._replies))
        except StopIteration as done:
            self.status, self.result = "ok", done.value
        except Aborted:
            self.end("fail", "aborted")
        except UnexpectedReply as unexpected:
            self.extra["unexpected"] = str(unexpected)[:200]
            self.end("info", "unexpected reply")
        return b""

    def end(self, status: Status, reason: str) -> None:
        """Ends the operation without a result."""
        self.status, self.extra["reason"] = status, reason

    def record(self, *, client: int, node: str, start_ns: int, end_ns: int) -> Op:
        """Returns the ended operation as an entry of the history."""
        assert self.status is not None, "the operation has not ended"
        extra = self.extra | {"way": self.way}
        return Op(
            client, self.key, self.op, self.argument, self.result, start_ns, end_ns, self.status, node=node, extra=extra
        )

    def _pack(self, commands: list[Command]) -> bytes:
        self._replies, self._awaited = [], len(commands)
        # The stub of hiredis allows only commands of one word.
        return b"".join(hiredis.pack_command(command) for command in commands)  # type: ignore[arg-type]


def multi(*commands: Command) -> Generator[list[Command], list[Any], list[Any]]:
    """Runs the commands as a transaction, and returns their replies. Raises: `Aborted` if a watched key has changed."""
    replies = yield [("MULTI",), *commands, ("EXEC",)]
    if replies[-1] is None:
        raise Aborted
    return list(replies[-1])


def _errors(reply: object) -> Iterator[str]:
    """Yields the text of each error in a reply, however deep it is nested."""
    if isinstance(reply, hiredis.ReplyError):
        yield str(reply)
    elif isinstance(reply, list):
        for each in reply:
            yield from _errors(each)
