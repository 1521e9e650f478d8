"""Collects the facts that `raftcache doctor` checks, from the nodes of a running cluster or from this machine."""

import os
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import Cluster, host_caveat, node_name, serving_shards
from raftcache.cli.doctor.access_checks import check_access_control
from raftcache.cli.doctor.checks import (
    FAILURE,
    OK,
    WARNING,
    CheckResult,
    ExaminedNode,
    describe_differences,
    run_checks,
)
from raftcache.cli.doctor.refusal_checks import check_refusals
from raftcache.clock import SystemClock
from raftcache.config.load import load, parse_assignment
from raftcache.config.processes import hosted_nodes
from raftcache.config.settings import PORTS, ListenSection
from raftcache.errors import ConfigError, RaftCacheError
from raftcache.net.addresses import parse_address
from raftcache.telemetry.facts import NodeFacts
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import plural

SETTLE_SECONDS = 2.0
"""How long to wait before a missing connection is checked again. A node that has just started connects to all others
within this time.
"""
CHECK_OF_NOTICE = {
    **dict.fromkeys(("too_few_hosts", "too_few_zones", "under_replicated"), "replicas"),
    **dict.fromkeys(("disk_short", "disk_outpaced"), "disk"),
}
"""The check under which a notice is reported, if that is not `cluster`."""
NOTICES_CHECKED_DIRECTLY = ("certificate_expires", "upgrade_unfinished")
"""The codes of the status notices that the doctor skips, because its own checks report the same problems."""
DIAL_SECONDS = 2.0
DIALS_MAX = 32
"""The number of nodes whose ports are probed at once. Behind a firewall each probe takes its whole timeout."""


def check_cluster(admin: AdminClient, cluster: Cluster) -> list[CheckResult]:
    """Runs all checks on a running cluster. A node that does not respond gives a failed result, not an exception."""
    nodes, silent = _examine_all(admin, cluster)
    if {node.node for node in nodes} & {other for node in nodes for other in node.facts.unreachable}:
        time.sleep(SETTLE_SECONDS)
        nodes, silent = _examine_all(admin, cluster)
    now_ms = SystemClock().wall_ms()
    found = [*_check_status(cluster), *silent, *check_access_control(admin, now_ms), *check_refusals(admin, now_ms)]
    with ThreadPoolExecutor(DIALS_MAX) as pool:
        for closed in pool.map(_check_ports_reachable, [node for node in cluster.nodes if node.alive]):
            found += closed
    return run_checks(nodes, found)


def _examine_all(admin: AdminClient, cluster: Cluster) -> tuple[list[ExaminedNode], list[CheckResult]]:
    """Returns the facts of the nodes that respond, and a failed check for each of the others."""
    nodes, silent = [], []
    for node in sorted(cluster.nodes, key=lambda each: each.name):
        name, asked_ms = node_name(cluster, node.node), SystemClock().wall_ms()
        response = examine_node(admin, node)
        if response.error:
            text = f"not examined: {response.error}"
            silent.append(CheckResult("cluster", FAILURE, text, nodes=[name], planned=bool(node.maintenance)))
        else:
            facts = NodeFacts.decode(response.facts)
            offset_ms = facts.wall_ms - SystemClock().wall_ms(), facts.wall_ms - asked_ms
            nodes.append(ExaminedNode(name, facts, str(node.node), offset_ms))
    return nodes, silent


def examine_node(admin: AdminClient, node: admin_pb2.Node, *, metrics: bool = False) -> admin_pb2.ExamineNodeResponse:
    """Asks `node` for the data that `raftcache doctor` checks, and with `metrics` for its metrics too. If that fails,
    the response's `error` says why.
    """
    if not node.alive:
        return admin_pb2.ExamineNodeResponse(error="no response")
    try:
        request = admin_pb2.ExamineNodeRequest(node=node.node, metrics=metrics)
        return admin.query(request)
    except (CliError, RaftCacheError) as error:
        return admin_pb2.ExamineNodeResponse(error=error.message)


