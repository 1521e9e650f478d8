"""`raftcache export` and `raftcache import`, whose work is done by `raftcache.migration`."""

import click

from raftcache.migration.file_import import import_file
from raftcache.migration.line_export import export_lines
from raftcache.toolkit.options import Target, keys_options, text_bytes, yes_option
from raftcache.toolkit.output import output_option

_SCHEMES = ("redis://", "rediss://")


@click.command()
@click.argument("destination", metavar="[URL|FILE.rdb]", required=False)
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Export only keys with this prefix.")
@click.option("--follow", is_flag=True, help="Copy to a Redis server, and then apply all writes until Ctrl-C.")
@click.option("--verify", is_flag=True, help="Compare a Redis server with the cluster, without exporting.")
@click.option("--for-valkey", is_flag=True, help="Write the TTLs of hash fields to an RDB file in Valkey's format.")
@yes_option
@keys_options
@output_option
def export(
    destination: str | None,
    prefix: bytes | None,
    follow: bool,
    verify: bool,
    for_valkey: bool,
    yes: bool,
    target: Target,
    output: str,
) -> None:
    """Write keys as JSON lines, to an RDB file or to Redis.

    Without an argument, the command prints one namespace as JSON lines, in key order. An export is a scan rather than a
    consistent snapshot; for a snapshot, use `raftcache backup save`. --timeout applies to each request.

    Given a file name that ends in .rdb, or a URL of the form redis[s]://[USER@]HOST[:PORT], the command copies all Redis
    databases and function libraries. It overwrites existing keys of that server. If the URL ends in /N, it copies only
    the namespace redis-N, or the one given by --namespace, into database N. Authentication works as for `raftcache
    import`.

    The exit code is 0 only if everything was copied. Keys with a lease cannot be exported, and only JSON lines can hold
    a sliding TTL.

    With --follow, applications can keep writing to the cluster. The server may be Redis, Valkey, or the Redis port of
    another raftcache cluster. The command empties it after asking for confirmation, and prints its lag. To switch to
    that server, wait for "in sync", stop the writers, and press Ctrl-C. With --follow or --verify, the exit code is 0
    only if both sides have the same data, including TTLs.

    \b
    raftcache export > keys.jsonl
    raftcache export --namespace sessions --prefix user: | gzip > users.jsonl.gz
    raftcache export dump.rdb
    raftcache export redis://localhost:6379
    raftcache export redis://localhost:6379 --follow
    """
    is_url = destination is not None and destination.startswith(_SCHEMES)
    is_file = destination is not None and "://" not in destination and destination.endswith(".rdb")
    if destination is not None and not (is_url or is_file):
        raise click.UsageError(
            "a URL must begin with redis:// or rediss://, and a file must end in .rdb; for JSON lines, redirect the output"
        )
    modes = _given({"--follow": follow, "--verify": verify, "--prefix": prefix is not None})
    if (follow or verify) and not is_url:
        raise click.UsageError(f"{modes[0]} is for an export to a URL, such as redis://localhost:6379")
    if for_valkey and not is_file:
        raise click.UsageError("--for-valkey is for an export to an RDB file")
    if output != "table" and not (follow or verify):
        raise click.UsageError("--output is for an export with --follow or --verify")
    if destination is None:
        export_lines(prefix, target)
    elif is_file:
        from raftcache.migration.rdb_export import export_rdb

        export_rdb(destination, prefix, target, for_valkey=for_valkey)
    elif follow:
        from raftcache.migration.follow.outbound.follower import follow_cluster
        from raftcache.migration.remote import open_remote

        with open_remote(destination, target.timeout) as remote:
            follow_cluster(remote, target, output, yes=yes)
    elif verify:
        _verify(destination, target, output, command="export")
    else:
        from raftcache.migration.redis_export import export_to_redis

        export_to_redis(destination, prefix, target)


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
    empties the destination after asking for confirmation, makes it read-only for other clients, and prints its lag. To
    switch to raftcache, wait for "in sync", stop the writers, and press Ctrl-C. With --follow or --verify, the exit code
    is 0 only if both sides have the same data, including TTLs.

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
    modes = _given({"--follow": follow, "--verify": verify, "--resume": bool(resume)})
    if dry_run and (verify or resume):
        raise click.UsageError(f"{modes[0]} and --dry-run cannot be combined; run one after the other")
    if source.startswith(_SCHEMES):
        if database is not None:
            raise click.UsageError("specify the database at the end of the URL, as in redis://localhost/2")
        if verify:
            _verify(source, target, output, command="import")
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


def _given(options: dict[str, bool]) -> list[str]:
    """Returns the names of those `options` that are set. Raises: `click.UsageError` if there are several."""
    given = [name for name, is_set in options.items() if is_set]
    if len(given) > 1:
        raise click.UsageError(f"{given[0]} and {given[1]} cannot be combined")
    return given


def _verify(url: str, target: Target, output: str, *, command: str) -> None:
    from raftcache.migration.remote import open_remote
    from raftcache.migration.verify import verify_redis

    with open_remote(url, target.timeout) as remote:
        verify_redis(remote, target, output, command=command)


def _import_from_url(
    url: str, resume: str, target: Target, output: str, *, follow: bool, dry_run: bool, yes: bool
) -> None:
    """Checks and copies a running Redis through one login, so that its password is prompted for only once."""
    from raftcache.migration.follow.inbound.follower import check_following, follow_redis
    from raftcache.migration.preflight.check import note_check, show_check
    from raftcache.migration.redis_import import import_redis
    from raftcache.migration.remote import open_remote

    with open_remote(url, target.timeout) as source:
        if dry_run:
            show_check(source, target, output, follow=follow)
            if follow:
                check_following(source, target)
            return
        if not resume:
            note_check(source, target, follow=follow)
        if follow:
            follow_redis(source, target, output, yes=yes)
        else:
            import_redis(source, resume, target, output, yes=yes)
