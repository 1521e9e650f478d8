// Uses BullMQ with default settings, as an application would. Each test has a queue of its own.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import { port, run } from "../../adapters/for_node.mjs";

const connection = { host: "127.0.0.1", port };
const range = (length) => Array.from({ length }, (_, number) => number);
const jobs = (count) => range(count).map((number) => ({ name: "job", data: { number } }));

async function waitUntil(condition) {
  while (!(await condition())) await sleep(100);
}

/** Returns a test that calls `body` with a new queue, its events, and a function that starts a worker for it. */
function withQueue(body) {
  return async () => {
    const name = randomUUID();
    const [queue, events] = [new Queue(name, { connection }), new QueueEvents(name, { connection, lastEventId: "0" })];
    const [opened, errors] = [[queue, events], []];
    function work(processor, options) {
      const worker = new Worker(name, processor, { connection, ...options });
      opened.unshift(worker.on("error", (error) => errors.push(error.message)));
      return worker;
    }
    try {
      await body({ queue, events, work });
      assert.deepEqual(errors, []);
    } finally {
      for (const each of opened) await each.close(true);
    }
  };
}

await run({
  "every job runs once": withQueue(async ({ queue, work }) => {
    const seen = [];
    range(2).forEach(() => work(async (job) => seen.push(job.data.number), { concurrency: 5 }));
    await queue.addBulk(jobs(300));
    await waitUntil(async () => (await queue.getCompletedCount()) === 300);
    assert.deepEqual(seen.sort((a, b) => a - b), range(300));
    assert.equal((await queue.getWorkers()).length, 2);
  }),

  "a delayed job waits until it is due or promoted": withQueue(async ({ queue, events, work }) => {
    work(async (job) => Date.now() - job.timestamp);
    const [soon, later] = [await queue.add("soon", {}, { delay: 1500 }), await queue.add("later", {}, { delay: 3.6e6 })];
    assert.ok((await soon.waitUntilFinished(events)) >= 1500);
    assert.equal(await later.getState(), "delayed");
    await later.promote();
    await later.waitUntilFinished(events);
  }),

  "jobs run in the order of their priorities": withQueue(async ({ queue, work }) => {
    const seen = [];
    for (const [name, priority] of Object.entries({ d: 2_000_000, b: 2, a: 1, c: 2 })) await queue.add(name, {}, { priority });
    work(async (job) => seen.push(job.name));
    await waitUntil(() => seen.length === 4);
    assert.deepEqual(seen, ["a", "b", "c", "d"]);
  }),

  "a failed job is retried until its attempts are used up": withQueue(async ({ queue, events, work }) => {
    work(async (job) => (job.attemptsMade < job.data.failures ? Promise.reject(new Error("not yet")) : job.attemptsMade));
    const options = { attempts: 3, backoff: { type: "exponential", delay: 100 } };
    assert.equal(await (await queue.add("job", { failures: 2 }, options)).waitUntilFinished(events), 2);
    await assert.rejects((await queue.add("job", { failures: 3 }, options)).waitUntilFinished(events), /not yet/);
    assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: 1, failed: 1 });
  }),

  "QueueEvents reports each step of a job": withQueue(async ({ queue, events, work }) => {
    const [steps, seen] = [["added", "waiting", "active", "progress", "completed"], []];
    steps.forEach((step) => events.on(step, () => seen.push(step)));
    work(async (job) => job.log("half way").then(() => job.updateProgress(50)));
    const job = await queue.add("job", {});
    await waitUntil(() => seen.includes("completed"));
    assert.deepEqual(seen, steps);
    assert.deepEqual(await queue.getJobLogs(job.id), { logs: ["half way"], count: 1 });
  }),

  "a parent in a flow gets the results of its children": withQueue(async ({ queue, events, work }) => {
    const node = (number, ...children) => ({ name: "sum", queueName: queue.name, data: { number }, children });
    work(async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b, job.data.number));
    const producer = new FlowProducer({ connection });
    const { job } = await producer.add(node(1, node(2, node(4), node(8)), node(16)));
    assert.equal(await job.waitUntilFinished(events), 31);
    await producer.close();
  }),

  "a job scheduler repeats its job": withQueue(async ({ queue, work }) => {
    work(async () => {});
    await queue.upsertJobScheduler("tick", { every: 300 });
    await waitUntil(async () => (await queue.getCompletedCount()) >= 3);
    assert.ok(await queue.removeJobScheduler("tick"));
    assert.deepEqual(await queue.getJobSchedulers(), []);
  }),

  "a rate limit spaces jobs out": withQueue(async ({ queue, work }) => {
    await queue.addBulk(jobs(6));
    const began = Date.now();
    work(async () => {}, { limiter: { max: 2, duration: 1000 } });
    await waitUntil(async () => (await queue.getCompletedCount()) === 6);
    assert.ok(Date.now() - began >= 2000);
  }),

  "a duplicate is dropped, and a paused queue keeps its job": withQueue(async ({ queue, events, work }) => {
    await queue.pause();
    await work(async () => {}).waitUntilReady();
    const add = () => queue.add("job", {}, { deduplication: { id: "same" } });
    const job = await add();
    assert.equal((await add()).id, job.id);
    assert.equal(await queue.count(), 1);
    await queue.resume();
    await job.waitUntilFinished(events);
  }),

  "the job of a dead worker goes to another": withQueue(async ({ queue, events, work }) => {
    const job = await queue.add("job", {});
    const dying = work(() => new Promise(() => {}), { lockDuration: 2000, stalledInterval: 1000 });
    await waitUntil(() => job.isActive());
    await dying.close(true);
    work(async () => "second", { stalledInterval: 1000 });
    assert.equal(await job.waitUntilFinished(events), "second");
  }),

  "a queue can be cleaned, drained and obliterated": withQueue(async ({ queue }) => {
    await queue.addBulk(jobs(100));
    assert.equal((await queue.clean(0, 30, "wait")).length, 30);
    await queue.drain();
    assert.equal(await queue.count(), 0);
    const [job] = await queue.addBulk(jobs(100));
    for (let round = 0; round < 25; round++) await queue.addBulk(jobs(100));
    await queue.obliterate();
    assert.equal(await queue.getJob(job.id), undefined);
  }),
});
