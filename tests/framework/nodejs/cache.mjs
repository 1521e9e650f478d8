// Linearizable reads from this process's memory, from proto/raftcache/v1/cache.proto alone. The numbers in the comments
// are those of the rules at the top of that file.
//
// To stay short, it opens one stream for each shard, copies a key at its first miss, evicts nothing, and reports no reads.

import { randomBytes } from "node:crypto";
import { uptime } from "node:os";

import { call, connect } from "./stub.mjs";

const KEYS_PER_SHARD_MAX = 1_000;
const KEY_BYTES_MAX = 448;
const EXTEND_MS = 250;
const RETRY_MS = 1_000;

// (2) Unlike `performance.now`, the system's uptime counts the time for which the machine is suspended.
const nowMs = () => uptime() * 1_000;
const CLOCK_STEP_MS = process.platform === "linux" ? 10 : 1_000;

/** The copies of one shard's keys, and the right to serve them. (5) They end together. */
class Delegation {
  /** When another delegation may replace this one. It is infinite until this one has ended. */
  replaceAt = Infinity;
  #until = -Infinity;
  #copies = new Map();
  #fetchedAt = new Map();
  #stream;
  #timer;

  constructor(leaderAddress, shard) {
    const client = connect(leaderAddress);
    this.#stream = client.Cache();
    this.#stream.on("data", (response) => this.#onResponse(response));
    this.#stream.on("error", () => {}); // A "status" follows.
    this.#stream.on("status", () => {
      this.end();
      client.close();
    });
    this.#stream.write({ hello: { token: randomBytes(16) } });
    const extend = () => this.#send({ shard, extend_at: nowMs() });
    extend();
    this.#timer = setInterval(() => (this.#stream.writableLength > KEYS_PER_SHARD_MAX ? this.end() : extend()), EXTEND_MS);
  }

  /** Returns the copy of `key` if it may be served now. */
  lookup(key) {
    const copy = this.#copies.get(key);
    return copy && nowMs() + CLOCK_STEP_MS < Math.min(this.#until, copy.until) ? copy : undefined;
  }

  /** Asks for a copy of `key`, in place of the one that it may have. */
  fetch(key) {
    const bytes = Buffer.from(key);
    if (this.replaceAt < Infinity || this.#fetchedAt.has(key) || bytes.length > KEY_BYTES_MAX) return; // (4)
    if (this.#copies.delete(key)) this.#send({ dropped: [bytes] }); // (3)
    if (this.#copies.size + this.#fetchedAt.size >= KEYS_PER_SHARD_MAX) return;
    this.#fetchedAt.set(key, nowMs());
    this.#send({ fetch: [bytes] });
  }

  /** Gives all copies back, so that no writer waits for them. */
  end(retryMs = RETRY_MS) {
    if (this.replaceAt < Infinity) return;
    this.replaceAt = nowMs() + retryMs;
    this.#copies.clear(); // (3)
    clearInterval(this.#timer);
    this.#send({ release: true });
    this.#stream.end();
  }

  #onResponse({ grant, copy, refused, recall, ended }) {
    if (this.replaceAt < Infinity) return; // (1)
    if (grant) {
      this.#until = Math.max(this.#until, grant.extend_at + grant.valid_ms);
    } else if (copy) {
      const key = copy.key.toString();
      this.#copies.set(key, { entry: copy.entry, until: this.#fetchedAt.get(key) + (Number(copy.valid_ms) || Infinity) });
      this.#fetchedAt.delete(key);
    } else if (refused) {
      setTimeout(() => this.#fetchedAt.delete(refused.key.toString()), refused.retry_ms).unref();
    } else if (recall) {
      for (const key of recall.keys) this.#copies.delete(key.toString()); // (3)
      this.#send({ acknowledged: recall.number });
    } else {
      this.end(ended?.retry_ms);
    }
  }

  #send(request) {
    this.#stream.write({ delegation: 1, ...request });
  }
}

/** Reads keys from its own memory where it can, and otherwise through the node at `address`. */
export class CachingReader {
  #delegations = new Map();
  #address;
  #client;

  constructor(address) {
    this.#address = address;
    this.#client = connect(address);
  }

  /** Returns the newest `entry` of the string `key`, which is undefined if the key is absent, and whether it was a `hit`. */
  async get(key) {
    for (const delegation of this.#delegations.values()) {
      const copy = delegation.lookup(key);
      if (copy) return { entry: copy.entry, hit: true };
    }
    const { entry, header } = await call(this.#client, "Get", { key: Buffer.from(key) });
    if (nowMs() >= (this.#delegations.get(header.shard)?.replaceAt ?? 0)) {
      this.#delegations.set(header.shard, new Delegation(header.leader_address || this.#address, header.shard));
    }
    this.#delegations.get(header.shard).fetch(key);
    return { entry, hit: false };
  }

  /** Gives all copies back, and closes the connections. Call it when no `get` is running. */
  close() {
    for (const delegation of this.#delegations.values()) delegation.end();
    this.#client.close();
  }
}
