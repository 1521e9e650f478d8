"""The service configs in `proto/` fit the protocol. `jepsen-style/tests/test_languages.py` tries them under faults."""

import json
import re

import pytest

from raftcache.v1 import kv_pb2
from tests.framework.sources import TOP

SERVICE = kv_pb2.DESCRIPTOR.services_by_name["KvService"]
UNARY = {each.name: each for each in SERVICE.methods if not each.client_streaming and not each.server_streaming}
READS = {"Get", "TimeToLive", "Scan", "RandomKey", "GetLease", "ObserveLock", "ShardMap"}
KEYED_WRITES = {name for name, each in UNARY.items() if "stamp" in each.input_type.fields_by_name} | {
    "Batch",
    "KeepAlive",
}
"""A write takes an idempotency key if it takes a session stamp. Two more take a key, but have no stamp of their own."""


@pytest.mark.parametrize(
    ("file", "safe"), [("service_config.json", READS | KEYED_WRITES), ("service_config_reads.json", READS)]
)
def test_only_calls_that_are_safe_to_repeat_are_retried(file: str, safe: set[str]) -> None:
    """Each unary method is named once, and no entry covers a stream or a whole service, whose next method may be unsafe."""
    entries = json.loads((TOP / "proto" / file).read_text())["methodConfig"]
    named = [(name["service"], name["method"]) for entry in entries for name in entry["name"]]
    assert sorted((SERVICE.full_name, name) for name in UNARY) == sorted(named)
    repeating = [entry for entry in entries if entry.keys() & {"retryPolicy", "hedgingPolicy"}]
    assert safe == {name["method"] for entry in repeating for name in entry["name"]}
    assert all(float(entry["timeout"].removesuffix("s")) <= 120 for entry in repeating), "keys would be forgotten"


@pytest.mark.parametrize("file", ["service_config.json", "service_config_reads.json"])
def test_a_call_that_a_stopping_node_cancels_is_retried(file: str) -> None:
    """The grpcio server cancels the calls that it has not dispatched when it stops. A fault run seldom hits that moment."""
    policy = json.loads((TOP / "proto" / file).read_text())["methodConfig"][0]["retryPolicy"]
    assert "CANCELLED" in policy["retryableStatusCodes"]


def test_the_page_shows_the_channel_options_that_are_tested() -> None:
    """Both stubs of `make languages` have them."""
    paths = (
        "docs/how-to/applications/other-languages.md",
        "jepsen-style/drivers/stub.rb",
        "jepsen-style/drivers/stub.py",
    )
    page, *drivers = [re.findall(r'"(grpc\.\S+)"(?: =>|:) (\d+)', (TOP / path).read_text()) for path in paths]
    assert page
    assert [page, page] == drivers
