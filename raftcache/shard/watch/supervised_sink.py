"""Catches exceptions of a `WatchSink`, which would otherwise reach the engine and end the process."""

from collections.abc import Callable

from raftcache.errors import RaftCacheError
from raftcache.shard.watch.watcher import WatchEvents, WatchSink


class SupervisedSink:
    """A `WatchSink` that forwards calls to `sink` and catches its exceptions. After the first exception it forwards
    only the end of the watch.

    `on_error(error)` is called with each exception, and must see to it that the watcher ends.
    """

    def __init__(self, sink: WatchSink, on_error: Callable[[Exception], None]) -> None:
        self._sink = sink
        self._on_error: Callable[[Exception], None] | None = on_error
        self._failed = False

    def accepts_events(self) -> bool:
        try:
            return not self._failed and self._sink.accepts_events()
        except Exception as error:  # noqa: BLE001 - the supervisor of sinks
            self._fail(error)
            return False

    def created(self, position: str) -> None:
        try:
            self._sink.created(position)
        except Exception as error:  # noqa: BLE001 - the supervisor of sinks
            self._fail(error)

    def changed(self, events: WatchEvents, position: str) -> None:
        try:
            self._sink.changed(events, position)
        except Exception as error:  # noqa: BLE001 - the supervisor of sinks
            self._fail(error)

    def progressed(self, position: str) -> None:
        try:
            if not self._failed:
                self._sink.progressed(position)
        except Exception as error:  # noqa: BLE001 - the supervisor of sinks
            self._fail(error)

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        try:
            # After a failure the position may lie beyond events that the sink has lost, so nobody may resume from it.
            self._sink.ended(error, "" if self._failed else position)
        except Exception as raised:  # noqa: BLE001 - the supervisor of sinks
            self._fail(raised)
        self._on_error = None  # It refers to the watcher, which refers to this sink.

    def _fail(self, error: Exception) -> None:
        self._failed = True
        if self._on_error is not None:
            self._on_error(error)
