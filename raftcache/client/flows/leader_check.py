"""Decides whether a slow write keeps waiting for its response, or is sent again.

Sending a write again to a leader that is merely busy doubles its work. So the write stays in flight, and the client
asks the same endpoint for the leaders. A node that is cut off knows no leader, and a node that has forwarded the write
to a dead leader knows a new one.
"""

from typing import Final

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.routes import LeaderReport
from raftcache.client.flows.steps import RECHECK_EVERY_SECONDS, ClientCall, Flow
from raftcache.client.model.ops import SHARD_MAP
from raftcache.clock import NS_PER_SECOND
from raftcache.v1 import shard_map_pb2

REQUEST_SECONDS: Final = RECHECK_EVERY_SECONDS
"""The timeout of the request that asks a node for the shards' leaders. The node serves it from memory."""


def has_same_leaders(core: ClientCore, leaders: dict[int, str | None], call: ClientCall) -> Flow[bool]:
    """Asks the endpoint of a slow write, `call`, whether its shards still have the same leaders. Returns True if they
    do, or if the endpoint does not respond.

    `leaders` maps each shard that `call` writes to, to its leader's address when `call` was sent, or to None if that
    was unknown.
    """
    routes, now_ns = core.routes, core.clock.monotonic_ns()
    report = routes.leader_reports.get(call.endpoint)
    # All slow writes to one endpoint share one request.
    if report is None or now_ns - report.requested_ns >= RECHECK_EVERY_SECONDS * NS_PER_SECOND:
        report = routes.leader_reports[call.endpoint] = LeaderReport(
            now_ns, report.response if report and report.is_recent(now_ns) else None
        )
        request = shard_map_pb2.ShardMapRequest()
        check = ClientCall(call.endpoint, SHARD_MAP, request, REQUEST_SECONDS, call.cluster, repeatable=True)
        check.authorization = core.authorization.current()
        outcome = yield check
        report.response = None if type(outcome) is CallFailure else outcome
    response = report.response
    if response is None:
        return True  # The transport detects a silent endpoint by itself.
    own = next((node.client_address for node in response.nodes if node.node == response.answered_by), "")
    now = {route.shard: route.leader_address for route in response.shards}
    for shard, before in leaders.items():
        leader = now.get(shard, "")
        # The client may know the endpoint by another address than the one that it announces.
        if not leader or (before not in (None, leader) and (before, leader) != (call.endpoint, own)):
            if leader:
                routes.leaders[shard] = leader
            return False
        leaders[shard] = leader
    return True
