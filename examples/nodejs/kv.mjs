// A minimal raftcache client. The examples in docs/using import it.

import { readFileSync } from "node:fs";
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

function fromEnvironment() {
  const { RAFTCACHE_TOKEN: token, RAFTCACHE_USER: user, RAFTCACHE_PASSWORD: password, RAFTCACHE_CA: ca } = process.env;
  return { token, user, password, ca };
}

/** The `authorization` header for a token, or for a user and password. Undefined without credentials. */
function authorization({ token, user, password }) {
  if (token) return `Bearer ${token.trim()}`;
  if (user && password) return `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`;
  return undefined;
}

/** An interceptor that adds the `authorization` header to every call and stream. */
function signIn(header) {
  return (options, nextCall) =>
    new grpc.InterceptingCall(nextCall(options), {
      start(metadata, listener, next) {
        metadata.set("authorization", header);
        next(metadata, listener);
      },
    });
}

/** Connects to one node. `ca` is the path of the authority's certificate, and switches TLS on. */
export function connect(address, { token, user, password, ca } = fromEnvironment()) {
  const header = authorization({ token, user, password });
  if (header && !ca && !/^(localhost|127(\.\d+){3}|\[::1\]):\d+$/.test(address)) {
    throw new Error("the password or token would be sent to another machine unencrypted: set RAFTCACHE_CA");
  }
  const channel = ca ? grpc.credentials.createSsl(readFileSync(ca)) : grpc.credentials.createInsecure();
  return new KvService(address, channel, {
    interceptors: header ? [signIn(header)] : [],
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
