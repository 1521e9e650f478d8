"""Checks the rules that involve several settings. The range of each single setting is declared in `settings`.

Each check is a function that yields the violations it finds, with the name of the setting to change and a message that
gives both values. `check` raises the first violation; `violations` lists them all.
"""

import ipaddress
from collections.abc import Iterator
from dataclasses import dataclass

from raftcache.config.ports import ALL_PORTS, OFF, advertised, has_port_number, parse_per_port, tls_of
from raftcache.config.processes import find_port_conflict
from raftcache.config.quantities import format_size
from raftcache.config.settings import (
    AUTO,
    FRAME_OVERHEAD_BYTES,
    MEMORY_BYTES_MIN,
    OPERATION_OVERHEAD_BYTES,
    PORTS,
    REDIS_PORTS,
    Config,
)
from raftcache.errors import ConfigError
from raftcache.model.labels import LABEL_RULE, LABELS, is_valid_label
from raftcache.net.addresses import is_loopback as is_loopback
from raftcache.net.addresses import parse_address

HEARTBEATS_PER_ELECTION_MIN = 5
"""The minimum number of heartbeat intervals in an election timeout, as in etcd. With fewer, one lost heartbeat and a
slow disk together start an election.
"""
MEMTABLES_PER_MEMORY_MIN = 4
"""The minimum ratio of a node's memory to its memtable size. On the smallest node the idle process, the reserve and the
other buffers each take a quarter of the memory.
"""


@dataclass(frozen=True, slots=True)
class ConfigViolation:
    """A broken rule between settings. `path` names the setting to change first."""

    path: str
    problem: str


def check(config: Config) -> None:
    """Checks that the settings are consistent with each other.

    Raises: `ConfigError` for the first violation. Its `metadata["others"]` has one line for each further one.
    """
    if found := list(violations(config)):
        first, *others = (f"{violation.path}: {violation.problem}" for violation in found)
        raise ConfigError(first, metadata={"path": found[0].path, "others": "\n".join(others)})


def violations(config: Config) -> Iterator[ConfigViolation]:
    """Yields every rule between settings that `config` breaks."""
    yield from _check_timing(config)
    yield from _check_sizes(config)
    bad_addresses = [*_check_addresses(config), *_check_advertised(config)]
    yield from bad_addresses
    yield from _check_tls(config)
    yield from _check_redis_tls(config)
    yield from _check_client_auth(config)
    yield from _check_exposure(config)
    if not bad_addresses:
        yield from _check_processes(config)
    if config.node.name.encode(errors="replace").decode() != config.node.name:
        # An environment variable may hold any bytes, and the cluster metadata only text.
        yield ConfigViolation("node.name", "must be UTF-8 text")
    for label in LABELS:
        if (value := getattr(config.node, label)) and not is_valid_label(value):
            yield ConfigViolation(f"node.{label}", f"must be {LABEL_RULE}")
    if "@" in config.telemetry.otlp_endpoint:
        # No setting holds a secret, so that all may be shown.
        problem = "must not contain a user or password; set credentials in OTEL_EXPORTER_OTLP_HEADERS"
        yield ConfigViolation("telemetry.otlp_endpoint", problem)


