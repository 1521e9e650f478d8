"""The options and argument parsers that many commands share: the target cluster, timeouts, sizes and keys.

Rules of this file:
- An option that selects the cluster has an environment variable: `RAFTCACHE_` and words with single underscores, the
  same that `Client.from_env` reads. Variables with a double underscore are a node's settings (see `config.load`).
- A duration is a number with a unit, such as `500ms`, `10s` or `2m`. A bare number is refused, because other
  stores take it for seconds in one command and for milliseconds in the next.
- A command that evicts or deletes data in bulk, or lowers the failure tolerance, calls `confirm` first.
"""

import base64
import binascii
import functools
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import note
from raftcache.toolkit.target import TARGET_PARAMETERS, build_target, has_terminal
from raftcache.toolkit.target import Target as Target

Decorated = TypeVar("Decorated", bound=Callable[..., Any])

SHARED_OPTIONS = frozenset(
    {"--endpoints", "--endpoint", "--profile", "--timeout", "--namespace", "-o", "--output"}
    | {"--tls-ca", "--tls-cert", "--tls-key", "--user", "--password-file", "--token-file"}
)
"""The options with a value that may also stand before the subcommand's name."""
SHARED_FLAGS = frozenset({"--tls", "--allow-plaintext"})
"""The options without a value that may also stand before the subcommand's name."""

TIMEOUT = "10s"
"""The default of `--timeout`. It allows for two elections on a slow disk, so a command survives a failover."""
FILE_BYTES_MAX = 32 << 20
"""The most bytes that are read from a file or standard input, which could be endless. No node accepts a larger request
(`limits.batch_bytes_max`).
"""
DURATION_SECONDS_MAX = 24 * 3600.0


def parse_seconds(text: str) -> float:
    """Returns a duration such as `500ms` or `1h30m` in seconds, or 0 if `text` is not a duration.

    Raises: `BadParameter` if its unit is missing or ambiguous.
    """
    from raftcache.config import quantities

    try:
        return quantities.parse_seconds(text, needs_unit=True)
    except quantities.UnclearUnit as error:
        raise click.BadParameter(f"{text!r} {error}") from error
    except ValueError:
        return 0.0


def duration(value: str | float) -> float:
    """Parses a duration into seconds. Raises: `BadParameter` unless it is above 0 and at most 24 hours."""
    if isinstance(value, float):
        return value
    seconds = parse_seconds(value)
    if not 0 < seconds <= DURATION_SECONDS_MAX:
        raise click.BadParameter(f"{value!r} is not a duration; write 500ms, 10s or 2m (more than 0, at most 24h)")
    return seconds


def duration_option(*names: str, **settings: Any) -> Callable[[Decorated], Decorated]:
    """Like `click.option`, for a duration that the command gets in seconds."""
    return click.option(*names, type=duration, metavar="DURATION", show_default=True, **settings)


def size(value: str | int) -> int:
    """Parses a size option such as `100B`, `1KiB` or `2MB` into bytes. Raises: `BadParameter`."""
    from raftcache.config.quantities import parse_size

    if isinstance(value, int):
        return value
    try:
        return parse_size(value)
    except ValueError as error:
        raise click.BadParameter(f"{value!r} {error}") from error


def base64_bytes(value: str | bytes) -> bytes:
    """Decodes an option that is given in base64. Raises: `BadParameter`."""
    if isinstance(value, bytes):
        return value
    try:
        return base64.b64decode(value, validate=True)
    except (binascii.Error, ValueError) as error:
        raise click.BadParameter(
            f"{value!r} is not base64; `printf '\\x01' | base64` shows how to encode bytes"
        ) from error


def text_bytes(value: str | bytes) -> bytes:
    """Encodes an argument as UTF-8. The root command has already refused arguments that are not text."""
    return value if isinstance(value, bytes) else value.encode()


# --- Confirmation -------------------------------------------------------------------------------------------------


