"""Gets a new password from the user: from a prompt, standard input or a file, but never from the command line."""

import functools
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from raftcache.auth.hashing import check_new_password
from raftcache.client.model.credentials import Credentials, parse_password
from raftcache.client.model.options import ClientOptions
from raftcache.toolkit import target as targets
from raftcache.toolkit.options import read_file, source_name


@dataclass(frozen=True, slots=True)
class PasswordSource:
    """Where a command is to get a new password. If no option has said so, it asks on the terminal."""

    file: Path | None = None
    """The file that holds the password; `-` is standard input."""
    generate: bool = False

    @property
    def is_given(self) -> bool:
        return self.generate or self.file is not None

    def read(self, user: str) -> bytes:
        """Returns the new password. Raises: `UsageError` if there is none; `InvalidRequest` if it is invalid."""
        if self.generate:
            # Hexadecimal digits need no escaping in a URL or a shell.
            return secrets.token_hex(20).encode()
        if self.file is not None:
            password = read_secret(self.file)
        elif targets.has_terminal():
            text: str = click.prompt(f"New password of {user}", hide_input=True, confirmation_prompt=True, err=True)
            password = text.encode()
        else:
            raise click.UsageError(
                "cannot prompt for the new password without a terminal: use --password-stdin or --new-password-file"
            )
        check_new_password(password)
        return password


def read_secret(path: Path) -> bytes:
    """Returns the password in a file, or on standard input for `-`. Raises: `UsageError`, `ConfigError`."""
    return parse_password(read_file(path), source_name(path))


def new_password_options(*, may_generate: bool) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Returns a decorator that adds the options for a new password, as the parameter `password_source`."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @click.option("--password-stdin", is_flag=True, help="Read the new password from standard input.")
        @click.option("--new-password-file", type=Path, metavar="FILE", help="Read the new password from a file.")
        @functools.wraps(function)
        def run(
            *args: Any,
            password_stdin: bool,
            new_password_file: Path | None,
            generate_password: bool = False,
            **options: Any,
        ) -> Any:
            if password_stdin + generate_password + (new_password_file is not None) > 1:
                raise click.UsageError("specify only one source for the new password")
            source = PasswordSource(Path("-") if password_stdin else new_password_file, generate_password)
            return function(*args, password_source=source, **options)

        generate = click.option(
            "--generate-password", is_flag=True, help="Generate a random password, and print it once."
        )
        return generate(run) if may_generate else run

    return decorate


def require_private_connection(target: targets.Target) -> None:
    """Raises `ConfigError` if a secret for `target` would leave this machine without TLS, unless that is allowed."""
    credentials = Credentials("any", "any")
    ClientOptions(
        endpoints=target.endpoints, tls=target.tls, credentials=credentials, allow_plaintext=target.allow_plaintext
    )
