"""The cluster as a follower sees it: Redis' databases by their numbers, and the function libraries.

The admin service has neither FLUSHDB nor SWAPDB. Both are built from the call that gives one namespace the name of
another, so their time does not depend on the number of keys.
"""

import secrets
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, TypeVar

from raftcache.admin.v1 import admin_pb2
from raftcache.clock import SystemClock
from raftcache.errors import InvalidRequest, NamespaceNotFound, RaftCacheError, ReadOnly
from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.follow import switchover
from raftcache.migration.follow.inbound.batches import BatchWriter, rejection_error
from raftcache.migration.follow.inbound.replication import POLL_SECONDS
from raftcache.migration.follow.seal import SealHolder
from raftcache.migration.follow.server_time import ServerTime
from raftcache.migration.keys.namespace_commands import Command, NamespaceCommands, RunCommands, is_outage
from raftcache.migration.libraries import LIST_LIBRARIES, code_by_name, hidden_libraries
from raftcache.model.ids import REPLACED_MARK
from raftcache.toolkit import losses, signals
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import first_key
from raftcache.toolkit.exits import CliError, EndpointsFailed, ExitCode
from raftcache.toolkit.options import Target, confirm
from raftcache.toolkit.output import note_if_possible, printable
from raftcache.toolkit.temporary_namespace import create_temporary_namespace

Value = TypeVar("Value")


