"""Collects what `raftcache doctor` judges: from the nodes of a running cluster, or from this machine."""

import os
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import Cluster, name_of
from raftcache.cli.doctor.checks import FAILURE, OK, WARNING, Examined, Result, differing, judge
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.exits import Failure
from raftcache.clock import SystemClock
from raftcache.config.load import load, parse_assignment
from raftcache.config.processes import seats
from raftcache.config.settings import Listen
from raftcache.errors import ConfigError, RaftCacheError
from raftcache.net.addresses import parse_address
from raftcache.telemetry.facts import Facts

SETTLE_SECONDS = 2.0
"""A node that has just started is connected to all others by then."""
DIAL_SECONDS = 2.0
DIALS_MAX = 32
"""At once: behind a firewall each takes its whole time."""


def check_cluster(admin: AdminClient, cluster: Cluster) -> list[Result]:
    """A node that cannot be examined is a result like any other."""
    nodes, silent = _examine_all(admin, cluster)
    if {node.node for node in nodes} & {other for node in nodes for other in node.facts.unreachable}:
        time.sleep(SETTLE_SECONDS)
        nodes, silent = _examine_all(admin, cluster)
    found = [*_of_status(cluster), *silent]
    with ThreadPoolExecutor(DIALS_MAX) as pool:
        for closed in pool.map(_closed_ports, [node for node in cluster.nodes if node.alive]):
            found += closed
    return judge(nodes, found)


def _examine_all(admin: AdminClient, cluster: Cluster) -> tuple[list[Examined], list[Result]]:
    nodes, silent = [], []
    for node in sorted(cluster.nodes, key=lambda each: each.name):
        name, asked_ms = name_of(cluster, node.node), SystemClock().wall_ms()
        answer = examine(admin, node)
        if answer.error:
            silent.append(Result("cluster", FAILURE, f"not examined: {answer.error}", nodes=[name]))
        else:
            facts = Facts.decode(answer.facts)
            offset_ms = facts.wall_ms - SystemClock().wall_ms(), facts.wall_ms - asked_ms
            nodes.append(Examined(name, facts, str(node.node), offset_ms))
    return nodes, silent


def examine(admin: AdminClient, node: admin_pb2.Node, *, metrics: bool = False) -> admin_pb2.ExamineNodeResponse:
    """The node's answer, or why there is none."""
    if not node.alive:
        return admin_pb2.ExamineNodeResponse(error="no answer")
    try:
        request = admin_pb2.ExamineNodeRequest(node=node.node, metrics=metrics)
        return admin.look("ExamineNode", request, admin_pb2.ExamineNodeResponse)
    except (Failure, RaftCacheError) as error:
        return admin_pb2.ExamineNodeResponse(error=error.message)


def _of_status(cluster: Cluster) -> Iterator[Result]:
    if cluster.problems:
        first, *more = cluster.problems
        yield Result("cluster", FAILURE, first + (f" (and {len(more)} more)" if more else ""), "see `raftcache status`")
    elif cluster.failure_tolerance < 1:
        yield Result("cluster", WARNING, "the loss of one node stops a shard", "give every shard three replicas")
    else:
        yield Result("cluster", OK, f"{len(cluster.nodes)} nodes, of which any {cluster.failure_tolerance} may fail")
    advice = "finish the upgrade with `raftcache upgrade`"
    if told := differing([(node.name, node.version) for node in cluster.nodes if node.alive]):
        yield Result("versions", WARNING, f"the release is {told}", advice)
    elif all(node.feature_level > cluster.feature_level for node in cluster.nodes):
        yield Result("versions", WARNING, f"the feature level is still {cluster.feature_level}", advice)


def _closed_ports(node: admin_pb2.Node) -> list[Result]:
    """Only warnings: this machine may be meant to reach one node only."""
    found = []
    for port, address in (("client", node.client_address), ("admin", node.admin_address)):
        try:
            socket.create_connection(parse_address(address), DIAL_SECONDS).close()
        except (OSError, ValueError) as error:
            text = f"the {port} address {address} cannot be reached from here: {error}"
            found.append(Result("ports", WARNING, text, f"check firewalls and listen.advertise_{port}", [node.name]))
    return found


def check_machine(path: Path | None, assignments: tuple[str, ...]) -> list[Result]:
    """Whether a node with these settings would start here, and run well."""
    # Only a machine that runs nodes has the server's libraries.
    from raftcache.server.system.memory import Memory
    from raftcache.server.system.process_count import plan_host, require_all_members, usable_cores
    from raftcache.server.system.tls_reload import Certificates
    from raftcache.server.system_facts import Examination

    clock = SystemClock()
    try:
        config = load(path=path, environ=os.environ, flags=dict(map(parse_assignment, assignments)))
        memory, listens = Memory(config.limits.memory_bytes_max, clock), [config.listen]
        if config.node.processes == "1":
            require_all_members(config.node.data_dir, 1)
        else:
            host = plan_host(config, cores=usable_cores(), memory_bytes=memory.limit_bytes)
            listens += [seat.config().listen for seat in seats(host)]
            config = replace(config, storage=seats(host)[0].config().storage)
    except ConfigError as error:
        return [Result("config", FAILURE, error.message, "`raftcache config sample` explains every setting")]
    found = [taken for listen in listens for taken in _taken_ports(listen)]
    try:
        facts = Examination(config, clock, memory, Certificates(config.tls, clock)).before_start()
    except ConfigError as error:
        return [Result("certificates", FAILURE, error.message, "see docs/operating/certificates.md"), *found]
    except OSError as error:
        text = f"{config.node.data_dir} cannot be written: {error.strerror}"
        return [Result("disk", FAILURE, text, "create node.data_dir, and give it to the node's user"), *found]
    return judge([Examined(config.node.name or socket.gethostname(), facts)], found)


def _taken_ports(listen: Listen) -> Iterator[Result]:
    for port in ("client", "peer", "admin", "redis", "redis_cluster"):
        if address := getattr(listen, port):
            try:
                family, *_ = socket.getaddrinfo(*parse_address(address), type=socket.SOCK_STREAM)[0]
                socket.create_server(parse_address(address), family=family).close()
            except OSError as error:
                advice = f"change listen.{port}; if the node runs already, use `raftcache doctor --endpoints`"
                yield Result("ports", FAILURE, f"cannot listen on {address}: {error.strerror}", advice)
