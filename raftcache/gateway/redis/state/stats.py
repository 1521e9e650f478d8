"""The counters of a node's Redis ports that INFO reports. All count from the start of the process, and never fall."""

from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.shard.activity import ActivityCounters
from raftcache.statemachine.operations import Delete, Get, GetResult, KeyOperation, Put, Result, WriteResult

ERROR_PREFIXES_MAX: Final = 128
"""Scripts can invent error codes, so those beyond this number count only in the total, as in Redis 7.4."""
PREFIX_BYTES_MAX: Final = 32


class CommandStats:
    """The number of calls, the failures and the total duration of one Redis command, for INFO's `commandstats`."""

    def __init__(self) -> None:
        self.calls = 0
        self.failed_calls = 0
        self.took_ns = 0
        """The sum of the times from the arrival of a call to its reply, waiting included."""


class RedisStats:
    """The counters of one node's Redis ports that INFO reports."""

    def __init__(self, activity: ActivityCounters) -> None:
        """Creates counters at zero. Hits and misses are also added to `activity`, for each namespace."""
        self._activity = activity
        self.hits = 0
        """The number of keys that reading commands found. `misses` counts those that they did not find."""
        self.misses = 0
        self.input_bytes = 0
        self.output_bytes = 0
        self.connections_total = 0
        """The number of connections since the process started. Each new client's id is derived from this counter."""
        self.rejected_connections = 0
        self.evicted_clients = 0
        self.error_replies = 0
        self.errors: dict[bytes, int] = {}
        """The number of error replies by error code, such as `ERR`."""
        self.commands: dict[str, CommandStats] = {}
        """The statistics of each command, by `RedisCommand.method`."""
        self._second = 0
        """The second of the monotonic clock in which the last call finished."""
        self._calls_in_second = 0
        self._calls_in_second_before = 0

    def count_calls(self, method: str, count: int, *, begun_ns: int, now_ns: int) -> None:
        """Counts `count` finished calls of `method`, each of which has lasted from `begun_ns` to `now_ns`."""
        command = self.commands.get(method)
        if command is None:
            command = self.commands[method] = CommandStats()
        command.calls += count
        command.took_ns += count * (now_ns - begun_ns)
        self._advance(now_ns)
        self._calls_in_second += count

    def count_error(self, method: str, reply: bytes) -> None:
        """Notes that a call, which `count_calls` has counted, ended with the encoded error `reply`."""
        self.commands[method].failed_calls += 1
        self.error_replies += 1
        prefix = reply[1:PREFIX_BYTES_MAX].partition(b" ")[0].rstrip()
        if prefix in self.errors or (prefix.isalnum() and len(self.errors) < ERROR_PREFIXES_MAX):
            self.errors[prefix] = self.errors.get(prefix, 0) + 1

    def count_lookup(self, operation: KeyOperation, result: Result) -> None:
        """Counts the hit or miss of a single operation. A write counts only if it returns the previous value."""
        if isinstance(result, GetResult):
            found = result.entry is not None
        elif isinstance(operation, (Put, Delete)) and operation.return_previous and isinstance(result, WriteResult):
            found = result.previous is not None or result.current is not None
        else:
            return
        if found:
            self.hits += 1
        else:
            self.misses += 1
        # The replica that serves a `Get` counts it for its namespace.
        if not isinstance(operation, Get):
            self._activity.count_lookup(operation.namespace, hit=found)

    def count_lookups(self, namespace: int, *, hits: int, misses: int) -> None:
        """Counts the hits and misses of Redis commands that a leader has run in the namespace with this number."""
        activity = self._activity.of(namespace)
        activity.hits += hits
        activity.misses += misses
        self.hits += hits
        self.misses += misses

    def calls_per_second(self, now_ns: int) -> int:
        """Returns the number of calls that finished in the last whole second."""
        self._advance(now_ns)
        return self._calls_in_second_before

    def _advance(self, now_ns: int) -> None:
        """Moves the per-second counters of calls forward to the second of `now_ns`."""
        second = now_ns // NS_PER_SECOND
        if second != self._second:
            self._calls_in_second_before = self._calls_in_second if second == self._second + 1 else 0
            self._second, self._calls_in_second = second, 0