class Destination:
    """The namespaces into which a follower writes. Its methods raise `CliError` and `RaftCacheError`.

    `on_commit` is called after each batch, in the thread that has sent it.
    """

    def __init__(
        self, admin: AdminClient, target: Target, mapping: DatabaseMapping, on_commit: Callable[[], None]
    ) -> None:
        self.mapping = mapping
        self.writers: dict[int, BatchWriter] = {}
        """The writer of each database that has been written so far."""
        self.clock = ServerTime(0, 0, 0)
        """The cluster's time, as its commits have told it. It is known after `prepare`."""
        self._admin = admin
        self._target = target
        self._on_commit = on_commit
        self._stack = ExitStack()
        self._admins: dict[str, AdminClient] = {}
        """A client for each thread that makes calls, by the thread's purpose."""
        self._seal_lock = threading.Lock()
        names = [] if mapping.only is None else [mapping.namespace(mapping.only)]
        self._seal = SealHolder(names, lambda command: self._retry(partial(self._call_seal, command)), self._call_seal)
        self._confirmed: set[int | None] = set()
        """The databases that the user has allowed to be emptied. None stands for the function libraries."""

    def close(self) -> None:
        self._seal.close()
        self._stack.close()

    # --- Before and after the copy ------------------------------------------------------------------------------------

    def check(self) -> None:
        """Checks that the user may seal the cluster, and that its namespaces can hold an exact copy."""
        existing = self.mapping.existing(self._admin)
        self._seal.check_allowed()
        for namespace in existing.values():
            _check_settings(namespace)
        if self.mapping.only is None and (hidden := hidden_libraries(self._admin)):
            name, reason = min(hidden.items())
            raise CliError(
                f"cannot follow: the function library {printable(name)} {reason}, and would outlast the copy",
                code=ExitCode.PRECONDITION,
                hint="delete it with `raftcache auth user unload USER`",
            )

    def confirm_emptying(self, *, yes: bool) -> bool:
        """Asks before anything is deleted. Returns whether there is something to delete."""
        existing = self.mapping.existing(self._admin)
        warnings: dict[int | None, str] = {
            number: losses.of_emptying(each) for number, each in existing.items() if losses.may_hold_keys(each)
        }
        if libraries := self._count_libraries():
            warnings[None] = f"this deletes the function libraries of the cluster ({libraries:,})"
        confirm("\n".join(warnings.values()), yes=yes)
        self._confirmed = set(warnings)
        return bool(warnings)

    def prepare(self) -> None:
        """Seals the destination, and deletes what `confirm_emptying` has asked about. Then it commits an empty batch,
        which tells the cluster's time.
        """
        self._seal.take()
        existing = self._retry(partial(self.mapping.existing, self._admin))
        for namespace in existing.values():
            _check_settings(namespace)
        for number in existing.keys() - self._confirmed:
            if (key := first_key(self._target, existing[number].name)) is not None:
                raise _no_longer_empty_error(f"the key {printable(key[:80])}")
        if self._count_libraries():
            if None not in self._confirmed:
                raise _no_longer_empty_error("a function library")
            self.change_libraries([b"FUNCTION", b"FLUSH"])
        for number in existing.keys() & self._confirmed:
            self.empty_database(number)
        self.writer(self.mapping.only or 0)

    def release(self) -> None:
        """Lets other clients write. Raises: `CliError` if they have been able to at any time since `prepare`."""
        self._seal.confirm()
        self._seal.release()

    def count_keys(self) -> dict[int, int]:
        """Returns the number of keys in each database that exists."""

        def statistics() -> dict[int, admin_pb2.Namespace]:
            found = self.mapping.existing(self._admin)
            if any(each.silent_shards for each in found.values()):
                raise EndpointsFailed("a shard does not report its number of keys", [])
            return found

        existing = self._retry(statistics)
        return {number: each.keys for number, each in existing.items()}

    def delete_markers(self) -> None:
        for writer in self.writers.values():
            writer.delete_marker()

    # --- Commands -----------------------------------------------------------------------------------------------------

    def writer(self, database: int) -> BatchWriter:
        """Returns the writer of `database`, and creates its namespace if that is missing."""
        if (writer := self.writers.get(database)) is None:
            name = self.mapping.namespace(database)
            _check_settings(self._find(name) or self._create(name))
            writer = self.writers[database] = BatchWriter(self._runner(name), self._note_commit)
            writer.send(even_if_empty=True)
            writer.wait()
        return writer

    def end_transaction(self) -> None:
        for writer in self.writers.values():
            writer.end_transaction()

    def flush(self, *, reads_clock: bool = False) -> None:
        """Applies the queued commands of all databases. With `reads_clock`, there is at least one commit."""
        for at, writer in enumerate(self.writers.values()):
            writer.send(even_if_empty=reads_clock and not at)
        for writer in self.writers.values():
            writer.wait()

    def read(self, database: int, *commands: Command) -> list[Any]:
        """Applies the queued commands of `database`, and then returns the replies to `commands`, which only read."""
        writer = self.writer(database)
        writer.send()
        writer.wait()
        try:
            replies = writer.run(list(commands))
        except InvalidRequest as error:
            raise rejection_error(commands[0], error.message) from error
        for command, reply in zip(commands, replies, strict=True):
            if isinstance(reply, Exception):
                raise rejection_error(command, reply)
        return replies

    def change_libraries(self, command: Command) -> None:
        """Runs a FUNCTION command that is safe to repeat. Only DELETE may fail, because its retry finds nothing."""
        (reply,) = self._runner("")([command])
        if isinstance(reply, Exception) and command[1].upper() != b"DELETE":
            raise rejection_error(command, reply)

    def empty_database(self, database: int) -> None:
        """Does what FLUSHDB does. The queued commands of `database` are dropped."""
        if writer := self.writers.pop(database, None):
            writer.wait()
        if old := self._find(self.mapping.namespace(database)):
            self._drop(self._replace(old.name, self._create(_temporary_name(old.name), old.pinned_slot)))

    def swap_databases(self, first: int, second: int) -> None:
        """Does what SWAPDB does. Each marker moves with its keys."""
        writers = {second: self.writer(first), first: self.writer(second)}
        self.flush()
        first_name, second_name = self.mapping.namespace(first), self.mapping.namespace(second)
        # Both names exist throughout, so that each keeps its limits.
        displaced = self._create(_temporary_name(first_name))
        for name in (first_name, second_name, first_name):
            displaced = self._replace(name, displaced)
        self._drop(displaced)
        for database, writer in writers.items():
            writer.run = self._runner(self.mapping.namespace(database))
        self.writers |= writers

    # --- Calls --------------------------------------------------------------------------------------------------------

    def _note_commit(self, clock: ServerTime) -> None:
        self.clock = self.clock.updated(clock)
        self._on_commit()

    def _count_libraries(self) -> int:
        """Returns the number of function libraries, or 0 if the import leaves them alone."""
        return len(code_by_name(*self._runner("")([LIST_LIBRARIES]))) if self.mapping.only is None else 0

    def _own_admin(self, purpose: str) -> AdminClient:
        """Returns a client for one thread, because each makes one call at a time."""
        if purpose not in self._admins:
            self._admins[purpose] = self._stack.enter_context(AdminClient(self._target))
        return self._admins[purpose]

    def _runner(self, name: str) -> RunCommands:
        run = NamespaceCommands(self._own_admin(name), name, self._seal.writer).run_with_retries
        return lambda commands: self._retry(partial(run, commands))

    def _call_seal(self, command: Command) -> Any:
        with self._seal_lock:
            return NamespaceCommands(self._own_admin("the seal"), "").run_with_retries([command])[0]

    def _find(self, name: str) -> admin_pb2.Namespace | None:
        try:
            return self._retry(lambda: self._admin.query(admin_pb2.ListNamespacesRequest(name=name))).namespaces[0]
        except NamespaceNotFound:
            return None

    def _create(self, name: str, slot: int | None = None) -> admin_pb2.Namespace:
        return self._retry(partial(create_temporary_namespace, self._admin, name, pinned=True, slot=slot))

    def _replace(self, name: str, replacement: admin_pb2.Namespace) -> admin_pb2.Namespace:
        """Gives `replacement` the name `name`. Returns the namespace that had this name, under a temporary one."""
        request = admin_pb2.ReplaceNamespaceRequest(
            name=name,
            replacement=replacement.name,
            replacement_number=replacement.number,
            old_name=_temporary_name(name),
            ignore_retries=True,
            writer=self._seal.writer,
        )
        self._retry(partial(self._admin.call_with_retries, request))
        if (replaced := self._find(request.old_name)) is None:
            raise CliError(f"the namespace {request.old_name} was dropped", hint="start again")
        return replaced

    def _drop(self, namespace: admin_pb2.Namespace) -> None:
        self._retry(partial(self._admin.call_with_retries, admin_pb2.DropNamespaceRequest(name=namespace.name)))

    def _retry(self, call: Callable[[], Value]) -> Value:
        """Returns the result of `call`, which must be safe to repeat. It waits for a cluster that is unavailable."""
        now_ns = SystemClock().monotonic_ns
        give_up_ns = now_ns() + switchover.OUTAGE_NS_MAX
        while True:
            try:
                return call()
            except (CliError, RaftCacheError) as error:
                if isinstance(error, ReadOnly):
                    self._seal.confirm()  # If the seal still holds, the node has yet to hear of it.
                elif not is_outage(error):
                    raise
                if now_ns() > give_up_ns:
                    raise
                note_if_possible(f"waiting for the cluster: {error.message}")
            signals.sleep(POLL_SECONDS)


