"""The user, password or token with which a client signs in, and the `authorization` header that carries them.

Rules of this file:
- no message, `repr` or chained exception holds a secret;
- these environment variables are read: RAFTCACHE_USER, RAFTCACHE_PASSWORD, RAFTCACHE_PASSWORD_FILE, RAFTCACHE_TOKEN
  and RAFTCACHE_TOKEN_FILE.
"""

import os
import re
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from raftcache.errors import ConfigError
from raftcache.formats.text import decode_text

Secret = str | bytes | Callable[[], str | bytes]
"""A password or token, or a function that returns the current one."""

TOKEN_PREFIX: Final = "rct_"
"""The beginning of every API token that a cluster issues."""
SECRET_BYTES_MAX: Final = 1024
"""The length of the longest password or token that a node accepts."""

SECRET_VARIABLES: Final = ("RAFTCACHE_PASSWORD", "RAFTCACHE_PASSWORD_FILE", "RAFTCACHE_TOKEN", "RAFTCACHE_TOKEN_FILE")
"""The environment variables that hold a password or token, or the path of a file with one."""


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """A user with a password, or a token. Fields that are not given are empty, and the object is false if all are."""

    user: str = ""
    password: Secret = ""
    token: Secret = ""

    def __bool__(self) -> bool:
        return bool(self.user or self.password or self.token)

    def __repr__(self) -> str:
        """Shows only the kind of credentials. It omits even the user name, in case a secret was passed there by
        mistake.
        """
        return f"<Credentials: {'token' if self.token else 'password' if self.password else 'none'}>"

    @property
    def may_change(self) -> bool:
        """Whether the password or token comes from a function, which may return another one later."""
        return callable(self.token or self.password)

    def or_else(self, fallback: "Credentials") -> "Credentials":
        """Returns these credentials, or `fallback` if they are empty. A missing user or password is taken from
        `fallback`, unless that names another user.
        """
        if not self:
            return fallback
        if self.token or (self.user and fallback.user not in ("", self.user)):
            return self
        return Credentials(self.user or fallback.user, self.password or fallback.password)

    def check(self) -> None:
        """Raises `ConfigError` if the credentials are incomplete, contradictory or malformed. A secret that is a
        function is not called, and so not checked.
        """
        if str(self.user) != self.user or ":" in self.user or not self.user.isprintable():
            raise ConfigError("the user must be a name such as 'ada', without a colon")
        if self.token and self.password:
            raise ConfigError("specify a password or a token, not both")
        if not self.token and bool(self.user) != bool(self.password):
            raise ConfigError("a user and a password must be specified together")
        if not self.may_change:
            self.header()

    def header(self) -> str:
        """Returns the value of the `authorization` header, or "" without credentials. If the secret is a function, it
        calls that.

        Raises: `ConfigError` if the secret is malformed; whatever the function raises.
        """
        if self.token:
            token = _secret_bytes("token", self.token).strip()
            if not re.fullmatch(rb"[ -~]+", token):
                raise ConfigError("the token is empty, or has characters other than printable ASCII")
            return f"Bearer {token.decode()}"
        if self.password:
            return "Basic " + b64encode(self.user.encode() + b":" + _secret_bytes("password", self.password)).decode()
        return ""


def _secret_bytes(kind: str, secret: Secret) -> bytes:
    """Returns the current value of `secret`. Raises: `ConfigError` if it is empty, too long or of a wrong type."""
    value = secret() if callable(secret) else secret
    if isinstance(value, str):
        # Python reads an environment variable that is not UTF-8 with surrogates. An encoding error would quote it.
        value = value.encode(
            "utf-8", "replace" if re.search("[\ud800-\udc7f\udd00-\udfff]", value) else "surrogateescape"
        )
    if not isinstance(value, bytes):
        raise ConfigError(f"the {kind} must be a string, or a function that returns one, not {type(value).__name__}")
    if not 0 < len(value) <= SECRET_BYTES_MAX:
        raise ConfigError(f"the {kind} must be 1 to {SECRET_BYTES_MAX} bytes long")
    return value


def parse_password(data: bytes, source: str) -> bytes:
    """Returns the password in the content of a file, without the line break at its end. `source` names the file.

    Raises: `ConfigError` unless it is one line of UTF-8 text. White space at its end is an error too, because nobody
    sees it, and neither keeping nor removing it is right for everybody.
    """
    password = decode_text(data, source).rstrip("\r\n")
    if "\n" in password:
        raise ConfigError(f"{source} has several lines; a password must be one line of UTF-8 text")
    if password[-1:].isspace():
        raise ConfigError(f"{source} has a space or tab at the end of the password; remove it")
    return password.encode()


def parse_token(data: bytes, source: str) -> bytes:
    """Returns the token in the content of a file, without white space. Raises: `ConfigError` if it is not UTF-8."""
    return decode_text(data, source).strip().encode()


@dataclass(frozen=True, slots=True, repr=False)
class _SecretFile:
    """A function that returns the password or token in the file at `path`."""

    path: str
    option: str
    """The name of the option that gave the path. Errors show it instead of the path, in case the secret itself was
    passed as the path.
    """
    parse: Callable[[bytes, str], bytes]

    def __call__(self) -> bytes:
        """Returns the secret. Raises: `ConfigError` if the file is unreadable, malformed or empty."""
        source = f"the file specified by {self.option}"
        try:
            with open(self.path, "rb") as file:
                # This leaves room for a byte order mark and line breaks, and still shows that a secret is too long.
                secret, problem = self.parse(file.read(2 * SECRET_BYTES_MAX), source), "is empty"
        except OSError as error:
            secret, problem = b"", f"cannot be read: {error.strerror}"
        if not secret:
            raise ConfigError(f"{source} {problem}")
        return secret


def secret_from_file(path: str | None, option: str, parse: Callable[[bytes, str], bytes]) -> Secret:
    """Returns a function that reads the password or token in the file at `path`, or "" if no path is given. A pipe can
    be read only once, so its content is returned instead. `option` names the source of the path in errors, and `parse`
    is `parse_password` or `parse_token`.

    Raises: `ConfigError` if there is no such file.
    """
    if not path:
        return ""
    read = _SecretFile(os.path.abspath(os.path.expanduser(path)), option, parse)
    return read if os.path.isfile(read.path) else read()


def read_variable(environ: Mapping[str, str], name: str) -> str | None:
    """Returns a variable that selects the cluster, namespace, user or TLS files, or None if it is unset.

    Raises: `ConfigError` if it is empty, because it was probably copied from a variable that is unset.
    """
    if (value := environ.get(name)) == "":
        raise ConfigError(f"{name} is set, but empty; give it a value, or unset it")
    return value


def credentials_from_environment(environ: Mapping[str, str]) -> Credentials:
    """Returns the credentials in the environment. Raises: `ConfigError` for an empty variable, several secrets, or a
    missing file.
    """
    if len(given := [name for name in SECRET_VARIABLES if read_variable(environ, name)]) > 1:
        raise ConfigError(f"{' and '.join(given)} are set; set only one of them")
    password, token = (
        environ.get(name) or secret_from_file(environ.get(f"{name}_FILE"), f"{name}_FILE", parse)
        for name, parse in (("RAFTCACHE_PASSWORD", parse_password), ("RAFTCACHE_TOKEN", parse_token))
    )
    return Credentials(read_variable(environ, "RAFTCACHE_USER") or "", password, token)
