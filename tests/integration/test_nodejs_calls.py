"""The gRPC methods that the Node.js client offers only through `call`, against a real node."""

from pathlib import Path

import pytest

from tests.framework.documents import Reader

PROGRAM = """
import { Client } from "raftcache";

const client = new Client("raftcache://127.0.0.1:7400");
await Promise.all(Array.from({ length: 300 }, (_, day) => client.put(`log:${day}`, "...")));
console.log((await client.call("RandomKey")).key.length > 0);

const request = { lo: "log:", hi: "log;" };
let deleted = 0n;
do {
  const step = await client.call("DeleteRange", request);
  deleted += step.deleted;
  request.token = step.nextToken;
} while (request.token.length);
console.log(deleted);

const lease = await client.lease("worker");
await client.put("worker", "idle", { lease: lease.id });
console.log(`${(await client.call("GetLease", { lease: lease.id })).keys}`);
await client.close();
"""


@pytest.mark.long
def test_nodejs_calls_methods_that_have_no_wrapper(tmp_path: Path) -> None:
    """A program picks a random key, deletes a range in steps, and lists the keys of a lease."""
    reader = Reader(tmp_path)
    try:
        reader.type("sh", "raftcache dev --detach --nodes 1 --shards 2")
        assert ["true", "300n", "worker"] == reader.type("js", PROGRAM).splitlines()
    finally:
        reader.leave()
