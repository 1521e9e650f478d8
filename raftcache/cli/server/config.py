"""`raftcache config`: a node's settings, checked and shown as the node would read them."""

import os
import tomllib
from pathlib import Path

import click

from raftcache.config.load import load, parse_assignment
from raftcache.config.settings import Config
from raftcache.config.show import default, diff, effective
from raftcache.config.show import sample as sample_text
from raftcache.errors import ConfigError
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import JSON, note, output_option, write_json


@click.group()
def config() -> None:
    """Check and show a node's settings.

    In order of precedence, settings come from the flags of `raftcache serve`, environment variables of the form
    RAFTCACHE_SECTION__KEY, the TOML file, and the defaults.

    \b
    raftcache config sample > raftcache.toml           all settings with comments
    raftcache config check --config raftcache.toml     check a file before you use it
    raftcache config show --diff --config raftcache.toml
    """


_file_option = click.option(
    "--config", "path", type=click.Path(path_type=Path), metavar="FILE", help="TOML file of settings."
)
_set_option = click.option(
    "--set", "assignments", multiple=True, metavar="SECTION.KEY=VALUE", help="One setting; may be repeated."
)


@config.command()
@_file_option
@click.argument("file", required=False, type=click.Path(path_type=Path))
@_set_option
@output_option
def check(path: Path | None, file: Path | None, assignments: tuple[str, ...], output: str) -> None:
    """Check settings and the files that they refer to.

    The exit code is 0 if a node would start with these settings. Otherwise, the command prints the reason and exits
    with code 1. Ports and disks are checked when the node starts.

    \b
    raftcache config check raftcache.toml
    RAFTCACHE_LISTEN__CLIENT=0.0.0.0:7400 raftcache config check
    """
    if path is not None and file is not None:
        raise click.UsageError("specify the file only once, either as an argument or with --config")
    try:
        settings = load(path=path or file, environ=os.environ, flags=dict(map(parse_assignment, assignments)))
        check_certificates(settings)
        check_auth(settings)
    except ConfigError as error:
        others = error.metadata.get("others", "").splitlines()
        if output == JSON:
            write_json("config-check", {"ok": False, "problems": [error.message, *others]})
        lines = [f"also {other}" for other in others]
        hint = "\n".join([*lines, "`raftcache config sample` explains every setting"])
        raise CliError(error.message, code=ExitCode.FAILURE, hint=hint) from None
    if output == JSON:
        write_json("config-check", {"ok": True})
    else:
        note("ok: a node would start with these settings")


def check_certificates(settings: Config) -> None:
    """Checks that the TLS files which `settings` names can be loaded. Raises: `ConfigError`."""
    if settings.tls.cert:
        # This needs `cryptography`, which only the server extra installs.
        from raftcache.server.system.tls_files import load_node_tls

        load_node_tls(settings.tls)


def check_auth(settings: Config) -> None:
    """Checks that the bootstrap token's file is usable, and that `auth.required` is not set on a member of a cluster
    whose access control is off. Raises: `ConfigError`.
    """
    if settings.auth.required or settings.auth.bootstrap_token_file:
        # This too needs the server extra.
        from raftcache.server.start_checks import check_auth_settings

        check_auth_settings(settings)


@config.command()
@_file_option
@_set_option
@click.option(
    "--effective", "what", flag_value="effective", default="effective", help="All settings in effect.  [default]"
)
@click.option("--default", "what", flag_value="default", help="The defaults.")
@click.option("--diff", "what", flag_value="diff", help="Only settings that differ from the defaults.")
@output_option
def show(path: Path | None, assignments: tuple[str, ...], what: str, output: str) -> None:
    """Print settings as TOML.

    The command reads --config, --set and the environment, as a node would. It does not query a running node.

    \b
    raftcache config show --diff --config raftcache.toml
    raftcache config show --set limits.value_bytes_max=2MiB
    """
    if what == "default":
        text = default()
    else:
        flags = dict(map(parse_assignment, assignments))
        settings = load(path=path, environ=os.environ, flags=flags)
        text = diff(settings) if what == "diff" else effective(settings)
    if output == JSON:
        write_json("config", {"settings": tomllib.loads(text)})
        return
    if not text:
        note(
            "every setting has its default"
            + ("" if path else "; no file was read: use --config FILE to read a node's file")
        )
    click.echo(text, nl=False)


@config.command()
def sample() -> None:
    """Print a settings file with comments.

    \b
    raftcache config sample > raftcache.toml
    """
    click.echo(sample_text(), nl=False)
