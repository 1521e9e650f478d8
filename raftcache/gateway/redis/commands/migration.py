"""MIGRATION, the commands by which `raftcache import --follow` and `export --follow` make an exact copy.

They are Redis commands, because an export reaches another cluster through its Redis port.

    SEAL id [namespace ...]    makes these namespaces, or all databases and the libraries, read-only for others
    RENEW id generation        keeps the seal. After it, or after SEAL, the connection's writes pass the seal
    RELEASE id                 ends it
    EXPECT key [value]         makes a transaction conditional, and all-or-nothing
    READ key                   returns all that a copy needs of a key, with the revision at which that was true

After RELEASE, a connection is an ordinary client again. EXPECT guards one slot of one database, and not a transaction
that flushes the database by a refill. Outside a transaction it only tests the key.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NAMESPACES_MAX, check_name
from raftcache.catalog.seals import LIBRARIES, Seal
from raftcache.formats.feature_level import MIGRATIONS
from raftcache.gateway.redis.commands.database_changes import DatabaseChange
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.redis.commands.migration import EXPECT, run_expect, run_read
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import CommandError, text
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.pacing import DeferredReply, Done
from raftcache.redis.runtime.syntax import INTEGER, KEY, OPTIONS, STRING, ArgumentReader, optional

Edit = Callable[[ClusterMetadata, Seal | None], Seal | None]
"""Gets the metadata and the seal as it is, and returns the seal as it should be. None stands for no seal."""


class _SealChange(DatabaseChange):
    """One change of a seal in progress. With `awaits_fence`, the reply waits until all nodes and shards obey it."""

    def __init__(self, client: RedisClient, seal_id: str, edit: Edit, done: Done, *, awaits_fence: bool) -> None:
        """`done` gets the seal as it is afterwards, which may be None, or an error."""
        super().__init__(client, [b"migration", b"release", b""], [], lambda listed: listed, partial(self._end, done))
        self.awaits_nodes = awaits_fence
        self._id = seal_id
        self._edit = edit
        self._seal: Seal | None = None

    def changed(self, metadata: ClusterMetadata) -> ClusterMetadata:
        old = metadata.seals.get(self._id)
        self._seal = self._edit(metadata, old)
        if self.awaits_nodes and (seal := self._seal or old):
            self._names = list(seal.names)
        return metadata.with_seal(self._id, self._seal)

    def _end(self, done: Done, outcome: object) -> None:
        done(self._seal if outcome == "OK" else outcome)


def _seal(client: RedisClient, seal_id: bytes, options: ArgumentReader) -> object:
    """Runs MIGRATION SEAL, which may be repeated. Returns 1, or 0 if one of the namespaces has another seal."""
    names = tuple(map(text, options.take_many(min(options.left(), NAMESPACES_MAX))))
    options.finish()
    for name in names:
        check_name(name)
    new = Seal(text(seal_id), names or (*DATABASE_NAMESPACES, LIBRARIES))

    def edit(metadata: ClusterMetadata, old: Seal | None) -> Seal | None:
        taken = {name for each in metadata.seals.values() for name in each.names}
        return old or (new if taken.isdisjoint(new.names) and len(metadata.seals) < NAMESPACES_MAX else None)

    return _change(client, seal_id, 0, edit, awaits_fence=True, audited_as="seal")


def _renew(client: RedisClient, seal_id: bytes, generation: int) -> object:
    """Runs MIGRATION RENEW. Returns 1, or 0 if the seal has lapsed. A higher `generation` shuts out the writes of the
    earlier ones, and 0 only keeps the seal.
    """

    def edit(metadata: ClusterMetadata, old: Seal | None) -> Seal | None:
        return old and replace(old, generation=max(generation, old.generation), renewals=old.renewals + 1)

    return _change(client, seal_id, generation, edit, awaits_fence=generation > 0)


def _release(client: RedisClient, seal_id: bytes) -> object:
    """Runs MIGRATION RELEASE, which may be repeated. Returns 0."""
    return _change(client, seal_id, 0, lambda *_: None, awaits_fence=True, audited_as="release")


def _change(
    client: RedisClient, seal_id: bytes, generation: int, edit: Edit, *, awaits_fence: bool, audited_as: str = ""
) -> DeferredReply:
    """Returns the reply, which says whether the seal exists afterwards. If so, the client writes as its `generation`. The
    writes of a client whose seal has lapsed stay refused until it releases the seal.
    """
    if not re.fullmatch(rb"[0-9A-Za-z]{1,64}", seal_id):
        raise CommandError("ERR the id of a seal must have 1 to 64 letters and digits")

    def on_changed(done: Done, outcome: object) -> None:
        is_refused = audited_as == "seal" and outcome is None
        if audited_as and not is_refused:
            client.access.record_change(f"redis.migration|{audited_as}", f"seal {text(seal_id)}", outcome)
        if isinstance(outcome, Seal):
            client.writer = replace(outcome, generation=generation).writer
        elif outcome is None and audited_as == "release":
            client.writer = ""
        done(int(outcome is not None) if isinstance(outcome, Seal | None) else outcome)

    def start(done: Done) -> None:
        _SealChange(client, text(seal_id), edit, partial(on_changed, done), awaits_fence=awaits_fence).attempt()

    return DeferredReply(start)


_FLAGS: Final = "admin noscript"
_CHECK_LEVEL: Final = needs_level(MIGRATIONS, "MIGRATION").on_accepted

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("migration|seal", _FLAGS, STRING + OPTIONS, _seal, on_accepted=_CHECK_LEVEL),
    gateway_command("migration|renew", _FLAGS, STRING + INTEGER, _renew, on_accepted=_CHECK_LEVEL),
    gateway_command("migration|release", _FLAGS, STRING, _release, on_accepted=_CHECK_LEVEL),
    gateway_command(EXPECT, "readonly noscript", KEY + optional(bytes), run=run_expect, on_accepted=_CHECK_LEVEL),
    gateway_command("migration|read", "readonly noscript", KEY, run=run_read, on_accepted=_CHECK_LEVEL),
]
