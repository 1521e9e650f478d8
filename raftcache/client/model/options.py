"""The parameters of a client: where the cluster is, and how the client behaves. They are checked when the client is
created.

`from_env` reads these environment variables: RAFTCACHE_ENDPOINTS, RAFTCACHE_TIMEOUT (`5s`),
RAFTCACHE_NAMESPACE, RAFTCACHE_CACHE_PREFIX, and RAFTCACHE_CA, RAFTCACHE_CERT and RAFTCACHE_KEY (paths of PEM files).
The constructor too reads RAFTCACHE_ALLOW_PLAINTEXT and the variables of `credentials`, unless it gets a secret.
"""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from types import EllipsisType
from typing import Any, Literal, Self, get_args

from raftcache.client.model.arguments import check_seconds
from raftcache.client.model.credentials import Credentials, Secret, credentials_from_environment, read_variable
from raftcache.client.model.url import SCHEME, ClientUrl, is_url, parse_flag, parse_url
from raftcache.config.quantities import parse_seconds
from raftcache.errors import ConfigError, InvalidRequest
from raftcache.net.addresses import is_loopback
from raftcache.net.http2.grpc_wire import CLUSTER_FIELD, REPLY_BYTES_FIELD

Routing = Literal["direct", "gateway"]
"""How a client chooses the node for a request. With `direct`, it sends the request to the leader of the key's shard, or
to any node if the leader is unknown. With `gateway`, it sends every request to one of its endpoints, which forwards the
request. Use `gateway` if the client can reach the cluster only through a load balancer.
"""

Consistency = Literal["linearizable", "stale"]
"""The consistency of a read. A `linearizable` read sees every write that was acknowledged before the read began. A
`stale` read can be served by any replica and may return outdated data, whose age is reported in `Entry.age`.
"""

DEFAULT_PORT = 7400
DEFAULT_TIMEOUT_SECONDS = 5.0
"""The default timeout of a call. An election takes one to two seconds; this leaves a margin for a second election and
the retries in between.
"""
DEFAULT_LEASE_TTL = 15.0
"""The default TTL of a lease or lock, in seconds. Its holder survives an outage of 8 s, which is several leader
elections.
"""
DEFAULT_WINDOW = 1_000
"""The default limit on a pipeline's operations that await a response. It is about 10 ms of work for a cluster, or a few
round trips.
"""
PING_AFTER_SECONDS = 0.5
"""A connection is pinged when a call has waited this long and no byte has arrived."""
PING_TIMEOUT_SECONDS = 1.0
"""A connection counts as dead if a PING gets no reply for this long: ten times the longest stall that a node allows
itself.
"""

RESPONSE_BYTES_MAX = (1 << 30) + (64 << 20)
"""The largest response that the client accepts. It only protects against a server that is not raftcache, because
`limits.batch_reply_bytes_max` keeps a node's responses within 1 GiB. A smaller limit here would turn an applied write
into an error.
"""


