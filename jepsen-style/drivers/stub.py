"""The driver of a plain grpcio stub, set up as in docs/how-to/applications/other-languages.md. `faults.languages.drivers` has the protocol."""

import json
import os
import sys
import threading
import uuid
from pathlib import Path
from typing import Any

import grpc

from raftcache.v1 import kv_pb2, kv_pb2_grpc

CONFIG, KEYS, ADDRESSES = sys.argv[1:]
OPTIONS = {
    "grpc.service_config": Path(CONFIG).read_text(),
    "grpc.keepalive_time_ms": 2000,
    "grpc.keepalive_timeout_ms": 2000,
    "grpc.http2.ping_timeout_ms": 2000,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.max_reconnect_backoff_ms": 2000,
}
KV = kv_pb2_grpc.KvServiceStub(grpc.insecure_channel(f"ipv4:{ADDRESSES}", list(OPTIONS.items())))


def run(request: dict[str, Any]) -> object:
    key, metadata = request["key"].encode(), [("idempotency-key", str(uuid.uuid4()))] if KEYS == "keys" else []
    if request["op"] == "increment":
        return KV.Increment(kv_pb2.IncrementRequest(key=key), metadata=metadata).value
    if request["op"] == "read":
        return KV.Get(kv_pb2.GetRequest(key=key)).entry.value.decode() or None
    KV.Put(kv_pb2.PutRequest(key=key, value=request["value"].encode()), metadata=metadata)
    return None


def respond(request: dict[str, Any]) -> None:
    try:
        response = {"result": run(request)}
    except grpc.RpcError as error:
        trailers = dict(error.trailing_metadata() or ())
        response = {
            "error": f"{error.code().name}: {error.details()}",
            "reason": trailers.get("raftcache-reason"),
            "definite": trailers.get("raftcache-definite") == "true",
        }
    os.write(sys.stdout.fileno(), json.dumps({"id": request["id"], **response}).encode() + b"\n")


for line in sys.stdin:
    threading.Thread(target=respond, args=[json.loads(line)], daemon=True).start()
