"""The node's log: one JSON object on each line, or columns on a terminal.

Rules of this file:
- An event's name is a constant from `names.EVENTS`, and what varies is a field. Constant fields such as `node_id` are
  given once, as `fields`.
- A repeating event is written a few times in each window, and then once with `suppressed=n`, so that a peer that is
  down does not fill a disk. Caveat: the count of a window is written with the *next* such event, or by `close`.
- Users' keys and values are never fields. Bytes that get here all the same are shown only by their length.
- Integers beyond 2**53, such as node and cluster ids, are written as strings, because most JSON readers would round
  them.
- Logging never raises and never blocks, although standard error may lead to a full disk, a closed pipe or a stuck log
  collector. A thread does the writing. Beyond `LINES_WAITING_MAX` lines are dropped, and the next written line says how
  many (`lost=n`).

There is no global logger and no global configuration of structlog. The composition root creates an `EventLogger` and
passes it down.
"""

import json
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from datetime import UTC, datetime

import structlog

from raftcache.telemetry.line_writer import LineWriter, LogStream
from raftcache.telemetry.names import EVENTS, EventLevel

Fields = MutableMapping[str, object]

REPEATS_MAX = 5
"""The most lines in a window for one event, shard, peer and reason: enough to see that it repeats, and how fast."""
WINDOW_NS = 10_000_000_000
"""With a window of ten seconds, one repeating error writes 30 lines a minute, or about 10 MB a day."""
REPEATING_KEYS_MAX = 1024
"""The rate limit tracks this many distinct events, at about 200 bytes each, and then forgets the oldest."""
SAFE_INTEGER = 2**53
"""The largest integer that is logged as a JSON number. Above it, a double cannot hold every integer."""

_IDENTIFYING_FIELDS = ("shard", "peer", "from_node", "to", "replica", "logger", "reason")


class EventLogger:
    """A node's structured logger. It writes named events with fields, limits repeats, and never blocks or raises."""

    def __init__(
        self,
        *,
        stream: LogStream,
        level: str,
        format: str,
        monotonic_ns: Callable[[], int],
        wall_ms: Callable[[], int],
        fields: Mapping[str, object] | None = None,
    ) -> None:
        """`level` and `format` take the values of the settings `log.level` and `log.format`; `auto` chooses columns on
        a terminal, and JSON otherwise. `fields` are added to every line.
        """
        self.level = EventLevel[level.upper()]
        self._wall_ms = wall_ms
        self._output = LineWriter(stream)
        self._repeats = _RepeatLimiter(monotonic_ns)
        console = format == "console" or (format == "auto" and stream.isatty())
        render = _render_console(colors=stream.isatty()) if console else _render_json
        logger: structlog.BoundLogger = structlog.wrap_logger(
            self._output, processors=[self._drop_or_stamp, render], wrapper_class=structlog.BoundLogger
        )
        self._logger = logger.bind(**dict(fields or {}))

    @property
    def lost(self) -> int:
        """The number of log lines that could not be written, or were dropped because the queue was full."""
        return self._output.lost

    def event(self, name: str, **fields: object) -> None:
        """Logs an event at its level in `names.EVENTS`. An unknown `name` is a bug, and becomes `unknown_event`."""
        level, _ = EVENTS.get(name, (EventLevel.WARNING, ""))
        if name not in EVENTS:
            name, fields = "unknown_event", {"name": name, **fields}
        self.write(level, name, fields)

    def write(self, level: EventLevel, name: str, fields: Mapping[str, object]) -> None:
        """Logs an event at an explicit level. It is for the messages of libraries, which have their own levels."""
        if level >= self.level:
            # The key `level` is ours; nothing below may be overwritten by a field of the same name.
            clean = {(f"{key}_" if key in ("ts", "level", "event") else key): value for key, value in fields.items()}
            self._logger.info(name, level=level.name.lower(), **clean)

    def close(self) -> None:
        """Logs the counts of the events that the rate limit is still suppressing, and flushes."""
        for name, suppressed in self._repeats.drain():
            level, _ = EVENTS[name]
            self._logger.info(name, level=level.name.lower(), suppressed=suppressed, _always=True)
        self.flush()

    def flush(self) -> None:
        """Waits until all queued lines are written, but at most `FLUSH_SECONDS`."""
        self._output.flush()

    @contextmanager
    def capture_stdlib_logging(self) -> Iterator[None]:
        """Routes `logging` and warnings into this log during the block. It changes the root logger, so use it once."""
        root = logging.getLogger()
        before, level_before = root.handlers[:], root.level
        handler = _StdlibHandler(self)
        root.handlers[:] = [handler]
        # Libraries' debugging is for those who develop them.
        root.setLevel(max(self.level, EventLevel.INFO))
        with warnings.catch_warnings():
            # A coroutine that mypyc has compiled passes on a cancellation by a call that Python 3.12 deprecates. If
            # warnings are errors, that one would take the place of the cancellation.
            warnings.filterwarnings("ignore", r"the \(type, exc, tb\) signature of throw", DeprecationWarning)
            logging.captureWarnings(True)
            try:
                yield
            finally:
                logging.captureWarnings(False)
                root.handlers[:] = before
                root.setLevel(level_before)

    def _drop_or_stamp(self, _logger: object, _method: str, fields: Fields) -> Fields:
        """Drops an event that exceeds the rate limit, or else adds the logger's own fields."""
        always = fields.pop("_always", False)
        if not always:
            suppressed = self._repeats.admit(fields)
            if suppressed is None:
                raise structlog.DropEvent
            if suppressed:
                fields["suppressed"] = suppressed
        if lost := self._output.take_lost():
            fields["lost"] = lost
        level, name = fields.pop("level"), fields.pop("event")
        time = datetime.fromtimestamp(self._wall_ms() / 1000, tz=UTC).isoformat(timespec="milliseconds")
        return {"ts": time.replace("+00:00", "Z"), "level": level, "event": name, **fields}


