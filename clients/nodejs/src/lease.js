// Leases that renew themselves, and locks, whose claims are such leases. The rules are at the top of lease.proto.

import { setMaxListeners } from "node:events";

import { pause, stopwatch } from "./cluster.js";
import { cancelled, closed, RaftCacheError } from "./errors.js";

const TTL_MS = 15_000;
/** The part of its TTL for which a lease is trusted, counted from when its last successful renewal was sent. */
const TRUSTED = 0.9;
/** Longer TTLs are renewed as if they were a day, because timers overflow after 24 days. */
const TIMER_MS_MAX = 86_400_000;
/** A failover can delay one grant by much of its TTL. If this many are late in a row, the TTL is too short. */
const GRANTS_MAX = 3;
/** The longest wait that ObserveLock allows. */
const OBSERVE_MS = 1_000;

class Lease {
  #cluster;
  #cleanups;
  #ttlMs;
  #sinceRenewal = stopwatch();
  #ended = new AbortController();
  #granted;
  #revoked;
  #cleanup = () => this.revoke();

  /** Calls GrantLease or Lock. Until the lease ends, the set `cleanups` has a function that revokes it. */
  static async grant(cluster, cleanups, method, { signal, ttlMs = TTL_MS, ...request }) {
    for (let grants = 0; grants < GRANTS_MAX; grants += 1) {
      if (signal?.aborted) throw cancelled(signal);
      if (cluster.isClosing) throw closed();
      const lease = new Lease();
      lease.#cluster = cluster;
      lease.#cleanups = cleanups.add(lease.#cleanup);
      lease.#ttlMs = Math.min(Number(ttlMs), TIMER_MS_MAX);
      // The call outlives `signal`, because only its response tells which lease to revoke.
      lease.#granted = cluster.call(method, { ...request, ttlMs });
      setMaxListeners(0, lease.#ended.signal);
      try {
        const response = await abortable(lease.#granted, signal);
        if (lease.#ended.signal.aborted) throw closed();
        lease.id = response.lease;
        if (lease.id && lease.#sinceRenewal() < lease.#ttlMs / 2) {
          lease.#keepAlive();
          return { lease, token: response.token };
        }
        await abortable(lease.revoke(), signal);
        if (!lease.id) return {};
      } catch (error) {
        abandon(lease);
        throw error;
      }
    }
    throw new RaftCacheError("LEASE_EXPIRED", "granting the lease took more than half of its TTL; increase ttlMs");
  }

  get signal() {
    // The timer is late if the event loop was blocked.
    if (this.#remainingMs() <= 0) this.#lose();
    return this.#ended.signal;
  }

  revoke(options) {
    this.#ended.abort(new RaftCacheError("CANCELLED", "the lease was revoked, or its client was closed"));
    return (this.#revoked ??= this.#sendRevoke(options));
  }

  [Symbol.asyncDispose]() {
    return this.revoke();
  }

  async #sendRevoke(options) {
    try {
      const { lease } = await this.#granted;
      // A signal is often aborted by now, and others would then wait for the TTL.
      if (lease) await this.#cluster.call("RevokeLease", { ...options, lease, signal: undefined });
    } catch (error) {
      this.#revoked = undefined;
      throw error;
    } finally {
      this.#cleanups.delete(this.#cleanup);
    }
  }

  async #keepAlive() {
    // A hung node must leave time to try the others.
    const attemptTimeoutMs = this.#ttlMs / 8;
    while (!this.signal.aborted) {
      const timer = setTimeout(() => this.#lose(), this.#remainingMs());
      try {
        await pause(this.#ttlMs / 3 - this.#sinceRenewal(), this.signal);
        const sinceSent = stopwatch();
        await this.#cluster.call("KeepAlive", { lease: this.id, signal: this.signal, timeoutMs: Infinity, attemptTimeoutMs });
        this.#sinceRenewal = sinceSent;
      } catch (error) {
        this.#lose(error);
      }
      clearTimeout(timer);
    }
  }

  #remainingMs() {
    return TRUSTED * this.#ttlMs - this.#sinceRenewal();
  }

  /** It does not revoke the lease, because the holder may need the rest of the TTL to stop. */
  #lose(cause) {
    if (this.#ended.signal.aborted) return;
    this.#cleanups.delete(this.#cleanup);
    const message = `the lease was lost: ${cause?.message ?? "it was not renewed in time"}`;
    this.#ended.abort(new RaftCacheError("LEASE_EXPIRED", message, { cause }));
  }
}

export async function grantLease(cluster, cleanups, request) {
  return (await Lease.grant(cluster, cleanups, "GrantLease", request)).lease;
}

/** Waits for a lock. With `request.ifFree`, it returns undefined if the lock is held. */
export async function acquireLock(cluster, cleanups, request) {
  const { name, namespace, signal } = request;
  const observe = { name, namespace, signal, timeoutMs: Infinity, waitMs: OBSERVE_MS };
  for (;;) {
    let { lease, token } = await Lease.grant(cluster, cleanups, "Lock", request);
    if (!lease && request.ifFree) return undefined;
    if (!lease) {
      await pause(OBSERVE_MS, signal); // The queue is full.
      continue;
    }
    try {
      for (let claim = lease.id; claim && !token && !lease.signal.aborted; ) {
        ({ lease: claim, token } = await cluster.call("ObserveLock", { ...observe, lease: claim }));
      }
      if (lease.signal.reason?.reason === "CANCELLED") throw closed();
    } catch (error) {
      abandon(lease);
      throw error;
    }
    if (token && !lease.signal.aborted) {
      return Object.assign(lease, { token, guard: { lock: name, token }, release: lease.revoke });
    }
    abandon(lease);
  }
}

/** Revokes a lease in the background. If that fails, the lease expires. */
function abandon(lease) {
  lease.revoke().catch(() => {});
}

/** Waits for a write until `signal` is aborted. The write goes on. */
function abortable(write, signal) {
  return new Promise((resolve, reject) => {
    const abort = () => reject(Object.assign(cancelled(signal), { definite: false }));
    signal?.addEventListener("abort", abort);
    write.then(resolve, reject).finally(() => signal?.removeEventListener("abort", abort));
  });
}