yes_option = click.option(
    "-y", "--yes", is_flag=True, help="Do not ask for confirmation, even if data or failure tolerance would be lost."
)


def confirm(loss: str, *, yes: bool) -> None:
    """Prints the warning `loss`, and asks the user to confirm unless `yes` is set. It does nothing if `loss` is empty.

    The user may take long, so an open `AdminClient` needs `restart_deadline` afterwards.

    Raises: `CliError` if the user does not confirm.
    """
    if not loss:
        return
    # A script that captures standard error would wait at a question that nobody sees.
    if not (yes or (has_terminal() and sys.stderr.isatty())):
        raise CliError(loss, code=ExitCode.PRECONDITION, hint="this step was not carried out; add --yes to confirm")
    note(loss)
    if not (yes or click.confirm("Continue?", err=True)):
        raise CliError("not confirmed, so this step was not carried out", code=ExitCode.PRECONDITION)


# --- Which cluster ------------------------------------------------------------------------------------------------


def with_default_timeout(ctx: click.Context, target: Target, seconds: float) -> Target:
    """Returns `target` with a timeout of `seconds`, unless the user gave `--timeout`."""
    if ctx.get_parameter_source("timeout") is ParameterSource.DEFAULT:
        return replace(target, timeout=seconds)
    return target


def target_options(function: Decorated) -> Decorated:
    """Adds the options for the cluster, timeout, TLS and credentials to a command, which gets them as one `target`."""

    @functools.wraps(function)
    def run(*args: Any, **options: Any) -> Any:
        own = {name: value for name, value in options.items() if name not in TARGET_PARAMETERS}
        return function(*args, target=build_target(click.get_current_context()), **own)

    return connection_options(run)  # type: ignore[return-value] # `wraps` keeps the signature that click sees


def connection_options(function: Decorated) -> Decorated:
    """Adds the options for the cluster, timeout, TLS and credentials, which a command gets as `TARGET_PARAMETERS`."""
    path = click.Path(dir_okay=False)
    decorators = (
        click.option(
            "--endpoints",
            "--endpoint",
            envvar="RAFTCACHE_ENDPOINTS",
            metavar="HOST:PORT,...",
            help="Client addresses of one or more nodes, or a raftcache:// URL. Default: the cluster that `raftcache "
            "dev` runs here, else the current profile, else 127.0.0.1:7400.  [env: RAFTCACHE_ENDPOINTS]",
        ),
        click.option(
            "--profile",
            envvar="RAFTCACHE_PROFILE",
            metavar="NAME",
            help="Use this profile, saved by `raftcache auth login`.  [env: RAFTCACHE_PROFILE]",
        ),
        click.option(
            "--timeout",
            type=duration,
            envvar="RAFTCACHE_TIMEOUT",
            metavar="DURATION",
            default=TIMEOUT,
            show_default=True,
            show_envvar=True,  # An error then names the variable, too.
            help="Time limit for the whole command, including retries.",
        ),
        click.option(
            "--user",
            "sign_in_user",
            metavar="NAME",
            help="Log in as this user; prompts for the password.  [env: RAFTCACHE_USER, RAFTCACHE_PASSWORD]",
        ),
        click.option(
            "--password-file",
            "sign_in_password_file",
            type=path,
            help="Read your password from this file.  [env: RAFTCACHE_PASSWORD_FILE]",
        ),
        click.option(
            "--token-file",
            "sign_in_token_file",
            type=path,
            help="Log in with the token in this file.  [env: RAFTCACHE_TOKEN_FILE, RAFTCACHE_TOKEN]",
        ),
        click.option(
            "--allow-plaintext",
            is_flag=True,
            help="Send the password or token to other machines without TLS.  [env: RAFTCACHE_ALLOW_PLAINTEXT]",
        ),
        click.option("--tls", "use_tls", is_flag=True, help="Use TLS, and trust the system's CAs."),
        click.option(
            "--tls-ca",
            type=path,
            envvar="RAFTCACHE_CA",
            help="Use TLS, and trust this CA for the nodes' certificates.  [env: RAFTCACHE_CA]",
        ),
        click.option(
            "--tls-cert",
            type=path,
            envvar="RAFTCACHE_CERT",
            help="Your certificate, if the nodes require one.  [env: RAFTCACHE_CERT]",
        ),
        click.option(
            "--tls-key", type=path, envvar="RAFTCACHE_KEY", help="Your certificate's private key.  [env: RAFTCACHE_KEY]"
        ),
    )
    for decorator in reversed(decorators):
        function = decorator(function)
    return function


