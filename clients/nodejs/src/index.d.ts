/// <reference types="node" />
/// <reference lib="esnext.disposable" />

/** A client of one cluster. It fails over between nodes, and applies each write once. Share one within a process. */
export class Client implements AsyncDisposable {
  /** Checks a URL such as `raftcache://ada:secret@n1,n2,n3/namespace?ca=ca.pem`. The first call connects. */
  constructor(url: string, options?: ClientOptions);
  /** Returns the key's entry, or undefined if it is absent. */
  get(key: Bytes, options?: ReadOptions & { maxAgeMs?: number }): Promise<Entry | undefined>;
  /** Writes a key. A condition that does not hold is no error: the result has `succeeded: false`. */
  put(key: Bytes, value: Bytes, options?: WriteOptions & PutFields): Promise<WriteResult & { header: Header }>;
  delete(key: Bytes, options?: WriteOptions): Promise<DeleteResult & { header: Header }>;
  /** Adds `delta`, by default 1, to a signed 64-bit counter, and returns the sum. A TTL applies only to a new key. */
  increment(key: Bytes, delta?: Integer, options?: IncrementOptions & { minimum?: never; maximum?: never }): Promise<bigint>;
  /** Returns undefined, and writes nothing, if the sum would pass `minimum` or `maximum`. */
  increment(key: Bytes, delta: Integer, options: IncrementOptions): Promise<bigint | undefined>;
  /** Runs `then` if all conditions hold, and else `otherwise`, atomically. All keys must share a `{tag}`. */
  transaction(request: Transaction): Promise<{ header: Header; succeeded: boolean; results: OperationResult[] }>;
  /** Yields entries in key order. Each page is a read of its own, with its own timeout. */
  scan(options?: ScanOptions): AsyncGenerator<Entry, void>;
  /** Resolves when the watch has started: every later write is an event. Without a key or range, it watches all keys. */
  watch(options?: WatchOptions): Promise<Watch>;
  /** Grants a lease for the keys in the slot of `key`, and renews it until it is revoked or lost. */
  lease(key: Bytes, options?: LeaseOptions): Promise<Lease>;
  /** Waits for a lock until `signal` is aborted. `timeoutMs` limits only the request that joins its queue. */
  lock(name: Bytes, options?: LockOptions): Promise<Lock>;
  /** Acquires a lock, or returns undefined if it is held. */
  tryLock(name: Bytes, options?: LockOptions): Promise<Lock | undefined>;
  /** Calls a unary method of kv.proto, such as "Touch", with the same retries. Its fields are in camel case. */
  call<Response = Record<string, any>>(method: string, request?: KeyOptions & Record<string, unknown>): Promise<Response>;
  /** Ends all watches, revokes all leases and locks, and fails the calls in progress. It takes at most 3 s. */
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

export class RaftCacheError extends Error {
  constructor(reason: string, message: string, options?: { definite?: boolean; retryable?: boolean; cause?: unknown });
  /** A reason from docs/reference/errors.md, or `CANCELLED` after an abort, or `CLIENT_CLOSED`. */
  readonly reason: string;
  /** Whether the call certainly had no effect. If not, the write may be applied once, now or later. */
  readonly definite: boolean;
  /** Whether the same call is safe to make again, and may succeed later. */
  readonly retryable: boolean;
  /** With `COMPACTED`, the position from which to watch after listing the keys again. */
  readonly position?: string;
}

/** Yields each change once. Leaving the loop closes it. It throws if no node serves it for `timeoutMs`. */
export interface Watch extends AsyncIterable<WatchEvent>, Disposable {
  /** Where another watch can resume. Of the events that arrived together, only the last one moves it. */
  readonly position: string;
  /** Ends the loop without an error. */
  close(): void;
}

export interface Lease extends AsyncDisposable {
  readonly id: bigint;
  /** It is aborted when the lease is revoked or lost. If renewals fail, that happens before the lease can expire. */
  readonly signal: AbortSignal;
  /** Ends the lease, and deletes its keys. */
  revoke(options?: { timeoutMs?: number }): Promise<void>;
}

export interface Lock extends Omit<Lease, "revoke"> {
  /** The fencing token, which is higher than that of every earlier holder. */
  readonly token: bigint;
  /** A write with this guard fails with `FENCED` once its slot has seen the guard of a later holder. */
  readonly guard: Guard;
  release(options?: { timeoutMs?: number }): Promise<void>;
}

/** A string is sent as UTF-8. */
export type Bytes = string | Uint8Array;
/** A number must be a safe integer. */
export type Integer = bigint | number;
export type Guard = { lock: Bytes; token: bigint };
export type EventKind = "put" | "delete" | "expired" | "evicted";

export type ClientOptions = {
  /** How long a call may take with all its waiting and attempts; by default 30,000. A write ends within two minutes. */
  timeoutMs?: number;
};
export type CallOptions = { signal?: AbortSignal; timeoutMs?: number };
/** `namespace` overrides that of the URL. */
export type KeyOptions = CallOptions & { namespace?: string };
export type ReadOptions = KeyOptions & { consistency?: "linearizable" | "stale" };
export type WriteOptions = KeyOptions & { conditions?: Condition[]; guard?: Guard; returnPrevious?: boolean };
/** Give at most one of these. */
export type Expiry = { ttlMs?: number; slidingTtlMs?: number; expireAtMs?: number; keepTtl?: true; noTtl?: true };
export type PutFields = Expiry & { lease?: bigint };
export type IncrementFields = Expiry & { initial?: Integer; minimum?: Integer; maximum?: Integer };
export type IncrementOptions = KeyOptions & IncrementFields;
/** The keys with a prefix, or those in `[lo, hi)`. */
export type Range = { prefix?: Bytes; lo?: Bytes; hi?: Bytes };
export type ScanOptions = ReadOptions & Range & { limit?: number; pageSize?: number; keysOnly?: boolean };
export type WatchOptions = KeyOptions & Range & { key?: Bytes; position?: string; previous?: boolean; kinds?: EventKind[] };
/** `ttlMs` is 15,000 by default. `signal` aborts only the wait for the lease or lock. */
export type LeaseOptions = KeyOptions & { ttlMs?: number };
/** Observers of the lock see `value`. */
export type LockOptions = LeaseOptions & { value?: Bytes };

/** Compares what is stored with what is given. An absent key has version 0 and revisions 0. */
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
  /** How often the key was written since it was created. */
  version: bigint;
  createRevision: bigint;
  modRevision: bigint;
  /** It is 0 if the key has no lease. */
  lease: bigint;
  /** The time that the key had left when it was read. It is 0 if the key does not expire. */
  ttlMs: number;
  slidingTtlMs: number;
  /** It is "unspecified" for a plain value. Only Redis clients can read the others. */
  type: "unspecified" | "hash" | "set" | "list" | "zset" | "stream" | "bitmap";
};
/** Revisions of different shards do not compare. */
export type Header = { shard: number; revision: bigint };
/** `current` is the stored entry if a condition did not hold. */
export type WriteResult = { succeeded: boolean; previous?: Entry; current?: Entry };
export type DeleteResult = WriteResult & { deleted: boolean };
/** It has the field of its operation, or `error` if the result did not fit into the response. */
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
