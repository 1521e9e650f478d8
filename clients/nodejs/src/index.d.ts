/// <reference types="node" />
/// <reference lib="esnext.disposable" />

/**
 * A client for a raftcache cluster. Create one and share it in your application. When a node fails, the client retries
 * its calls on another node, and a retried write is applied at most once. A failed call rejects with a `RaftCacheError`.
 *
 * At most 256 requests are in flight, and the time that others wait for their turn counts toward their timeout. The
 * client opens one connection to each address for reads and writes, one for health checks and renewals, and one for every
 * 900 watches and pending locks. It leaves a node that hangs within 3 seconds. That takes up to 25 seconds if several
 * nodes share a host name, or if only the connection for reads and writes fails silently, so list each node separately.
 */
export class Client implements AsyncDisposable {
  /**
   * Creates a client from a URL such as `raftcache://ada:secret@n1,n2,n3/namespace?ca=ca.pem`. It does not connect until
   * the first call. If the URL or an option is invalid, it throws an error with the reason `CONFIG`.
   *
   * Environment variables are not read. Certificate files are read once, but a password or token file is read again
   * whenever a node rejects the credentials, so you can rotate the secret without a restart.
   */
  constructor(url: string, options?: ClientOptions);
  /**
   * Returns the key's entry, or undefined if the key does not exist. With `maxAgeMs`, the entry may be out of date by up
   * to that many milliseconds.
   */
  get(key: Bytes, options?: ReadOptions & { maxAgeMs?: number }): Promise<Entry | undefined>;
  /** Stores a value under a key. If a condition does not hold, nothing is written and the result has `succeeded: false`. */
  put(key: Bytes, value: Bytes, options?: WriteOptions & PutFields): Promise<WriteResult & { header: Header }>;
  /** Deletes a key. In the result, `deleted` is true if the key existed, and `succeeded` is false if a condition failed. */
  delete(key: Bytes, options?: WriteOptions): Promise<DeleteResult & { header: Header }>;
  /** Adds `delta` (default 1) to a signed 64-bit counter and returns the new value. A TTL applies only if the key is new. */
  increment(key: Bytes, delta?: Integer, options?: IncrementOptions & { minimum?: never; maximum?: never }): Promise<bigint>;
  /** Adds `delta` to a counter. If the new value would be outside `minimum` or `maximum`, returns undefined and writes nothing. */
  increment(key: Bytes, delta: Integer, options: IncrementOptions): Promise<bigint | undefined>;
  /**
   * Atomically runs the operations in `then` if all conditions hold, and those in `otherwise` if not. All keys must be in
   * the same hash slot, so give them a common hash tag, as in `{cart:7}.items` and `{cart:7}.owner`.
   */
  transaction(request: Transaction): Promise<{ header: Header; succeeded: boolean; results: OperationResult[] }>;
  /**
   * Yields the entries in a range of keys, in key order. The entries are fetched in pages, and `timeoutMs` applies to each
   * page. A key that is created or deleted during the scan may or may not be returned.
   */
  scan(options?: ScanOptions): AsyncGenerator<Entry, void>;
  /**
   * Starts watching a key, a prefix or a range, or all keys if you specify none of them. The watch reports every write
   * that is sent after the promise has resolved.
   */
  watch(options?: WatchOptions): Promise<Watch>;
  /**
   * Creates a lease and renews it in the background until it is revoked or lost. Keys that you write with
   * `lease: lease.id` are deleted when the lease ends. They must be in the same hash slot as `key`.
   */
  lease(key: Bytes, options?: LeaseOptions): Promise<Lease>;
  /**
   * Acquires a distributed lock, waiting as long as necessary, and renews it in the background. To limit the wait, pass a
   * `signal`. `timeoutMs` applies only to the request that joins the lock's queue.
   */
  lock(name: Bytes, options?: LockOptions): Promise<Lock>;
  /** Acquires a distributed lock without waiting. Returns undefined if the lock is already held. */
  tryLock(name: Bytes, options?: LockOptions): Promise<Lock | undefined>;
  /**
   * Calls any non-streaming gRPC method of kv.proto, such as "Touch", and retries it like any other call. The field names
   * of the request and the response are in camel case.
   */
  call<Response = Record<string, any>>(method: string, request?: KeyOptions & Record<string, unknown>): Promise<Response>;
  /**
   * Stops all watches, revokes all leases and locks, and aborts the calls in progress. Until then, open watches, leases
   * and locks keep the process alive. Closing takes at most 3 seconds. However, if a node's host is dropping packets, the
   * process may take two minutes to exit, because grpc-js cannot cancel a connection attempt.
   */
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

/** The error of a failed call. Base your handling on `reason` and `definite`, because the message may change. */
export class RaftCacheError extends Error {
  constructor(reason: string, message: string, options?: { definite?: boolean; retryable?: boolean; cause?: unknown });
  /** The stable name of the error: one from docs/reference/errors.md, `CANCELLED` after an abort, or `CLIENT_CLOSED`. */
  readonly reason: string;
  /** True if the call had no effect and never will. If false, the write may have been applied or may be applied later. */
  readonly definite: boolean;
  /** True if it is safe to repeat the call, and the call may succeed later. */
  readonly retryable: boolean;
  /** If `reason` is `COMPACTED`, the position from which to start a new watch after you have scanned the keys again. */
  readonly position?: string;
}

/**
 * A stream of changes to keys. Read it with `for await`, which yields each change exactly once. Leaving the loop closes
 * the watch. If a node fails, the watch resumes on another node, and the loop throws if none serves it within `timeoutMs`.
 * To continue after that, open a new watch from `position`. The loop throws `COMPACTED` if the watch has fallen so far
 * behind that the cluster no longer has the changes.
 */
export interface Watch extends AsyncIterable<WatchEvent>, Disposable {
  /**
   * A token from which a new watch can resume. Events arrive in groups, and the position advances only with the last event
   * of a group, so the new watch may repeat the latest events.
   */
  readonly position: string;
  /** Stops the watch. A loop that is reading from it ends without an error. */
  close(): void;
}

/**
 * A lease that the client renews in the background, so do not block the event loop. The keys that are attached to it are
 * deleted when it ends.
 */
export interface Lease extends AsyncDisposable {
  readonly id: bigint;
  /** Aborted when the lease is revoked or lost. If renewals fail, the signal is aborted before the lease can expire. */
  readonly signal: AbortSignal;
  /** Ends the lease, and deletes its keys. */
  revoke(options?: { timeoutMs?: number }): Promise<void>;
}

/** A distributed lock that you hold. Stop the protected work if its `signal` is aborted. */
export interface Lock extends Omit<Lease, "revoke"> {
  /** The fencing token, a number that is higher than the token of every previous holder. */
  readonly token: bigint;
  /**
   * Pass this as a write's `guard`. The write fails with `FENCED` if a later holder has used its guard in the same hash
   * slot. To guard an increment, put it in a transaction.
   */
  readonly guard: Guard;
  /** Releases the lock, so that the next waiting client can acquire it. */
  release(options?: { timeoutMs?: number }): Promise<void>;
}

/** A key or a value. Strings are encoded as UTF-8. */
export type Bytes = string | Uint8Array;
/** A 64-bit integer. If you pass a `number`, it must be a safe integer. */
export type Integer = bigint | number;
export type Guard = { lock: Bytes; token: bigint };
export type EventKind = "put" | "delete" | "expired" | "evicted";

export type ClientOptions = {
  /** The time limit for each call in milliseconds, including retries. The default is 30,000. Writes are limited to two minutes. */
  timeoutMs?: number;
};
export type CallOptions = { signal?: AbortSignal; timeoutMs?: number };
/** `namespace` overrides the namespace in the client's URL for this call. */
export type KeyOptions = CallOptions & { namespace?: string };
export type ReadOptions = KeyOptions & { consistency?: "linearizable" | "stale" };
export type WriteOptions = KeyOptions & { conditions?: Condition[]; guard?: Guard; returnPrevious?: boolean };
/**
 * When a key expires. Set at most one field: `ttlMs` is a duration, `slidingTtlMs` is a duration that restarts when the key
 * is read, `expireAtMs` is a Unix time, `keepTtl` keeps the key's current TTL, and `noTtl` means that it never expires.
 */
export type Expiry = { ttlMs?: number; slidingTtlMs?: number; expireAtMs?: number; keepTtl?: true; noTtl?: true };
export type PutFields = Expiry & { lease?: bigint };
export type IncrementFields = Expiry & { initial?: Integer; minimum?: Integer; maximum?: Integer };
export type IncrementOptions = KeyOptions & IncrementFields;
/** Selects either the keys that begin with `prefix`, or the keys from `lo` (inclusive) to `hi` (exclusive). */
export type Range = { prefix?: Bytes; lo?: Bytes; hi?: Bytes };
export type ScanOptions = ReadOptions & Range & { limit?: number; pageSize?: number; keysOnly?: boolean };
export type WatchOptions = KeyOptions & Range & { key?: Bytes; position?: string; previous?: boolean; kinds?: EventKind[] };
/** `ttlMs` is how long a lease or lock lasts without a renewal (default 15,000). `signal` aborts only the wait to acquire it. */
export type LeaseOptions = KeyOptions & { ttlMs?: number };
/** `value` describes the holder to other clients that look up the lock. */
export type LockOptions = LeaseOptions & { value?: Bytes };

/** Compares a property of the stored key with the given value. If the key does not exist, its version and revisions are 0. */
export type Condition = { comparison?: "equal" | "not_equal" | "greater" | "less" } & (
  { exists: boolean } | { version: Integer } | { modRevision: Integer } | { createRevision: Integer } | { value: Bytes }
);
export type Operation =
  | { get: { key: Bytes } }
  | { put: { key: Bytes; value: Bytes; returnPrevious?: boolean } & PutFields }
  | { delete: { key: Bytes; returnPrevious?: boolean } }
  | { increment: { key: Bytes; delta?: Integer } & IncrementFields }
  | { append: { key: Bytes; value: Bytes } & Expiry }
  | { touch: { key: Bytes } & Expiry };
export type Transaction = KeyOptions & {
  conditions?: (Condition & { key: Bytes })[];
  then?: Operation[];
  otherwise?: Operation[];
  guard?: Guard;
};

export type Entry = {
  key: Buffer;
  value: Buffer;
  /** The number of times that the key has been written since it was created. */
  version: bigint;
  createRevision: bigint;
  modRevision: bigint;
  /** The id of the lease that the key is attached to, or 0 if it has no lease. */
  lease: bigint;
  /** The key's remaining time to live in milliseconds when it was read, or 0 if it has no TTL. */
  ttlMs: number;
  slidingTtlMs: number;
  /** "unspecified" for a plain value. The other types are Redis collections, whose elements only Redis clients can read. */
  type: "unspecified" | "hash" | "set" | "list" | "zset" | "stream" | "bitmap";
};
/** A shard and its revision, a counter of the shard's changes. Revisions of different shards cannot be compared. */
export type Header = { shard: number; revision: bigint };
/** If a condition did not hold, `succeeded` is false and `current` is the key's current entry. */
export type WriteResult = { succeeded: boolean; previous?: Entry; current?: Entry };
export type DeleteResult = WriteResult & { deleted: boolean };
/** The result of one operation. The field named after the operation is set, or `error` if the result was too large to return. */
export type OperationResult = {
  get?: { entry?: Entry };
  put?: WriteResult;
  delete?: DeleteResult;
  increment?: { value: bigint; outOfBounds: boolean };
  append?: { length: bigint };
  touch?: { found: boolean };
  error?: Pick<RaftCacheError, "reason" | "message" | "definite" | "retryable">;
};
export type WatchEvent = Header & { kind: EventKind; key: Buffer; entry?: Entry; previous?: Entry };
