"""The audit log: who did what, from where, and with which result, as one JSON object on each line.

Rules of this file:
- A line never holds a password, a token, a key or a value.
- Recording never blocks and never raises. Lines beyond a rate limit are counted, and a later line reports the count.
- Each kind of record has its own limit, so a flood of failed sign-ins cannot hide a change of the cluster. Within a
  kind, one host does not use up the limit of the others, and no user that of another's changes.
"""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import OutcomeUnknown
from raftcache.net.addresses import host_of

WINDOW_NS: Final = 10 * NS_PER_SECOND
"""The length of a rate-limit window. When a window ends, the log reports how many records it suppressed."""
LINES_PER_KIND_MAX: Final = 2_000
"""The most lines of one `AuditKind` in one rate-limit window, so that a flood writes about 40 kB a second. For
`CHANGE`, the limit applies to each user separately.
"""
LINES_PER_HOST_MAX: Final = 200
"""The most lines of one `AuditKind` about one host in one rate-limit window. `CHANGE` lines are exempt."""
REPEATS_MAX: Final = 10
"""The most records with the same user, host, action and result that are written in one rate-limit window. `CHANGE`
records are exempt if the change succeeded or its outcome is unknown.
"""
TEXT_LENGTH_MAX: Final = 512
"""The most characters in one field of a line. Longer fields are truncated, because clients supply some of the text."""


class AuditKind(StrEnum):
    """What a line of the audit log records. The value is the line's field `event`."""

    SIGN_IN = "sign_in"
    """A client presented valid credentials."""
    SIGN_IN_FAILED = "sign_in_failed"
    """A client presented credentials that are wrong, or that have since been revoked."""
    REFUSAL = "refusal"
    """A request was refused, because its client is not signed in or lacks a right."""
    CHANGE = "change"
    """An authorized client tried to make a backup, or to change the cluster, a namespace or access control. The line
    has the result.
    """


class AuditLog:
    """Formats audit records as JSON lines, limits their rate, and passes them to a writer that does not block."""

    def __init__(self, write: Callable[[AuditKind, str], None], clock: Clock, node: str = "") -> None:
        """Creates the log of the node named `node`. `write` takes the kind of a line, and the line without its newline."""
        self.totals = dict.fromkeys(AuditKind, 0)
        """The number of records of each kind since the node started, whether they were written or suppressed."""
        self._write = write
        self._clock = clock
        self._node = node
        self._window_ends_ns = clock.monotonic_ns() + WINDOW_NS
        self._written: dict[tuple[AuditKind, str], int] = {}
        """The number of lines in the current window, by kind and user. The user is "" unless the kind is `CHANGE`."""
        self._written_by_host: dict[tuple[AuditKind, str], int] = {}
        """The number of lines of each kind and host in the current window. `CHANGE` lines are not counted."""
        self._repeats: dict[tuple[AuditKind, str, str, str, str], int] = {}
        """How often each combination of kind, user, host, action and result has occurred in the current window."""
        self._dropped = dict.fromkeys(AuditKind, 0)
        """The number of records that the limits per kind and per host have suppressed in the current window."""

    def record(self, kind: AuditKind, *, user: str, address: str, action: str, result: str, detail: str = "") -> None:
        """Writes that `user`, connected from `address`, tried `action`, unless a rate limit suppresses the line.

        `result` is `ok`, or the reason of the error, such as `PERMISSION_DENIED`. `detail` says what was changed or
        which right was missing. No argument may hold a secret, a key or a value.
        """
        self.tick()
        self.totals[kind] += 1
        host = host_of(address)
        repeat = (kind, user[:TEXT_LENGTH_MAX], host, action[:TEXT_LENGTH_MAX], result)
        count, of_host = self._repeats.get(repeat, 0), self._written_by_host.get((kind, host), 0)
        is_change = kind is AuditKind.CHANGE
        share = (kind, user if is_change else "")
        if count >= REPEATS_MAX:
            self._repeats[repeat] = count + 1
        elif self._written.get(share, 0) >= LINES_PER_KIND_MAX or of_host >= LINES_PER_HOST_MAX:
            self._dropped[kind] += 1
        else:
            self._written[share] = self._written.get(share, 0) + 1
            if not is_change:
                self._written_by_host[kind, host] = of_host + 1
            if not is_change or result not in ("ok", OutcomeUnknown.reason):
                self._repeats[repeat] = count + 1
            self._emit(kind, user=user, address=address, action=action, result=result, detail=detail)

    def tick(self) -> None:
        """Reports the suppressed records if the current rate-limit window has ended. Call it about once a second."""
        if self._clock.monotonic_ns() >= self._window_ends_ns:
            self.flush()

    def flush(self) -> None:
        """Writes how many records the rate limits have suppressed, and begins a new window."""
        for (kind, user, host, action, result), count in self._repeats.items():
            if count > REPEATS_MAX:
                self._emit(kind, count - REPEATS_MAX, user=user, address=host, action=action, result=result)
        for kind, count in self._dropped.items():
            if count:
                self._emit(kind, count)
        self._window_ends_ns = self._clock.monotonic_ns() + WINDOW_NS
        self._dropped = dict.fromkeys(AuditKind, 0)
        self._written, self._written_by_host, self._repeats = {}, {}, {}

    def _emit(self, kind: AuditKind, suppressed: int = 0, **fields: str) -> None:
        """Writes one line. If it is a summary, `suppressed` is the number of records that it stands for."""
        time = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        line: dict[str, str | int] = {"time": time.replace("+00:00", "Z"), "event": kind.value, "node": self._node}
        line |= {name: text[:TEXT_LENGTH_MAX] for name, text in fields.items() if text or name == "user"}
        if suppressed:
            line["suppressed"] = suppressed
        self._write(kind, json.dumps(line, separators=(",", ":")))
