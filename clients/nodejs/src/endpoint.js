// The channels to one address of the URL, and the health of the node there.
//
// grpc-js does not check health by itself. The checks here run only while the client is used, so an idle client sends
// nothing and does not keep its process alive.

import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";

import { Client, credentials, Metadata } from "@grpc/grpc-js";

import { closed, fromGrpc } from "./errors.js";

export const CHECK_INTERVAL_MS = 250;
const CHECK_TIMEOUT_MS = 2_000;
const KEEPALIVE_MS = 10_000;
/** A node serves 1,000 streams on a connection. The rest is a margin for those that it is still ending. */
const STREAMS_MAX = 900;
/** A serialised `grpc.health.v1.HealthCheckResponse` with the status SERVING. */
const SERVING = Buffer.from([8, 1]);
const CHANNEL_OPTIONS = {
  // A host name may stand for several nodes.
  "grpc.service_config": JSON.stringify({ loadBalancingConfig: [{ round_robin: {} }] }),
  "grpc.service_config_disable_resolution": 1,
  "grpc.dns_min_time_between_resolutions_ms": 1_000,
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1_000,
  "grpc.keepalive_time_ms": KEEPALIVE_MS,
  // On a slow network, a ping waits behind the data that was sent before it.
  "grpc.keepalive_timeout_ms": 15_000,
  // The client must see every attempt, to know whether a write may have been applied.
  "grpc.enable_retries": 0,
  "grpc.enable_http_proxy": 0,
  "grpc.max_receive_message_length": -1,
  "grpc.use_local_subchannel_pool": 1,
};

const unchanged = (data) => data;

export class Endpoint {
  /** The last health check found it "serving", "not serving" or "down". It is "suspect" if a call has failed since. */
  state = "down";
  /** Why the node was last found to be down. */
  problem = "no response";
  #checkAt = 0;
  #closing = new AbortController();
  #sockets = new Set();
  #newStub;
  /** Each kind of call has its own channels, so that it never waits behind another kind. A channel is `{stub, calls}`. */
  #pools = { control: [], data: [], waiting: [] };

  constructor(address, tls) {
    const host = address.replace(/^\[|\]?:\d+$/g, "");
    const verify = { checkServerIdentity: (_, certificate) => checkServerIdentity(host, certificate) };
    const security = tls ? credentials.createFromSecureContext(tls, verify) : credentials.createInsecure();
    this.#trackSockets(security);
    // TLS forbids an IP address as the server name. The certificate is still verified against `host`.
    const serverName = tls && isIP(host) && { "grpc.ssl_target_name_override": "raftcache" };
    this.#newStub = () => new Client(`dns:${address}`, security, { ...CHANNEL_OPTIONS, ...serverName });
  }

  async maybeCheck() {
    if (performance.now() < this.#checkAt) return;
    this.#checkAt = Infinity;
    try {
      const options = { pool: "control", metadata: new Metadata(), timeoutMs: CHECK_TIMEOUT_MS, signal: this.#closing.signal };
      const response = await this.unary("/grpc.health.v1.Health/Check", Buffer.alloc(0), options);
      this.state = SERVING.equals(response) ? "serving" : "not serving";
    } catch (error) {
      this.state = "down";
      this.problem = error.message.replace(/^.*Last error: |\s*\. Resolution note: $/g, "");
    }
    this.#checkAt = performance.now() + CHECK_INTERVAL_MS;
  }

  suspect() {
    if (this.state === "serving") this.state = "suspect";
  }

  unary(path, request, { pool, metadata, timeoutMs, signal }) {
    return new Promise((resolve, reject) => {
      const options = { deadline: Date.now() + Math.ceil(timeoutMs) };
      const cancel = () => call.cancel();
      const { stub, calls } = this.#channel(pool);
      const call = stub.makeUnaryRequest(path, unchanged, unchanged, request, metadata, options, (error, response) => {
        calls.delete(call);
        signal.removeEventListener("abort", cancel);
        if (error) reject(fromGrpc(error));
        else resolve(response);
      });
      calls.add(call);
      signal.addEventListener("abort", cancel);
    });
  }

  stream(path, metadata) {
    const { stub, calls } = this.#channel("waiting");
    const call = stub.makeBidiStreamRequest(path, unchanged, unchanged, metadata);
    calls.add(call);
    return call.on("status", () => calls.delete(call));
  }

  /** Makes the attempts in progress fail, apart from the control calls, which have short timeouts. */
  cancelAttempts() {
    for (const { calls } of [...this.#pools.data, ...this.#pools.waiting]) calls.forEach((call) => call.cancel());
  }

  close() {
    this.#closing.abort();
    for (const { stub } of Object.values(this.#pools).flat()) stub.close();
    for (const socket of this.#sockets) socket.destroy();
  }

  #channel(pool) {
    let channel = this.#pools[pool].find(({ calls }) => calls.size < STREAMS_MAX);
    if (!channel) this.#pools[pool].push((channel = { stub: this.#newStub(), calls: new Set() }));
    return channel;
  }

  /** grpc-js never ends a handshake with a hung node, which keeps the process alive. Only this hook shows its sockets. */
  #trackSockets(security) {
    const create = security._createSecureConnector?.bind(security);
    security._createSecureConnector = (...parameters) => {
      const connector = create(...parameters);
      const connect = connector.connect.bind(connector);
      connector.connect = (socket) => {
        this.#sockets.add(socket.unref().setKeepAlive(true, KEEPALIVE_MS));
        socket.once("close", () => this.#sockets.delete(socket));
        return this.#closing.signal.aborted ? Promise.reject(closed()) : connect(socket);
      };
      return connector;
    };
  }
}
