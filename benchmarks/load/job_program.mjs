// A worker or a producer of BullMQ, with the commands `work` and `produce` of job_program.py, and its files.
// NODE_PATH names the folder that has the library.
import { appendFileSync } from "node:fs";
import { createRequire } from "node:module";

const { Queue, Worker } = createRequire(import.meta.url)("bullmq");
const [action, first, end] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(process.env.REDIS_PORT) };

function record(fileName, number) {
  appendFileSync(fileName, `${number} ${Number(process.hrtime.bigint()) / 1e9}\n`);
}

if (action === "work") {
  new Worker("jobs", async (job) => record("finished", job.data.number), { connection });
} else {
  const queue = new Queue("jobs", { connection });
  for (let number = Number(first); number < Number(end); number++) {
    await queue.add("job", { number });
    record("acknowledged", number);
  }
  await queue.close();
}
