// A minimal raftcache client. The examples in docs/using import it.

import { fileURLToPath } from "node:url";

import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const PROTO = fileURLToPath(new URL("../../proto", import.meta.url));
// 64-bit numbers as strings: revisions and ids outgrow the integers that a double can hold.
const definition = protoLoader.loadSync("raftcache/v1/kv.proto", {
  includeDirs: [PROTO],
  keepCase: true,
  longs: String,
  enums: String,
  oneofs: true,
});
const { KvService } = grpc.loadPackageDefinition(definition).raftcache.v1;

const DEADLINE_MS = 5_000;

export function connect(address) {
  return new KvService(address, grpc.credentials.createInsecure(), {
    // Long enough for proxies, and above the server's minimum of 5 s.
    "grpc.keepalive_time_ms": 20_000,
    "grpc.keepalive_timeout_ms": 5_000,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1_000,
  });
}

/** Calls a unary method; rejects with grpc-js's error. */
export function call(client, method, request) {
  return new Promise((resolve, reject) => {
    client[method](request, { deadline: Date.now() + DEADLINE_MS }, (error, reply) => (error ? reject(error) : resolve(reply)));
  });
}