@dataclass(frozen=True, slots=True, repr=False)
class Tls:
    """The TLS settings of a client, as in `Client(endpoints, tls=Tls(ca="ca.pem"))`.

    Each field is the path of a PEM file. The files are not read until the client connects. `cert` and `key` must be
    specified together.
    """

    ca: str | None = None
    """The certificate authority (CA) certificate that is used to verify the nodes. By default, the client trusts the
    system's CAs.
    """
    cert: str | None = None
    """The client's certificate. It is needed only if the cluster requires client certificates (mutual TLS)."""
    key: str | None = None
    """The private key of the client's certificate."""

    def __post_init__(self) -> None:
        """Raises `ConfigError` if a path is empty, or only one of the certificate and its private key is given."""
        if "" in (self.ca, self.cert, self.key):
            raise ConfigError("a path in Tls is empty; give a path, or leave the argument out")
        if (self.cert is None) != (self.key is None):
            raise ConfigError("a client certificate requires its private key: specify both cert and key")

    def __repr__(self) -> str:
        """Returns the paths of the certificates. That of the private key is left out."""
        return f"Tls(ca={self.ca!r}, cert={self.cert!r})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cache:
    """Enables a cache in the client's own memory, as in `Client(endpoints, cache=Cache(max_bytes=64 << 20))`.

    With a cache, `get`, `get_many` and `@cached` functions serve frequently read keys without sending a request. A
    cache hit always returns the latest value, because a write from any client waits until all cached copies of the key
    have been discarded.

    Caching a key therefore slows down writes to it. A write normally waits for one round trip to the clients that cache
    the key, or for about two seconds if one of them has crashed or is unreachable.

    Each client has its own cache, which is not shared with forked processes.

    A client caches nothing if it uses `routing="gateway"` or if its namespace is pinned (keeps all of its keys in one
    hash slot). Redis databases are pinned by default.
    """

    max_bytes: int = 64 << 20
    """The maximum size of the cache in bytes. The default is 64 MiB, and 0 disables caching."""

    def __post_init__(self) -> None:
        """Raises `ConfigError` unless `max_bytes` is an integer of at least 0."""
        if type(self.max_bytes) is not int or self.max_bytes < 0:
            raise ConfigError(f"max_bytes must be a number of bytes such as 64_000_000, not {self.max_bytes!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """The validated settings of a client."""

    endpoints: tuple[str, ...]
    """The `host:port` addresses of the nodes to contact first. There is at least one, and none is repeated."""
    routing: Routing = "direct"
    timeout: float = DEFAULT_TIMEOUT_SECONDS
    """The seconds that one call may take, including its retries."""
    consistency: Consistency = "linearizable"
    """The consistency of reads that do not specify their own."""
    sessions: bool = True
    """Whether writes are exactly-once: retried until the deadline, and applied at most once."""
    tls: Tls | None = None
    namespace: str = ""
    """The namespace of all keys that the client uses. Empty means the default namespace."""
    credentials: Credentials = field(default_factory=Credentials)
    allow_plaintext: bool = False
    """Whether a password or token may be sent to another machine without TLS."""
    cache_prefix: str = ""
    """The text with which the keys of `@cached` functions and of their tags begin."""
    cache: Cache | None = None
    """The settings of the cache in the client's memory, or None if it has none."""

    @property
    def loopback_only(self) -> bool:
        """Whether the client may contact only this machine, because it would send a password or token unencrypted."""
        return bool(self.credentials) and self.tls is None and not self.allow_plaintext

    def __post_init__(self) -> None:
        """Raises `ConfigError` if a setting is invalid, or if a secret would cross the network unencrypted."""
        if str(self.namespace) != self.namespace or not self.namespace.isascii():
            raise ConfigError(f"namespace must be a name such as 'sessions', not {self.namespace!r}")
        if self.routing not in get_args(Routing):
            raise ConfigError(f"routing must be {' or '.join(get_args(Routing))}, not {self.routing!r}")
        check_consistency(self.consistency)
        try:
            positive = check_seconds("timeout", self.timeout) > 0
        except InvalidRequest as error:
            raise ConfigError(error.message) from None
        if not positive:
            raise ConfigError(f"timeout must be a number of seconds above 0, not {self.timeout!r}")
        if not isinstance(self.tls, Tls | None):
            raise ConfigError(f"tls must be raftcache.Tls(ca=..., cert=..., key=...), not {self.tls!r}")
        if not isinstance(self.cache, Cache | None):
            raise ConfigError(f"cache must be raftcache.Cache(max_bytes=...), not {self.cache!r}")
        # After an empty hash tag, the keys of one cached result would lie in different slots.
        if str(self.cache_prefix) != self.cache_prefix or "{}" in self.cache_prefix:
            raise ConfigError(f"cache_prefix must be a string without {{}}, not {self.cache_prefix!r}")
        if not isinstance(self.allow_plaintext, bool):
            raise ConfigError(f"allow_plaintext must be True or False, not {self.allow_plaintext!r}")
        self.credentials.check()
        if self.loopback_only and not all(map(is_loopback_endpoint, self.endpoints)):
            raise ConfigError(
                "the password or token would be sent to another machine unencrypted: use TLS, or on a network that "
                "you trust set allow_plaintext (--allow-plaintext, RAFTCACHE_ALLOW_PLAINTEXT=true)"
            )

    def resolve_timeout(self, timeout: float | None) -> float:
        """Returns `timeout` in seconds, or the client's default for None. Raises: `InvalidRequest`."""
        return self.timeout if timeout is None else check_seconds("timeout", timeout)


def request_metadata(cluster: str, authorization: str) -> tuple[tuple[str, str], ...]:
    """Returns the gRPC metadata of a request. An empty `cluster` or `authorization` is left out."""
    meant = ((CLUSTER_FIELD.decode(), cluster),) if cluster else ()
    signed_in = (("authorization", authorization),) if authorization else ()
    return (*meant, *signed_in, (REPLY_BYTES_FIELD.decode(), str(RESPONSE_BYTES_MAX)))


@lru_cache(maxsize=256)
def is_loopback_endpoint(endpoint: str) -> bool:
    """Returns whether the address `host:port` leads to this machine without crossing a network."""
    return is_loopback(endpoint.rpartition(":")[0].removeprefix("[").removesuffix("]"))


def check_consistency(consistency: str) -> None:
    """Raises `ConfigError` unless `consistency` is "linearizable" or "stale"."""
    if consistency not in get_args(Consistency):
        raise ConfigError(f"consistency must be {' or '.join(get_args(Consistency))}, not {consistency!r}")


def parse_endpoints(endpoints: str | Iterable[str]) -> tuple[str, ...]:
    """Parses `"h:p,h:p"`, a `raftcache://` URL or a list into distinct `host:port` addresses. The default port is 7400.

    Raises: `ConfigError`.
    """
    return parse_endpoints_and_url(endpoints)[0]


def parse_endpoints_and_url(endpoints: str | Iterable[str]) -> tuple[tuple[str, ...], ClientUrl]:
    """Parses `"h:p,h:p"`, a `raftcache://` URL or a list. Returns the distinct `host:port` addresses, and the other
    parts of the URL, which are empty if `endpoints` is not a URL.

    Raises: `ConfigError`.
    """
    url = ClientUrl()
    if isinstance(endpoints, str):
        url = parse_url(endpoints) if is_url(endpoints) else url
        endpoints = url.hosts or endpoints.split(",")
    try:
        found = dict.fromkeys(_with_port(each.strip(), in_url=bool(url.hosts)) for each in endpoints if each.strip())
    except (AttributeError, TypeError):
        raise ConfigError("endpoints must be a string such as 'host:7400,host:7400', or a list of strings") from None
    if not found:
        raise ConfigError("specify at least one endpoint, as in 'host:7400,host:7400'")
    return tuple(found), url


def tls_of(url: ClientUrl) -> Tls | None:
    """Returns the TLS settings that `url` asks for, or None if it does not ask for TLS."""
    return None if url.tls_files is None else Tls(**url.tls_files)


def complete_credentials(given: Credentials, endpoints: tuple[str, ...], environ: Mapping[str, str]) -> Credentials:
    """Returns the `given` credentials, with a missing user or secret filled in from the environment variables.

    If RAFTCACHE_ENDPOINTS is set, the environment's credentials are meant only for the nodes that it lists. They are
    then ignored unless it lists all of `endpoints`. Raises: `ConfigError`.
    """
    if given.token or (given.user and given.password):
        return given
    meant_for = environ.get("RAFTCACHE_ENDPOINTS")
    if meant_for and not set(endpoints) <= set(parse_endpoints(meant_for)):
        return given
    if found := credentials_from_environment(environ):
        read_variable(environ, "RAFTCACHE_ENDPOINTS")  # An empty list must not release them to every cluster.
    return given.or_else(found)


def environment_allows_plaintext(environ: Mapping[str, str]) -> bool:
    """Returns whether RAFTCACHE_ALLOW_PLAINTEXT is set to true. Raises: `ConfigError` if it is malformed."""
    return parse_flag("RAFTCACHE_ALLOW_PLAINTEXT", environ.get("RAFTCACHE_ALLOW_PLAINTEXT") or "false")


def from_environment(environ: Mapping[str, str]) -> dict[str, Any]:
    """Returns the keyword arguments of a client from the RAFTCACHE_* environment variables. Raises: `ConfigError`."""
    endpoints = environ.get("RAFTCACHE_ENDPOINTS", "")
    if not endpoints:
        raise ConfigError(
            "RAFTCACHE_ENDPOINTS is not set; set it to the addresses of the nodes, as in 'host:7400,host:7400'"
        )
    timeout_text = environ.get("RAFTCACHE_TIMEOUT") or str(DEFAULT_TIMEOUT_SECONDS)
    try:
        # A bare number counts in seconds, as all timeouts of the Python client do.
        timeout = parse_seconds(timeout_text, needs_unit=False)
    except ValueError as error:
        raise ConfigError(f"RAFTCACHE_TIMEOUT must be a duration such as 500ms or 5s, not {timeout_text!r}") from error
    ca, cert, key = (read_variable(environ, f"RAFTCACHE_{name}") for name in ("CA", "CERT", "KEY"))
    addresses, url = parse_endpoints_and_url(endpoints)
    credentials = complete_credentials(url.credentials, addresses, environ)
    return {
        "endpoints": addresses,
        "timeout": timeout,
        "tls": Tls(ca, cert, key) if ca or cert or key else tls_of(url),
        "namespace": read_variable(environ, "RAFTCACHE_NAMESPACE") or url.namespace or ...,
        "cache_prefix": environ.get("RAFTCACHE_CACHE_PREFIX") or url.cache_prefix,
        "allow_plaintext": url.allow_plaintext or environment_allows_plaintext(environ),
        **credential_arguments(credentials),
    }


def credential_arguments(credentials: Credentials) -> dict[str, Any]:
    """Returns the keyword arguments with which a client uses exactly `credentials`, even if they are empty."""
    return {"user": credentials.user or None, "password": credentials.password or None, "token": credentials.token}


def _with_port(endpoint: str, *, in_url: bool) -> str:
    """Returns one endpoint as `host:port`, with the default port if it has none.

    Raises: `ConfigError` if it is malformed. The message does not quote an endpoint that is part of a URL (`in_url`).
    """
    endpoint = endpoint.removeprefix(SCHEME).rstrip("/")
    if is_url(endpoint):
        raise ConfigError(
            "a list of endpoints may contain only host:port addresses; pass a URL as a single string with all its hosts"
        )
    host, colon, port = endpoint.rpartition(":")
    # `[::1]` and `host` have no port; `::1` without brackets could be read either way.
    if not colon or endpoint.endswith("]"):
        return f"{endpoint}:{DEFAULT_PORT}"
    bracketed = host.startswith("[") and host.endswith("]")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16 or not host or (":" in host and not bracketed):
        which = "an endpoint of the URL" if in_url else f"the endpoint {endpoint!r}"
        raise ConfigError(f"{which} is not host:port; put an IPv6 address in brackets")
    return endpoint


class ConfiguredClient:
    """The base of `Client` and `AsyncClient` that has their constructor, `from_env` and `repr`."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        namespace: str | EllipsisType = ...,
        routing: Routing = "direct",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        consistency: Consistency = "linearizable",
        sessions: bool = True,
        tls: Tls | None = None,
        user: str | None = None,
        password: Secret | None = None,
        token: Secret | None = None,
        allow_plaintext: bool | None = None,
        cache_prefix: str = "",
        cache: Cache | None = None,
    ) -> None:
        """Creates a client. It does not connect to the cluster until the first call.

        - `endpoints`: the addresses of one or more nodes, as `"host:port,host:port"`, as a list, or as a URL such as
          `"raftcache://ada:secret@n1,n2/namespace?tls=true"`. The default port is 7400. The other arguments take
          precedence over the corresponding parts of a URL.
        - `namespace`: the namespace that contains the client's keys. If you leave it out, the client uses the URL's
          namespace, or else `default`.
        - `routing`: with `"direct"`, the client sends each request to the leader of the key's shard. With `"gateway"`,
          it connects only to `endpoints`, which forward the requests. Use `"gateway"` behind a load balancer.
        - `timeout`: the default time limit for each call in seconds, including retries.
        - `consistency`: the default for reads. A `"linearizable"` read sees every write that was acknowledged before it
          began. A `"stale"` read can be served by any replica and may return outdated data.
        - `sessions`: if True, the client numbers its writes so that it can retry them without applying any of them
          twice. If False, a write whose response is lost is not retried and raises `AmbiguousResult`.
        - `tls`: a `Tls` object, which enables TLS. By default, connections are not encrypted unless the URL enables
          TLS.
        - `user` and `password`, or `token`: the credentials. To rotate a password or token without a restart, pass a
          function that returns the current secret. By default, the client uses the `RAFTCACHE_USER` and
          `RAFTCACHE_PASSWORD` environment variables, or `RAFTCACHE_TOKEN`. Pass `token=""` to ignore these variables.
          If `RAFTCACHE_ENDPOINTS` is set, the credentials in the environment are meant only for the nodes that it
          lists, so the client also ignores them if `endpoints` contains any other address.
        - `allow_plaintext`: if True, the client may send its password or token to other machines without TLS. It
          defaults to False unless the URL or `RAFTCACHE_ALLOW_PLAINTEXT` enables it.
        - `cache_prefix`: a prefix for the keys that `@cached` creates. Set it if your user may only access keys with a
          certain prefix.
        - `cache`: a `Cache` object, which lets the client serve frequently read keys from its own memory. Cache hits
          are still linearizable. By default, the client has no cache.

        Raises: `ConfigError` if an argument is invalid, or if `namespace`, `user` or `password` is empty.
        """
        addresses, url = parse_endpoints_and_url(endpoints)
        # An empty value may come from an unset variable, and must not select another namespace or user.
        for name, value in (("namespace", namespace), ("user", user), ("password", password)):
            if isinstance(value, str | bytes) and not value:
                raise ConfigError(f"{name} is empty; give a value, or leave the argument out")
        if token is not None and not (token or password) and url.credentials:
            raise ConfigError("token is empty, but the URL has credentials; give a token, or leave the argument out")
        credentials = Credentials(user or "", password or "", token or "").or_else(url.credentials)
        if token is None or token:
            credentials = complete_credentials(credentials, addresses, os.environ)
        if allow_plaintext is None:
            allow_plaintext = url.allow_plaintext or environment_allows_plaintext(os.environ)
        self._options = ClientOptions(
            endpoints=addresses,
            namespace=url.namespace if isinstance(namespace, EllipsisType) else namespace,
            routing=routing,
            timeout=timeout,
            consistency=consistency,
            sessions=sessions,
            tls=tls_of(url) if tls is None else tls,
            credentials=credentials,
            allow_plaintext=allow_plaintext,
            cache_prefix=cache_prefix or url.cache_prefix,
            cache=cache,
        )
        self._init_state()

    def _init_state(self) -> None:
        """Lets a subclass create its state. The constructor calls it once the options are validated."""

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None, *, cache: Cache | None = None) -> Self:
        """Creates a client from environment variables. Only `RAFTCACHE_ENDPOINTS` is required.

        - `RAFTCACHE_ENDPOINTS`: the addresses of the nodes, as `host:port,host:port` or as a `raftcache://` URL.
        - `RAFTCACHE_TIMEOUT`: the time limit for each call, such as `500ms` or `5s`. The default is 5 seconds.
        - `RAFTCACHE_NAMESPACE`: the namespace that contains the client's keys.
        - `RAFTCACHE_CACHE_PREFIX`: a prefix for the keys that `@cached` creates.
        - `RAFTCACHE_CA`, `RAFTCACHE_CERT`, `RAFTCACHE_KEY`: the paths of the PEM files for TLS.
        - `RAFTCACHE_USER` and `RAFTCACHE_PASSWORD`, or `RAFTCACHE_TOKEN`: the credentials. To read the secret from a
          file, set `RAFTCACHE_PASSWORD_FILE` or `RAFTCACHE_TOKEN_FILE` instead.
        - `RAFTCACHE_ALLOW_PLAINTEXT`: if `true`, credentials may be sent to other machines without TLS.

        The variables are read from `environ`, which defaults to `os.environ`. Pass a `Cache` as `cache` to let the
        client serve frequently read keys from its own memory.

        Raises: `ConfigError` if `RAFTCACHE_ENDPOINTS` is not set, or a variable is invalid or empty.
        """
        return cls(**from_environment(os.environ if environ is None else environ), cache=cache)

    def __repr__(self) -> str:
        """Returns the client's class, endpoints and routing mode, and whether it uses TLS."""
        options = self._options
        secure = ", tls" if options.tls is not None else ""
        return f"<{type(self).__name__} {','.join(options.endpoints)}, {options.routing}{secure}>"
