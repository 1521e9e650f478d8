"""`raftcache export` and `raftcache import`, whose work is done by `raftcache.migration`."""

import click

from raftcache.migration.file_import import import_file
from raftcache.migration.line_export import export_lines
from raftcache.toolkit.options import Target, keys_options, text_bytes, yes_option
from raftcache.toolkit.output import output_option

_SCHEMES = ("redis://", "rediss://")


@click.command()
@click.argument("url", required=False)
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Export only keys with this prefix.")
@keys_options
def export(url: str | None, prefix: bytes | None, target: Target) -> None:
    """Write keys as JSON lines or to Redis.

    The command exports one namespace, in key order. An export is a scan rather than a consistent snapshot; for a
    snapshot, use `raftcache backup save`. Keys with a lease are skipped, and a sliding TTL becomes a fixed TTL.
    --timeout applies to each request.

    Given a URL of the form redis[s]://[USER@]HOST[:PORT], the command copies all Redis databases and function libraries
    to that server, and overwrites existing keys. If the URL ends in /N, it copies only the namespace redis-N, or the
    one given by --namespace, into database N. Authentication works as for `raftcache import`.

    The exit code is 1 if a key was rejected or evicted, or if a large collection changed while it was being read.

    \b
    raftcache export > keys.jsonl
    raftcache export --namespace sessions --prefix user: | gzip > users.jsonl.gz
    raftcache export redis://localhost:6379
    """
    if url is not None:
        if not url.startswith(_SCHEMES):
            raise click.UsageError("the URL must begin with redis:// or rediss://; for a file, redirect the output")
        from raftcache.migration.redis_export import export_to_redis

        export_to_redis(url, prefix, target)
        return
    export_lines(prefix, target)


@click.command("import")
@click.argument("source", metavar="[FILE|URL]", default="-")
@click.option("--database", type=click.IntRange(0), metavar="N", help="Only this database of an RDB file.")
@click.option("--resume", default="", metavar="TOKEN", help="Continue an import from Redis that printed TOKEN.")
@click.option("--follow", is_flag=True, help="Copy a Redis server, and then apply its writes until Ctrl-C.")
@click.option("--verify", is_flag=True, help="Compare a Redis server with the cluster, without importing.")
@click.option("--dry-run", is_flag=True, help="Only list what will not come along from a Redis server.")
@yes_option
@keys_options
@output_option
def import_keys(
    source: str,
    database: int | None,
    resume: str,
    follow: bool,
    verify: bool,
    dry_run: bool,
    yes: bool,
    target: Target,
    output: str,
) -> None:
    """Read keys from JSON lines, an RDB file or Redis.

    The import overwrites existing keys and skips expired keys. It is not atomic, but it is safe to repeat. If a
    namespace may evict existing keys to free space, the command asks for confirmation first. --timeout applies to each
    request.

    JSON lines are the format that `raftcache export` writes. They do not specify a namespace, so use --namespace
    redis-N if the keys are for Redis clients.

    From an RDB file or a URL of the form redis[s]://[USER@]HOST[:PORT], the command copies the function libraries, and
    copies each database N to the namespace redis-N, which it creates if necessary. To copy a single database, add /N to
    the URL or use --database. With --namespace, only database 0 is copied by default. The command prompts for the
    password of USER unless REDISCLI_AUTH is set. Importing from a URL requires the Python extra `redis`.

    Before it copies from a URL, the command lists the users, settings, modules and commands that will not come along or
    will behave differently, with the commands that set them up. --dry-run stops there, and changes nothing.

    If a key cannot be copied, for example because it is malformed or belongs to a module, the import reports it and
    continues. The exit code is 0 only if nothing was left out or evicted.

    With --follow, applications can keep writing to Redis during the copy. The command connects to Redis as a replica,
    empties the destination after asking for confirmation, and prints its lag. To switch to raftcache, wait for "in
    sync", stop the writers, and press Ctrl-C. With --follow or --verify, the exit code is 0 only if both sides have the
    same data, including TTLs.

    \b
    raftcache import keys.jsonl --namespace redis-0
    raftcache import dump.rdb
    raftcache import redis://localhost:6379 --dry-run
    raftcache import redis://localhost:6379
    raftcache import redis://localhost:6379 --follow
    raftcache import redis://localhost:6379 --verify
    redis-cli --rdb - | raftcache import
    zcat users.jsonl.gz | raftcache import --namespace sessions
    echo '{"key": "greeting", "value": "hello"}' | raftcache import --namespace staging
    """
    modes = [name for name, given in (("--follow", follow), ("--verify", verify), ("--resume", resume)) if given]
    if len(modes) > 1:
        raise click.UsageError(f"{modes[0]} and {modes[1]} cannot be combined; run one after the other")
    if dry_run and (verify or resume):
        raise click.UsageError(f"{modes[0]} and --dry-run cannot be combined; run one after the other")
    if source.startswith(_SCHEMES):
        if database is not None:
            raise click.UsageError("specify the database at the end of the URL, as in redis://localhost/2")
        if verify:
            from raftcache.migration.verify import verify_redis

            verify_redis(source, target, output)
        else:
            _import_from_url(source, resume, target, output, follow=follow, dry_run=dry_run, yes=yes)
        return
    if "://" in source:
        # The error for a missing file would quote the URL, with its password.
        raise click.UsageError("the URL must begin with redis:// or rediss://")
    if modes or dry_run:
        option = modes[0] if modes else "--dry-run"
        raise click.UsageError(f"{option} is for an import from a URL, such as redis://localhost:6379")
    import_file(click.File("rb")(source, ctx=click.get_current_context()), database, target, output, yes=yes)


def _import_from_url(
    url: str, resume: str, target: Target, output: str, *, follow: bool, dry_run: bool, yes: bool
) -> None:
    """Checks and copies a running Redis through one login, so that its password is prompted for only once."""
    from raftcache.migration.follow.inbound.follower import follow_redis
    from raftcache.migration.follow.inbound.replication import check_source
    from raftcache.migration.preflight.check import note_check, show_check
    from raftcache.migration.redis_import import import_redis
    from raftcache.migration.remote import open_remote

    with open_remote(url, target.timeout) as source:
        if dry_run:
            if follow:
                check_source(source)
            show_check(source, target, output, follow=follow)
            return
        if not resume:
            note_check(source, target, follow=follow)
        if follow:
            follow_redis(source, target, output, yes=yes)
        else:
            import_redis(source, resume, target, output, yes=yes)
