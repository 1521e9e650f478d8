"""Converts a namespace between pinned and sharded, for `raftcache namespace convert`.

    copy NAME into NAME.converting ──► check that NAME is unchanged ──► rename both at once ──► check NAME.old again

Rules of this file:
- The keys of NAME are only read, and stay under NAME.old. So no failure and no interruption loses a key.
- NAME exists at all times. So Redis clients cannot create it anew, with the default kind, in between.
- A write during the copy is found by comparing all keys with a list in a temporary file.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from struct import Struct
from tempfile import TemporaryFile
from typing import IO

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import note, plural
from raftcache.cli.transfer.exporter import Exporter
from raftcache.cli.transfer.importer import ClusterClock, Importer
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.client.model.results import Entry
from raftcache.errors import RaftCacheError

EXPIRY_TOLERANCE_MS = 2000
"""How much two readings of one key's expiry may differ, because each is computed from a TTL in a response."""

_VERSION = Struct(">16sQ")
"""One key in the list of copied keys: a hash of its name and revision, and its expiry in ms since 1970, or 0."""
_Group = list[tuple[Entry, int | None]]


def convert_namespace(name: str, target: Target, *, pinned: bool) -> str:
    """Replaces the namespace `name` by a copy that keeps all keys in one shard if `pinned`, and otherwise spreads them
    over all shards. The original stays as `NAME.old`. Returns a sentence that says what was done.

    Raises: `CliError`, `RaftCacheError`.
    """
    copy, old = f"{name}.converting", f"{name}.old"
    kind = admin_pb2.NAMESPACE_KIND_PINNED if pinned else admin_pb2.NAMESPACE_KIND_SHARDED
    if name in ("", "default"):
        raise CliError("the default namespace is always sharded", code=ExitCode.USAGE)
    with AdminClient(target) as admin:
        if admin.namespaces(name)[0].settings.kind == kind:
            return f"namespace {name} is {'pinned' if pinned else 'sharded'} already: nothing to do"
        for taken in sorted({copy, old} & {each.name for each in admin.namespaces("")}):
            hint = f"if no conversion runs and you need none of its keys: raftcache namespace drop {taken} --yes"
            raise CliError(f"namespace {taken} is left from another conversion", code=ExitCode.PRECONDITION, hint=hint)
        admin.create_namespace(copy, admin_pb2.NamespaceSettings(kind=kind))
        with TemporaryFile() as versions:
            try:
                clock = _copy_keys(admin, replace(target, namespace=name), replace(target, namespace=copy), versions)
            except (CliError, RaftCacheError, KeyboardInterrupt):
                note(f"namespace {name} is not converted, and has all its keys")
                with suppress(CliError, RaftCacheError):
                    admin.write(
                        "DropNamespace", admin_pb2.DropNamespaceRequest(name=copy), admin_pb2.DropNamespaceResponse
                    )
                raise
            request = admin_pb2.ReplaceNamespaceRequest(name=name, replacement=copy, old_name=old)
            done = admin.write("ReplaceNamespace", request, admin_pb2.ReplaceNamespaceResponse).description
            if not _is_unchanged(admin, replace(target, namespace=old), clock, versions):
                raise CliError(
                    f"{done}; but a client wrote at the last moment, and that write is only in {old}",
                    hint=f"compare `raftcache export --namespace {name}` with that of {old}",
                )
    return f"{done}; once all is well: raftcache namespace drop {old} --yes"


def _copy_keys(admin: AdminClient, source: Target, copy: Target, versions: IO[bytes]) -> ClusterClock:
    """Copies all keys of the namespace of `source` into that of `copy`, and lists them in the file `versions`. Returns
    the clock by which the list states their expiries. Raises: `CliError` if a key has a lease or has changed meanwhile.
    """
    with open_client(source) as reader, open_client(copy) as writer:
        clock = ClusterClock(writer)
        clock.now_ms()
        exporter = Exporter(reader, NamespaceCommands(admin, source.namespace), clock.now_ms)
        importer = Importer(writer, NamespaceCommands(admin, copy.namespace), clock)
        importer.run(exporter.lines(_listed(exporter.entries(), versions)))
    if exporter.leased:
        message = f"{plural(exporter.leased, 'key')} of {source.namespace} cannot be copied, because of a lease"
        raise CliError(message, code=ExitCode.PRECONDITION, hint="stop the clients, and wait until their leases end")
    if not _is_unchanged(admin, source, clock, versions):
        message = f"keys of {source.namespace} were changed while they were copied"
        raise CliError(message, code=ExitCode.PRECONDITION, hint="stop the clients that write to it, and try again")
    note(f"copied {plural(importer.imported, 'key')}")
    return clock


def _listed(groups: Iterable[_Group], versions: IO[bytes]) -> Iterator[_Group]:
    """Yields `groups`, which are lists of `(entry, expiry time in ms or None)`, unchanged. It records a hash of each
    entry's key and revision, and its expiry, in the file `versions`, so that later writes can be detected.
    """
    for group in groups:
        versions.writelines(_VERSION.pack(_digest(entry), at_ms or 0) for entry, at_ms in group)
        yield group


def _is_unchanged(admin: AdminClient, source: Target, clock: ClusterClock, versions: IO[bytes]) -> bool:
    """Returns whether the namespace of `source` still has exactly the keys, revisions and expiries that were recorded
    in the file `versions` while it was copied. Keys that have expired by `clock` may be missing.
    """

    def has_expired(at_ms: int) -> bool:
        return 0 < at_ms <= clock.now_ms() + EXPIRY_TOLERANCE_MS

    versions.seek(0)
    listed = map(_VERSION.unpack, iter(partial(versions.read, _VERSION.size), b""))
    with open_client(source) as client:
        for group in Exporter(client, NamespaceCommands(admin, source.namespace), clock.now_ms).entries():
            for entry, at_ms in group:
                digest = _digest(entry)
                found = next((each for each in listed if each[0] == digest or not has_expired(each[1])), None)
                if found is None or found[0] != digest or abs(found[1] - (at_ms or 0)) > EXPIRY_TOLERANCE_MS:
                    return False
    return all(has_expired(at_ms) for _, at_ms in listed)


def _digest(entry: Entry) -> bytes:
    """Returns a hash of the key and the revision of `entry`."""
    return blake2b(b"%d %b" % (entry.revision, entry.key), digest_size=16).digest()
