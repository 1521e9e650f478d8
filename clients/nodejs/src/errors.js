// The client's error type, and the translation of gRPC's errors into it.

import { status } from "@grpc/grpc-js";

/** The codes with which the gRPC library reports a timeout, or a broken connection or stream. */
const TRANSIENT = [status.UNAVAILABLE, status.DEADLINE_EXCEEDED, status.CANCELLED, status.INTERNAL, status.UNKNOWN];

export class RaftCacheError extends Error {
  name = "RaftCacheError";

  constructor(reason, message, { definite = true, retryable = false, cause } = {}) {
    super(message, cause === undefined ? {} : { cause });
    Object.assign(this, { reason, definite, retryable });
  }
}

/** Translates the error of one attempt. Without a reason from a node, its outcome is unknown. */
export function fromGrpc(error) {
  const trailer = (name) => error.metadata?.get(`raftcache-${name}`)[0];
  if (trailer("reason")) {
    const facts = { definite: trailer("definite") === "true", retryable: trailer("transient") === "true" };
    return new RaftCacheError(trailer("reason"), error.details, facts);
  }
  const retryable = TRANSIENT.includes(error.code);
  return new RaftCacheError(retryable ? "UNAVAILABLE" : "INTERNAL", error.message, { definite: false, retryable });
}

export const cancelled = (signal) => new RaftCacheError("CANCELLED", "the call was aborted", { cause: signal.reason });
export const closed = () => new RaftCacheError("CLIENT_CLOSED", "the client is closed");
