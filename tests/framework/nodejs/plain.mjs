// Usage: node plain.mjs ADDRESS (put KEY VALUE | get KEY | cached < KEYS | pipeline COUNT)
//
// Calls a node through a plain stub.
// Prints one JSON object a line. Exit code 0: it worked; 1: the cluster refused, with the facts on standard error.

import { createInterface } from "node:readline";

import { CachingReader } from "./cache.mjs";
import { describe } from "./errors.mjs";
import { call, connect } from "./stub.mjs";

const print = (facts) => process.stdout.write(`${JSON.stringify(facts)}\n`);
const text = (bytes) => Buffer.from(bytes).toString("utf8");

async function put(client, key, value) {
  const reply = await call(client, "Put", { key: Buffer.from(key), value: Buffer.from(value) });
  print({ key, succeeded: reply.succeeded, revision: reply.header.revision, shard: reply.header.shard });
}

async function get(client, key) {
  const { entry, header } = await call(client, "Get", { key: Buffer.from(key) });
  print(
    entry
      ? { key, value: text(entry.value), version: entry.version, revision: entry.mod_revision, shard: header.shard }
      : { key, value: null, shard: header.shard },
  );
}

/** Reads the key on each line of the standard input through a client cache. */
async function cached(address) {
  const reader = new CachingReader(address);
  try {
    for await (const key of createInterface({ input: process.stdin })) {
      const { entry, hit } = await reader.get(key);
      print({ key, value: entry ? text(entry.value ?? "") : null, hit });
    }
  } finally {
    reader.close();
    process.stdin.destroy();
  }
}

/** Sends `count` batches of a put and a get of one key on one stream, and prints what each get saw. */
function pipeline(client, count) {
  return new Promise((resolve, reject) => {
    const stream = client.Pipeline();
    stream.on("data", ({ request_id, results, error }) => {
      // A batch can be refused as a whole, and each operation by itself; neither ends the stream.
      const failed = error ?? results.map((result) => result.error).find(Boolean);
      if (failed) print({ request_id, reason: failed.reason, definite: failed.definite, message: failed.message });
      else print({ request_id, put: results[0].put.succeeded, got: text(results[1].get.entry.value) });
    });
    stream.on("error", reject);
    stream.on("end", resolve);
    const key = Buffer.from("example/pipeline");
    let number = 0;
    // `write` returns false when the stream is full: the server stops reading while too many requests are in flight.
    const more = () => {
      while (number < count) {
        number += 1;
        const operations = [{ put: { key, value: Buffer.from(`${number}`) } }, { get: { key } }];
        if (!stream.write({ request_id: number, operations })) {
          stream.once("drain", more);
          return;
        }
      }
      stream.end();
    };
    more();
  });
}

const [address, command, ...parameters] = process.argv.slice(2);
const client = connect(address);
try {
  await { put, get, pipeline, cached: () => cached(address) }[command](client, ...parameters);
} catch (error) {
  if (error.metadata === undefined) throw error;
  console.error(JSON.stringify(describe(error)));
  process.exitCode = 1;
} finally {
  client.close();
}
