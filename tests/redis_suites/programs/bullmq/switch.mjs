// A BullMQ worker, or a producer that adds a job for each line of its input (`../../switch.py`).

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const { REDIS_URL, JOB_SECONDS } = process.env;
const connection = { url: REDIS_URL };

async function report({ data }) {
  await sleep(1000 * Number(JOB_SECONDS));
  console.log(`finished ${data.job}\nok`);
}

if (process.argv[2] === "worker") {
  const worker = new Worker("switch", report, { connection, concurrency: 4 });
  process.on("SIGTERM", async () => {
    await worker.close();
    process.exit(0);
  });
} else {
  const queue = new Queue("switch", { connection });
  for await (const line of createInterface({ input: process.stdin })) {
    const [job, delaySeconds] = line.split(" ");
    await queue.add("report", { job }, { delay: 1000 * Number(delaySeconds) });
    console.log(`enqueued ${job}\nok`);
  }
  await queue.close();
}
