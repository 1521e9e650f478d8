// A watch that resumes on another stream when its stream fails or falls silent.
//
// It reads only when its consumer asks for an event, so gRPC's flow control holds the node back.

import { pause, stopwatch } from "./cluster.js";
import { cancelled, fromGrpc, RaftCacheError } from "./errors.js";
import { decode, encode } from "./messages.js";

const PROGRESS_MS = 1_000;
/** A stream that has missed this many milliseconds of progress marks is dead. */
const SILENCE_MS = 4 * PROGRESS_MS;
/** A large response on a slow network looks like silence, so the limit doubles up to this. It allows 1 MiB at 16 KiB/s. */
const SILENCE_MS_MAX = 16 * SILENCE_MS;
const RESUME_DELAY_MS = 50;

export class Watch {
  #cluster;
  #create;
  #timeoutMs;
  #signal;
  #closing = new AbortController();
  #endpoint;
  #stream;
  #responses;
  #events = this.#readEvents();

  /** Returns a watch that a node has confirmed. Until it ends, the set `cleanups` has a function that closes it. */
  static async open(cluster, cleanups, { signal, timeoutMs, position, namespace = cluster.namespace, ...selection }) {
    if (signal?.aborted) throw cancelled(signal);
    const watch = new Watch();
    watch.position = position;
    watch.#cluster = cluster;
    watch.#create = { ...selection, namespace, progressMs: PROGRESS_MS };
    watch.#timeoutMs = timeoutMs;
    watch.#signal = signal;
    const close = () => watch.close();
    cleanups.add(close);
    signal?.addEventListener("abort", close);
    watch.#closing.signal.addEventListener("abort", () => {
      cleanups.delete(close);
      signal?.removeEventListener("abort", close);
    });
    try {
      await watch.#connect();
      return watch;
    } catch (error) {
      close();
      throw signal?.aborted ? cancelled(signal) : error;
    }
  }

  [Symbol.asyncIterator]() {
    return this.#events;
  }

  close() {
    this.#closing.abort();
    this.#dropStream();
  }

  [Symbol.dispose]() {
    this.close();
  }

  async *#readEvents() {
    try {
      for (;;) {
        const { events, position } = await this.#readRevisions();
        if (events.length === 0) this.position = position;
        for (const event of events) {
          this.#closing.signal.throwIfAborted();
          if (event === events.at(-1)) this.position = position;
          yield event;
        }
      }
    } catch (error) {
      if (this.#signal?.aborted) throw cancelled(this.#signal);
      if (!this.#closing.signal.aborted) throw error;
    } finally {
      this.close();
    }
  }

  /** Returns the events up to the next position. It drops the fragments of a failed stream, which the next one repeats. */
  async #readRevisions() {
    for (let silenceMs = SILENCE_MS; ; ) {
      const elapsed = stopwatch();
      try {
        const events = [];
        for (;;) {
          const response = await this.#read(silenceMs);
          for (const event of response.events) events.push({ ...event, shard: response.shard });
          if (!response.fragment) return { events, position: response.position };
        }
      } catch (error) {
        this.#closing.signal.throwIfAborted();
        // The secret may have been rotated. If not, the next stream is refused too.
        if (!error.retryable && error.reason !== "UNAUTHENTICATED") throw error;
        if (error.reason === "UNAVAILABLE") this.#endpoint.suspect();
        if (elapsed() > 0.9 * silenceMs) silenceMs = Math.min(2 * silenceMs, SILENCE_MS_MAX);
      }
      await pause(RESUME_DELAY_MS, this.#closing.signal);
      await this.#connect();
    }
  }

  async #connect() {
    const request = encode("Watch", { watchId: 1, create: { ...this.#create, position: this.position } });
    const attempt = (endpoint, { metadata, timeoutMs }) => {
      this.#dropStream();
      this.#endpoint = endpoint;
      this.#stream = endpoint.stream("/raftcache.v1.KvService/Watch", metadata);
      this.#stream.on("error", () => {}); // The iterator reports it.
      this.#stream.write(request);
      this.#responses = this.#stream[Symbol.asyncIterator]();
      return this.#read(timeoutMs);
    };
    const created = await this.#cluster.retry(attempt, { pool: "waiting", signal: this.#closing.signal, timeoutMs: this.#timeoutMs });
    this.position = created.position;
  }

  async #read(timeoutMs) {
    const timer = setTimeout(() => this.#dropStream(), timeoutMs);
    const { value, error } = await this.#responses.next().catch((error) => ({ error }));
    clearTimeout(timer);
    if (error?.metadata) throw fromGrpc(error);
    if (!value) throw new RaftCacheError("UNAVAILABLE", "the watch's stream ended or stopped responding", { retryable: true });
    const response = decode("Watch", value);
    if (!response.error) return response;
    const ended = new RaftCacheError(response.error.reason, response.error.message, response.error);
    if (ended.reason === "COMPACTED") ended.position = response.position;
    throw ended;
  }

  #dropStream() {
    this.#stream?.cancel();
    this.#stream?.destroy();
  }
}
