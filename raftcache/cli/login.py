"""`raftcache auth login`, `logout` and `profile`: save a cluster with credentials, so that later commands need no options.

Rules of this file:
- A password is exchanged for a token that expires, and only the token is saved. The exception is a node that
  cannot check the password yet, such as one that waits for a restore.
- A token that `login` has created is revoked when its profile forgets it. One that the user supplied is not, because
  others may use it.
"""

import os
import re
import socket
from dataclasses import asdict, replace
from typing import Any

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.auth.hashing import LOGIN_DESCRIPTION, new_token
from raftcache.cli.terminal import table
from raftcache.client.model.credentials import Secret
from raftcache.client.model.options import Tls
from raftcache.errors import RaftCacheError, Unauthenticated
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import TIMEOUT, connection_options, duration, parse_seconds
from raftcache.toolkit.output import Document, format_timestamp, note, output_option, show
from raftcache.toolkit.profiles import Profile, Profiles, load_profiles, profiles_path, save_profiles
from raftcache.toolkit.target import Target, find_target, has_terminal, saved_credentials, with_typed_password

DEFAULT_PROFILE = "default"
"""The name of the first profile, unless the user chooses one."""


@click.command()
@click.option(
    "--expires",
    default="30d",
    metavar="DURATION",
    show_default=True,
    help="How long a login with a password remains valid.",
)
@click.option(
    "--namespace", metavar="NAME", help="The namespace that later commands use, instead of the default namespace."
)
@connection_options
@output_option
@click.pass_context
def login(ctx: click.Context, /, expires: str, namespace: str | None, output: str, **options: Any) -> None:
    """Log in to a cluster, and remember it for later commands.

    The command saves the addresses, the TLS options and an expiring token as a profile, in a file that only you can
    read. The new profile becomes the current profile. Use --profile to name it, or to log in again with an existing
    profile.

    \b
    raftcache auth login --endpoints n1.example.com,n2.example.com --tls-ca ca.pem --user ada
    raftcache auth login --profile staging --endpoints 10.0.0.1 --tls-ca ca.pem --token-file ci.token
    raftcache auth login                               again, when the token has expired
    """
    lifetime_ms = int(parse_seconds(expires) * 1000)
    if lifetime_ms <= 0:
        raise click.BadParameter(f"{expires!r} is not a duration; write 8h or 30d", param_hint="--expires")
    if options["profile"] and not re.fullmatch(r"\w[\w.:-]*", options["profile"]):
        raise click.BadParameter("a profile name may contain only letters, digits and . : _ -", param_hint="--profile")
    profiles = load_profiles()
    target = find_target(ctx, profiles, creates_profile=True)
    name = options["profile"] or target.profile or _new_name(profiles, target)
    known = profiles.by_name.get(target.profile)
    if known is not None and name == target.profile:
        # Signing in through one of a profile's nodes keeps the others.
        target = replace(target, endpoints=tuple(dict.fromkeys((*target.endpoints, *known.endpoints))))
    target = _with_credentials(replace(target, namespace=target.namespace if namespace is None else namespace), known)
    saved = _sign_in(target, lifetime_ms)
    # Read again: another command may have changed the file while this one waited for the password.
    profiles = load_profiles()
    replaced = profiles.by_name.get(name)
    profiles.by_name[name], profiles.current = saved, name
    save_profiles(profiles)
    until = f", until {format_timestamp(saved.expires_ms)}" if saved.expires_ms else ""
    show(
        output,
        "profile",
        _describe(profiles, name),
        f"saved the profile {name}: {saved.user or 'no user'} at {','.join(saved.endpoints)}{until}",
    )
    if replaced is not None and replaced.token != saved.token and (problem := _revoke(replaced, target.timeout)):
        note(f"{problem.message}\n{problem.hint}")


