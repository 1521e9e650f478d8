"""A Redis database that is flushed, dropped, converted, saved and restored while its user writes and reads.

Each key is written once, so its only legal value is 1.

namespace: lost       an acknowledged key is missing from the database, a backup or a restore, and nothing has deleted it
namespace: deleted    a key is there after a flush or a drop
namespace: value      a write has counted twice
namespace: rights     a user reads a key of another namespace, or with a token that was revoked long ago
namespace: outage     one broken link stops the database on all nodes
"""

import itertools
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.clock import NS_PER_MS
from raftcache.config.settings import RedisSection
from raftcache.errors import RaftCacheError
from raftcache.node.admin.namespaces import NamespaceAdmin, _version
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import Put, WriteResult
from raftcache.statemachine.tables.namespaces import Namespace, NamespaceStats
from raftcache.storage.backup.archive import BackupArchive
from tests.framework.auth import prefix_role
from tests.framework.cli.saved_keys import restored_keys
from tests.simulation.workloads.all_shards.sequential import Done, SequentialWorkload, Steps
from tests.simulation.world.redis import AUTH_GRACE_MS, table_with_users
from tests.simulation.world.world import World

DATABASE, RESTORED_DATABASE = 2, 3
NAME, RESTORED = namespace_of_database(DATABASE), namespace_of_database(RESTORED_DATABASE)
COPY, OLD, RESTORING = f"{NAME}.converting", f"{NAME}.old", f"{RESTORED}.restoring"
REPLACED = f"{RESTORED}.replaced"
SECRET = b"secret"
"""A key that is written only to `OLD`, in which the user has no right."""
KEYS_MAX = 60
OUTAGE_NS_MAX = 3_500 * NS_PER_MS
"""How soon after FLUSHDB has ended the database must serve. A leader pulls the cluster metadata every 2 s."""


@dataclass(slots=True)
class Span:
    """The time within which a call has taken effect. It has no end until the call is acknowledged."""

    start_ns: int
    end_ns: float = math.inf
    is_known_to_shards: bool = True
    """False for a drop that has returned with a warning. It holds for reads, but a backup may not show it yet."""