class _RepeatLimiter:
    """Counts events in time windows, by their name and the fields that identify their source."""

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        # Key -> [start of the window, seen in it]. Ordered by the start of the window, oldest first.
        self._windows: dict[tuple[object, ...], list[int]] = {}

    def admit(self, fields: Mapping[str, object]) -> int | None:
        """Counts an event. Returns None to suppress it, or else how many were suppressed since it was last logged."""
        key = (fields["event"], *(str(fields[name]) for name in _IDENTIFYING_FIELDS if name in fields))
        now_ns = self._monotonic_ns()
        window = self._windows.get(key)
        if window is not None and now_ns - window[0] < WINDOW_NS:
            window[1] += 1
            return 0 if window[1] <= REPEATS_MAX else None
        self._windows.pop(key, None)
        if len(self._windows) >= REPEATING_KEYS_MAX:
            del self._windows[next(iter(self._windows))]
        self._windows[key] = [now_ns, 1]
        return max(0, window[1] - REPEATS_MAX) if window is not None else 0

    def drain(self) -> Iterator[tuple[str, int]]:
        """Yields the name and the suppressed count of each event that is being suppressed, and resets all windows."""
        for key, (_, seen) in self._windows.items():
            if seen > REPEATS_MAX:
                yield str(key[0]), seen - REPEATS_MAX
        self._windows.clear()


class _StdlibHandler(logging.Handler):
    """Writes each record of the standard `logging` module as a `library_log` event."""

    def __init__(self, log: EventLogger) -> None:
        super().__init__()
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        fields: dict[str, object] = {"logger": record.name, "message": record.getMessage()}
        if record.exc_info and record.exc_info[1] is not None:
            fields["error"] = repr(record.exc_info[1])
            # The traceback is the one thing that makes an unforeseen error of a library findable.
            fields["traceback"] = self._traceback(record)
        self._log.write(_level_of(record.levelno), "library_log", fields)

    def _traceback(self, record: logging.LogRecord) -> str:
        formatter = self.formatter or logging.Formatter()
        assert record.exc_info is not None
        return formatter.formatException(record.exc_info)


def _level_of(levelno: int) -> EventLevel:
    """Returns the event level for a level number of the standard `logging` module, rounded down and at least DEBUG."""
    for level in (EventLevel.ERROR, EventLevel.WARNING, EventLevel.INFO):
        if levelno >= level:
            return level
    return EventLevel.DEBUG


# --- Rendering ----------------------------------------------------------------------------------------------------


def _render_json(_logger: object, _method: str, fields: Fields) -> str:
    """Formats a log event as one line of compact JSON. It is structlog's last processor."""
    return json.dumps({key: _json_safe(value) for key, value in fields.items()}, default=repr, separators=(",", ":"))


def _json_safe(value: object) -> object:
    """Returns `value` in a form that JSON holds exactly, with bytes replaced by their length."""
    if isinstance(value, bool | str) or value is None:
        return value
    if isinstance(value, int):
        return value if -SAFE_INTEGER <= value <= SAFE_INTEGER else str(value)
    if isinstance(value, float):
        # JSON has no words for infinity and NaN.
        return value if value - value == 0 else repr(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return f"<{len(value)} bytes>"
    if isinstance(value, Mapping):
        return {str(key): _json_safe(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_json_safe(item) for item in value]
    return str(value)


def _render_console(*, colors: bool) -> Callable[[object, str, Fields], str]:
    """Returns a structlog processor that formats a log event as one line of columns for people to read."""
    renderer = structlog.dev.ConsoleRenderer(colors=colors, timestamp_key="ts", sort_keys=False, pad_event_to=24)

    def render(logger: object, method: str, fields: Fields) -> str:
        text = renderer(logger, method, {key: _json_safe(value) for key, value in fields.items()})
        # One event is one line, whatever a library puts into its message.
        return text.replace("\n", "\\n")

    return render
