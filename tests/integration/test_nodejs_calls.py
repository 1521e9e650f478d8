"""Small programs that use the Node.js client against a real node, for the calls that no page of the manual shows."""

import pytest

from tests.framework.documents import Reader

UNWRAPPED_CALLS = """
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
TTLS_AND_COUNTERS = """
import { Client } from "raftcache";

const client = new Client("raftcache://127.0.0.1:7400/pages");
const key = "page:about";
await client.put(key, "<html>", { ttlMs: 600_000 });
console.log((await client.call("Append", { key, value: "!" })).length);
await client.call("Touch", { key, slidingTtlMs: 900_000 });
console.log((await client.call("TimeToLive", { key })).entry.slidingTtlMs);

const limit = { maximum: 1, ttlMs: 3_600_000 };
console.log(await client.increment("logins:grace", 1, limit));
console.log(await client.increment("logins:grace", 1, limit));
"""


@pytest.mark.long
def test_nodejs_calls_methods_that_have_no_wrapper(reader: Reader) -> None:
    """A program picks a random key, deletes a range in steps, and lists the keys of a lease."""
    reader.type("sh", "raftcache dev --detach --nodes 1 --shards 2")
    assert ["true", "300n", "worker"] == reader.type("js", UNWRAPPED_CALLS).splitlines()


@pytest.mark.long
def test_nodejs_client_sets_ttls_and_bounds_a_counter_in_the_namespace_of_its_url(reader: Reader) -> None:
    """A sliding TTL can be set and read back, and an increment beyond its maximum returns undefined."""
    reader.type("sh", "raftcache dev --detach --nodes 1 --shards 1; raftcache namespace create pages")
    assert ["7n", "900000", "1n", "undefined"] == reader.type("js", TTLS_AND_COUNTERS).splitlines()
    assert "<html>!" == reader.type("sh", "raftcache get page:about --namespace pages")