class NamespaceWorkload(SequentialWorkload):
    """One user's clients, and an operator who makes the admin calls of the commands on namespaces."""

    random_stream = "Namespaces"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        kind = self.random.choice(["pinned", "sharded"])
        world.redis_settings = world.redis_settings or RedisSection(database_kind=kind, deadline_ms=2_000)
        if self.random.random() < 0.5:
            world.auth = table_with_users(dict.fromkeys(["tenant", "guest"], prefix_role(b"", namespace=NAME)))
        world.on_backup.append(self._on_backup)
        self._writes: dict[bytes, Span] = {}
        self._deletions: list[Span] = []
        self._saved: list[bytes] = []
        self._filled: set[int] = set()
        """The numbers of the copies that may have keys."""
        self._may_restore = True
        """False after a failed restore, whose calls may still take effect."""
        self._is_writing = True

    def start(self) -> None:
        self.run(self._start_clients())
        self.run(self._operate())
        if self.world.auth.enabled:
            self.run(self._revoke_guest())

    # --- The clients --------------------------------------------------------------------------------------------------

    def _start_clients(self) -> Steps:
        for number in itertools.count():
            yield self.pause(120 + 4 * number)
            if self._is_writing and len(self._writes) < KEYS_MAX:
                self.run(self._write(b"%d" % number))
            self.run(self._read(self.random.choice([SECRET, *self._writes, *list(self._writes)[-3:] * 5])))

    def _write(self, key: bytes) -> Steps:
        span = self._writes[key] = Span(self.world.now_ns)
        command = self.random.choice([b"INCR %b", b"SET %b 1", b"APPEND %b 1", b"INCRBYFLOAT %b 1"])
        if not isinstance((yield from self.redis(DATABASE, command % key, "tenant")), Exception):
            span.end_ns = self.world.now_ns
            self.world.checker.count("namespace writes")

    def _read(self, key: bytes) -> Steps:
        start_ns = self.world.now_ns
        value = yield from self.redis(DATABASE, self.random.choice([b"GET %b", b"GETRANGE %b 0 9"]) % key, "tenant")
        if not isinstance(value, Exception):
            self._judge([key], {key: value} if value else {}, start_ns, "a read")

    def _judge(
        self, keys: Iterable[bytes], found: dict[bytes, bytes], start_ns: int, reader: str, *, is_backup: bool = False
    ) -> None:
        """Checks what `reader`, which began at `start_ns` and ends now, has found of `keys`."""
        visible = [each for each in self._deletions if each.is_known_to_shards or not is_backup]
        if SECRET in found:
            self.world.fail("namespace: rights", f"{reader} of {NAME} has a key of {OLD}")
        for key, write in [(key, self._writes[key]) for key in keys if key != SECRET]:
            if key not in found:
                if write.end_ns < start_ns and all(each.end_ns < write.start_ns for each in self._deletions):
                    self.world.fail("namespace: lost", f"{reader} lacks {key!r}")
            elif any(write.end_ns < each.start_ns and each.end_ns < start_ns for each in visible):
                self.world.fail("namespace: deleted", f"{reader} has {key!r}")
            elif found[key] != b"1":
                self.world.fail("namespace: value", f"{reader} has {found[key]!r} under {key!r}")

    def _on_backup(self, archive: BackupArchive, start_ns: int) -> None:
        """Checks the keys that a restore of this backup would write."""
        found = {entry.key: entry.value for entry in restored_keys(archive, NAME)}
        self._judge(self._writes, found, start_ns, f"backup {archive.name}", is_backup=True)
        self._saved = sorted(found)

    def _revoke_guest(self) -> Steps:
        def revoke(old: ClusterMetadata) -> ClusterMetadata:
            tokens = {name: token for name, token in old.auth.tokens.items() if token.user != "guest"}
            return replace(old, auth=replace(old.auth, tokens=tokens))

        yield self.pause(2_000)
        if isinstance((yield partial(self.admin, lambda node: PeerClient(node).update_metadata(revoke))), Exception):
            return
        # A node's clock may be slow, and it looks at it once in a tick.
        refused_from_ns = self.world.now_ns + 3 * AUTH_GRACE_MS // 2 * NS_PER_MS
        while True:
            yield self.pause(600)
            if self.world.now_ns > refused_from_ns:
                self.world.checker.count("revoked tokens tried")
                if not isinstance((yield from self.redis(DATABASE, b"GET 0", "guest")), Exception):
                    self.world.fail("namespace: rights", "a revoked token is accepted")

    # --- The operator -------------------------------------------------------------------------------------------------

    def _operate(self) -> Steps:
        # A deletion with an unknown outcome excuses every later loss, so only some runs delete.
        actions = [self._convert] * 3 + self.random.choice([[], [self._flush, self._drop]])
        while True:
            yield self.pause(3_000 if self.world.healed else 800)
            try:
                if self.world.plan.must_serve:
                    yield from self._flush()
                    yield from self._expect_service()
                    continue
                yield from self.random.choice(actions + [self._restore] * bool(self._saved and self._may_restore))()
            except RaftCacheError as error:
                self.world.checker.count(f"namespace commands failed: {error.reason}")
            self._is_writing = True

    def _flush(self) -> Steps:
        self._deletions.append(span := Span(self.world.now_ns))
        if (yield from self.redis(DATABASE, b"FLUSHDB")) == b"OK":
            span.end_ns = self.world.now_ns
            self.world.checker.count("namespaces flushed")

    def _expect_service(self) -> Steps:
        """Asks random nodes for the size of the database, which takes all its shards, until one responds."""
        give_up_ns, replies = self.world.now_ns + OUTAGE_NS_MAX, []

        def ask() -> Steps:
            replies.append((yield from self.redis(DATABASE, b"DBSIZE")))

        while not (self.world.healed or any(isinstance(reply, int) for reply in replies)):
            if self.world.now_ns > give_up_ns:
                self.world.fail("namespace: outage", f"DBSIZE returns {replies[-1:]}")
            self.run(ask())
            yield self.pause(200)

    def _drop(self) -> Steps:
        self._deletions.append(span := Span(self.world.now_ns))
        response = yield from self._call(lambda node: NamespaceAdmin(node).drop(NAME))
        span.end_ns, span.is_known_to_shards = self.world.now_ns, "have not applied the change yet" not in response
        self.world.checker.count("namespaces dropped")

    def _convert(self) -> Steps:
        async def look_up(name: str, node: Node) -> tuple[Namespace, str]:
            """Returns what `NamespaceAdmin.describe` would, which needs an event loop."""
            namespace, changes = (await PeerClient(node).read_metadata()).namespaces.named(name), 0
            for shard in node.require_engine().topology.namespace_sync.shards_of(namespace.number):
                for _, leader in self.world.leaders_of(shard)[:1]:
                    changes += leader.machine.namespaces.stats.get(namespace.number, NamespaceStats()).changes
            return namespace, _version(namespace, changes)

        self._is_writing = self.random.random() < 0.25
        yield from self._drop_if_listed(OLD)
        yield self.pause(400)
        original, version = yield from self._call(partial(look_up, NAME))
        if isinstance(keys := (yield from self.redis(DATABASE, b"KEYS *")), Exception):
            return
        yield from self._fill(COPY, keys, pinned=not is_pinned(original.number))
        copy, _ = yield from self._call(partial(look_up, COPY))
        self.world.reach_step("renaming", (yield from self.member()))
        self.later(300, lambda: setattr(self, "_is_writing", True))
        yield from self._call(
            lambda node: NamespaceAdmin(node).replace(
                NAME, replacement=COPY, old_name=OLD, replacement_number=copy.number, if_version=version
            )
        )
        self.world.checker.count("namespaces converted")
        self.ask(Put(SECRET, b"1", namespace=original.number), lambda _: None)

    def _restore(self) -> Steps:
        keys, self._saved = self._saved, []
        self._may_restore = False
        yield from self._drop_if_listed(REPLACED)
        yield from self._fill(RESTORING, keys, pinned=self.random.random() < 0.5)
        yield from self._call(
            lambda node: NamespaceAdmin(node).replace(RESTORED, replacement=RESTORING, old_name=REPLACED)
        )
        self._may_restore = True
        self.world.checker.count("namespaces restored")
        found = yield from self.redis(RESTORED_DATABASE, b"KEYS *")
        if isinstance(found, list) and sorted(found) != keys:
            self.world.fail("namespace: lost", f"{RESTORED} has {sorted(found)}, and its backup {keys}")

    def _fill(self, name: str, keys: list[bytes], *, pinned: bool) -> Steps:
        """Creates the namespace `name` anew, with these keys."""

        async def create(node: Node) -> int:
            await NamespaceAdmin(node).create(name, NamespaceChange(pinned=pinned))
            return node.require_engine().metadata.namespaces.named(name).number

        def put_all(done: Done) -> None:
            def on_put(outcome: object) -> None:
                outcomes.append(outcome)
                if len(outcomes) == len(keys):
                    done(None)

            for key in keys:
                self.ask(Put(key, b"1", namespace=number), on_put)

        yield from self._drop_if_listed(name)
        number, outcomes = (yield from self._call(create)), []
        if number in self._filled:
            raise RaftCacheError("the namespace is left from another attempt")
        self._filled.add(number)
        if keys:
            yield put_all
        if not all(isinstance(outcome, WriteResult) for outcome in outcomes):
            raise RaftCacheError("a key was not copied")

    def _drop_if_listed(self, name: str) -> Steps:
        if name in self.world.splits.metadata.namespaces.by_name:
            yield from self._call(lambda node: NamespaceAdmin(node).drop(name))

    def _call(self, call: Callable[[Node], object]) -> Steps:
        """Makes an admin call at a random node, and returns its result. Raises: its error."""
        if isinstance(outcome := (yield partial(self.admin, call)), RaftCacheError):
            raise outcome
        return outcome
