"""`raftcache import redis://...`: copies the keys of a running Redis.

Rules of this file:
- The position is a database and its SCAN cursor, which advances only when all keys before it are written. A cursor is valid
  for one run of one Redis, so the token for `--resume` also has a checksum of that run and of what is imported where to.
  It carries the number of losses into the next run.
- No count of the source proves that it has no keys or no libraries.
- A key's TTL is copied as a duration, so no two clocks have to agree.
"""

import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain

from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from raftcache.migration.keys.collection_reader import (
    READS_MAX,
    UnreadableKey,
    read_exact_expiries,
    read_parts,
    read_small,
)
from raftcache.migration.keys.collection_writer import KeyTtl
from raftcache.migration.libraries import LIST_LIBRARIES, copy_libraries
from raftcache.migration.loader import DatabaseImport, NamespaceLoader
from raftcache.migration.member_ttls import MemberTtlCheck
from raftcache.migration.remote import NO_TTL, RemoteRedis, reject_same_database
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
_INCOMPLETE_HINT = (
    "wait until it has all its data, or import from its master; if the master is lost, run REPLICAOF NO ONE there first"
)


def import_redis(source: RemoteRedis, resume: str, target: Target, output: str, *, yes: bool) -> None:
    """Copies the keys of `source` into the cluster `target`, and prints a summary. `resume` is the token of an
    interrupted run, or empty.

    Raises: `CliError`, also if some keys were left out, evicted or copied in part.
    """
    with translate_errors(writes=True), AdminClient(target) as admin:
        run, info = DatabaseImport(admin, target, source.database, yes=yes or bool(resume)), source.info()
        if reason := _why_incomplete(info):
            raise CliError(reason, code=ExitCode.PRECONDITION, hint=_INCOMPLETE_HINT)
        prefix = format(zlib.crc32(f"{info.get('run_id')} {run.only} {target.namespace}".encode()), "08x")
        position = re.fullmatch(rf"{prefix}-[0-9]+-([0-9]+|x([0-9a-f]{{2}})+)-[0-9]+", resume or f"{prefix}-0-0-0")
        if position is None:
            hint = "start again without --resume"
            raise CliError(
                "the token belongs to another import, or Redis has restarted", code=ExitCode.PRECONDITION, hint=hint
            )
        if resume and "run_id" not in info:
            note(
                "a restart of Redis cannot be detected without the run_id of INFO: if Redis has restarted, "
                "start again without --resume"
            )
        sizes = source.database_sizes(info)
        if source.is_cluster_node(info):
            sizes = sizes or {0: 0}
            note("this is one node of a Redis Cluster: import from each of its masters")
        _copy_databases(source, info, run, sizes, position[0])
        _check_source(info, source.info(), run.report)
        if not source.can_watch:
            note(
                "a large collection may have changed unnoticed while it was read: this user may not call WATCH and MULTI"
            )
        if sizes is None:
            run.report.losses += run.only is None
            note("other databases may have keys: checking requires permission to call INFO, or SELECT and SCAN")
        listed = source.try_call(*LIST_LIBRARIES)
        # Only a Redis that denies the list is taken at its word, because its count of libraries is exact.
        if run.only is None and (isinstance(listed, list) or info.get("number_of_libraries") != "0"):
            copy_libraries(listed, run.run_command, run.report)
        libraries = len(listed) if isinstance(listed, list) else int(info.get("number_of_libraries", 0))
        run.finish(sizes, libraries, output)


def _why_incomplete(info: dict[str, str]) -> str:
    """Returns why the server with this INFO may lack keys although it answers, or ""."""
    if "1" in (info.get("loading"), info.get("async_loading")):
        return "Redis is still loading its data"
    if info.get("master_link_status", "up") != "up":
        return "this is a replica that is not in sync with its master, so its data may be old or incomplete"
    return ""


def _check_source(before: dict[str, str], after: dict[str, str], report: MigrationReport) -> None:
    """Reports what the INFO from before and after an import shows to have taken keys away from it."""
    if reason := _why_incomplete(after):
        report.lose("source", reason, _INCOMPLETE_HINT)
    if (evicted := int(after.get("evicted_keys", 0)) - int(before.get("evicted_keys", 0))) > 0:
        text = f"Redis has evicted {plural(evicted, 'key')} during the import, perhaps before they were copied"
        report.lose("source", text, "to keep all keys, raise Redis' maxmemory during the import")


def _copy_databases(
    source: RemoteRedis, info: dict[str, str], run: DatabaseImport, sizes: dict[int, int] | None, token: str
) -> None:
    """Copies all keys from the position in `token` on. `sizes` has the databases with keys, if they are known."""
    prefix, first, start, losses = token.split("-")
    report, member_ttls = run.report, MemberTtlCheck(source, run.report)
    report.losses = int(losses)
    databases = list(filter(run.takes, [run.only or 0] if run.only is not None or sizes is None else sorted(sizes)))
    total = sum((sizes or {}).get(each, 0) for each in databases)
    report.position = lambda: f", of about {plural(total, 'key')}" * (total >= report.keys > 0) + f" (--resume {token})"
    for database in (each for each in databases if each >= int(first)):
        source.select(database)
        start = start if database == int(first) else "0"
        with run.loading(database) as loader:
            reject_same_database(info, run.commands(database).write, source.read)
            copier = _PageCopier(source, loader, report, member_ttls)
            try:
                token = f"{prefix}-{database}-{start}-{report.losses}"
                report.maybe_show_progress()
                for position, keys in _scan(source, start):
                    copier.copy(keys)
                    # This page may still be on its way, so a run that resumes repeats it.
                    token = f"{prefix}-{database}-{position}-{report.losses}"
                    report.maybe_show_progress()
                loader.flush()
            except (CliError, RaftCacheError, KeyboardInterrupt):
                note(f"stopped after {plural(run.written(), 'key')}; continue with --resume {token}")
                raise


