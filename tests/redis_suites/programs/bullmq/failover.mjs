// Adds jobs through Sentinel for a BullMQ worker, and prints `ok` for each that completes (`../../failover.py`).

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const { SENTINEL_PORTS, REDIS_USER, REDIS_PASSWORD, REDIS_CA } = process.env;
const tls = { ca: readFileSync(REDIS_CA) };
const connection = {
  name: "mymaster",
  sentinels: SENTINEL_PORTS.split(" ").map((port) => ({ host: "localhost", port: Number(port) })),
  failoverDetector: true,
  sentinelCommandTimeout: 2000,
  connectTimeout: 2000,
  db: 4,
  username: REDIS_USER,
  password: REDIS_PASSWORD,
  sentinelUsername: REDIS_USER,
  sentinelPassword: REDIS_PASSWORD,
  enableTLSForSentinelMode: true,
  tls,
  sentinelTLS: tls,
};
const report = (error) => console.log(String(error));

const queue = new Queue("failover", { connection }).on("error", report);
new Worker("failover", async () => {}, { connection }).on("error", report).on("completed", () => console.log("ok"));
for (;;) {
  await queue.add("job", {}, { removeOnComplete: true }).catch(report);
  await sleep(200);
}
