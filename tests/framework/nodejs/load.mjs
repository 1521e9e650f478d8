// Usage: node load.mjs URL WRITERS
//
// Writes numbered keys with the client package until SIGTERM, and prints each acknowledged one as JSON.

import { Client } from "raftcache";

const [url, writers] = process.argv.slice(2);
const client = new Client(url, { timeoutMs: 120_000 });
let written = 0;
let isStopping = false;
process.on("SIGTERM", () => (isStopping = true));

async function write() {
  while (!isStopping) {
    written += 1;
    const [key, value] = [`nodejs/${written}`, `value-${written}`];
    await client.put(key, value);
    console.log(JSON.stringify({ key, value }));
  }
}

await Promise.all(Array.from({ length: Number(writers) }, write));
await client.close();
