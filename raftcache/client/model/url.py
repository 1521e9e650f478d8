"""Parses the URL of a cluster: `raftcache://[USER:PASSWORD@]HOST[:PORT],...[/NAMESPACE][?PARAMETER=VALUE&...]`.

Rules of this file:
- an error quotes no part of the URL, because a typo can move the password into any of them;
- a part is left out together with its separator. `raftcache://host/$NAME` with an unset variable is an error;
- `urlsplit` is not used: it knows no list of hosts, and its errors quote the URL.
"""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote, unquote_to_bytes

from raftcache.client.model.credentials import TOKEN_PREFIX, Credentials, parse_password, parse_token, secret_from_file
from raftcache.config.quantities import parse_switch
from raftcache.errors import ConfigError

SCHEME: Final = "raftcache://"
TLS_FILES: Final = ("ca", "cert", "key")
"""The parameters of a URL that give the paths of PEM files. Each switches TLS on."""
PARAMETERS: Final = ("tls", *TLS_FILES, "password_file", "token_file", "allow_plaintext", "cache_prefix")
"""The names of all parameters that a URL may have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientUrl:
    """The parts of a `raftcache://` URL. Those that it leaves out are empty."""

    hosts: tuple[str, ...] = field(default=(), repr=False)
    """The nodes, each as `host` or `host:port`. They are not validated."""
    namespace: str = ""
    credentials: Credentials = field(default_factory=Credentials)
    has_secret: bool = False
    """Whether the text of the URL itself holds a password or token."""
    tls_files: dict[str, str] | None = None
    """The paths that the parameters `ca`, `cert` and `key` give, by name, or None if the URL does not ask for TLS."""
    allow_plaintext: bool = False
    cache_prefix: str = ""


def is_url(text: str) -> bool:
    """Returns whether `text` is meant as a URL, and not as a bare list of `host:port`."""
    return any(mark in text for mark in ("://", "@", "?"))


def parse_flag(name: str, text: str) -> bool:
    """Returns the value of the yes-or-no setting `name` from `text`, such as `true` or `0`. Raises: `ConfigError`."""
    try:
        return parse_switch(text)
    except ValueError:
        raise ConfigError(f"{name} must be true or false") from None


def parse_url(text: str) -> ClientUrl:
    """Splits a `raftcache://` URL into its percent-decoded parts. Raises: `ConfigError` if it is malformed."""
    rest = text.strip().removeprefix(SCHEME)
    if re.match(r"[\w+.-]*://", rest):
        raise ConfigError(f"the URL must begin with {SCHEME} or have no scheme")
    userinfo, at, rest = rest.rpartition("@")
    if at and userinfo in ("", ":"):
        raise ConfigError("the URL has no user or token before its @; add one, or remove the @")
    if re.search(r"[/?#]", userinfo) or "#" in rest:
        raise ConfigError(
            "the URL has a reserved character that is not percent-encoded: in a user, password or parameter, "
            "write / as %2F, ? as %3F, # as %23 and @ as %40"
        )
    rest, _, query = rest.partition("?")
    hosts, slash, path = rest.replace(f",{SCHEME}", ",").partition("/")
    if slash and not path.strip("/"):
        raise ConfigError("the URL has no namespace after its /; add one, or remove the / for the default namespace")
    if not re.fullmatch(r"[\w.-]*/?", path := unquote(path), re.ASCII):
        raise ConfigError("the path of the URL must be the name of one namespace, as in raftcache://host/sessions")
    parameters = _parse_query(query)
    files: dict[str, str] = {name: parameters[name] for name in TLS_FILES if name in parameters}
    tls = parse_flag(
        "the URL's tls parameter (use ca=FILE for a CA certificate)", parameters.get("tls", str(bool(files)))
    )
    if files and not tls:
        raise ConfigError("the URL has tls=false, but also specifies TLS files")
    inline = _parse_userinfo(userinfo)
    password = secret_from_file(parameters.get("password_file"), "the URL's password_file", parse_password)
    token = secret_from_file(parameters.get("token_file"), "the URL's token_file", parse_token)
    return ClientUrl(
        hosts=tuple(hosts.split(",")),
        namespace=path.rstrip("/"),
        credentials=Credentials(inline.user, inline.password or password, inline.token or token),
        has_secret=bool(inline.password or inline.token),
        tls_files=files if tls else None,
        allow_plaintext=parse_flag("the URL's allow_plaintext", parameters.get("allow_plaintext", "false")),
        cache_prefix=parameters.get("cache_prefix", ""),
    )


def _parse_userinfo(userinfo: str) -> Credentials:
    """Returns the credentials in the part of a URL before its `@`: `USER`, `USER:PASSWORD`, `TOKEN` or `:TOKEN`."""
    user, _, secret = userinfo.encode("utf-8", "backslashreplace").partition(b":")
    name, secret = unquote(user), unquote_to_bytes(secret)
    if name.startswith(TOKEN_PREFIX) and not secret:
        return Credentials(token=name)
    return Credentials(name, secret or "") if name else Credentials(token=secret or "")


def _parse_query(query: str) -> dict[str, str]:
    """Returns the parameters of a URL by name. Raises: `ConfigError` if one is unknown, empty or repeated."""
    parameters: dict[str, str] = {}
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        if name not in PARAMETERS:
            raise ConfigError(
                f"the URL has an unknown parameter; the valid parameters are {', '.join(PARAMETERS)}. "
                f"Put a token before the hosts, as in {SCHEME}TOKEN@host"
            )
        if name in parameters or not value:
            raise ConfigError(f"the URL's parameter {name} must be given once, with a value")
        parameters[name] = unquote(value)
    return parameters