def keys_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds `--namespace` and the `target_options` to a command, which gets them as one `target`."""

    @click.option(
        "--namespace",
        envvar="RAFTCACHE_NAMESPACE",
        metavar="NAME",
        help="The namespace of the keys, if not the default one.  [env: RAFTCACHE_NAMESPACE]",
    )
    @target_options
    @functools.wraps(function)
    def run(*args: Any, namespace: str | None, target: Target, **options: Any) -> Any:
        return function(*args, target=replace(target, namespace=namespace or target.namespace), **options)

    return run


# --- Keys and values ----------------------------------------------------------------------------------------------


class TextCommand(click.Command):
    """A command whose arguments are arbitrary text. If one is mistaken for an option, the error suggests `--`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            guesses = error.possibilities
            hint = "If it is a key or a value, write -- before it."
            if error.option_name in ("--password", "--token"):
                hint = "No option accepts a secret, because others could read it in the process list."
            elif self.name == "lock":
                hint = "If it belongs to the program, write -- before the program."
            elif error.option_name == "--prefix":
                hint = "`raftcache scan PREFIX` reads by prefix, and `raftcache del --prefix PREFIX` deletes."
                guesses = None
            message = f"{error.message} {hint}"
            raise click.NoSuchOption(error.option_name, message, guesses, ctx) from None


key_option = click.option(
    "--key-b64",
    type=base64_bytes,
    metavar="BASE64",
    help="The key in base64, instead of KEY, if it is not text.",
)


def take_key(words: list[str], key_b64: bytes | None) -> bytes:
    """Returns a command's key: `key_b64` if it is given, or else the first argument, which it removes from `words`.

    Raises: `UsageError` if the key is missing or empty.
    """
    if key_b64 is not None:
        key = key_b64
    elif words:
        key = text_bytes(words.pop(0))
    else:
        raise click.UsageError("Missing argument 'KEY'.")
    if not key:
        raise click.UsageError("the key is empty; a key must have at least one byte")
    return key


def take_keys(words: tuple[str, ...], key_b64: bytes | None) -> list[bytes]:
    """Returns the keys in `key_b64` and `words`. Raises: `UsageError` if there is none, or one is empty."""
    left = list(words)
    keys = [take_key(left, key_b64)]
    while left:
        keys.append(take_key(left, None))
    return keys


def reject_extra_arguments(words: list[str]) -> None:
    """Raises `UsageError` if any arguments are left in `words`."""
    if words:
        raise click.UsageError(f"Got unexpected extra argument {words[0]!r}; put quotes around text with spaces.")


def source_name(path: Path) -> str:
    """Returns what an error calls the input that `read_file` reads from `path`."""
    return "standard input" if str(path) == "-" else str(path)


def read_file(path: Path) -> bytes:
    """Reads a file, or standard input for `-`. Raises: `UsageError` if it is unreadable or too large."""
    if str(path) == "-":
        if sys.stdin is None:
            raise click.UsageError("there is no standard input to read from")
        data = sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
    else:
        try:
            with path.open("rb") as file:
                data = file.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            raise click.UsageError(f"{path} cannot be read: {error.strerror}") from error
    if len(data) > FILE_BYTES_MAX:
        raise click.UsageError(
            f"{source_name(path)} is larger than {FILE_BYTES_MAX >> 20} MiB, the most that a node can accept in one request"
        )
    return data
