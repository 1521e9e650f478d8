// Uses BullMQ with default settings on long queues, and with a large flow.

import { setTimeout as sleep } from "node:timers/promises";
import { FlowProducer, Queue, Worker } from "bullmq";
import { connection, range, run, size, timed, waitUntil } from "../real_sizes/scenario.mjs";

const BULK_JOBS = 1000;
const KEPT_JOBS = 10;

const queue = new Queue("mail", { connection });
const errors = [];

async function add(count, opts = {}) {
  const jobs = range(count).map((number) => ({ name: "send", data: { to: `user${number}@example.com` }, opts }));
  for (let start = 0; start < count; start += BULK_JOBS) await queue.addBulk(jobs.slice(start, start + BULK_JOBS));
}

/** Runs a worker until `count` jobs have completed or failed, and returns how many have completed. */
async function work(count, processor = async () => "sent") {
  let [completed, failed] = [0, 0];
  const worker = new Worker(queue.name, processor, { connection, concurrency: 50 });
  worker.on("completed", () => completed++).on("failed", () => failed++);
  worker.on("error", (error) => errors.push(error.message));
  await waitUntil(() => completed + failed >= count);
  await worker.close();
  await sleep(2); // BullMQ tells older jobs from newer ones by the millisecond.
  return completed;
}

/** Returns the outcome with the state of the queue. */
async function withState(outcome) {
  return { ...outcome, counts: await queue.getJobCounts(), errors };
}

await run({
  "bullmq-drain": async () => {
    await add(KEPT_JOBS, { delay: 3.6e6 });
    await add(size);
    const waiting = await queue.getWaitingCount();
    await timed(() => queue.drain());
    return withState({ waiting });
  },

  "bullmq-clean": async () => {
    await add(size);
    await work(size);
    await add(KEPT_JOBS);
    const removed = await timed(() => queue.clean(0, 0, "completed"));
    return withState({ removed: new Set(removed).size });
  },

  // The option is switched on in a queue that has kept all jobs so far, so the next job to complete removes them.
  "bullmq-remove-on-complete": async () => {
    await add(size);
    const old = await work(size);
    await add(KEPT_JOBS, { removeOnComplete: KEPT_JOBS });
    return withState({ old, completed: await timed(() => work(KEPT_JOBS)) });
  },

  "bullmq-flow": async () => {
    const node = (jobId, number, children) => ({ name: "sum", queueName: queue.name, data: { number }, opts: { jobId }, children });
    const flow = node("total", 0, range(size).map((number) => node(`part-${number}`, 1)));
    await timed(() => new FlowProducer({ connection }).add(flow));
    const sum = async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b, job.data.number);
    const completed = await work(size + 1, sum);
    return withState({ completed, total: (await queue.getJob("total")).returnvalue });
  },
});
