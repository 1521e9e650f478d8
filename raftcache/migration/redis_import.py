"""`raftcache import redis://...`: copies the keys of a running Redis.

Rules of this file:
- The position is a database and its SCAN cursor, which advances only when all keys before it are written. A cursor is valid
  for one run of one Redis, so the token for `--resume` also has a checksum of that run and of what is imported where to.
  It carries the number of losses into the next run.
- A key's TTL is copied as a duration, so no two clocks have to agree.
"""

import re
import zlib
from collections.abc import Iterator

from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from raftcache.migration.keys.collection_reader import UnreadableKey, read_exact_expiries, read_parts, read_small
from raftcache.migration.keys.collection_writer import KeyTtl
from raftcache.migration.libraries import LIST_LIBRARIES, copy_libraries
from raftcache.migration.loader import DatabaseImport, NamespaceLoader
from raftcache.migration.remote import NO_TTL, RemoteRedis
from raftcache.migration.report import MigrationReport
from raftcache.rdb.parts import COLLECTION_TYPES
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural

PAGE_KEYS = 250
"""The COUNT of each SCAN. It is small because Redis holds the values of one page in its output buffer."""
GROUP_KEYS = 16
"""How many collections are read together. Their first elements are in memory at once."""


def import_redis(source: RemoteRedis, resume: str, target: Target, output: str, *, yes: bool) -> None:
    """Copies the keys of `source` into the cluster `target`, and prints a summary. `resume` is the token of an
    interrupted run, or empty.

    Raises: `CliError`, also if some keys were left out, evicted or copied in part.
    """
    with translate_errors(writes=True), AdminClient(target) as admin:
        run, info = DatabaseImport(admin, target, source.database, yes=yes or bool(resume)), source.info()
        prefix = format(zlib.crc32(f"{info.get('run_id')} {run.only} {target.namespace}".encode()), "08x")
        position = re.fullmatch(rf"{prefix}-([0-9]+)-([0-9]+)-([0-9]+)", resume or f"{prefix}-0-0-0")
        if position is None:
            hint = "start again without --resume"
            raise CliError(
                "the token belongs to another import, or Redis has restarted", code=ExitCode.PRECONDITION, hint=hint
            )
        if resume and "run_id" not in info:
            note(
                "a restart of Redis cannot be detected without INFO: if Redis has restarted, "
                "start again without --resume"
            )
        sizes = source.database_sizes(info)
        if source.is_cluster_node(info):
            sizes = sizes or {0: 0}
            note("this is one node of a Redis Cluster: import from each of its masters")
        _copy_databases(source, run, sizes, position[0])
        if not source.can_watch:
            note(
                "a large collection may have changed unnoticed while it was read: this user may not call WATCH and MULTI"
            )
        if sizes is None:
            run.report.losses += run.only is None
            note("other databases may have keys: checking requires permission to call INFO, or SELECT and DBSIZE")
        libraries = info.get("number_of_libraries")
        if run.only is None and libraries != "0":
            copy_libraries(source.try_call(*LIST_LIBRARIES), run.run_command, run.report)
        run.finish(sizes, int(libraries or 0), output)


def _copy_databases(source: RemoteRedis, run: DatabaseImport, sizes: dict[int, int] | None, token: str) -> None:
    """Copies all keys from the position in `token` on. `sizes` has the number of keys in each database, if it is known."""
    prefix, *numbers = token.split("-")
    first, cursor, run.report.losses = map(int, numbers)
    databases = list(filter(run.takes, [run.only or 0] if run.only is not None or sizes is None else sorted(sizes)))
    total = f", of about {plural(sum(sizes.get(each, 0) for each in databases), 'key')}" if sizes else ""
    run.report.position = lambda: f"{total} (--resume {token})"
    for database in (each for each in databases if each >= first):
        source.select(database)
        cursor = cursor if database == first else 0
        with run.loading(database) as loader:
            try:
                token = f"{prefix}-{database}-{cursor}-{run.report.losses}"
                while True:
                    run.report.maybe_show_progress()
                    reached, keys = source.call(b"SCAN", b"%d" % cursor, b"COUNT", b"%d" % PAGE_KEYS)
                    _copy_page(source, keys, loader, run.report)
                    # This page may still be on its way, so a run that resumes repeats it.
                    token = f"{prefix}-{database}-{cursor}-{run.report.losses}"
                    if not (cursor := int(reached)):
                        break
                loader.flush()
            except (CliError, RaftCacheError, KeyboardInterrupt):
                note(f"stopped after {plural(run.written(), 'key')}; continue with --resume {token}")
                raise


