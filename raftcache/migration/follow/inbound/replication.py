"""The follower's side of Redis' replication protocol (https://redis.io/docs/latest/operate/oss_and_stack/management/replication/).

The stream has no timestamps, and a silent link looks like an idle Redis. So a second connection asks Redis for its
*position* a few times a second, and the follower advances from one position to the next. That tells it how far it lags, and
when it has applied everything.

The follower must never become the primary:

- It announces no port. Sentinel therefore lists it as a replica that is down.
- FAILOVER without TO takes the first replica that has acknowledged exactly the whole stream. So the follower acknowledges
  one byte more than the cluster has committed. No command is that short, so WAIT still counts only committed writes.
- SHUTDOWN waits for the same exact acknowledgement, for up to 10 s. So the follower disconnects when it sees one begin.
"""

import re
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from io import BufferedReader
from queue import Empty, SimpleQueue
from socket import SHUT_RDWR, socket
from typing import IO

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.migration.follow import switchover
from raftcache.migration.follow.inbound.spool import Spool
from raftcache.migration.follow.server_time import ServerTime
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.remote import KeyspaceCounts, RemoteRedis, key_counts, reject_raftcache
from raftcache.migration.report import PROGRESS_EVERY_NS
from raftcache.migration.temporary_files import append_checked
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import format_bytes, note_if_possible, printable

POLL_SECONDS = 0.2
"""The time between two positions, and between two acknowledgements."""
SILENCE_SECONDS_MAX = 60
"""How long Redis may send nothing while a snapshot or a part of the stream is due. It is Redis' own `repl-timeout`."""
RECEIVE_BYTES = 1 << 20
PLAIN_IMPORT_HINT = "without --follow the import only scans Redis, but you must stop the writers for the entire import"
_END_MARK_BYTES = 40

_now_ns = SystemClock().monotonic_ns


@dataclass(frozen=True, slots=True)
class SourcePosition:
    """The state of Redis at one moment, which is never inside a command or a transaction."""

    offset: int
    """The length of the replication stream, in bytes."""
    clock: ServerTime
    key_counts: dict[int, KeyspaceCounts]
    """The counts of each database that has keys."""
    is_shutting_down: bool = False


def check_source(source: RemoteRedis) -> None:
    """Raises `CliError` unless `source` is a single primary whose stream the follower understands."""
    info = source.info(b"default", b"commandstats") or source.info()
    reject_raftcache(info)
    if source.is_cluster_node(info):
        problem, hint = "this is a node of a Redis Cluster", "stop the writers, and import each master without --follow"
    elif "master_repl_offset" not in info:
        problem, hint = "this Redis does not let you call INFO", f"allow it with +info\n{PLAIN_IMPORT_HINT}"
    elif info["role"] != "master":
        problem, hint = "this Redis is a replica", f"use the address of its primary, {_primary_of(info)}"
    elif int(info["redis_version"].partition(".")[0]) < 7:
        problem = f"Redis {info['redis_version']} replicates TTLs as durations, which cannot be replayed exactly"
        hint = f"upgrade it to 7.0 or later\n{PLAIN_IMPORT_HINT}"
    elif _loses_field_ttls(info):
        problem = f"Redis {info['redis_version']} drops the TTL of a hash field when it replicates HINCRBYFLOAT"
        hint = f"upgrade it to 7.4.7 or 8.2\n{PLAIN_IMPORT_HINT}"
    else:
        return
    raise CliError(f"cannot follow: {problem}", code=ExitCode.PRECONDITION, hint=hint)


def _loses_field_ttls(info: dict[str, str]) -> bool:
    """Returns whether the server may have the bug redis/redis#14218, and uses the features that it affects."""
    version = tuple(map(int, re.findall(r"\d+", info["redis_version"])))
    is_affected = (7, 4) <= version < (7, 4, 7) or (8,) <= version < (8, 2)
    return (
        is_affected
        and "cmdstat_hincrbyfloat" in info
        and any(re.search("subexpiry=[1-9]", each) for each in info.values())
    )


def _primary_of(info: dict[str, str]) -> str:
    return f"{info.get('master_host')}:{info.get('master_port')}"


