// Tests against scripted gRPC servers, for the situations that real nodes do not produce on demand.

import assert from "node:assert/strict";
import { EventEmitter, getEventListeners, once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { inspect } from "node:util";

import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";
import { Client } from "raftcache";

const KV = loadSync("raftcache/v1/kv.proto", { includeDirs: ["proto"], longs: Number })["raftcache.v1.KvService"];
const HEALTH = { Check: { path: "/grpc.health.v1.Health/Check", requestDeserialize: Object, responseSerialize: Buffer.from } };

async function serve(t, handlers, isServing = () => true) {
  const server = new grpc.Server({ "grpc.max_concurrent_streams": 1_000 });
  server.addService(KV, { ShardMap: (_, reply) => reply(null, { cluster: 42 }), ...handlers });
  server.addService(HEALTH, { Check: (_, reply) => reply(null, [8, isServing() ? 1 : 2]) });
  t.after(() => server.forceShutdown());
  const security = grpc.ServerCredentials.createInsecure();
  return new Promise((resolve) => server.bindAsync("127.0.0.1:0", security, (_, port) => resolve(`127.0.0.1:${port}`)));
}

function connect(t, url, options) {
  const client = new Client(url, options);
  t.after(() => client.close());
  return client;
}

function refusal(reason, { definite = true, transient = false } = {}) {
  const metadata = new grpc.Metadata();
  for (const [name, value] of Object.entries({ reason, definite, transient })) metadata.set(`raftcache-${name}`, `${value}`);
  return { code: grpc.status.UNKNOWN, metadata };
}

/** Moves the wall clock forward, as after a suspension of the machine. */
function skipTime(t, ms) {
  const now = Date.now;
  t.mock.method(Date, "now", () => now() + ms);
}

test("a write keeps its key, and no error is definite after an unknown outcome", async (t) => {
  const errors = [refusal("OVERLOADED", { transient: true }), { code: grpc.status.UNAVAILABLE }];
  const sent = [];
  const Put = (call, reply) => reply(errors[sent.push(call.metadata.getMap()) - 1] ?? refusal("FENCED"));
  const client = connect(t, await serve(t, { Put }));
  const { signal } = new AbortController();
  await assert.rejects(client.put("k", "v", { signal }), { reason: "FENCED", definite: false });
  await assert.rejects(client.put("k", "v", { signal }), { reason: "FENCED", definite: true });
  assert.deepEqual(sent.map((each) => each["idempotency-key"] === sent[0]["idempotency-key"]), [true, true, true, false]);
  assert.deepEqual(sent.map((each) => each["grpc-previous-rpc-attempts"]), [undefined, undefined, "1", undefined]);
  assert.ok(sent.every((each) => each["raftcache-cluster"] === "42"));
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("a write is not repeated after two minutes", async (t) => {
  const Put = t.mock.fn((_, reply) => {
    skipTime(t, 120_000);
    reply(refusal("OUTCOME_UNKNOWN", { definite: false, transient: true }));
  });
  const client = connect(t, await serve(t, { Put }), { timeoutMs: 600_000 });
  await assert.rejects(client.put("k", "v"), { reason: "OUTCOME_UNKNOWN", definite: false, retryable: false });
  assert.equal(Put.mock.callCount(), 1);
});

test("an aborted write is definite only if it was not sent", async (t) => {
  const controller = new AbortController();
  const client = connect(t, await serve(t, { Put: () => controller.abort() }));
  for (const definite of [false, true]) {
    await assert.rejects(client.put("k", "v", { signal: controller.signal }), { reason: "CANCELLED", definite });
  }
});

test("a burst of calls waits in the client, but a renewal does not", async (t) => {
  const node = new EventEmitter();
  const held = [];
  const Put = (_, reply) => held.push(reply) === 256 && node.emit("full");
  const succeed = (_, reply) => reply(null, {});
  const client = connect(t, await serve(t, { Put, Get: succeed, KeepAlive: succeed }));
  const calls = Array.from({ length: 256 }, () => client.put("k", "v"));
  await once(node, "full");
  await assert.rejects(client.put("k", "v", { timeoutMs: 20 }), { definite: true, message: /waiting to be sent/ });
  await client.call("KeepAlive", { lease: 7, timeoutMs: 20_000 });
  calls.push(client.get("k"));
  for (const reply of held) reply(null, {});
  await Promise.all(calls);
});

test("calls that expire while they wait are not sent, and leave the queue in one pass", async (t) => {
  const node = new EventEmitter();
  const held = [];
  const client = connect(t, await serve(t, { Put: (_, reply) => held.push(reply) === 256 && node.emit("full") }));
  const calls = Array.from({ length: 256 }, () => client.put("k", "v"));
  await once(node, "full");
  // On a slow machine, the jump in time also ends a health check, and the node then counts as down.
  const unsent = { definite: true, message: /waiting to be sent|no node is reachable/ };
  for (let i = 0; i < 2_000; i += 1) calls.push(assert.rejects(client.get("k"), unsent));
  skipTime(t, 30_000);
  // Each new iterator skips all deleted waiters, so one for each waiter would take quadratic time.
  const { values } = Set.prototype;
  t.after(() => (Set.prototype[Symbol.iterator] = values));
  const { mock } = (Set.prototype[Symbol.iterator] = t.mock.method(Set.prototype, "values"));
  for (const reply of held) reply(null, {});
  await Promise.all(calls);
  assert.ok(mock.callCount() < 2_000);
});

test("a transfer has the whole timeout, and shares no connection with renewals or lock waits", async (t) => {
  const calls = [];
  const record = (call, reply) => calls.push({ peer: call.getPeer(), deadline: call.getDeadline() }) && reply(null, {});
  const handlers = { Put: record, KeepAlive: record, ObserveLock: record };
  const client = connect(t, await serve(t, handlers), { timeoutMs: 100_000 });
  const start = Date.now();
  for (const method of Object.keys(handlers)) await client.call(method);
  assert.ok(calls[0].deadline > start + 90_000);
  assert.equal(new Set(calls.map(({ peer }) => peer)).size, 3);
});

test("an attempt moves on when its node turns unhealthy", async (t) => {
  let hung;
  const Put = (name) => (_, reply) => (hung ??= name) !== name && reply(null, {});
  const addresses = await Promise.all(["a", "b"].map((name) => serve(t, { Put: Put(name) }, () => hung !== name)));
  await connect(t, addresses.join()).put("k", "v");
});

test("watches get more connections as needed, and give their streams back", async (t) => {
  const peers = [];
  const Watch = (stream) => peers.push(stream.getPeer()) && stream.write({ created: true });
  const client = connect(t, await serve(t, { Watch, Get: (_, reply) => reply(null, {}) }));
  const first = await client.watch();
  await Promise.all(Array.from({ length: 1_000 }, () => client.watch()));
  first.close();
  await client.get("k");
  await client.watch();
  assert.deepEqual([new Set(peers).size, peers.at(-1)], [2, peers[0]]);
});

test("a node gets calls only while it is serving", async (t) => {
  let isServing = true;
  const node = (value) => ({ Increment: (_, reply) => reply(null, { value }) });
  const client = connect(t, `${await serve(t, node(1))},${await serve(t, node(2), () => isServing)}`);
  while ((await client.increment("k")) !== 2n);
  isServing = false;
  for (let run = 0; run < 20; ) run = (await client.increment("k")) === 1n ? run + 1 : 0;
  isServing = true;
  while ((await client.increment("k")) !== 2n);
});

test("close ends a TLS handshake with a hung node", async (t) => {
  const server = createServer().listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const client = connect(t, `127.0.0.1:${server.address().port}?tls=true`);
  const write = assert.rejects(client.put("k", "v"), { reason: "CLIENT_CLOSED", definite: true });
  const [socket] = await once(server, "connection");
  await once(socket, "data");
  await Promise.all([once(socket, "close"), client.close(), write]);
});

test("a wrong port gives a definite error", async (t) => {
  const expected = { reason: "UNAVAILABLE", definite: true, message: /no node is reachable/ };
  await assert.rejects(connect(t, "127.0.0.1:1").put("k", "v", { timeoutMs: 50 }), expected);
});

test("a watch resumes before an incomplete revision, and reports compaction", async (t) => {
  const events = (key) => [{ key: Buffer.from(key) }];
  const fragment = { events: events("b"), fragment: true };
  const scripts = {
    0: [{ events: events("a"), position: "1" }, fragment],
    1: [fragment, { events: events("c"), position: "2" }, { position: "3" }, { error: { retryable: true } }],
    3: [{ error: { reason: "COMPACTED" }, position: "9" }],
  };
  const Watch = async (stream) => {
    const { position = "0" } = (await once(stream, "data"))[0].create;
    for (const response of [{ created: true, position }, ...scripts[position]]) stream.write(response);
    stream.end();
  };
  const watch = await connect(t, await serve(t, { Watch })).watch();
  const seen = [];
  const read = async () => {
    for await (const { key } of watch) seen.push(`${key}${watch.position}`);
  };
  await assert.rejects(read, { reason: "COMPACTED", position: "9" });
  assert.deepEqual(seen, ["a1", "b1", "c2"]);
});

test("a watch gives a slow response more time", async (t) => {
  let streams = 0;
  const Watch = (stream) => {
    stream.write(++streams > 3 ? { error: { reason: "INTERNAL" } } : { created: true, position: "0" });
    setTimeout(() => stream.write({ events: [{}], position: "1" }), 4_300);
  };
  const watch = await connect(t, await serve(t, { Watch })).watch();
  await watch[Symbol.asyncIterator]().next();
  assert.equal(watch.position, "1");
});

test("a watch has a position to resume from before its first event", async (t) => {
  const client = connect(t, await serve(t, { Watch: (stream) => stream.write({ created: true, position: "5" }) }));
  assert.equal((await client.watch()).position, "5");
});

test("an aborted watch throws", async (t) => {
  const controller = new AbortController();
  const client = connect(t, await serve(t, { Watch: (stream) => stream.write({ created: true, position: "0" }) }));
  const next = (await client.watch({ signal: controller.signal }))[Symbol.asyncIterator]().next();
  controller.abort("why");
  await assert.rejects(next, { reason: "CANCELLED", cause: "why" });
});

const GrantLease = (_, reply) => reply(null, { lease: 7 });

test("a lease is renewed, and lost when its renewals hang", async (t) => {
  let renewals = 0;
  const KeepAlive = (_, reply) => ++renewals === 1 && reply(null, {});
  const { signal } = await connect(t, await serve(t, { GrantLease, KeepAlive })).lease("k", { ttlMs: 1_500 });
  await once(signal, "abort");
  assert.deepEqual([signal.reason.reason, renewals > 1], ["LEASE_EXPIRED", true]);
});

test("a lease is lost at 90 % of its TTL, even before its timer runs", async (t) => {
  const lease = await connect(t, await serve(t, { GrantLease })).lease("k", { ttlMs: 1_000_000 });
  assert.ok(!lease.signal.aborted);
  skipTime(t, 900_000);
  assert.ok(lease.signal.aborted);
});

test("a claim is revoked if its response arrives after the abort", async (t) => {
  const [controller, node] = [new AbortController(), new EventEmitter()];
  const handler = (name) => (call, reply) => node.emit(name, reply, call.request);
  const client = connect(t, await serve(t, { Lock: handler("lock"), RevokeLease: handler("revoke") }));
  const lock = client.lock("k", { signal: controller.signal });
  const [grant] = await once(node, "lock");
  controller.abort();
  await assert.rejects(lock, { reason: "CANCELLED" });
  grant(null, { lease: 7, token: 1 });
  const [reply, request] = await once(node, "revoke");
  reply(null, {});
  assert.equal(request.lease, 7);
  await client.close();
});

test("a lock waits for a place in a full queue, and through an outage", async (t) => {
  const [claims, errors] = [[{}, { lease: 7 }], [{ code: grpc.status.UNAVAILABLE }]];
  const ObserveLock = (_, reply) => {
    if (errors.length > 0) skipTime(t, 60_000);
    reply(errors.shift(), { lease: 7, token: 5 });
  };
  const client = connect(t, await serve(t, { Lock: (_, reply) => reply(null, claims.shift()), ObserveLock }));
  assert.equal((await client.lock("k", { ttlMs: 1_000_000 })).token, 5n);
});

test("a lock makes no new claim while the client closes", async (t) => {
  const Lock = t.mock.fn((_, reply) => {
    reply(null, Lock.mock.callCount() === 0 ? {} : { lease: 8, token: 1 });
    setTimeout(() => client.close(), 300); // By then, the lock waits for a place in the queue.
  });
  const client = connect(t, await serve(t, { GrantLease, Lock, RevokeLease: () => {} }));
  await client.lease("k");
  await assert.rejects(client.lock("k"), { reason: "CLIENT_CLOSED" });
});

test("arguments that protobuf would change silently are refused", async (t) => {
  const client = connect(t, "127.0.0.1:1");
  const calls = [
    ...[2 ** 53, 2n ** 63n, 0.5].map((delta) => client.increment("k", delta)),
    ...[60, { ttlMs: -1 }, { ttlMs: 1, noTtl: true }].map((options) => client.put("k", "v", options)),
    client.put("k"),
    client.get("k", AbortSignal.abort()),
    client.call("Watch"),
  ];
  await Promise.all(calls.map((call) => assert.rejects(call, { reason: "INVALID_REQUEST", definite: true })));
});

test("a URL gives the namespace and the credentials", async (t) => {
  let sent;
  const Get = ({ request, metadata }, reply) => {
    sent = [request.namespace, ...metadata.get("authorization")];
    reply(null, {});
  };
  const address = await serve(t, { Get });
  const headers = { "ada:p@:%2F%ff": `Basic ${btoa("ada:p@:/\xff")}`, rct_x: "Bearer rct_x", ":x": "Bearer x" };
  for (const [userinfo, header] of Object.entries(headers)) {
    await connect(t, `raftcache://${userinfo}@[::1]:1,raftcache://${address}/pages/?cache_prefix=a&tls=off`).get("k");
    assert.deepEqual(sent, ["pages", header]);
  }
});

test("a password file is UTF-8, with or without a byte order mark", async (t) => {
  let sent;
  const Get = ({ metadata }, reply) => {
    sent = metadata.get("authorization");
    reply(null, {});
  };
  const folder = mkdtempSync(`${tmpdir()}/raftcache-`);
  t.after(() => rmSync(folder, { recursive: true }));
  const url = `raftcache://ada@${await serve(t, { Get })}?password_file=${folder}/password`;
  writeFileSync(`${folder}/password`, "\ufeffvoilà\r\n");
  await connect(t, url).get("k");
  assert.deepEqual(sent, [`Basic ${Buffer.from("ada:voilà").toString("base64")}`]);
  writeFileSync(`${folder}/password`, "\ufeffjoined\n\ufefffiles\n");
  await connect(t, url).get("k");
  assert.deepEqual(sent, [`Basic ${Buffer.from("ada:joined\nfiles").toString("base64")}`]);
  for (const [content, message] of [["pw \n", /space/], [Buffer.from("pw", "utf16le"), /not UTF-8/]]) {
    writeFileSync(`${folder}/password`, content);
    assert.throws(() => new Client(url), { reason: "CONFIG", message });
  }
});

test("a malformed URL is refused without being quoted", () => {
  const queries = ["SECRET=1", "tls=SECRET", "tls=1&tls=1", "ca=", "ca=SECRET", "tls=0&ca=SECRET", "token_file=SECRET"];
  const urls = ["", "redis://SECRET", "ada:SECRET", "ada:SECRET/@localhost", "SECRET@localhost", "ada:SECRET@remote", "h/a/SECRET"];
  for (const url of [...urls, "h/", "h/?tls=1", "@h", ":@h", ...queries.map((query) => `localhost?${query}`)]) {
    assert.throws(() => new Client(url), (error) => error.reason === "CONFIG" && !inspect(error).includes("SECRET"), url);
  }
});
