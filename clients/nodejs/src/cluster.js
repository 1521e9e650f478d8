// Sends requests to the healthy nodes in turn, and retries them. All attempts of a write have the same bytes and the same
// idempotency key, so the cluster applies it once. An attempt may take long, as for a large value, while its node is healthy.

import { randomInt, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Metadata } from "@grpc/grpc-js";

import { CHECK_INTERVAL_MS, Endpoint } from "./endpoint.js";
import { cancelled, closed, RaftCacheError } from "./errors.js";
import { checkRequest, decode, encode, methods } from "./messages.js";
import { Semaphore } from "./semaphore.js";
import { parseUrl } from "./url.js";

/** Nodes keep an idempotency key for five minutes. The rest is a margin for delayed attempts. */
const WRITE_MS_MAX = 120_000;
const BACKOFF_MS_MAX = 500;
/** Further attempts in the pool "data" wait in the client, so that a burst does not overload the nodes. */
const IN_FLIGHT_MAX = 256;
/** The methods that do not use the pool "data": a renewal must not wait, and a wait for a lock must not hold up others. */
const POOLS = { KeepAlive: "control", RevokeLease: "control", ObserveLock: "waiting" };
/** The timeout of a first attempt in the pool "control". */
const CONTROL_MS = 2_000;
/** The highest value of the nodes' `limits.batch_reply_bytes_max`. */
const REPLY_BYTES_MAX = 2 ** 30;
const READS = ["Get", "TimeToLive", "Scan", "RandomKey", "GetLease", "ObserveLock", "ShardMap"];
/** These writes are safe to repeat without a key. So leases can be renewed and revoked even if the table of keys is full. */
const REPEATABLE_WRITES = ["KeepAlive", "RevokeLease", "DeleteRange"];

/** Returns a function that gives the milliseconds since now. The wall clock counts the time of a suspended machine too. */
export function stopwatch() {
  const [monotonic, wall] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - wall);
}

/** Waits for `ms`, or until `signal` is aborted. */
export const pause = (ms, signal) => sleep(Math.max(ms, 0), undefined, { signal }).catch(() => {});

export class Cluster {
  /** The client sets it before it revokes its leases. No lease may be granted after that. */
  isClosing = false;
  #url;
  #authorization;
  /** The cluster's id. With it, another cluster that takes over an address refuses the calls. */
  #id;
  #endpoints;
  #turn = randomInt(2 ** 16);
  /** The abort controllers of the calls in progress. */
  #calls = new Set();
  #inFlight = new Semaphore(IN_FLIGHT_MAX);
  #monitor;
  #isClosed = false;

