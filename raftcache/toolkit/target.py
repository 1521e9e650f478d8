"""Decides which cluster a command talks to, and with which credentials.

The cluster is the first of these: the one that the command line names, by `--endpoints` or `--profile`; the one that the
environment names; a development cluster on this machine; the current profile; the default address.

Rules of this file:
- Credentials come from the command line, else from the environment, else from the profile. `--profile` on the command
  line overrides the environment's endpoints, TLS files and credentials.
- A profile's credentials are used only if it lists every endpoint of the command.
- A secret on the command line is refused, because other users of the machine can read it there.
"""

import os
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from raftcache.toolkit.profiles import Profile, Profiles, load_profiles

if TYPE_CHECKING:
    # The client is imported when a command runs, so that `raftcache --help` starts fast.
    from raftcache.client.model.credentials import Credentials, Secret
    from raftcache.client.model.options import Tls
    from raftcache.client.model.url import ClientUrl

TARGET_PARAMETERS = frozenset(
    {"endpoints", "profile", "timeout", "use_tls", "tls_ca", "tls_cert", "tls_key", "allow_plaintext"}
    | {"sign_in_user", "sign_in_password_file", "sign_in_token_file"}
)
"""The names of the parameters of a click command from which `build_target` makes a `Target`."""
NODE_TOKEN_PREFIX = b"rct_node_"
"""The beginning of the token in a node's file `admin.token`."""

typed_passwords: "dict[tuple[tuple[str, ...], str], Secret] | None" = None
"""The passwords that `raftcache shell` was started with or has asked for, by endpoints and user, so that it asks once.
It is None outside the shell.
"""


def _no_credentials() -> "Credentials":
    from raftcache.client.model.credentials import Credentials

    return Credentials()


@dataclass(frozen=True, slots=True)
class Target:
    """The cluster that a command talks to, and how it connects and signs in."""

    endpoints: tuple[str, ...]
    origin: str
    """A phrase that says where the endpoints come from, for error messages."""
    timeout: float
    """The timeout of the whole command, in seconds."""
    tls: "Tls | None" = None
    namespace: str = ""
    """The namespace of the command's keys; empty for the default namespace."""
    credentials: "Credentials" = field(default_factory=_no_credentials)
    allow_plaintext: bool = False
    """Whether a password or token may be sent to another machine without TLS."""
    profile: str = ""
    """The name of the saved profile that belongs to the endpoints, or empty if there is none."""

    @property
    def has_node_token(self) -> bool:
        """Whether the credentials are the `admin.token` of a node, which only that node accepts, until it restarts."""
        token = self.credentials.token
        value = token() if callable(token) else token
        return (value.encode(errors="replace") if isinstance(value, str) else value).startswith(NODE_TOKEN_PREFIX)

    def usable_addresses(self, addresses: Iterable[str]) -> tuple[str, ...]:
        """Returns those of the nodes' client `addresses` to which this command may send its credentials.

        A node's `admin.token` works at no other node, so the result is then empty. A secret that would travel without
        TLS may go only to loopback addresses, unless `allow_plaintext` is set.
        """
        from raftcache.client.model.options import is_loopback_endpoint

        if self.has_node_token:
            return ()
        anywhere = not self.credentials or self.tls is not None or self.allow_plaintext
        return tuple(address for address in addresses if anywhere or is_loopback_endpoint(address))

    def client_arguments(self) -> dict[str, Any]:
        """Returns the keyword arguments of a `Client` or `AsyncClient` of this cluster."""
        from raftcache.client.model.options import credential_arguments

        names = ("endpoints", "timeout", "tls", "allow_plaintext")
        arguments = {name: getattr(self, name) for name in names} | {"namespace": self.namespace or ...}
        return arguments | credential_arguments(self.credentials)


def build_target(ctx: click.Context, *, may_prompt: bool = True) -> Target:
    """Returns the cluster and credentials that a command's options, the environment and the saved profiles describe.
    If a user is named without a password and `may_prompt` is set, it asks for the password on the terminal.

    Raises: `UsageError`, `CliError`, `ConfigError`.
    """
    profiles = load_profiles()
    target = find_target(ctx, profiles)
    # A node ignores the user of a certificate if the call has other credentials too.
    if target.profile and ctx.get_parameter_source("tls_cert") is not ParameterSource.COMMANDLINE:
        saved = profiles.by_name[target.profile]
        target = replace(target, credentials=target.credentials.or_else(saved_credentials(saved)))
    return with_typed_password(target) if may_prompt else target


