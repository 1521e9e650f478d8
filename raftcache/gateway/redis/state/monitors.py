"""Shows the commands of all nodes' clients to the clients that have sent MONITOR.

A node with such clients polls all nodes, itself included. A node records commands for each node that has recently polled
it, and otherwise not at all. Lines are lost, and a note says so, if they come faster than they are fetched.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.auth.roles import Privilege
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.gateway.redis.rpcs import POLL_COMMANDS
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.gateway.redis.state.client_state import WHOLE_COMMAND_BYTES_MAX, ClientState
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.subscriptions import BACKLOG_BYTES_MAX
from raftcache.gateway.redis.state.slow_log import shortened
from raftcache.model.ids import NodeId
from raftcache.redis.runtime.limits import command_memory
from raftcache.redis.runtime.slot_view import SlotView

POLL_SECONDS: Final = 0.05
RECORDING_NS: Final[int] = 3 * NS_PER_SECOND
"""How long a node records after a poll. The next one is late by the timeout of `POLL_COMMANDS` if a node hangs."""
RECORDED_BYTES_MAX: Final = 512 << 10
"""The most bytes that a node keeps between two polls, which allows 100,000 short commands per second."""

_ESCAPES: Final[dict[int, str]] = {byte: f"\\x{byte:02x}" for byte in range(256) if not 32 <= byte < 127} | {
    ord(raw): f"\\{letter}" for raw, letter in zip('\\"\n\r\t\a\b', '\\"nrtab', strict=True)
}


class _Recording:
    """The lines that wait for one node's next poll."""

    def __init__(self, ends_ns: int) -> None:
        self.ends_ns = ends_ns
        self.lines: list[bytes] = []
        self.size = 0
        self.dropped = 0


class Monitors:
    """This node's part of MONITOR: it records commands, and feeds its own monitoring clients."""

    def __init__(self, env: RedisEnv) -> None:
        self.recordings: dict[NodeId, _Recording] = {}
        """The recording for each node that polls. While it is empty, `record` need not be called."""
        self.clients: dict[ClientState, bytearray] = {}
        """The monitoring clients, each with the lines that wait until its rights are known."""
        self._env = env
        self._polls = Broadcast(env.node, POLL_COMMANDS, self._on_poll)
        self._joining: list[tuple[ClientState, Callable[[object], None]]] = []
        self._is_polling = False

    def record(self, namespace: str, sender: str, arguments: list[bytes]) -> None:
        """Records a command on a database. `arguments` must be short, and without secrets."""
        now_ns = self._env.clock.monotonic_ns()
        self.recordings = {node: each for node, each in self.recordings.items() if now_ns < each.ends_ns}
        if namespace not in DATABASE_NAMESPACES:
            return
        line = self._line(DATABASE_NAMESPACES.index(namespace), sender, arguments)
        for recording in self.recordings.values():
            recording.size += len(line)
            if recording.size <= RECORDED_BYTES_MAX:
                recording.lines.append(line)
            else:
                recording.dropped += 1

    def on_script_command(self, view: SlotView, arguments: list[bytes]) -> None:
        """Records a command that a script calls, if any node polls. A script that runs again is recorded again."""
        if self.recordings:
            is_whole = len(arguments) < WHOLE_COMMAND_BYTES_MAX and command_memory(arguments) <= WHOLE_COMMAND_BYTES_MAX
            self.record(view.namespace_name(), "lua", arguments if is_whole else shortened(arguments))

    def _line(self, database: int, sender: str, arguments: list[bytes]) -> bytes:
        seconds, micros = divmod(self._env.clock.wall_us(), 1_000_000)
        words = '" "'.join([each.decode("latin-1").translate(_ESCAPES) for each in arguments])
        return f'+{seconds}.{micros:06d} [{database} {sender}] "{words}"\r\n'.encode()

    def _on_poll(self, node: NodeId) -> list[bytes]:
        recording = self.recordings.get(node) or _Recording(0)
        self.recordings[node] = _Recording(self._env.clock.monotonic_ns() + RECORDING_NS)
        if recording.dropped:
            note = b"(%d commands are not shown)" % recording.dropped
            recording.lines.append(self._line(0, f"node:{self._env.node_id}", [note]))
        return recording.lines

    def add(self, client: ClientState, done: Callable[[object], None]) -> None:
        """Makes `client` a monitor. `done` gets the reply once all nodes that respond are recording."""
        self._joining.append((client, done))
        if not self._is_polling:
            self._poll()

    def _poll(self) -> None:
        joining, self._joining = self._joining, []
        self._is_polling = bool(joining or self.clients)
        try:
            if self._is_polling:
                self._polls.send(self._env.node_id, partial(self._on_lines, joining))
        except Unavailable as removed:
            self._is_polling = False
            for client in [*self.clients, *[each[0] for each in joining]]:
                self._disconnect(client, removed.message)
            for _, done in joining:
                done(removed)

    def _on_lines(
        self, joining: list[tuple[ClientState, Callable[[object], None]]], responses: dict[NodeId, list[bytes]]
    ) -> None:
        """Sends the nodes' lines to the monitoring clients in the order of their times, and then admits `joining`."""
        self._env.loop.call_later(POLL_SECONDS, self._poll)
        lines = [line for of_node in responses.values() for line in of_node]
        lines.sort(key=lambda line: line[: line.index(b" ")])
        data = b"".join(lines)
        self._env.gateway.authorizer.check_hold()
        for client, unsent in list(self.clients.items()):
            access, connection = client.access, client.connection
            unsent.extend(data)
            if not connection.is_open():
                del self.clients[client]
            elif connection.buffered_bytes() + client.held_bytes + len(unsent) > BACKLOG_BYTES_MAX:
                self._disconnect(client, f"it is more than {BACKLOG_BYTES_MAX} bytes behind")
            elif access.is_current() and not (access.usable and access.permissions.has(Privilege.ADMIN)):
                self._disconnect(client, "it no longer has the admin privilege")
            elif access.is_current() and unsent:
                client.push(bytes(unsent))
                unsent.clear()
        for client, done in joining:
            self.clients.setdefault(client, bytearray())
            done("OK")

    def _disconnect(self, client: ClientState, reason: str) -> None:
        self.clients.pop(client, None)
        self._env.limiter.on_refused(client.connection.address, "", f"a MONITOR client was disconnected: {reason}")
        client.connection.abort()