def _check_status(cluster: Cluster) -> Iterator[CheckResult]:
    """Checks the cluster's status for problems, low fault tolerance, notices and an unfinished upgrade."""
    if cluster.problems:
        first, *more = cluster.problems
        # A verification before serving is normal after some starts, and ends by itself.
        passing = {finding.text for finding in cluster.findings if finding.code == "replica_verifying"}
        verdict = WARNING if passing.issuperset(cluster.problems) else FAILURE
        text = first + (f" (and {len(more)} more)" if more else "")
        advice = (
            "do not stop any other node, and see `raftcache status`"
            if cluster.maintenance
            else "see `raftcache status`"
        )
        yield CheckResult("cluster", verdict, text, advice, planned=cluster.maintenance and verdict == FAILURE)
    elif cluster.failure_tolerance < 1:
        yield CheckResult(
            "cluster",
            WARNING,
            "the loss of one node makes a shard unavailable",
            "use three hosts or more, and a replica count of at least 3; see `raftcache help membership`",
        )
    else:
        size = f"{len(cluster.nodes)} nodes; {plural(len(serving_shards(cluster)), 'shard')}"
        tolerance = plural(cluster.failure_tolerance, "node failure") + host_caveat(cluster)
        yield CheckResult("cluster", OK, f"{size}; tolerates {tolerance}")
    yield from _check_notices(cluster)
    advice = "finish the upgrade with `raftcache cluster upgrade`"
    if told := describe_differences([(node.name, node.version) for node in cluster.nodes if node.alive]):
        yield CheckResult("versions", WARNING, f"the release is {told}", advice)
    elif all(node.feature_level > cluster.feature_level for node in cluster.nodes):
        yield CheckResult("versions", WARNING, f"the feature level is still {cluster.feature_level}", advice)


def _check_notices(cluster: Cluster) -> Iterator[CheckResult]:
    """Yields a warning for each kind of notice in the cluster's status, unless another check reports the same."""
    by_code: dict[str, list[admin_pb2.Finding]] = {}
    for finding in cluster.findings:
        if finding.severity == "notice" and finding.code not in NOTICES_CHECKED_DIRECTLY:
            by_code.setdefault(finding.code, []).append(finding)
    for code, (first, *more) in by_code.items():
        check = CHECK_OF_NOTICE.get(code, "cluster")
        verdict = OK if code == "recovering" else WARNING  # It follows every start, and ends by itself.
        yield CheckResult(check, verdict, first.text + (f" (and {len(more)} more)" if more else ""), first.advice)


def _check_ports_reachable(node: admin_pb2.Node) -> list[CheckResult]:
    """Returns a warning for each client or admin address of `node` that this machine cannot connect to. It is no
    failure, because a firewall may be meant to allow only one node.
    """
    found = []
    for port, address in (("client", node.client_address), ("admin", node.admin_address)):
        try:
            socket.create_connection(parse_address(address), DIAL_SECONDS).close()
        except (OSError, ValueError) as error:
            text = f"the {port} address {address} cannot be reached from here: {error}"
            found.append(CheckResult("ports", WARNING, text, "check firewalls and listen.advertise", [node.name]))
    return found


def check_machine(path: Path | None, assignments: tuple[str, ...]) -> list[CheckResult]:
    """Checks whether a node would start and run well on this machine, with this settings file and `--set` values."""
    # Only a machine that runs nodes has the server's libraries.
    from raftcache.server.start_checks import check_auth_settings
    from raftcache.server.system.memory import MemoryMonitor
    from raftcache.server.system.process_count import plan_host, require_all_members, usable_cores
    from raftcache.server.system.tls_reload import CertificateReloader
    from raftcache.server.system_facts import FactsCollector

    clock = SystemClock()
    try:
        config = load(path=path, environ=os.environ, flags=dict(map(parse_assignment, assignments)))
        check_auth_settings(config)
        memory, listens = MemoryMonitor(config.limits.memory_bytes_max, clock), [config.listen]
        if config.node.processes == "1":
            require_all_members(config.node.data_dir, 1)
        else:
            host = plan_host(config, cores=usable_cores(), memory_bytes=memory.limit_bytes)
            listens += [hosted.config().listen for hosted in hosted_nodes(host)]
            config = replace(config, storage=hosted_nodes(host)[0].config().storage)
    except ConfigError as error:
        return [CheckResult("config", FAILURE, error.message, "`raftcache config sample` explains every setting")]
    found = [taken for listen in listens for taken in _check_ports_free(listen)]
    try:
        facts = FactsCollector(config, clock, memory, CertificateReloader(config.tls, clock)).collect_before_start()
    except ConfigError as error:
        return [CheckResult("certificates", FAILURE, error.message, "see `raftcache help tls`"), *found]
    except OSError as error:
        text = f"{config.node.data_dir} cannot be written: {error.strerror}"
        return [CheckResult("disk", FAILURE, text, "create node.data_dir, and make the node's user its owner"), *found]
    return run_checks([ExaminedNode(config.node.name or socket.gethostname(), facts)], found)


def _check_ports_free(listen: ListenSection) -> Iterator[CheckResult]:
    """Yields a failure for each address in `listen` that cannot be bound."""
    for port in PORTS:
        if address := getattr(listen, port):
            try:
                family, *_ = socket.getaddrinfo(*parse_address(address), type=socket.SOCK_STREAM)[0]
                socket.create_server(parse_address(address), family=family).close()
            except OSError as error:
                advice = f"change listen.{port}; if the node is already running, use `raftcache doctor --endpoints`"
                yield CheckResult("ports", FAILURE, f"cannot listen on {address}: {error.strerror}", advice)