def _check_timing(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation if the election timeout is too short for the heartbeat interval."""
    raft = config.raft
    # Raft §5.6: broadcast time << election timeout.
    if raft.election_timeout_ticks < HEARTBEATS_PER_ELECTION_MIN * raft.heartbeat_ticks:
        yield ConfigViolation(
            "raft.election_timeout_ticks",
            f"{raft.election_timeout_ticks} is less than {HEARTBEATS_PER_ELECTION_MIN} heartbeats of "
            f"{raft.heartbeat_ticks} ticks; raise it, or set raft.heartbeat_ticks to "
            f"{raft.election_timeout_ticks // HEARTBEATS_PER_ELECTION_MIN} at most",
        )


_SizeRequirement = tuple[str, int, int, str]
"""A lower bound on a size setting: (the setting's name, its value, its minimum, the reason for that minimum)."""


def _check_sizes(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation for each size limit that is too small for the data that another limit admits."""
    for path, value, least, why in (*_limit_requirements(config), *_capacity_requirements(config)):
        if value < least:
            yield ConfigViolation(
                path, f"{format_size(value)} is less than {format_size(least)}, which is needed for {why}"
            )


def _limit_requirements(config: Config) -> tuple[_SizeRequirement, ...]:
    """Returns the lower bounds on the size limits of requests and responses."""
    limits, raft = config.limits, config.raft
    record = limits.key_bytes_max + limits.value_bytes_max
    return (
        (
            "limits.batch_bytes_max",
            limits.batch_bytes_max,
            record + OPERATION_OVERHEAD_BYTES,
            "one put of limits.key_bytes_max + limits.value_bytes_max",
        ),
        (
            "limits.batch_reply_bytes_max",
            limits.batch_reply_bytes_max,
            limits.value_bytes_max,
            "one value of limits.value_bytes_max",
        ),
        (
            "limits.transaction_bytes_max",
            limits.transaction_bytes_max,
            record,
            "one record of the largest key and value",
        ),
        (
            "limits.batch_bytes_max",
            limits.batch_bytes_max,
            limits.transaction_bytes_max,
            "one transaction of limits.transaction_bytes_max",
        ),
        (
            "limits.frame_bytes_max",
            limits.frame_bytes_max,
            max(raft.append_bytes_max, raft.entry_bytes_max)
            + max(limits.batch_bytes_max, limits.scan_bytes_max)
            + FRAME_OVERHEAD_BYTES,
            "raft.append_bytes_max (or entry_bytes_max), limits.batch_bytes_max (or scan_bytes_max) and headers",
        ),
        (
            "limits.session_reply_bytes_total_max",
            limits.session_reply_bytes_total_max,
            limits.session_reply_bytes_max,
            "one session's limits.session_reply_bytes_max",
        ),
    )


def _capacity_requirements(config: Config) -> tuple[_SizeRequirement, ...]:
    """Returns the lower bounds on the sizes of memory, the log, shards and Raft's buffers."""
    limits, raft, storage = config.limits, config.raft, config.storage
    memtables = MEMTABLES_PER_MEMORY_MIN * storage.memtable_bytes
    return (
        ("limits.memory_bytes_max", limits.memory_bytes_max or MEMORY_BYTES_MIN, MEMORY_BYTES_MIN, "a node"),
        (
            # A memtable is flushed when it is full. If memory is full first, the node keeps refusing writes.
            "limits.memory_bytes_max",
            limits.memory_bytes_max or memtables,
            memtables,
            f"memtables of {format_size(storage.memtable_bytes)}",
        ),
        ("storage.log_bytes_max", storage.log_bytes_max, 4 * storage.segment_bytes, "four log segments"),
        (
            "storage.log_bytes_max",
            storage.log_bytes_max,
            storage.log_bytes_per_checkpoint,
            "the log between two checkpoints",
        ),
        (
            # Writes are refused when a shard is 90 % full. The writes in flight must fit into the last 10 %.
            "storage.shard_bytes_max",
            storage.shard_bytes_max or 10 * limits.in_flight_bytes_max,
            10 * limits.in_flight_bytes_max,
            "ten times the requests in flight",
        ),
        ("raft.inflight_bytes_max", raft.inflight_bytes_max, raft.append_bytes_max, "one message of append_bytes_max"),
        (
            "raft.uncommitted_bytes_max",
            raft.uncommitted_bytes_max,
            limits.batch_bytes_max,
            "one limits.batch_bytes_max",
        ),
    )


def _check_addresses(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation for each listen address that is missing or used twice."""
    taken: dict[tuple[str, int], str] = {}
    for port in PORTS:
        if address := getattr(config.listen, port):
            host, number = parse_address(address)
            if number and (host, number) in taken:
                yield ConfigViolation(f"listen.{port}", f"{address} is already used by listen.{taken[host, number]}")
            taken[host, number] = port
        elif port in ("client", "peer", "admin"):
            yield ConfigViolation(f"listen.{port}", "is empty; write host:port")
        elif port == "redis" and config.listen.redis_sentinel:
            yield ConfigViolation("listen.redis", "is empty, but listen.redis_sentinel sends its clients there")


def _check_advertised(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation for each port whose advertised address cannot be dialled, such as 0.0.0.0."""
    listen, path = config.listen, "listen.advertise"
    if has_port_number(general := parse_per_port(listen.advertise).get(ALL_PORTS, "")):
        yield ConfigViolation(
            path,
            (
                f"{general} includes a port number; write only a host (IPv6 in brackets), or specify which port it is "
                "for, as in client=HOST:PORT"
            ),
        )
        return
    for port in PORTS:
        # Only Sentinel tells anybody the address of the Redis port.
        if not (address := advertised(listen, port)) or (port == "redis" and not listen.redis_sentinel):
            continue
        is_given = address != getattr(listen, port)
        try:
            host, _ = parse_address(address, port_min=1 if is_given else 0)
        except ValueError as error:
            yield ConfigViolation(path, f"{address}, for listen.{port}, {error}")
            continue
        if is_wildcard(host):
            yield ConfigViolation(
                path,
                (
                    f"must specify a host for listen.{port}, because {address} is a wildcard address, which others "
                    "cannot connect to"
                ),
            )


def memory_needed(config: Config) -> int:
    """Returns the minimum bytes of memory that one node needs with these settings."""
    return max(MEMORY_BYTES_MIN, MEMTABLES_PER_MEMORY_MIN * config.storage.memtable_bytes)


def _check_processes(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation if the host lacks the ports or the memory for `node.processes` nodes."""
    if config.node.processes == "1":
        return
    count = 1 if config.node.processes == AUTO else int(config.node.processes)
    if problem := find_port_conflict(config.listen, count):
        yield ConfigViolation("node.processes", problem)
    needed = count * memory_needed(config)
    if 0 < (memory := config.limits.memory_bytes_max) < needed:
        why = " with this storage.memtable_bytes" if memory_needed(config) > MEMORY_BYTES_MIN else ""
        yield ConfigViolation(
            "node.processes",
            f"{count} nodes need {format_size(needed)} of memory{why}, but the limit is {format_size(memory)}",
        )


def _check_tls(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation for a certificate without its key, and for each TLS setting that would be without effect."""
    tls = config.tls
    secured = {port: each for port in PORTS if (each := tls_of(tls, port)).cert}
    if keyless := [port for port, each in secured.items() if not each.key]:
        yield ConfigViolation("tls.key", f"must be set for listen.{keyless[0]}, because tls.cert is set")
    verifying = [port for port, each in secured.items() if each.client_auth != OFF]
    for name, used_by, needs in (
        ("key", list(secured), "tls.cert"),
        ("ca", verifying, "tls.cert, and also tls.client_auth on a client port"),
        ("client_auth", [port for port in secured if port != "peer"], "tls.cert on a client port"),
    ):
        values = parse_per_port(getattr(tls, name))
        in_effect = {port if port in values else ALL_PORTS for port in used_by}
        for port, value in values.items():
            if value and port not in in_effect:
                where = f"listen.{port}" if port else "any port"
                yield ConfigViolation(f"tls.{name}", f"{value} has no effect on {where}; it needs {needs}")


def _check_redis_tls(config: Config) -> Iterator[ConfigViolation]:
    """If `tls.cert` has a certificate for the gRPC port, yields a violation for each Redis port that it omits."""
    named = parse_per_port(config.tls.cert)
    if named.get("client") and ALL_PORTS not in named:
        for port in REDIS_PORTS:
            if getattr(config.listen, port) and port not in named:
                yield ConfigViolation(
                    "tls.cert", f"client= does not cover listen.{port}; add {port}=FILE, or {port}=off"
                )


def _check_client_auth(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation for each port that should check client certificates, but lacks `tls.ca` or server support."""
    for port in PORTS:
        tls = tls_of(config.tls, port)
        if getattr(config.listen, port) and tls.client_auth != OFF and not tls.ca:
            why = "TLS between nodes is mutual" if port == "peer" else f"tls.client_auth is {tls.client_auth}"
            yield ConfigViolation("tls.ca", f"must be set for listen.{port}, because {why}")
        if (port, tls.client_auth, config.grpc.server) == ("client", "optional", "grpcio"):
            yield ConfigViolation(
                "tls.client_auth",
                "grpcio does not support optional client certificates; write required or off, or set grpc.server = "
                "http2",
            )


def _check_exposure(config: Config) -> Iterator[ConfigViolation]:
    """Yields a violation for each non-loopback port that lacks TLS or sign-in, unless `tls.insecure` allows that."""
    tls, auth = config.tls, config.auth
    for port in PORTS:
        address, own = getattr(config.listen, port), tls_of(tls, port)
        if not address or is_loopback(parse_address(address)[0]):
            continue
        path, exposed = f"listen.{port}", f"{address} is not a loopback address"
        if port == "peer" and not own.cert and auth.required:
            yield ConfigViolation(
                path,
                f"{exposed}, so anybody on the network could act as a node and bypass auth.required; set tls.cert, "
                "tls.key and tls.ca for this port, even if tls.insecure is enabled",
            )
        elif not own.cert and not tls.insecure:
            yield ConfigViolation(
                path,
                f"{exposed}, so anybody on the network could use the port or read its traffic; "
                "set tls.cert, tls.key and tls.ca, or tls.insecure = true",
            )
        if port == "peer" or auth.required or own.client_auth == "required":
            continue
        if not tls.insecure:
            yield ConfigViolation(
                path,
                f"{exposed}, and anybody on the network could use the port; set auth.required = true for users and "
                "passwords, or tls.client_auth = required, or tls.insecure = true "
                "(see `raftcache help tls`)",
            )
        elif auth.bootstrap_token_file and port == "client":
            yield ConfigViolation(
                "auth.bootstrap_token_file",
                f"provides no protection, because anybody could run `raftcache init` at {address}; set auth.required "
                "= true",
            )


# --- Addresses ----------------------------------------------------------------------------------------------------


def is_wildcard(host: str) -> bool:
    """Returns whether `host` is an address such as 0.0.0.0, which listens on every interface."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