def find_target(ctx: click.Context, profiles: Profiles, *, creates_profile: bool = False) -> Target:
    """Returns the cluster that a command's options, the environment and `profiles` describe. Credentials saved in a
    profile are not used. With `creates_profile`, `--profile` may name a profile that does not exist yet, and
    `--endpoints` may differ from the profile's.

    Raises: `UsageError`, `CliError`, `ConfigError`.
    """
    from raftcache.client.model.options import parse_endpoints_and_url

    typed = {name for name in TARGET_PARAMETERS if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE}
    name = ctx.params.get("profile") or ""
    if creates_profile and name not in profiles.by_name:
        name = ""
    only_typed = bool(name) and "profile" in typed
    given = {each: ctx.params.get(each) for each in (typed if only_typed else TARGET_PARAMETERS)}
    text, origin = _find_endpoints(given.get("endpoints"), name, profiles, creates_profile=creates_profile)
    endpoints, url = parse_endpoints_and_url(text)
    if url.has_secret and "endpoints" in typed:
        raise click.UsageError(
            "--endpoints contains a password or token, which other users of this machine can see in the process "
            "list. Put the URL into RAFTCACHE_ENDPOINTS, or use `raftcache auth login`, --user or --token-file."
        )
    if not name or not set(endpoints) <= set(profiles.require(name).endpoints):
        if only_typed and not creates_profile:
            raise click.UsageError(f"--endpoints has addresses that the profile {name!r} does not list")
        name = profiles.name_for(endpoints)
    target = Target(endpoints, origin, ctx.params.get("timeout") or 0.0, profile=name)
    return _with_connection_settings(target, given, url, profiles, {} if only_typed else os.environ)


def _with_connection_settings(
    target: Target, given: dict[str, Any], url: "ClientUrl", profiles: Profiles, environ: Mapping[str, str]
) -> Target:
    """Returns `target` with its TLS files, namespace and credentials. The command's options `given` take precedence
    over the `url` of its endpoints, and that over the target's profile and the environment.
    """
    from raftcache.client.model import options
    from raftcache.client.model.credentials import Credentials, parse_password, parse_token, secret_from_file

    saved = profiles.by_name.get(target.profile) or Profile(endpoints=[])
    credentials = Credentials(
        given.get("sign_in_user") or "",
        secret_from_file(given.get("sign_in_password_file"), "--password-file", parse_password),
        secret_from_file(given.get("sign_in_token_file"), "--token-file", parse_token),
    )
    plaintext = given.get("allow_plaintext") or url.allow_plaintext or saved.allow_plaintext
    return replace(
        target,
        tls=_client_tls(given, saved.tls if url.tls_files is None else url.tls_files),
        namespace=url.namespace or saved.namespace,
        credentials=options.complete_credentials(credentials.or_else(url.credentials), target.endpoints, environ),
        allow_plaintext=bool(plaintext) or options.environment_allows_plaintext(environ),
    )


def saved_credentials(profile: Profile) -> "Credentials":
    """Returns the token that `profile` holds, or its user and password. They are empty if it holds no secret."""
    from raftcache.client.model.credentials import Credentials

    if profile.token:
        return Credentials(profile.user, token=profile.token)
    return Credentials(profile.user, profile.password) if profile.password else Credentials()


def with_typed_password(target: Target) -> Target:
    """Returns `target`, after asking on the terminal for the password if it has a user and no secret.

    Raises: `UsageError` if there is no terminal to ask on.
    """
    user = target.credentials.user
    if not user or target.credentials.password or target.credentials.token:
        return target
    if ":" in user:
        raise click.UsageError("--user takes only the name; the command asks for the password")
    known = {} if typed_passwords is None else typed_passwords
    if not known.get((target.endpoints, user)):
        if not has_terminal():
            raise click.UsageError(
                "no password was given, and there is no terminal for a prompt: use --password-file or RAFTCACHE_PASSWORD"
            )
        known[target.endpoints, user] = click.prompt(f"Password of {user}", hide_input=True, err=True)
    return replace(target, credentials=replace(target.credentials, password=known[target.endpoints, user]))


def has_terminal() -> bool:
    """Returns whether standard input is a terminal, on which a person can answer a prompt."""
    return sys.stdin is not None and sys.stdin.isatty()


def _find_endpoints(
    given: str | None, name: str, profiles: Profiles, *, creates_profile: bool
) -> tuple[str | tuple[str, ...], str]:
    """Returns the unparsed endpoints and their origin. `given` is from `--endpoints`, and `name` from `--profile`."""
    from raftcache.toolkit.dev_state import all_tags
    from raftcache.toolkit.endpoints import find_default_endpoints

    if given is not None:
        return given, "--endpoints or RAFTCACHE_ENDPOINTS"
    # Commands that are meant for a development cluster must not reach another one, not even when its nodes have died.
    if not name and profiles.current and not all_tags():
        name = profiles.current
    if name:
        return tuple(profiles.require(name).endpoints), f"the profile {name!r}"
    endpoints, origin = find_default_endpoints()
    if profiles.current and not creates_profile and has_terminal() and profiles.name_for(endpoints) != profiles.current:
        click.echo(f"(using {origin}; --profile {profiles.current} selects your current profile)", err=True)
    return endpoints, origin


def _client_tls(given: dict[str, Any], default: dict[str, str] | None) -> "Tls | None":
    """Returns the TLS files of a command, or None without TLS. `default` has the files from a URL or a profile, and the
    command's options `given` override them. Raises: `UsageError` if a required TLS option is missing.
    """
    from raftcache.client.model.options import Tls

    files = {name: given[f"tls_{name}"] for name in ("ca", "cert", "key") if given.get(f"tls_{name}")}
    if ("cert" in files) != ("key" in files):
        raise click.UsageError("--tls-cert and --tls-key must be used together")
    if "ca" in files or given.get("use_tls") or default is not None:
        return Tls(**(default or {}) | files)
    if files:
        raise click.UsageError("--tls-cert requires --tls-ca (the CA of the nodes' certificates) or --tls")
    return None
