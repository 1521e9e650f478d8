"""Converts a namespace between pinned and sharded, for `raftcache namespace convert`.

    note NAME's version ──► copy NAME into NAME.converting-ID ──► rename both at once, if NAME still has that version

Rules of this file:
- The keys of NAME are only read, and stay under NAME.old. So no failure and no interruption loses a key. A cache
  may still evict keys to make room for its copy.
- The copy is read from a backup stream of NAME's shards, and written as a restore writes it. An interrupted
  conversion starts over, because a second stream may have other pages for the same collection.
- NAME exists at all times. So Redis clients cannot create it anew, with the default kind, in between.
- The copy lacks NAME's idempotency keys, so the rename waits until they have expired.
"""

import math
import secrets
import time
from contextlib import closing

from raftcache.admin.v1 import admin_pb2
from raftcache.backup.live_copy import LiveCopy
from raftcache.backup.loader import RecordLoader, check_may_load
from raftcache.backup.restore_space import RestoreDestination, require_room
from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.errors import RaftCacheError, RetriesPending
from raftcache.model.ids import CONVERTING_MARK, OLD_SUFFIX
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import plural
from raftcache.toolkit.reporter import Reporter
from raftcache.toolkit.temporary_namespace import (
    create_temporary_namespace,
    describe_filled,
    drop_temporary_namespace,
    report_leftovers,
)

CHECK_SPACE_EVERY_NS = 100 * NS_PER_MS
WAIT_SLACK_NS = 20_000 * NS_PER_MS
"""By how much a wait for idempotency keys may grow, because shard time falls behind in a failover."""


def convert_namespace(
    name: str, target: Target, reporter: Reporter, *, pinned: bool, ignore_retries: bool, check_space: bool = True
) -> str:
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
            hint = f"if you no longer need its keys: raftcache namespace drop {old} --yes"
            raise CliError(
                f"namespace {old} is left over from an earlier conversion", code=ExitCode.PRECONDITION, hint=hint
            )
        _check_space(original)
        cluster = check_may_load(admin, "a conversion")
        if check_space:
            require_room(admin, cluster, [RestoreDestination(original.used_bytes, pinned, slot=None)], reporter)
        report_leftovers(existing, CONVERTING_MARK, reporter)
        temporary = create_temporary_namespace(admin, name + CONVERTING_MARK + secrets.token_hex(4), pinned=pinned)
        try:
            reporter.note(f"copying the keys into {temporary.name}")
            _copy_keys(target, cluster, reporter, source=original, temporary=temporary)
            reporter.note(f"copied {plural(describe_filled(admin, temporary.name).keys, 'key')}")
            request = admin_pb2.ReplaceNamespaceRequest(
                name=name,
                replacement=temporary.name,
                old_name=old,
                if_version=original.version,
                replacement_number=temporary.number,
                ignore_retries=ignore_retries,
            )
            done = _replace_when_safe(admin, request, reporter)
        except (CliError, RaftCacheError, OSError, KeyboardInterrupt):
            kept = "all its keys"
            if original.settings.eviction != admin_pb2.EVICTION_NONE:
                kept += ", except any that were evicted to free space for the copy"
            reporter.note(
                f"namespace {name} has {kept}; `raftcache namespace list` shows whether it is pinned or sharded"
            )
            drop_temporary_namespace(admin, temporary.name, reporter)
            raise
    return f"{done}; when you no longer need the old keys: raftcache namespace drop {old} --yes"


def _replace_when_safe(admin: AdminClient, request: admin_pb2.ReplaceNamespaceRequest, reporter: Reporter) -> str:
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
            reporter.note(f"waiting: {refusal.message} (--ignore-retries does not wait)")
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


def _copy_keys(
    target: Target,
    cluster: admin_pb2.GetClusterResponse,
    reporter: Reporter,
    *,
    source: admin_pb2.Namespace,
    temporary: admin_pb2.Namespace,
) -> None:
    """Copies all keys from `source` to `temporary`. Raises: `CliError` if one has a lease, or they do not fit."""
    clock, due_ns, backup = SystemClock(), 0, secrets.randbits(62) + 1

    def maybe_check_space(admin: AdminClient) -> None:
        nonlocal due_ns
        if (began_ns := clock.monotonic_ns()) >= due_ns:
            _check_space(admin.with_retries(lambda: admin.namespaces(source.name))[0])
            # The request waits for a paused node, and must not take most of the time.
            due_ns = began_ns + max(CHECK_SPACE_EVERY_NS, 5 * (clock.monotonic_ns() - began_ns))

    with closing(LiveCopy(target, source, backup, reporter)) as copy:
        try:
            copy.read(cluster)
        except OSError as error:
            raise CliError(
                f"a temporary file cannot be written: {error}", hint="set TMPDIR to use another directory"
            ) from error
        if copy.leased_keys:
            message = f"{plural(copy.leased_keys, 'key')} of {source.name} cannot be copied, because of a lease"
            hint = "stop the clients, and wait until their leases expire"
            raise CliError(message, code=ExitCode.PRECONDITION, hint=hint)
        loader = RecordLoader(
            target=target,
            cluster=cluster.cluster,
            backup=backup,
            numbers={source.number: temporary.number},
            temporary_name=temporary.name,
            before_request=maybe_check_space,
        )
        loader.load(copy.shards, f"converting {source.name}", reporter)


def _check_space(namespace: admin_pb2.Namespace) -> None:
    """Raises `CliError` if the namespace nears a space limit, where its copy would make it evict."""
    if namespace.limited_by:
        message = (
            f"copying {namespace.name} would evict its keys, because space is low: {', '.join(namespace.limited_by)}"
        )
        hint = (
            "add space, or shrink the namespace to less than half its size with "
            f"`raftcache namespace set {namespace.name} --max-bytes SIZE`"
        )
        raise CliError(message, code=ExitCode.PRECONDITION, hint=hint)