def _new_name(profiles: Profiles, target: Target) -> str:
    """Returns an unused name for a new profile of `target`."""
    address = re.sub(r"[^\w.:-]", "", target.endpoints[0]).lstrip(":")
    candidates = (DEFAULT_PROFILE, address, *(f"{address}-{number + 2}" for number in range(len(profiles.by_name))))
    return next(name for name in candidates if name not in profiles.by_name)


def _with_credentials(target: Target, known: Profile | None) -> Target:
    """Returns `target` with complete credentials, after asking on the terminal for what is missing. `known` is the
    cluster's saved profile, whose user is suggested. Raises: `UsageError` if there is no terminal to ask on.
    """
    credentials = target.credentials
    if credentials.token or (not credentials and target.tls and target.tls.cert and not (known and known.token_id)):
        return target
    if not credentials.user:
        user = known.user if known else ""
        if has_terminal() and not (user and credentials.password):
            user = click.prompt("User", default=user or None, err=True)
        if not user:
            raise click.UsageError("specify your credentials with --user, --token-file or --tls-cert")
        target = replace(target, credentials=replace(credentials, user=user))
    return with_typed_password(target)


def _sign_in(target: Target, lifetime_ms: int) -> Profile:
    """Lets the cluster check the credentials of `target`, and returns the profile to save. In place of a password, the
    profile holds a new token that is valid for `lifetime_ms`.

    Raises: `Unauthenticated`, `CliError`.
    """
    paths = {} if target.tls is None else asdict(target.tls)
    files = {name: os.path.abspath(os.path.expanduser(path)) for name, path in paths.items() if path}
    credentials = target.credentials
    with AdminClient(target) as admin:
        me = admin.call_with_retries(auth_pb2.WhoAmIRequest())
        if not me.enabled:
            note("access control is off, so the cluster also serves clients without credentials")
        profile = Profile(
            endpoints=list(target.endpoints),
            namespace=target.namespace,
            tls=None if target.tls is None else files,
            allow_plaintext=target.allow_plaintext,
            user=me.user or credentials.user,
        )
        if me.method == "node secret":
            raise CliError(
                "a node's admin token cannot be saved, because it is valid only on that node and only until the node restarts",
                code=ExitCode.USAGE,
                hint="use it with --token-file for `raftcache auth user add` or `raftcache auth user password`, then log in as that user",
            )
        if me.method == "password":
            # With a secret that is drawn here, a repeated call creates no second token.
            description = f"{LOGIN_DESCRIPTION}{socket.gethostname()}"[:256]
            request = auth_pb2.CreateTokenRequest(lifetime_ms=lifetime_ms, description=description, secret=new_token())
            token = admin.call_with_retries(request).token
            return replace(profile, token=request.secret.decode(), token_id=token.id, expires_ms=token.expires_ms)
    if not me.method and credentials.password:
        note(
            f"the node has not checked your password, so it is stored in {profiles_path()}; run `raftcache auth login` later to replace it with a token"
        )
        return replace(profile, password=_text_of(credentials.password))
    return replace(profile, token=_text_of(credentials.token or credentials.password), expires_ms=me.token.expires_ms)


def _text_of(secret: Secret) -> str:
    """Returns the current value of a secret as text. Bytes that are not UTF-8 become surrogates, so none is lost."""
    value = secret() if callable(secret) else secret
    return value if isinstance(value, str) else value.decode("utf-8", "surrogateescape")


def _revoke(profile: Profile, timeout: float) -> CliError | None:
    """Revokes the profile's token if it came from `raftcache auth login`, waiting at most `timeout` seconds. Returns an
    error to report if the token may still be valid.
    """
    if not profile.token_id:
        return None
    tls = None if profile.tls is None else Tls(**profile.tls)
    credentials = saved_credentials(profile)
    target = Target(tuple(profile.endpoints), "the profile", timeout, tls, "", credentials, profile.allow_plaintext)
    try:
        with AdminClient(target) as admin:
            request = auth_pb2.RevokeTokenRequest(id=profile.token_id)
            admin.call_with_retries(request)
    except (CliError, RaftCacheError) as error:
        # A node that itself refuses the token shows that it is void. A refused certificate shows nothing.
        if isinstance(error, Unauthenticated) and error.sent_by_node:
            return None
        return CliError(
            f"the token {profile.token_id} was deleted locally, but could not be revoked: {error.message}",
            code=ExitCode.UNAVAILABLE,
            hint=f"it remains valid until {format_timestamp(profile.expires_ms)}, unless you run `raftcache auth token revoke {profile.token_id}`",
        )
    return None


