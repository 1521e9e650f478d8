// The driver of the Node.js client. faults/languages/drivers.py has the protocol.

import { createInterface } from "node:readline";
import { Client, RaftCacheError } from "raftcache";

const client = new Client(`raftcache://${process.argv[2]}`);
const locks = new Map();
const send = (message) => console.log(JSON.stringify(message, (_, each) => (typeof each === "bigint" ? Number(each) : each)));

async function forward(watch) {
  for await (const event of watch) send({ event: [`${event.key}`, event.revision, `${event.entry.value}`] });
  throw new Error("the watch has ended");
}

async function run({ op, key, value, lock: name, token, ttl_ms: ttlMs }) {
  const guard = locks.get(token)?.guard;
  switch (op) {
    case "increment":
      return client.increment(key);
    case "read":
      return (await client.get(key))?.value.toString();
    case "write":
      return void (await client.put(key, value));
    case "write_pair":
      return (await client.transaction({ then: ["a", "b"].map((half) => ({ put: { key: key + half, value } })) })).header.revision;
    case "watch":
      return void forward(await client.watch({ prefix: key }));
    case "lock": {
      const lock = await client.lock(name, { ttlMs });
      locks.set(Number(lock.token), lock);
      return lock.token;
    }
    case "unlock":
      return locks.get(token).release();
    case "guarded_read":
      return (await client.transaction({ then: [{ get: { key } }], guard })).results[0].get.entry?.value.toString();
    case "guarded_write":
      return (await client.put(key, value, { guard })).header.revision;
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const { id, ...request } = JSON.parse(line);
  run(request).then(
    (result) => send({ id, result }),
    (error) => {
      if (!(error instanceof RaftCacheError)) throw error;
      send({ id, error: error.message, reason: error.reason, definite: error.definite });
    },
  );
}
process.exit();
