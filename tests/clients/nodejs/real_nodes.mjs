// Usage: node real_nodes.mjs SCENARIO URL...
//
// Scenarios against real nodes. tsc checks this file, so the declared types meet the real results.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFileSync } from "node:fs";

import { Client, RaftCacheError } from "raftcache";

const [scenario, url, ...more] = process.argv.slice(2);
const client = new Client(url);

/** Asks the Python test to inject a fault, and waits until it has. @param {string} fault */
async function inject(fault) {
  console.log(fault);
  await once(process.stdin, "data");
}

/** @template T @param {AsyncIterable<T>} items */
async function take(items, count = Infinity) {
  const taken = [];
  for await (const item of items) if (taken.push(item) === count) break;
  return taken;
}

/** @param {string} name @param {number} count */
async function waiting(name, count) {
  while ((await client.call("ObserveLock", { name })).holder.waiting !== count);
}

/** @type {Record<string, () => Promise<void>>} */
const scenarios = {
  async keys() {
    assert.equal(await client.get("grüße"), undefined);
    const { header } = await client.put("grüße", "", { ttlMs: 600_000, conditions: [{ exists: false }] });
    const entry = await client.get("grüße", { consistency: "linearizable" });
    assert.deepEqual([entry?.value, entry?.modRevision, entry?.type], [Buffer.alloc(0), header.revision, "unspecified"]);
    assert.ok(entry && entry.ttlMs > 0);
    const refused = await client.put("grüße", "x", { conditions: [{ version: 0 }] });
    assert.deepEqual([refused.succeeded, refused.current?.version], [false, 1n]);
    assert.ok((await client.delete("grüße", { conditions: [{ version: 0, comparison: "greater" }] })).deleted);

    assert.equal((await client.increment("{a}n", 2n ** 63n - 1n)) + 1n, 2n ** 63n);
    assert.equal(await client.increment("{a}n", 0), 2n ** 63n - 1n);
    assert.equal(await client.increment("bounded", -1, { minimum: 0 }), undefined);
    const { succeeded, results } = await client.transaction({
      conditions: [{ key: "{a}n", exists: false }],
      otherwise: [{ put: { key: "{a}k", value: "v" } }, { get: { key: "{a}k" } }],
    });
    assert.deepEqual([succeeded, `${results[1].get?.entry?.value}`], [false, "v"]);

    const keys = [0, 1, 2, 3, 255].map((last) => Buffer.from([1, 255, last]));
    for (const key of [...keys, new Uint8Array([2])]) await client.put(key, "v");
    const range = { prefix: new Uint8Array([1, 255]), pageSize: 2 };
    assert.deepEqual((await take(client.scan(range))).map(({ key }) => key), keys);
    assert.equal((await take(client.scan({ ...range, limit: 3 }))).length, 3);

    const error = await client.put("k", "v", { namespace: "nowhere" }).catch((error) => error);
    assert.ok(error instanceof RaftCacheError);
    assert.deepEqual([error.reason, error.definite, error.retryable], ["NAMESPACE_NOT_FOUND", true, false]);
    // @ts-expect-error The option is ttlMs.
    await assert.rejects(client.put("k", "v", { ttl: 5 }), { reason: "INVALID_REQUEST" });
  },

  async large() {
    const value = Buffer.alloc(5 << 20, "v");
    const watch = await client.watch({ prefix: "{large}" });
    await client.transaction({ then: [{ put: { key: "{large}1", value } }, { put: { key: "{large}2", value: "" } }] });
    const events = await take(watch, 2);
    const { results } = await client.transaction({ then: [{ get: { key: "{large}1" } }] });
    const [scanned] = await take(client.scan({ prefix: "{large}" }));
    for (const entry of [events[0].entry, results[0].get?.entry, scanned]) assert.ok(entry?.value.equals(value));
    await client.delete("{large}2");
    assert.equal((await take(await client.watch({ prefix: "{large}", position: watch.position }), 1))[0].kind, "delete");
    await assert.rejects(client.put("k", Buffer.alloc((6 << 20) + 1)), { reason: "VALUE_TOO_LARGE", definite: true });
  },

  async locks() {
    // No claim can expire within the test.
    const ttlMs = 100 * 86_400_000;
    const first = await client.lock("lock", { ttlMs });
    assert.equal(await client.tryLock("lock"), undefined);
    const controller = new AbortController();
    const aborted = client.lock("lock", { ttlMs, signal: controller.signal });
    await waiting("lock", 1);
    controller.abort();
    await assert.rejects(aborted, { reason: "CANCELLED" });
    await waiting("lock", 0);

    const other = new Client(url);
    const queued = other.lock("lock", { ttlMs });
    await waiting("lock", 1);
    // @ts-expect-error A signal cannot abort the release.
    await first.release({ signal: first.signal });
    const second = await queued;
    assert.ok(second.token > first.token && first.signal.aborted);
    await other.put("fenced", "new", { guard: second.guard });
    await assert.rejects(client.put("fenced", "old", { guard: first.guard }), { reason: "FENCED" });

    await other.put("leased", "v", { lease: (await other.lease("leased", { ttlMs })).id });
    const events = take(await other.watch({ key: "quiet" }));
    const waiter = assert.rejects(other.lock("lock", { ttlMs }), { reason: "CLIENT_CLOSED" });
    await waiting("lock", 1);
    await Promise.all([other.close(), events, waiter]);
    assert.equal(await client.get("leased"), undefined);
    assert.ok(await client.tryLock("lock"));
    await assert.rejects(other.get("k"), { reason: "CLIENT_CLOSED" });
  },

  async faults() {
    const key = more.join();
    const lock = await client.lock(key);
    // Calls go to the nodes in turn, so the faulty node has one of the watches.
    const watches = await Promise.all([1, 2, 3].map(() => client.watch({ key })));
    const seen = watches.map(async (watch) => {
      const values = [];
      for await (const { entry } of watch) {
        if (!entry) return values;
        values.push(Number(entry.value));
      }
    });
    /** @type {number[]} */
    const sums = [];
    const add = async () => sums.push(Number(await client.increment(key)));
    let isOver = false;
    const writers = [1, 2, 3, 4].map(async () => {
      while (!isOver) await add();
    });
    for (const fault of more) {
      await add();
      await inject(fault);
      for (let count = 0; count < 20; count += 1) await add();
    }
    isOver = true;
    await Promise.all(writers);
    await client.delete(key);
    const expected = sums.map((_, index) => index + 1);
    for (const values of [sums.sort((a, b) => a - b), ...(await Promise.all(seen))]) assert.deepEqual(values, expected);
    lock.signal.throwIfAborted();
  },

  async accepted() {
    for (const each of [url, ...more]) {
      const other = new Client(each);
      const watch = await other.watch({ key: "k" });
      await other.put("k", "v");
      assert.equal((await take(watch, 1)).length, 1);
    }
  },

  async refused() {
    for (const each of [url, ...more]) {
      await assert.rejects(new Client(each).put("k", "v"), { reason: "UNAUTHENTICATED", definite: true });
      await assert.rejects(new Client(each).watch(), { reason: "UNAUTHENTICATED" });
    }
  },

  async rotated() {
    writeFileSync("token", "rct_old\n");
    const other = new Client(`${url}&token_file=token`);
    writeFileSync("token", `${more[0]}\n`);
    await other.put("k", "v");
  },
};

await scenarios[scenario]();
await client.close();
process.stdin.destroy();
