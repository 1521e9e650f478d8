"""The gRPC admin methods that list the cluster's events, report its load, and examine a node."""

import json
from dataclasses import asdict

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.ids import NodeId
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.findings import Finding
from raftcache.telemetry.events import LIMIT_DEFAULT, LIMIT_MAX, EventFilter, JournalEvent, redact_keys
from raftcache.telemetry.names import EventLevel

NAMES_MAX = 100
"""The maximum number of event names in the filter of one `ListEvents` request."""
_LEVELS = {"": EventLevel.INFO, "info": EventLevel.INFO, "warning": EventLevel.WARNING, "error": EventLevel.ERROR}


class DiagnosticsService:
    """Implements the gRPC admin methods for troubleshooting: `ListEvents`, which returns what has recently happened in
    the cluster, `GetLoad`, which returns its current rates, and `ExamineNode`, which describes one node's settings and
    machine. It only converts protobuf messages to and from the calls of `DiagnosticsAdmin`.
    """

    def __init__(self, admin: ClusterAdmin) -> None:
        self._admin = admin

    async def list_events(self, request: admin_pb2.ListEventsRequest) -> admin_pb2.ListEventsResponse:
        """Returns the newest entries of the nodes' event journals that match the request's filter, and the names of the
        nodes that did not respond.

        Raises: `InvalidRequest` for an unknown level, too high a limit or too many event names.
        """
        if request.level not in _LEVELS:
            raise InvalidRequest("the level must be info, warning or error", metadata={"field": "level"})
        if request.limit > LIMIT_MAX:
            raise InvalidRequest(f"the limit must be at most {LIMIT_MAX}", metadata={"field": "limit"})
        if len(request.names) > NAMES_MAX:
            raise InvalidRequest(f"name at most {NAMES_MAX} events", metadata={"field": "names"})
        wanted = EventFilter(
            since_ms=request.since_ms,
            level=_LEVELS[request.level].value,
            names=tuple(request.names),
            node=request.node,
            shard=request.shard if request.HasField("shard") else None,
            limit=request.limit or LIMIT_DEFAULT,
        )
        events, silent = await self._admin.diagnostics.events(wanted)
        return events_message(events, silent)

    async def examine_node(self, request: admin_pb2.ExamineNodeRequest) -> admin_pb2.ExamineNodeResponse:
        """Returns a JSON description of one node's settings and machine and, on request, its metrics. If the node
        cannot be examined, the reason is in the response's `error` and is not raised.
        """
        try:
            response = await self._admin.diagnostics.examine(NodeId(request.node), metrics=request.metrics)
        except RaftCacheError as error:
            return admin_pb2.ExamineNodeResponse(error=redact_keys(error.message))
        return admin_pb2.ExamineNodeResponse(facts=json.dumps(asdict(response.facts)), metrics=response.metrics)

    async def get_load(self, _: admin_pb2.GetLoadRequest) -> admin_pb2.GetLoadResponse:
        """Returns the rates of the nodes, namespaces and shards in the last 5 s."""
        load = await self._admin.diagnostics.load()
        response = admin_pb2.GetLoadResponse(shard_requests_per_second=load.shards)
        for node, figures in load.nodes.items():
            response.nodes.add(
                node=node,
                operations_per_second=figures["operations_per_second"],
                errors_per_second=figures["errors_per_second"],
                request_p50_ms=figures["request_p50_ms"],
                request_p99_ms=figures["request_p99_ms"],
                fsync_p99_ms=figures["fsync_p99_ms"],
                cpu_cores=figures["cpu_cores"],
                connections=int(figures["connections"] or 0),
            )
        for name, rates in load.namespaces.items():
            response.namespaces.add(name=name, **{f"{what}_per_second": rate for what, rate in rates.items()})
        return response


def events_message(events: list[JournalEvent], silent: list[str]) -> admin_pb2.ListEventsResponse:
    """Converts a list of events, and the names of the nodes that did not respond, into the response to `ListEvents`."""
    response = admin_pb2.ListEventsResponse(silent_nodes=silent)
    for event in events:
        response.events.add(
            id=event.id,
            time_ms=event.time_ms,
            level=event.level.name.lower(),
            name=event.name,
            node=event.node,
            node_name=event.node_name,
            count=event.count,
            shards=event.shards,
            fields=event.fields,
        )
    return response


def finding_message(finding: Finding) -> admin_pb2.Finding:
    """Converts one problem or notice of `raftcache status` into its protobuf message."""
    return admin_pb2.Finding(
        code=finding.code,
        severity=finding.severity,
        text=finding.text,
        advice=finding.advice,
        since_ms=finding.since_ms,
        node=finding.node,
        shard=finding.shard if finding.shard >= 0 else None,
    )