def _scan(source: RemoteRedis, position: str) -> Iterator[tuple[str, list[bytes]]]:
    """Yields the pages of keys from `position` on, each with its own position. A position is a cursor as it appears in
    a token: a number, or `x` and the cursor in hexadecimal. Raises: `CliError`.
    """
    cursor, first_page = bytes.fromhex(position[1:]) if position[0] == "x" else position.encode(), None
    while True:
        reached, keys = source.call(b"SCAN", cursor, b"COUNT", b"%d" % PAGE_KEYS)
        # Kvrocks remembers only its latest cursors, and starts over for one that the scans of collections have displaced.
        if keys == first_page and len(keys) >= PAGE_KEYS:
            hint = "in Kvrocks, run CONFIG SET redis-cursor-compatible no, and start again without --resume"
            raise CliError("the server has forgotten the position of the scan", hint=hint)
        first_page = first_page or keys
        yield cursor.decode() if cursor.isdigit() else f"x{cursor.hex()}", keys
        if (cursor := reached) == b"0":
            return


@dataclass(frozen=True, slots=True)
class _PageCopier:
    """Copies the keys of one database, page by page."""

    source: RemoteRedis
    loader: NamespaceLoader
    report: MigrationReport
    member_ttls: MemberTtlCheck

    def copy(self, keys: list[bytes]) -> None:
        """Copies one page. Its last collections may still be on their way, but earlier pages are written."""
        for _ in range(READS_MAX):
            keys = self._copy_others(self._copy_strings(keys)) if keys else []
        for key in keys:
            self.report.lose_changing(key)
        self.loader.collections.start_batch()

    def _copy_strings(self, keys: list[bytes]) -> list[bytes]:
        """Copies the strings among `keys`, and returns the other keys."""
        others = []
        for key, value, ttl in _read_strings(self.source, keys):
            if isinstance(value, CliError):
                self.report.refuse(key, value.message)
            elif value is None:
                others.append(key)
            else:
                self.loader.write(key, value, ttl)
        self.loader.values.flush()
        return others

    def _copy_others(self, keys: list[bytes]) -> list[bytes]:
        """Copies keys that were not strings a moment ago. Returns those whose type has changed meanwhile."""
        collections, changed = list[tuple[bytes, str]](), list[bytes]()
        for key, type_name in zip(keys, self.source.types(keys), strict=True):
            if type_name in COLLECTION_TYPES:
                collections.append((key, type_name))
            elif type_name == "string":
                changed.append(key)
            elif type_name == "bitmap":
                self._copy_bitmap(key)
            elif type_name == "none":
                self.report.expired += 1
            else:
                self.report.leave_out(key, type_name)
        gone: dict[bytes, str] = {}
        for at in range(0, len(collections), GROUP_KEYS):
            gone |= self._copy_collections(dict(collections[at : at + GROUP_KEYS]))
        for key, type_name in zip(gone, self.source.types(list(gone)) if gone else [], strict=True):
            if type_name in ("none", gone[key]):
                self.report.expired += 1
            else:
                changed.append(key)
        return changed

    def _copy_bitmap(self, key: bytes) -> None:
        """Copies a bitmap of Kvrocks, which GET returns as a string although MGET does not."""
        value = self.source.try_call(b"GET", key)
        if isinstance(value, Exception):
            self.report.refuse(key, f"Redis says: {value}")
        elif value is None:
            self.report.expired += 1
        else:
            self.loader.write(key, value, _read_ttls(self.source, [key])[0])
            self.loader.values.flush()

    def _copy_collections(self, types: dict[bytes, str]) -> dict[bytes, str]:
        """Copies some collections, each with the TTL that it has in Redis after its last part was read. Returns the
        items of `types` for which it has found no elements.
        """
        source, small, gone = self.source, read_small(self.source, types), {}
        self.member_ttls.check(chain.from_iterable(small.values()))
        ttls = dict(zip(small, _read_ttls(source, list(small)), strict=True))
        for key, type_name in types.items():
            try:
                part = None
                for part in small[key] if key in small else read_parts(source, key, type_name):
                    self.member_ttls.check([] if key in small else [part])
                    ttl = KeyTtl() if part.more else ttls.get(key) or _read_ttls(source, [key])[0]
                    self.loader.write(key, part, ttl)
                if part is None:
                    gone[key] = type_name
            except UnreadableKey as error:
                self.report.refuse(key, f"Redis says: {error}")
                self.loader.collections.abandon()
        return gone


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