def _no_longer_empty_error(what: str) -> CliError:
    hint = "an application has written to it; stop that writer, and start again"
    return CliError(f"the destination is no longer empty: it has {what}", hint=hint)


def _temporary_name(name: str) -> str:
    return name + REPLACED_MARK + secrets.token_hex(4)


def _check_settings(namespace: admin_pb2.Namespace) -> None:
    """Raises `CliError` unless `namespace` runs every command as Redis has, and keeps what it is given."""
    name, settings = namespace.name, namespace.settings
    if not namespace.HasField("pinned_slot"):
        problem = "is sharded, so it rejects commands whose keys are in different slots"
        hint = f"run `raftcache namespace convert {name} --pinned`; you can convert it back after the switch"
        hint = "omit --namespace, because Redis clients cannot use this one" if name == "default" else hint
    elif settings.eviction not in (admin_pb2.EVICTION_NONE, admin_pb2.EVICTION_UNSPECIFIED):
        problem = "has an eviction policy, so it may lose keys that Redis has"
        hint = f"run `raftcache namespace set {name} --evict none`, and set the policy after the switch"
    elif settings.default_ttl_ms:
        problem = "has a default TTL, so it expires keys that Redis keeps"
        hint = f"run `raftcache namespace set {name} --default-ttl none`, and set the TTL after the switch"
    else:
        return
    raise CliError(f"cannot follow: the namespace {name} {problem}", code=ExitCode.PRECONDITION, hint=hint)