def _copy_page(source: RemoteRedis, keys: list[bytes], loader: NamespaceLoader, report: MigrationReport) -> None:
    """Copies the keys of one SCAN page. Its last collections may still be on their way, but earlier pages are written."""
    others, collections = list[bytes](), list[tuple[bytes, str]]()
    for key, value, ttl in _read_strings(source, keys):
        if isinstance(value, CliError):
            report.refuse(key, value.message)
        elif value is None:
            others.append(key)
        else:
            loader.write(key, value, ttl)
    loader.values.flush()
    for key, type_name in zip(others, source.types(others), strict=True):
        if type_name in COLLECTION_TYPES:
            collections.append((key, type_name))
        elif type_name == "none":
            report.expired += 1
        else:
            report.leave_out(key, type_name)
    for at in range(0, len(collections), GROUP_KEYS):
        _copy_collections(source, dict(collections[at : at + GROUP_KEYS]), loader, report)
    loader.collections.start_batch()


def _read_strings(source: RemoteRedis, keys: list[bytes]) -> Iterator[tuple[bytes, bytes | CliError | None, KeyTtl]]:
    """Like `RemoteRedis.read_strings`. It reads a key with a far expiry again, after asking for the exact time."""

    def read(names: list[bytes]) -> Iterator[tuple[bytes, bytes | CliError | None, KeyTtl]]:
        asked_ns = SystemClock().monotonic_ns()
        for name, content, ttl_ms in source.read_strings(names):
            yield name, content, KeyTtl(None if ttl_ms == NO_TTL else ttl_ms, since_ns=asked_ns)

    far: list[bytes] = []
    for key, value, ttl in read(keys):
        if isinstance(value, bytes) and ttl.is_far():
            far.append(key)
        else:
            yield key, value, ttl
    if far:
        exact = read_exact_expiries(source, far)
        for key, value, ttl in read(far):
            yield key, value, KeyTtl(at_ms=exact[key]) if key in exact and ttl.is_far() else ttl


def _copy_collections(
    source: RemoteRedis, types: dict[bytes, str], loader: NamespaceLoader, report: MigrationReport
) -> None:
    """Copies some collections, each with the TTL that it has in Redis after its last part was read."""
    small = read_small(source, types)
    ttls = dict(zip(small, _read_ttls(source, list(small)), strict=True))
    for key, type_name in types.items():
        try:
            part = None
            for part in small[key] if key in small else read_parts(source, key, type_name):
                loader.write(key, part, KeyTtl() if part.more else ttls.get(key) or _read_ttls(source, [key])[0])
            report.expired += part is None
        except UnreadableKey as error:
            report.refuse(key, f"Redis says: {error}")
            loader.collections.abandon()


def _read_ttls(source: RemoteRedis, keys: list[bytes]) -> list[KeyTtl]:
    """Returns the TTL of each key. That of a key that is gone has run out."""
    replies = source.read([[b"PTTL", key] for key in keys])
    # The call repeats a read that has failed, to raise its error.
    times = [
        each if isinstance(each, int) else source.call(b"PTTL", key) for key, each in zip(keys, replies, strict=True)
    ]
    ttls = [KeyTtl(None if ttl_ms == NO_TTL else ttl_ms) for ttl_ms in times]
    exact = read_exact_expiries(source, [key for key, ttl in zip(keys, ttls, strict=True) if ttl.is_far()])
    return [KeyTtl(at_ms=exact[key]) if key in exact else ttl for key, ttl in zip(keys, ttls, strict=True)]
