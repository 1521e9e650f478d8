// The Node.js client of raftcache. index.d.ts documents its API.

import { Cluster } from "./cluster.js";
import { closed } from "./errors.js";
import { acquireLock, grantLease } from "./lease.js";
import { checkRequest, toBytes } from "./messages.js";
import { Watch } from "./watch.js";

export { RaftCacheError } from "./errors.js";

/** How long `close` tries to revoke leases. It allows for one attempt at a hung node. */
const CLOSE_MS = 3_000;

export class Client {
  #cluster;
  /** For each open watch, lease and lock, the function that ends it. */
  #cleanups = new Set();
  #closing;

  constructor(url, options = {}) {
    this.#cluster = new Cluster(url, options);
  }

  async get(key, options) {
    return (await this.call("Get", { ...checked(options), key: toBytes("key", key) })).entry;
  }

  async put(key, value, options) {
    return this.call("Put", { ...checked(options), key, value: toBytes("value", value) });
  }

  async delete(key, options) {
    return this.call("Delete", { ...checked(options), key: toBytes("key", key) });
  }

  async increment(key, delta = 1, options) {
    const { value, outOfBounds } = await this.call("Increment", { ...checked(options), key, delta });
    return outOfBounds ? undefined : value;
  }

  transaction(request) {
    return this.call("Transaction", request);
  }

  async *scan(options) {
    const { prefix, pageSize, limit = Infinity, ...request } = checked(options);
    if (prefix !== undefined) {
      checkRequest(!request.lo && !request.hi, "pass a prefix or a range, not both");
      request.lo = toBytes("prefix", prefix);
      request.hi = prefixEnd(request.lo);
    }
    request.limit = pageSize ?? (limit < 2 ** 32 ? limit : 0);
    for (let remaining = limit; remaining > 0 && request.pageToken?.length !== 0; ) {
      const { entries, nextPageToken } = await this.call("Scan", request);
      yield* entries.slice(0, remaining);
      remaining -= entries.length;
      request.pageToken = nextPageToken;
    }
  }

  async watch(options) {
    return Watch.open(this.#openCluster, this.#cleanups, checked(options));
  }

  async lease(key, options) {
    return grantLease(this.#openCluster, this.#cleanups, { ...checked(options), key });
  }

  async lock(name, options) {
    return acquireLock(this.#openCluster, this.#cleanups, { ...checked(options), name });
  }

  async tryLock(name, options) {
    return this.lock(name, { ...checked(options), ifFree: true });
  }

  async call(method, request) {
    return this.#openCluster.call(method, checked(request));
  }

  close() {
    return (this.#closing ??= this.#close());
  }

  [Symbol.asyncDispose]() {
    return this.close();
  }

  get #openCluster() {
    if (this.#closing) throw closed();
    return this.#cluster;
  }

  async #close() {
    this.#cluster.isClosing = true;
    const timer = setTimeout(() => this.#cluster.close(), CLOSE_MS);
    await Promise.allSettled([...this.#cleanups].map((cleanup) => cleanup()));
    clearTimeout(timer);
    this.#cluster.close();
  }
}

/** Refuses a call such as `put(key, value, 60)`, whose last argument would be ignored. */
function checked(options = {}) {
  checkRequest(options && typeof options === "object", "the options must be an object");
  checkRequest(!(options instanceof AbortSignal), "pass the signal as an option: { signal }");
  return options;
}

/** Returns the first key after all keys with `prefix`. It is empty if there is none. */
function prefixEnd(prefix) {
  const end = Buffer.from(prefix.subarray(0, prefix.findLastIndex((byte) => byte < 0xff) + 1));
  if (end.length > 0) end[end.length - 1] += 1;
  return end;
}
