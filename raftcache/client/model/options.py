"""What a client is told when it is made: where the cluster is, and how to behave. Plain data, checked at once.

Environment variables of `from_env`: RAFTCACHE_ENDPOINTS, RAFTCACHE_TIMEOUT (seconds), RAFTCACHE_TRANSPORT, RAFTCACHE_NAMESPACE,
RAFTCACHE_CA, RAFTCACHE_CERT and RAFTCACHE_KEY (paths of PEM files).
"""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Self, get_args

from raftcache.client.model.arguments import check_seconds
from raftcache.errors import ConfigError, InvalidRequest
from raftcache.net.http2.grpc_wire import CLUSTER_FIELD, REPLY_BYTES_FIELD, TRACEPARENT_FIELD

Routing = Literal["direct", "gateway"]
"""`direct`: each request goes to the leader of its shard, as the shard map has it, and to any node where it is not known.
`gateway`: all requests go to one of the endpoints, which forwards them. For clients that reach a load balancer only."""

Consistency = Literal["linearizable", "stale"]
"""`linearizable`: a read sees every write that was acknowledged before it. `stale`: any one replica answers from what it
has; `Entry.age` says how old that may be."""

Transport = Literal["http2", "grpcio", "fast"]
"""`http2`: HTTP/2 and gRPC of this project's own, in Python. `grpcio`: gRPC's own library. `fast` is an old name of `http2`."""
TRANSPORTS: tuple[Transport, ...] = ("http2", "grpcio")

DEFAULT_PORT = 7400
DEFAULT_TIMEOUT_SECONDS = 5.0
"""A new leader takes one to two seconds; this leaves a margin for a second election and the retries in between."""
DEFAULT_LEASE_TTL = 15.0
"""A holder rides out an outage of 8 s, several elections of a shard's leader."""
DEFAULT_WINDOW = 1_000
"""Of a pipeline: operations enqueued and not answered. Some 10 ms of work for a cluster, which is a few round trips."""
PING_AFTER_SECONDS = 0.5
"""A connection is pinged when a call has waited this long and no byte has arrived."""
PING_TIMEOUT_SECONDS = 1.0
"""A connection is given up if a PING gets no answer for this long: ten times the longest stall that a node allows itself."""

SCHEME = "raftcache://"

RESPONSE_BYTES_MAX = (1 << 30) + (64 << 20)
"""Of one answer. Answers are bounded by the limits of what was asked (`limits.batch_reply_bytes_max` is at most 1 GiB); a
smaller bound here could only turn an applied write into an error. This one is for a server that is none of ours."""


@dataclass(frozen=True, slots=True, repr=False)
class Tls:
    """TLS towards the nodes. Paths of PEM files, read when a connection is first made."""

    ca: str | None = None
    """The authority that signed the nodes' certificates; None: the system's authorities (with grpcio: its own list)."""
    cert: str | None = None
    """The client's certificate, if the cluster asks for one (mutual TLS)."""
    key: str | None = None
    """Its private key."""

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise ConfigError("a client certificate needs its key, and the other way round: give both cert and key")

    def __repr__(self) -> str:
        return f"Tls(ca={self.ca!r}, cert={self.cert!r})"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """A client's settings, checked."""

    endpoints: tuple[str, ...]
    """`host:port`, each once; at least one."""
    routing: Routing = "direct"
    timeout: float = DEFAULT_TIMEOUT_SECONDS
    """Seconds that one call may take in all, retries included."""
    consistency: Consistency = "linearizable"
    """Of reads that do not say their own."""
    sessions: bool = True
    """Whether writes are exactly-once: repeated until the deadline, and applied once."""
    tls: Tls | None = None
    transport: Transport = "http2"
    namespace: str = ""
    """Of all keys; empty: the default one."""

    def __post_init__(self) -> None:
        if str(self.namespace) != self.namespace or not self.namespace.isascii():
            raise ConfigError(f"namespace is a name such as 'sessions', not {self.namespace!r}")
        if self.transport == "fast":
            object.__setattr__(self, "transport", "http2")
        if self.transport not in TRANSPORTS:
            raise ConfigError(f"transport is {' or '.join(TRANSPORTS)}, not {self.transport!r}")
        if self.routing not in get_args(Routing):
            raise ConfigError(f"routing is {' or '.join(get_args(Routing))}, not {self.routing!r}")
        check_consistency(self.consistency)
        try:
            positive = check_seconds("timeout", self.timeout) > 0
        except InvalidRequest as error:
            raise ConfigError(error.message) from None
        if not positive:
            raise ConfigError(f"timeout is a number of seconds above 0, not {self.timeout!r}")
        if not isinstance(self.tls, Tls | None):
            raise ConfigError(f"tls is raftcache.Tls(ca=..., cert=..., key=...), not {self.tls!r}")

    def resolve_timeout(self, timeout: float | None) -> float:
        """The seconds of one call: its own, or else the client's. Raises: `InvalidRequest`."""
        return self.timeout if timeout is None else check_seconds("timeout", timeout)