  constructor(url, { timeoutMs = 30_000, ...unknown }) {
    if (!(timeoutMs > 0) || Object.keys(unknown).length > 0) {
      throw new RaftCacheError("CONFIG", "the only option is timeoutMs, which must be positive");
    }
    this.#url = parseUrl(url);
    this.#authorization = this.#url.readAuthorization();
    this.#endpoints = this.#url.addresses.map((address) => new Endpoint(address, this.#url.tls));
    Object.assign(this, { namespace: this.#url.namespace, timeoutMs });
  }

  async call(method, { signal, timeoutMs = this.timeoutMs, attemptTimeoutMs, ...request }) {
    checkRequest(methods[method] && !methods[method].requestStream, `${method} is not a unary method of KvService`);
    if (methods[method].resolvedRequestType.fields.namespace) request.namespace ??= this.namespace;
    const data = encode(method, request);
    const isWrite = !READS.includes(method);
    const key = isWrite && !REPEATABLE_WRITES.includes(method) && randomUUID();
    const attempt = (endpoint, options) => {
      if (key) options.metadata.set("idempotency-key", key);
      // Scans keep the default, which bounds their pages.
      if (method !== "Scan") options.metadata.set("raftcache-reply-bytes-max", String(REPLY_BYTES_MAX));
      return endpoint.unary(`/raftcache.v1.KvService/${method}`, data, options);
    };
    if (key) timeoutMs = Math.min(timeoutMs, WRITE_MS_MAX);
    const pool = POOLS[method] ?? "data";
    if (pool === "control") attemptTimeoutMs = Math.min(attemptTimeoutMs ?? Infinity, CONTROL_MS);
    return decode(method, await this.retry(attempt, { signal, timeoutMs, attemptTimeoutMs, isWrite, pool }));
  }

  /** Calls `attempt(endpoint, {pool, metadata, timeoutMs, signal})` until it succeeds, fails for good, or the time is over. */
  async retry(attempt, { signal, timeoutMs = this.timeoutMs, attemptTimeoutMs = WRITE_MS_MAX, isWrite, pool }) {
    checkRequest(timeoutMs > 0, "timeoutMs must be positive");
    const elapsed = stopwatch();
    const controller = new AbortController();
    const abort = () => controller.abort();
    signal?.addEventListener("abort", abort);
    this.#calls.add(controller);
    this.#monitor ??= setInterval(() => this.#leaveUnhealthyNodes(), CHECK_INTERVAL_MS).unref();
    let unknownAttempts = 0;
    let lastError;
    try {
      for (let backoffMs = 10; ; backoffMs = Math.min(2 * backoffMs, BACKOFF_MS_MAX)) {
        if (signal?.aborted) throw cancelled(signal);
        if (this.#isClosed) throw closed();
        if (elapsed() >= timeoutMs) throw this.#timedOut(timeoutMs, lastError, unknownAttempts > 0);
        const waitMs = Math.min(timeoutMs - elapsed(), WRITE_MS_MAX);
        if (pool === "data" && !(await this.#inFlight.acquire(waitMs, controller.signal))) continue;
        const startMs = elapsed();
        const authorization = this.#authorization;
        const metadata = new Metadata();
        if (authorization) metadata.set("authorization", authorization);
        if (unknownAttempts > 0) metadata.set("grpc-previous-rpc-attempts", String(unknownAttempts));
        const options = { pool, metadata, timeoutMs: Math.min(attemptTimeoutMs, timeoutMs - startMs), signal: controller.signal };
        let [endpoint, isSent] = [undefined, false];
        try {
          if (controller.signal.aborted || startMs >= timeoutMs) continue;
          endpoint = this.#pick();
          if (endpoint && !this.#id) {
            const map = await endpoint.unary("/raftcache.v1.KvService/ShardMap", Buffer.alloc(0), options);
            this.#id ??= String(decode("ShardMap", map).cluster);
            continue;
          }
          if (endpoint) {
            metadata.set("raftcache-cluster", this.#id);
            isSent = true;
            return await attempt(endpoint, options);
          }
        } catch (error) {
          if (isWrite && isSent && !error.definite) unknownAttempts += 1;
          if (controller.signal.aborted) continue;
          if (!error.retryable && !this.#hasNewSecret(error, authorization)) throw error;
          if (error.reason === "UNAVAILABLE") endpoint.suspect();
          // The network may just be slow.
          if (elapsed() - startMs > 0.9 * attemptTimeoutMs) attemptTimeoutMs = Math.min(1.5 * attemptTimeoutMs, WRITE_MS_MAX);
          lastError = error;
        } finally {
          if (pool === "data") this.#inFlight.release();
        }
        await pause(Math.min((backoffMs * (1 + Math.random())) / 2, timeoutMs - elapsed()), controller.signal);
      }
    } catch (error) {
      // A new call would have a new idempotency key, so the caller must not simply repeat a write that may be applied.
      throw Object.assign(error, unknownAttempts > 0 ? { definite: false, retryable: false } : { definite: true });
    } finally {
      signal?.removeEventListener("abort", abort);
      this.#calls.delete(controller);
    }
  }

  /** Runs periodically while calls are in progress. An attempt is given up only if another node can take it. */
  #leaveUnhealthyNodes() {
    if (this.#calls.size === 0) {
      clearInterval(this.#monitor);
      this.#monitor = undefined;
      return;
    }
    const isAnyServing = this.#endpoints.some(({ state }) => state === "serving");
    for (const endpoint of this.#endpoints) {
      if (isAnyServing && ["down", "not serving"].includes(endpoint.state)) endpoint.cancelAttempts();
      endpoint.maybeCheck();
    }
  }

  /** Returns the next of the healthiest endpoints, or undefined if all are down. */
  #pick() {
    for (const endpoint of this.#endpoints) endpoint.maybeCheck();
    for (const state of ["serving", "suspect", "not serving"]) {
      const candidates = this.#endpoints.filter((endpoint) => endpoint.state === state);
      if (candidates.length > 0) return candidates[this.#turn++ % candidates.length];
    }
    // grpc-js reports a failed TLS handshake only as text.
    if (this.#endpoints.every(({ problem }) => /certificate|SSL routines/.test(problem))) {
      throw new RaftCacheError("UNAUTHENTICATED", `TLS failed; check the URL's ca, cert and key: ${this.#problems()}`);
    }
  }

  /** Returns whether `error` refuses the header `refused`, and the secret's file has another secret by now. */
  #hasNewSecret(error, refused) {
    if (error.reason !== "UNAUTHENTICATED") return false;
    try {
      this.#authorization = this.#url.readAuthorization();
    } catch {
      // The file is being replaced, or was a pipe. The last secret stays in use.
    }
    return this.#authorization !== refused;
  }

  #problems() {
    return [...new Set(this.#endpoints.map(({ problem }) => problem))].join("; ");
  }

  #timedOut(timeoutMs, cause, isUnknown) {
    const reason = isUnknown ? "OUTCOME_UNKNOWN" : (cause?.reason ?? "UNAVAILABLE");
    const unsent = this.#endpoints.every(({ state }) => state === "down")
      ? `no node is reachable; check the URL's hosts, ports and TLS: ${this.#problems()}`
      : "the call was still waiting to be sent";
    return new RaftCacheError(reason, `gave up after ${timeoutMs} ms: ${cause?.message ?? unsent}`, { retryable: true, cause });
  }

  close() {
    this.#isClosed = true;
    clearInterval(this.#monitor);
    for (const controller of this.#calls) controller.abort();
    for (const endpoint of this.#endpoints) endpoint.close();
  }
}
