"""MIGRATION, the commands by which `raftcache import --follow` and `export --follow` make an exact copy.

They are Redis commands, because an export reaches another cluster through its Redis port.

    SEAL id [namespace ...]    makes these namespaces, or all databases and the libraries, read-only for others
    RENEW id generation        keeps the seal. After it, or after SEAL, the connection's writes pass the seal
    RELEASE id                 ends it
    EXPECT key [value]         makes a transaction conditional, and all-or-nothing
    READ key                   returns all that a copy needs of a key, with the revision at which that was true
"""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NAMESPACES_MAX, check_name
from raftcache.catalog.seals import LIBRARIES, Seal, check_writer
from raftcache.errors import PreconditionFailed
from raftcache.formats.feature_level import MIGRATIONS
from raftcache.gateway.redis.commands.database_changes import DatabaseChange
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.redis.commands.migration import run_expect, run_read
from raftcache.redis.protocol.replies import CommandError, refusal, text
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.pacing import DeferredReply, Done
from raftcache.redis.runtime.syntax import INTEGER, KEY, OPTIONS, STRING, ArgumentReader, optional

Edit = Callable[[ClusterMetadata, Seal | None], Seal | None]
"""Gets the metadata and the seal as it is, and returns the seal as it should be. None stands for no seal."""


class _SealChange(DatabaseChange):
    """One change of a seal in progress. With `awaits_fence`, the reply waits until all nodes and shards obey it."""

    def __init__(self, client: RedisClient, seal_id: str, edit: Edit, done: Done, *, awaits_fence: bool) -> None:
        super().__init__(client, [b"migration", b"release", b""], [], lambda listed: listed, done)
        self.awaits_nodes = awaits_fence
        self._id = seal_id
        self._edit = edit

    def changed(self, metadata: ClusterMetadata) -> ClusterMetadata:
        old = metadata.seals.get(self._id)
        new = self._edit(metadata, old)
        if self.awaits_nodes and (seal := new or old):
            self._names = list(seal.names)
        return metadata.with_seal(self._id, new)


def _seal(client: RedisClient, seal_id: bytes, options: ArgumentReader) -> object:
    """Runs MIGRATION SEAL, which may be repeated. It fails with READONLY if one of the namespaces has another seal."""
    names = tuple(map(text, options.take_many(min(options.left(), NAMESPACES_MAX))))
    options.finish()
    for name in names:
        check_name(name)
    seal = Seal(text(seal_id), names or (*DATABASE_NAMESPACES, LIBRARIES))

    def edit(metadata: ClusterMetadata, old: Seal | None) -> Seal:
        for name in seal.names if old is None else ():
            check_writer(metadata.seals, name, "")
        if old is None and len(metadata.seals) >= NAMESPACES_MAX:
            raise PreconditionFailed(f"a cluster can have at most {NAMESPACES_MAX} seals")
        return old or seal

    return _change(client, "seal", seal, edit, awaits_fence=True)


def _renew(client: RedisClient, seal_id: bytes, generation: int) -> object:
    """Runs MIGRATION RENEW. A higher `generation` shuts out the writes of earlier ones, and 0 only keeps the seal."""

    def edit(metadata: ClusterMetadata, old: Seal | None) -> Seal:
        if old is None:
            raise PreconditionFailed("the seal has lapsed")
        return replace(old, generation=max(generation, old.generation), renewals=old.renewals + 1)

    return _change(client, "renew", Seal(text(seal_id), (), generation), edit, awaits_fence=generation > 0)


def _release(client: RedisClient, seal_id: bytes) -> object:
    """Runs MIGRATION RELEASE, which may be repeated."""
    return _change(client, "release", Seal(text(seal_id), ()), lambda *_: None, awaits_fence=True)


def _change(client: RedisClient, action: str, seal: Seal, edit: Edit, *, awaits_fence: bool) -> DeferredReply:
    _check_level(client)
    if not re.fullmatch("[0-9A-Za-z]{1,64}", seal.id):
        raise CommandError("ERR the id of a seal must have 1 to 64 letters and digits")

    def on_changed(done: Done, reply: object) -> None:
        if reply == "OK":
            client.writer = "" if action == "release" else seal.writer
        if action != "renew":
            client.access.record_change(f"redis.migration|{action}", ", ".join(seal.names), reply)
        done(reply)

    def start(done: Done) -> None:
        _SealChange(client, seal.id, edit, partial(on_changed, done), awaits_fence=awaits_fence).attempt()

    return DeferredReply(start)


def _check_level(client: RedisClient, *_: object) -> None:
    if client.env.node.require_engine().feature_level < MIGRATIONS:
        raise refusal(f"ERR MIGRATION needs feature level {MIGRATIONS}: run `raftcache cluster upgrade`")


_FLAGS: Final = "admin noscript"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("migration|seal", _FLAGS, STRING + OPTIONS, _seal),
    gateway_command("migration|renew", _FLAGS, STRING + INTEGER, _renew),
    gateway_command("migration|release", _FLAGS, STRING, _release),
    gateway_command(
        "migration|expect", "readonly noscript", KEY + optional(bytes), run=run_expect, on_accepted=_check_level
    ),
    gateway_command("migration|read", "readonly noscript", KEY, run=run_read, on_accepted=_check_level),
]
