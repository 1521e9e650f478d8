// A plain grpc-js stub, from the .proto files alone.

import { fileURLToPath } from "node:url";

import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const PROTO = fileURLToPath(new URL("proto", import.meta.url));
// 64-bit numbers as strings: revisions and ids outgrow the integers that a double can hold.
const definition = protoLoader.loadSync("raftcache/v1/kv.proto", {
  includeDirs: [PROTO],
  keepCase: true,
  longs: String,
  enums: String,
  oneofs: true,
});
const { KvService } = grpc.loadPackageDefinition(definition).raftcache.v1;

const DEADLINE_MS = 60_000;

/** The `authorization` header for a token, or for a user and password. Undefined without credentials. */
function authorization({ RAFTCACHE_TOKEN: token, RAFTCACHE_USER: user, RAFTCACHE_PASSWORD: password }) {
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

/** Connects to one node, with the credentials in the environment. */
export function connect(address) {
  const header = authorization(process.env);
  return new KvService(address, grpc.credentials.createInsecure(), { interceptors: header ? [signIn(header)] : [] });
}

/** Calls a unary method; rejects with grpc-js's error. */
export function call(client, method, request) {
  return new Promise((resolve, reject) => {
    client[method](request, { deadline: Date.now() + DEADLINE_MS }, (error, reply) => (error ? reject(error) : resolve(reply)));
  });
}