class ReplicationLink:
    """Receives the snapshot of `source`, and then its stream in a thread. Nobody else may use `source` until `stop`."""

    def __init__(self, source: RemoteRedis) -> None:
        self.source_offset = 0
        """The offset that Redis has reported last."""
        self.committed_offset: int | None = None
        """The offset up to which the cluster has committed the stream, or None until it has the snapshot. The caller sets
        it, and Redis' WAIT counts on it.
        """
        self.is_connected = True
        self.failure: CliError | None = None
        """Why the thread has ended, once it has. The positions that it has received can still be read."""
        self._source = source
        self._socket: socket | None = None
        self._replication_id = b"?"
        self._start_offset = self._received_offset = self._read_offset = 0
        self._spool = Spool()
        self._stream = BufferedReader(self._spool, 1 << 16)
        self._positions = SimpleQueue[SourcePosition]()
        """The positions whose commands are all in the spool."""
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._receive, name="replication", daemon=True)

    def start(self, snapshot: IO[bytes]) -> None:
        """Downloads a snapshot into the file `snapshot`, and starts to receive the stream that follows it.

        Raises: `CliError`.
        """
        try:
            reply = self._request(b"-1")
            if not (started := re.fullmatch(rb"\+FULLRESYNC (\w+) (\d+)", reply)):
                raise CliError(
                    f"Redis does not allow PSYNC, which --follow needs: {printable(reply.lstrip(b'-')[:200])}",
                    code=ExitCode.PERMISSION,
                    hint="allow it with +psync +replconf; a managed service may enable it only on request\n"
                    + PLAIN_IMPORT_HINT,
                )
            self._replication_id = started[1]
            self.source_offset = self._start_offset = self._received_offset = self._read_offset = int(started[2])
            self._download(snapshot)
        except OSError as error:
            hint = (
                "if Redis' log mentions an output buffer, raise `client-output-buffer-limit replica`; then start again"
            )
            raise CliError(f"the snapshot did not arrive: {error}", code=ExitCode.UNAVAILABLE, hint=hint) from error
        self._thread.start()

    def stop(self, seconds_max: float | None = None) -> None:
        """Ends the thread, and waits for it. That takes until a timeout if Redis hangs."""
        self._stopped.set()
        if self._thread.is_alive():
            with suppress(OSError):
                assert self._socket is not None
                self._socket.shutdown(SHUT_RDWR)
            self._thread.join(seconds_max)

    def close(self) -> None:
        """Frees the connection and the spool, but does not wait for a Redis that hangs."""
        self.stop(5 * POLL_SECONDS)
        if not self._thread.is_alive():
            self._disconnect()
            self._stream.close()

    def next_position(self) -> SourcePosition | None:
        """Returns the oldest position that has not been returned yet, or None if there is none after a short wait."""
        with suppress(Empty):
            return self._positions.get(timeout=POLL_SECONDS)
        return None

    def has_next_position(self) -> bool:
        return not self._positions.empty()

    def commands(self, position: SourcePosition) -> Iterator[Command]:
        """Yields the commands up to `position`, with their names in upper case. Raises: `CliError`."""
        while self._read_offset < position.offset:
            yield self._read_command()
        if self._read_offset != position.offset:
            raise self._malformed_stream_error()

    def _read_command(self) -> Command:
        read, read_line = self._stream.read, self._stream.readline
        head = read_line()
        command, size = [], len(head)
        try:
            for _ in range(int(head[1:])):
                line = read_line()
                command.append(word := read(int(line[1:])))
                size += len(line) + len(word) + len(read(2))
            command[0] = command[0].upper()
        except (ValueError, IndexError):
            raise self._malformed_stream_error() from None
        self._read_offset += size
        return command

    def _malformed_stream_error(self) -> CliError:
        return CliError(f"the replication stream is malformed at offset {self._read_offset}", hint=PLAIN_IMPORT_HINT)

    # --- The connection -----------------------------------------------------------------------------------------------

    def _request(self, offset: bytes) -> bytes:
        """Connects, asks for the stream from `offset` on, and returns Redis' reply."""
        self._socket = self._source.open_socket()
        self._socket.settimeout(SILENCE_SECONDS_MAX)
        # With `eof` Redis needs no disk for the snapshot, and with `psync2` a new primary can continue the stream.
        self._send(b"REPLCONF", b"capa", b"eof", b"capa", b"psync2")
        if (reply := self._receive_line()) != b"+OK":
            return reply
        # Valkey otherwise writes an old format, which cannot hold the TTLs of fields. Redis rejects this option.
        self._send(b"REPLCONF", b"version", b"9.0.0")
        self._receive_line()
        self._send(b"PSYNC", self._replication_id, offset)
        return self._receive_line()

    def _download(self, file: IO[bytes]) -> None:
        """Receives a snapshot, which either follows its length, or lies between two copies of a random mark."""
        if not (head := re.fullmatch(rb"\$(?:(\d+)|EOF:(\w{%d}))" % _END_MARK_BYTES, line := self._receive_line())):
            raise ConnectionError(f"Redis says: {printable(line[:200])}")
        size, mark, tail, shown_ns = int(head[1] or 0), head[2], b"", _now_ns()
        while tail != mark if mark else file.tell() < size:
            data = self._receive_bytes(RECEIVE_BYTES if mark else min(RECEIVE_BYTES, size - file.tell()))
            append_checked(file, data)
            tail = (tail + data[-_END_MARK_BYTES:])[-_END_MARK_BYTES:]
            if _now_ns() - shown_ns >= PROGRESS_EVERY_NS:
                shown_ns = _now_ns()
                note_if_possible(f"received {format_bytes(file.tell())} of Redis' snapshot")
        file.seek(0)

    def _send(self, *words: bytes) -> None:
        assert self._socket is not None
        self._socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in words))

    def _receive_bytes(self, size_max: int) -> bytes:
        assert self._socket is not None
        if not (data := self._socket.recv(size_max)):
            raise ConnectionError("Redis has closed the connection")
        return data

    def _receive_line(self) -> bytes:
        """Returns the next line. It skips the empty ones that Redis sends while it prepares a snapshot."""
        line = b""
        while not line.endswith(b"\r\n"):
            line = (line + self._receive_bytes(1)).lstrip(b"\n")
        return line[:-2]

    def _disconnect(self) -> None:
        self._source.reconnect()
        if self._socket is not None:
            self._socket.close()

    # --- The thread ---------------------------------------------------------------------------------------------------

    def _receive(self) -> None:
        """Receives the stream, and reconnects whenever a connection breaks."""
        try:
            while (reason := self._receive_until_broken()) and not self._stopped.is_set():
                self.is_connected = False
                note_if_possible(f"lost the connection to Redis, reconnecting: {reason}")
                self._reconnect()
        except CliError as error:
            self.failure = error
        finally:
            self.failure = self.failure or CliError("the replication stream has ended")
            self.is_connected = False
            self._disconnect()

    def _receive_until_broken(self) -> str:
        """Returns why a connection has broken, or "" after `stop`."""
        assert self._socket is not None
        awaited = deque[SourcePosition]()
        polled_ns, heard_ns = 0, _now_ns()
        try:
            self._socket.settimeout(POLL_SECONDS)
            while not self._stopped.is_set():
                if _now_ns() - polled_ns >= POLL_SECONDS * NS_PER_SECOND:
                    polled_ns = _now_ns()
                    self._acknowledge()
                    if position := self._ask_position():
                        awaited.append(position)
                while awaited and awaited[0].offset <= self._received_offset:
                    self._positions.put(received := awaited.popleft())
                    if received.is_shutting_down:
                        return "Redis is shutting down"
                with suppress(TimeoutError):
                    data = self._receive_bytes(RECEIVE_BYTES)
                    if self._received_offset == self._start_offset:
                        # Redis may send one more empty line if a FLUSHALL kills the process that has sent the snapshot.
                        data = data.lstrip(b"\n")
                    self._spool.append(data)
                    self._received_offset, heard_ns = self._received_offset + len(data), _now_ns()
                if (
                    awaited
                    and _now_ns() - max(heard_ns, awaited[0].clock.asked_ns) > SILENCE_SECONDS_MAX * NS_PER_SECOND
                ):
                    return "Redis has stopped sending its writes"
        except OSError as error:
            return str(error)
        return ""

    def _acknowledge(self) -> None:
        """Acknowledges an offset that Redis' stream never ends at. The offset of a Redis without any write so far is 0."""
        committed = 0 if self._start_offset == 0 and self.committed_offset is None else self.committed_offset
        self._send(b"REPLCONF", b"ACK", b"%d" % (0 if committed is None else committed + 1))

    def _ask_position(self) -> SourcePosition | None:
        """Returns Redis' position, or None while a script keeps it busy. Raises: `ConnectionError`, `CliError`."""
        asked_ns = _now_ns()
        ask = partial(self._source.info, b"server", b"replication", b"keyspace")
        try:
            try:
                info = ask()
            except CliError:  # Redis may have closed only this connection, which is idle during the snapshot.
                self._source.reconnect()
                info = ask()
        except CliError as error:
            raise ConnectionError(error.message) from error
        if not info:
            return None
        if info["role"] != "master":
            hint = f"start again with the address of the new primary, {_primary_of(info)}"
            raise CliError("Redis has failed over, and this server is now a replica", hint=hint)
        if info["master_replid"].encode() != self._replication_id:
            raise ConnectionError("another primary responds at this address")
        self.source_offset = int(info["master_repl_offset"])
        clock = ServerTime(int(info["server_time_usec"]) // 1000, asked_ns, _now_ns())
        return SourcePosition(self.source_offset, clock, key_counts(info), "shutdown_in_milliseconds" in info)

    def _reconnect(self) -> None:
        """Continues the stream on a new connection. Raises: `CliError` if Redis stays away or cannot continue it."""
        give_up_ns = _now_ns() + switchover.OUTAGE_NS_MAX
        while not self._stopped.wait(POLL_SECONDS):
            self._disconnect()
            try:
                reply = self._request(b"%d" % (self._received_offset + 1))
            except (OSError, CliError) as error:
                reply = str(error).encode()
            if continued := re.fullmatch(rb"\+CONTINUE ?(\w*)", reply):
                self._replication_id = continued[1] or self._replication_id
                self.is_connected = True
                note_if_possible("the connection to Redis is back, and no write was missed")
                return
            if reply.startswith(b"+FULLRESYNC"):
                raise CliError(
                    "Redis cannot continue the replication stream, so the copy is missing the latest writes",
                    hint="Redis has restarted or failed over, or received more writes than fit in `repl-backlog-size`\n"
                    "raise that setting if necessary, and start again",
                )
            if _now_ns() > give_up_ns:
                hint = "if it has failed over, start again with the address of the new primary"
                raise CliError(f"Redis did not come back: {printable(reply)}", code=ExitCode.UNAVAILABLE, hint=hint)
