"""Every RPC, called with fields left at their defaults, gets a response or a refusal and never causes a bug report.

The requests are generated from the protocol's descriptors, so new RPCs and fields are covered automatically.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftcache.admin.v1 import admin_pb2
from raftcache.v1 import kv_pb2
from tests.framework.network.grpc_errors import refused
from tests.framework.processes.cluster import Cluster, Node, running

METHODS = [
    method
    for module in (kv_pb2, admin_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
DEPTH_MAX = 2
"""Of nested messages: enough for an operation in a transaction, a batch or a pipeline's request."""
SAMPLES = {FieldDescriptor.TYPE_STRING: "x", FieldDescriptor.TYPE_BYTES: b"x", FieldDescriptor.TYPE_BOOL: True}
"""A value other than the default, by the type of the field. Numbers and enumerations get 1."""


def with_fields(descriptor: Descriptor, values: dict[FieldDescriptor, object]) -> Message:
    """A message with these values; a repeated field gets its value once."""
    arguments = {field.name: [value] if field.is_repeated else value for field, value in values.items()}
    return GetMessageClass(descriptor)(**arguments)


def variants(descriptor: Descriptor, known: dict[str, object], depth: int) -> list[Message]:
    """The empty message, each field alone and beside a key, all fields but one, and last all fields; the same in nested messages.

    `known` has values by field name, for things that exist: with them a request gets past the first checks.
    """
    choices: dict[FieldDescriptor, list[object]] = {}
    for field in descriptor.fields:
        if field.message_type is None:
            sample = SAMPLES.get(field.type, 1)
            choices[field] = [known[field.name] if type(known.get(field.name)) is type(sample) else sample]
        elif field.message_type.GetOptions().map_entry:
            continue
        elif depth:
            choices[field] = list(variants(field.message_type, known, depth - 1))
    # Of the fields of a `oneof` only one can be set: the first stands for it.
    full = {
        field: values[-1]
        for field, values in choices.items()
        if field.containing_oneof is None or field is field.containing_oneof.fields[0]
    }
    found = [{}, *({field: value} for field, values in choices.items() for value in values)]
    if key := descriptor.fields_by_name.get("key"):
        found += [{key: choices[key][-1], field: values[-1]} for field, values in choices.items()]
    found += [{field: value for field, value in full.items() if field is not missing} for missing in full]
    return [with_fields(descriptor, values) for values in (*found, full)]


def first_response(channel: grpc.Channel, path: str, data: bytes, *, streaming: bool) -> bytes:
    """The first response to one request; empty if a stream ends without one. Raises: `grpc.RpcError`."""
    if not streaming:
        return channel.unary_unary(path)(data, timeout=60)
    call = channel.stream_stream(path)(iter([data]), timeout=60)
    try:
        return next(call, b"")
    finally:
        call.cancel()


def bugs_of(cluster: Cluster, method: MethodDescriptor, known: dict[str, object], depth: int) -> Iterator[str]:
    """Calls the method with every variant of its request, and describes the responses that report a bug."""
    channel, path = cluster.channel(cluster.nodes[0].address), f"/{method.containing_service.full_name}/{method.name}"
    for data in dict.fromkeys(request.SerializeToString() for request in variants(method.input_type, known, depth)):
        try:
            response = first_response(channel, path, data, streaming=method.client_streaming)
        except grpc.RpcError as error:
            failed = error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
            response = b"INTERNAL" if failed else b""
        # Batches and streams have the reason of an error inside their response.
        if b"INTERNAL" in response:
            yield f"{method.name}({GetMessageClass(method.input_type).FromString(data)})"


def reported_bugs(node: Node) -> list[object]:
    """What the node has logged about errors in its own code."""
    return [event["reason"] for name in ("request_failed", "replies_lost", "node_fatal") for event in node.events(name)]


@pytest.mark.slow
def test_no_default_value_is_a_bug_for_a_member(tmp_path: Path) -> None:
    """A field that is not set reaches the node as 0 or as empty."""
    with running(tmp_path, nodes=1, shards=1, settings={"raft.tick_ms": "20ms"}) as cluster:
        node = cluster.node_id(cluster.nodes[0])
        known = {"namespace": "default", "node": node, "nodes": node}
        assert [] == [bug for method in METHODS for bug in bugs_of(cluster, method, known, DEPTH_MAX)]
        assert [] == reported_bugs(cluster.nodes[0])
        for call, request, field in (
            ("CopyShard", admin_pb2.CopyShardRequest(of=admin_pb2.CopyOf(backup=1, shard=1)), "node"),
            ("BeginRestore", admin_pb2.BeginRestoreRequest(), "backup"),
        ):
            refusal = refused(partial(getattr(cluster.admin(cluster.nodes[0]), call), request, timeout=60))
            assert ("INVALID_REQUEST", field) == (refusal.reason, refusal.field_)


@pytest.mark.slow
def test_no_default_value_is_a_bug_for_a_node_without_a_cluster(tmp_path: Path) -> None:
    """`Init` comes last, because an empty request makes a cluster of the node."""
    cluster = Cluster(tmp_path, nodes=1)
    try:
        cluster.nodes[0].start()
        methods = sorted(METHODS, key=lambda method: method.name == "Init")
        assert [] == [bug for method in methods for bug in bugs_of(cluster, method, {}, 1)]
        assert [] == reported_bugs(cluster.nodes[0])
    finally:
        cluster.close()
