"""The state of a Redis client's transaction before EXEC. The module `commands.transactions` has its rules."""

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.state.multi_outline import MultiOutline
from raftcache.model.ids import Slot
from raftcache.redis.protocol.replies import CROSSSLOT, CommandError, error_text
from raftcache.redis.runtime.command_table import CommandCall, RequiredRight
from raftcache.redis.runtime.limits import check_call_bytes, command_memory
from raftcache.redis.runtime.pacing import Steps
from raftcache.redis.runtime.pausing import AT_ONCE_MAX


class MultiState:
    """The keys that a client has watched, and the commands that it has queued since MULTI."""

    def __init__(self) -> None:
        self.open = False
        """Whether the client has sent MULTI, so that its commands are queued."""
        self.queued: list[CommandCall] = []
        self.outline = MultiOutline()
        self._steps = 0
        """The number of queued commands and keys. A command that EXEC must run exclusively counts as too many."""
        self.refused = False
        """Whether a command was rejected instead of queued. EXEC then discards the transaction."""
        self.watched: dict[bytes, bytes] = {}
        """The version tag that each watched key had at WATCH. All keys are in `namespace` and `watched_slot`."""
        self.namespace = ""
        """It is set as soon as a WATCH begins."""
        self.watched_slot = Slot(0)
        self.selected = ""
        """The namespace of the database that the last queued SELECT will switch to, or "" if none is queued."""
        self.selects: dict[int, str] = {}
        """The namespace to which each queued SELECT of another database switches, by position."""
        self.watch_failure: RaftCacheError | None = None
        """The error of a WATCH that has failed, or None. After one, EXEC runs nothing."""
        self.slots: set[Slot] = set()
        """The slots of the keys of the queued commands."""
        self._sources: dict[bytes, bytes] = {}
        """The source of each queued script, which all its calls share."""
        self.scripts: dict[bytes, bytes] = {}
        """The scripts that the queued commands will have cached, by SHA-1."""
        self.flushes_scripts = False
        """Whether SCRIPT FLUSH is queued, so that a later EVALSHA finds only `scripts`."""
        self.phase_ends: set[int] = set()
        """The positions of the queued commands that divide a transaction in sharded databases. Such a command runs on the
        client's node, so the commands before it and those after it cannot be atomic together.
        """
        self.divider = ""
        """The name of the first queued command that divides EXEC into phases, such as a SELECT that is not last."""
        self.held_bytes = 0
        """The memory of the queued commands and the watched keys."""

    def is_pending(self) -> bool:
        """Returns whether the client has begun a transaction with WATCH or MULTI."""
        return self.open or bool(self.watched) or self.watch_failure is not None

    def can_pipeline(self) -> bool:
        """Returns whether EXEC can be queued in one step as one request, like a command on keys."""
        return not self.watched and self._steps <= AT_ONCE_MAX

    def refuse_if_open(self) -> None:
        """Raises `CommandError`, and makes EXEC fail, if the client is inside MULTI. EXEC needs exactly one reply from
        each command, so commands that may send several replies, or none, call this.
        """
        if self.open:
            self.refused = True
            raise CommandError("ERR Command not allowed inside a transaction")

    def select(self, namespace: str) -> None:
        """Notes that the next command to be queued is a SELECT of another database."""
        self.selected = self.selects[len(self.queued)] = namespace
        self.phase_ends.add(len(self.queued))

    def why_divided(self, *, with_watched: bool) -> str:
        """Returns the error text that says why EXEC is not atomic as a whole in sharded databases, or "" if it is."""
        slots = self.slots.copy()
        if with_watched and self.watched:
            slots.add(self.watched_slot)
        if len(slots) > 1:
            return CROSSSLOT
        return self.divider and f"ERR '{self.divider}' cannot be part of an atomic transaction"

    def queue(self, call: CommandCall, namespace: str, bytes_max: int) -> Steps:
        """Adds a command to the transaction, which has begun in the database `namespace`.

        Raises: `BatchTooLarge` if all commands together take more than `bytes_max`.
        """
        arguments = call.arguments
        call.size = command_memory(arguments)
        if call.command.needs is RequiredRight.EVAL:
            call.size -= len(arguments[1]) if arguments[1] in self._sources else 0
            arguments[1] = self._sources.setdefault(arguments[1], arguments[1])
        check_call_bytes("has arguments of", self.held_bytes + call.size, bytes_max)
        self.held_bytes += call.size
        if len(self.queued) - 1 in self.phase_ends:
            self.divider = self.divider or self.queued[-1].command.name
        if call.command.handler.in_multi == "between":
            self.phase_ends.add(len(self.queued))
        self.outline.add(call, len(self.queued), self.selected or namespace)
        self.queued.append(call)
        self._steps += 1 + len(call.keys)
        is_publish = call.command.needs is RequiredRight.PUBLISH
        if not is_publish and (call.command.handler.serve is not None or not call.pinned):
            self._steps += AT_ONCE_MAX
        if call.command.handler.serve is None:
            for key in call.keys[:1] if call.pinned else call.keys:
                self.slots.add(call.slot_of(key))
                yield
        return None


def execabort_error(error: CommandError | RaftCacheError, prefix: str = "") -> CommandError:
    """Returns the EXECABORT error which says that the transaction was discarded because of `error`."""
    reason = error_text(error) if isinstance(error, RaftCacheError) else str(error)
    return CommandError(f"EXECABORT Transaction discarded because of: {prefix}{reason.removeprefix('ERR ')}")
