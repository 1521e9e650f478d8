"""The options that name the key file of encrypted backups, and `raftcache backup keygen`, which writes such a file."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftcache.clock import SystemClock
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import JSON, format_timestamp, note, output_option, show

KEY_FILE_VARIABLE = "RAFTCACHE_BACKUP_KEY_FILE"
WRONG_KEY_HINT = (
    f"specify the key file with --key-file or {KEY_FILE_VARIABLE}; `raftcache backup list` shows each backup's key"
)
PLAIN_BACKUP_HINT = (
    "--no-key reads an unencrypted backup: use it only if you know that the backup was saved without a key"
)


def key_file_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds `--key-file` and `--no-key` to a command, which gets them as `key_file`: a `BackupKeyFile`, or None."""

    @click.option(
        "--key-file",
        type=click.Path(dir_okay=False),
        envvar=KEY_FILE_VARIABLE,
        help="Encrypt with the first key in this file, and read only backups that use one of its keys. "
        f" [env: {KEY_FILE_VARIABLE}]",
    )
    @click.option("--no-key", is_flag=True, help="Ignore that variable, and use unencrypted backups.")
    @functools.wraps(function)
    def run(*args: Any, key_file: str | None, no_key: bool, **options: Any) -> Any:
        from raftcache.storage.backup.keys import BackupKeyFile

        if no_key and click.get_current_context().get_parameter_source("key_file") is ParameterSource.COMMANDLINE:
            raise click.UsageError("Give either --key-file or --no-key.")
        if no_key or key_file is None:
            return function(*args, key_file=None, **options)
        # An error about a missing file would print the secret.
        if "AGE-SECRET-KEY-" in key_file:
            raise click.UsageError(f"--key-file and {KEY_FILE_VARIABLE} take the path of a file that holds the key.")
        return function(*args, key_file=BackupKeyFile(Path(key_file)), **options)

    return run


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--rotate", is_flag=True, help="Add a new key to FILE, and keep the old keys for older backups.")
@output_option
def keygen(file: Path, rotate: bool, output: str) -> None:
    """Generate a key that encrypts and authenticates backups.

    Pass FILE to the other backup commands with --key-file. Store a copy separately from the cluster and its backups,
    because the backups cannot be restored without it. FILE is an identity file for the encryption tool age. If FILE is
    -, the key is written to standard output.

    \b
    raftcache backup keygen backup.key
    raftcache backup keygen backup.key --rotate
    """
    from raftcache.storage.backup.keys import generate_key, new_key

    now = format_timestamp(SystemClock().wall_ms(), "seconds")
    if str(file) == "-":
        if rotate or output == JSON:
            raise click.UsageError("--rotate and -o json need a FILE other than -.")
        click.echo(new_key(now)[1], nl=False)
        return
    try:
        new, *older = generate_key(file, rotate=rotate, created=now)
    except FileExistsError as error:
        hint = "--rotate adds a new key to it, and keeps the old ones"
        raise CliError(f"{file} exists, and is never overwritten", code=ExitCode.PRECONDITION, hint=hint) from error
    except OSError as error:
        raise CliError(f"{file} cannot be written: {error.strerror}") from error
    text = f"wrote the key {new} to {file}" + (f"; it keeps {', '.join(older)} for older backups" if older else "")
    show(output, "backup-key", {"key_id": new, "older_key_ids": older}, text)
    note("store a copy of this file separately from the cluster and its backups: they cannot be restored without it")
