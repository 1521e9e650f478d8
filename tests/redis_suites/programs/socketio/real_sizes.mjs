// Uses two socket.io servers and their Redis adapter with default settings, on a large room and with a large message.

import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter } from "@socket.io/redis-adapter";
import Redis from "ioredis";
import { Server } from "socket.io";
import { io } from "socket.io-client";
import { connection, range, run, size, timed, waitUntil } from "../real_sizes/scenario.mjs";

async function startServer() {
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const [publisher, subscriber] = [new Redis(connection), new Redis(connection)];
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("connection", (socket) => socket.join("room"));
  await subscriber.ping(); // The reply follows those to the adapter's subscriptions.
  return server;
}

const [sender, receiver] = [await startServer(), await startServer()];

/** Connects a client to the second server, so that all which the first one sends to it passes through Redis. */
async function connect(user) {
  const options = { transports: ["websocket"], forceNew: true, auth: { user, token: "x".repeat(200) } };
  const client = io(`ws://127.0.0.1:${receiver.httpServer.address().port}`, options);
  await new Promise((resolve) => client.once("connect", resolve));
  return client;
}

await run({
  "socketio-room": async () => {
    let received = 0;
    for (const user of range(size)) (await connect(user)).on("news", () => received++);
    const sockets = await timed(() => sender.in("room").fetchSockets());
    sender.to("room").emit("news", "hello");
    await timed(() => waitUntil(() => received >= size));
    return { listed: new Set(sockets.map((socket) => socket.handshake.auth.user)).size, received };
  },

  "socketio-message": async () => {
    const [client, file] = [await connect(0), Buffer.alloc(size, "contents")];
    const received = await timed(() => {
      sender.to("room").emit("file", file);
      return new Promise((resolve) => client.once("file", resolve));
    });
    return { bytes: received.length, intact: file.equals(received) };
  },
});