_timeout_option = click.option(
    "--timeout",
    type=duration,
    metavar="DURATION",
    default=TIMEOUT,
    show_default=True,
    help="Time limit for revoking the token.",
)


@click.command()
@click.option("--profile", "name", envvar="RAFTCACHE_PROFILE", metavar="NAME", help="Default: the current profile.")
@_timeout_option
@output_option
def logout(name: str | None, timeout: float, output: str) -> None:
    """Log out, and revoke the token that login created.

    The profile keeps its addresses and TLS options, so that `raftcache auth login` needs only the password.

    \b
    raftcache auth logout
    raftcache auth logout --profile staging
    """
    profiles = load_profiles()
    name = name or profiles.current
    if not name:
        raise CliError("there is no current profile to log out of", code=ExitCode.NOT_FOUND)
    saved = profiles.require(name)
    profiles.by_name[name] = replace(saved, password="", token="", token_id="", expires_ms=0)
    save_profiles(profiles)
    if problem := _revoke(saved, timeout):
        raise problem
    show(
        output,
        "profile",
        _describe(profiles, name),
        f"logged out of {name}" if saved.token or saved.password else f"{name} holds no password or token",
    )


@click.group()
def profile() -> None:
    """List, select and delete the profiles that login saved.

    \b
    raftcache auth profile list
    raftcache auth profile use staging
    """


@profile.command("list")
@output_option
def list_profiles(output: str) -> None:
    """List the profiles. A star marks the current one.

    \b
    raftcache auth profile list
    """
    profiles = load_profiles()
    found = [_describe(profiles, name) for name in sorted(profiles.by_name)]
    rows = [
        [
            each["name"] + (" *" if each["current"] else ""),
            *(each[column] or "-" for column in ("user", "secret", "expires")),
            "yes" if each["tls"] else "no",
            ",".join(each["endpoints"]),
        ]
        for each in found
    ]
    text = table(["NAME", "USER", "SECRET", "EXPIRES", "TLS", "ENDPOINTS"], rows)
    show(output, "profiles", {"profiles": found}, text)


@profile.command("use")
@click.argument("name")
@output_option
def use_profile(name: str, output: str) -> None:
    """Select the profile that commands use by default.

    \b
    raftcache auth profile use staging
    """
    profiles = load_profiles()
    profiles.require(name)
    profiles.current = name
    save_profiles(profiles)
    show(output, "profile", _describe(profiles, name), f"the current profile is {name}")


@profile.command("delete")
@click.argument("name")
@_timeout_option
@output_option
def delete_profile(name: str, timeout: float, output: str) -> None:
    """Log out of a profile, and delete it.

    \b
    raftcache auth profile delete staging
    """
    profiles = load_profiles()
    saved = profiles.require(name)
    del profiles.by_name[name]
    save_profiles(replace(profiles, current="" if profiles.current == name else profiles.current))
    if problem := _revoke(saved, timeout):
        raise problem
    show(output, "profile", {"name": name, "deleted": True}, f"deleted the profile {name}")


def _describe(profiles: Profiles, name: str) -> Document:
    """Returns the profile `name` as a JSON document for display, with the kind of its secret but not the value."""
    saved = profiles.by_name[name]
    return {
        "name": name,
        "current": name == profiles.current,
        "endpoints": saved.endpoints,
        "user": saved.user,
        "secret": "token" if saved.token else "password" if saved.password else None,
        "expires": format_timestamp(saved.expires_ms) if saved.expires_ms else None,
        "tls": saved.tls is not None,
    }