def request_metadata(cluster: str, traceparent: str = "") -> tuple[tuple[str, str], ...]:
    """Returns the gRPC metadata of a request: the cluster id and the trace context unless they are empty, and the
    maximum response size.
    """
    meant = ((CLUSTER_FIELD.decode(), cluster),) if cluster else ()
    traced = ((TRACEPARENT_FIELD.decode(), traceparent),) if traceparent else ()
    return (*meant, *traced, (REPLY_BYTES_FIELD.decode(), str(RESPONSE_BYTES_MAX)))


def check_consistency(consistency: str) -> None:
    """Raises: `ConfigError` for what is none."""
    if consistency not in get_args(Consistency):
        raise ConfigError(f"consistency is {' or '.join(get_args(Consistency))}, not {consistency!r}")


def parse_endpoints(endpoints: str | Iterable[str]) -> tuple[str, ...]:
    """`host:port` of each endpoint of `"h:p,h:p"`, `"raftcache://h:p,h:p"` or a list; the port is 7400 where none is given.

    Raises: `ConfigError`.
    """
    if isinstance(endpoints, str):
        endpoints = endpoints.removeprefix(SCHEME).rstrip("/").split(",")
    try:
        found = dict.fromkeys(_with_port(endpoint.strip()) for endpoint in endpoints if endpoint.strip())
    except (AttributeError, TypeError):
        raise ConfigError(
            f"endpoints are text, as in 'host:7400,host:7400' or a list of such, not {endpoints!r}"
        ) from None
    if not found:
        raise ConfigError("name at least one endpoint, as in 'host:7400,host:7400'")
    return tuple(found)


def from_environment(environ: Mapping[str, str]) -> dict[str, Any]:
    """A client's parameters as the environment has them. Raises: `ConfigError`."""
    endpoints = environ.get("RAFTCACHE_ENDPOINTS", "")
    if not endpoints:
        raise ConfigError("RAFTCACHE_ENDPOINTS is not set; it names the nodes, as in 'host:7400,host:7400'")
    timeout_text = environ.get("RAFTCACHE_TIMEOUT") or str(DEFAULT_TIMEOUT_SECONDS)
    try:
        timeout = float(timeout_text)
    except ValueError as error:
        raise ConfigError(f"RAFTCACHE_TIMEOUT is a number of seconds, not {timeout_text!r}") from error
    ca, cert, key = (environ.get(f"RAFTCACHE_{name}") or None for name in ("CA", "CERT", "KEY"))
    tls = Tls(ca, cert, key) if ca or cert or key else None
    transport = environ.get("RAFTCACHE_TRANSPORT") or "http2"
    namespace = environ.get("RAFTCACHE_NAMESPACE", "")
    return {"endpoints": endpoints, "timeout": timeout, "tls": tls, "transport": transport, "namespace": namespace}


def _with_port(endpoint: str) -> str:
    endpoint = endpoint.removeprefix(SCHEME).rstrip("/")
    host, colon, port = endpoint.rpartition(":")
    # `[::1]` and `host` have no port; `::1` without brackets could be read either way.
    if not colon or endpoint.endswith("]"):
        return f"{endpoint}:{DEFAULT_PORT}"
    bracketed = host.startswith("[") and host.endswith("]")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16 or not host or (":" in host and not bracketed):
        hint = "leave the part before :// out" if "://" in endpoint else "IPv6 addresses stand in brackets"
        raise ConfigError(f"the endpoint {endpoint!r} is not host:port; {hint}")
    return endpoint


class ConfiguredClient:
    """What both clients have in common before they do anything: how they are made, and how they show themselves."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        namespace: str = "",
        routing: Routing = "direct",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        consistency: Consistency = "linearizable",
        sessions: bool = True,
        tls: Tls | None = None,
        transport: Transport = "http2",
    ) -> None:
        """Checks the parameters; the first call connects.

        - `endpoints`: `"host:port,host:port"`, `"raftcache://host:port,host:port"`, or a list
        - `namespace`: where its keys lie; without it, in the default namespace
        - `routing`: `"direct"` asks the leader of each shard; `"gateway"` asks the endpoints, which forward
        - `timeout`: seconds that a call may take, retries included
        - `consistency`: of reads; `"stale"` is answered by any replica
        - `sessions`: lets the client retry writes, which are then applied once

        Raises: `ConfigError`.
        """
        self._options = ClientOptions(
            endpoints=parse_endpoints(endpoints),
            namespace=namespace,
            routing=routing,
            timeout=timeout,
            consistency=consistency,
            sessions=sessions,
            tls=tls,
            transport=transport,
        )
        self._init_state()

    def _init_state(self) -> None:
        """The settings are valid: makes what a client has from the start."""

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None) -> Self:
        """A client with the settings of RAFTCACHE_ENDPOINTS, _TIMEOUT, _TRANSPORT, _NAMESPACE, _CA, _CERT and _KEY. Raises: `ConfigError`."""
        return cls(**from_environment(os.environ if environ is None else environ))

    def __repr__(self) -> str:
        options = self._options
        secure = ", tls" if options.tls is not None else ""
        return f"<{type(self).__name__} {','.join(options.endpoints)}, {options.routing}{secure}>"
