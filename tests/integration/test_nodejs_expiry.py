"""The Node.js client's calls for TTLs, bounded counters and namespaces, as an application would make them."""

from pathlib import Path

import pytest

from tests.framework.documents import Reader

PROGRAM = """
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
def test_nodejs_client_sets_ttls_and_bounds_a_counter_in_the_namespace_of_its_url(tmp_path: Path) -> None:
    """A sliding TTL can be set and read back, and an increment beyond its maximum returns undefined."""
    reader = Reader(tmp_path)
    try:
        reader.type("sh", "raftcache dev --detach --nodes 1 --shards 1; raftcache namespace create pages")
        assert ["7n", "900000", "1n", "undefined"] == reader.type("js", PROGRAM).splitlines()
        assert "<html>!" == reader.type("sh", "raftcache get page:about --namespace pages")
    finally:
        reader.leave()
