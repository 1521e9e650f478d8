"""Converts a namespace between pinned and sharded, for `raftcache namespace convert`.

    note NAME's version ──► copy NAME into NAME.converting-ID ──► rename both at once, if NAME still has that version

Rules of this file:
- The keys of NAME are only read, and stay under NAME.old. So no failure and no interruption loses a key. A cache
  may still evict keys to make room for its copy.
- NAME exists at all times. So Redis clients cannot create it anew, with the default kind, in between.
- The copy lacks NAME's idempotency keys, so the rename waits until they have expired.
"""

import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TypeVar

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import note, plural
from raftcache.cli.transfer.exporter import Exporter
from raftcache.cli.transfer.importer import ClusterClock, Importer
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.cli.transfer.temporary_namespace import create_temporary_namespace, drop_temporary_namespace
from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.errors import RaftCacheError, RetriesPending
from raftcache.ids import CONVERTING_MARK, OLD_SUFFIX

CHECK_SPACE_EVERY_NS = 100 * NS_PER_MS
WAIT_SLACK_NS = 20_000 * NS_PER_MS
"""By how much a wait for idempotency keys may grow, because shard time falls behind in a failover."""
_T = TypeVar("_T")


def convert_namespace(name: str, target: Target, *, pinned: bool, ignore_retries: bool) -> str:
    """Replaces the namespace `name` by a pinned or sharded copy, and returns a sentence that says what was done.

    Raises: `CliError`, `RaftCacheError`.
    """
    old = name + OLD_SUFFIX
    kind = admin_pb2.NAMESPACE_KIND_PINNED if pinned else admin_pb2.NAMESPACE_KIND_SHARDED
    if name in ("", "default"):
        raise CliError("the default namespace is always sharded", code=ExitCode.USAGE)
    with AdminClient(target) as admin:
        (original,) = admin.namespaces(name)
        if original.settings.kind == kind:
            return f"namespace {name} is {'pinned' if pinned else 'sharded'} already: nothing to do"
        existing = [each.name for each in admin.namespaces("")]
        if old in existing:
            hint = f"if you need none of its keys: raftcache namespace drop {old} --yes"
            raise CliError(f"namespace {old} is left from another conversion", code=ExitCode.PRECONDITION, hint=hint)
        _check_space(original)
        temporary = create_temporary_namespace(admin, name, mark=CONVERTING_MARK, pinned=pinned, existing=existing)
        try:
            note(f"copying the keys into {temporary}")
            _copy_keys(admin, source=replace(target, namespace=name), temporary=replace(target, namespace=temporary))
            admin.restart_deadline()
            (filled,) = admin.namespaces(temporary)
            request = admin_pb2.ReplaceNamespaceRequest(
                name=name,
                replacement=temporary,
                old_name=old,
                if_version=original.version,
                replacement_number=filled.number,
                ignore_retries=ignore_retries,
            )
            done = _replace_when_safe(admin, request)
        except (CliError, RaftCacheError, KeyboardInterrupt):
            kept = "all its keys"
            if original.settings.eviction != admin_pb2.EVICTION_NONE:
                kept += ", unless it has evicted some to make room for the copy"
            note(f"namespace {name} has {kept}; `raftcache namespace list` shows its kind")
            drop_temporary_namespace(admin, temporary)
            raise
    return f"{done}; once all is well: raftcache namespace drop {old} --yes"


def _replace_when_safe(admin: AdminClient, request: admin_pb2.ReplaceNamespaceRequest) -> str:
    """Sends `request` once no write can be retried, and returns what was done. Raises: `CliError` if writes go on."""
    clock, latest_ns = SystemClock(), math.inf
    while True:
        admin.restart_deadline()
        try:
            return admin.send(request).description
        except RetriesPending as refusal:
            end_ns = clock.monotonic_ns() + int(refusal.metadata["wait_ms"]) * NS_PER_MS
            if end_ns > latest_ns:
                hint = "stop the clients that write to it, even if their writes change nothing, and try again"
                raise CliError(refusal.message, code=ExitCode.PRECONDITION, hint=hint) from refusal
            note(f"waiting: {refusal.message} (--ignore-retries does not wait)")
        latest_ns = min(latest_ns, end_ns + WAIT_SLACK_NS)
        while clock.monotonic_ns() < end_ns:
            time.sleep(1)
            if _has_changed(admin, request.name, request.if_version):
                break  # The next attempt reports the change.


def _has_changed(admin: AdminClient, name: str, version: str) -> bool:
    """Returns whether the namespace has another version now, and False if the cluster cannot tell."""
    admin.restart_deadline()
    try:
        (current,) = admin.namespaces(name)
    except (CliError, RaftCacheError):
        return False
    return current.version != version and not current.silent_shards


def _copy_keys(admin: AdminClient, *, source: Target, temporary: Target) -> None:
    """Copies all keys from `source` to `temporary`. Raises: `CliError` if one has a lease, or they do not fit."""
    with open_client(source) as reader, open_client(temporary) as writer:
        clock = ClusterClock(writer)
        clock.now_ms()
        exporter = Exporter(reader, NamespaceCommands(admin, source.namespace), clock.now_ms)
        importer = Importer(writer, NamespaceCommands(admin, temporary.namespace), clock)
        importer.run(_while_copy_fits(admin, source.namespace, exporter.lines(exporter.entries())))
    if exporter.leased:
        message = f"{plural(exporter.leased, 'key')} of {source.namespace} cannot be copied, because of a lease"
        raise CliError(message, code=ExitCode.PRECONDITION, hint="stop the clients, and wait until their leases end")
    note(f"copied {plural(importer.imported, 'key')}")


def _while_copy_fits(admin: AdminClient, name: str, lines: Iterable[_T]) -> Iterator[_T]:
    """Yields `lines`, and calls `_check_space` every now and then."""
    clock, due_ns = SystemClock(), 0
    for line in lines:
        if (began_ns := clock.monotonic_ns()) >= due_ns:
            admin.restart_deadline()
            _check_space(admin.namespaces(name)[0])
            # The request waits for a paused node, and must not take most of the time.
            due_ns = began_ns + max(CHECK_SPACE_EVERY_NS, 5 * (clock.monotonic_ns() - began_ns))
        yield line


def _check_space(namespace: admin_pb2.Namespace) -> None:
    """Raises `CliError` if the namespace nears a space limit, where its copy would make it evict."""
    if namespace.limited_by:
        message = (
            f"a copy of {namespace.name} would evict its keys, for lack of space: {', '.join(namespace.limited_by)}"
        )
        hint = f"add space, or shrink it to under half with `raftcache namespace set {namespace.name} --max-bytes SIZE`"
        raise CliError(message, code=ExitCode.PRECONDITION, hint=hint)
