"""The pipeline, a stream of batches: its window, its order and how it ends. The tests use no gRPC server."""

import pytest

from raftcache.clock import NS_PER_MS
from tests.framework.fakes.clock import ManualClock
from tests.framework.gateway.caller import get_item, put_item
from tests.framework.gateway.memory_node import MemoryNode, slow_key
from tests.framework.gateway.pipeline_client import Client
from tests.framework.network.grpc_errors import details_of


@pytest.fixture
def client() -> Client:
    return Client(MemoryNode())


def test_responses_carry_the_ids_of_their_batches(client: Client) -> None:
    """Each batch gets its own response, with a result for each operation."""
    client.request(7, put_item(b"a", b"1"), get_item(b"a"))
    client.request(8)
    assert [7, 8] == client.answered
    assert b"1" == client.received[0].results[1].get.entry.value


def test_a_large_response_keeps_its_id() -> None:
    """A response of over 2 MiB is assembled from parts and still carries the id of its batch."""
    node, value = MemoryNode(), bytes(1_000_000)
    client = Client(node, gateway=node.gateway())
    client.request(7, put_item(b"a", value))
    client.request(8, *[get_item(b"a")] * 3)
    assert [7, 8] == client.answered
    assert [value] * 3 == [result.get.entry.value for result in client.received[1].results]


def test_responses_come_as_they_are_ready(client: Client) -> None:
    """A batch that waits does not hold up a later one on other keys."""
    client.node.hold = True
    client.request(1, put_item(b"a", b"1"), get_item(b"a"))
    client.request(2, put_item(b"foo", b"1"))
    client.node.release()
    assert [2] == client.answered, "the read of `a` waits for the write of `a`"
    client.node.release()
    assert [2, 1] == client.answered


def test_operations_on_one_key_act_in_the_order_sent(client: Client) -> None:
    """Over several batches in flight, reads see exactly the writes that were sent before them."""
    client.node.hold = True
    client.request(1, put_item(b"k", b"1"))
    client.request(2, get_item(b"k"), put_item(b"k", b"2"))
    client.request(3, put_item(b"k", b"3"), get_item(b"k"))
    while client.node.held:
        client.node.release()
    found = {
        response.request_id: [r.get.entry.value for r in response.results if r.HasField("get")]
        for response in client.received
    }
    assert {1: [], 2: [b"1"], 3: [b"3"]} == found


def test_reading_stops_while_the_window_is_full(client: Client) -> None:
    """The gRPC server is told to pause reading when too many batches are in flight, and to resume after a response."""
    client.node.hold = True
    for number in range(3):
        assert client.stream.reading
        client.request(number, put_item(b"%d" % number, b"v"))
    assert not client.stream.reading
    assert 0 == client.resumed
    client.node.release(1)
    assert (True, 1) == (client.stream.reading, client.resumed)


def test_operations_and_bytes_fill_the_window_too(client: Client) -> None:
    """A few large batches fill the window just as many small ones do."""
    client.node.hold = True
    client.request(1, *[put_item(b"a%d" % number, b"v") for number in range(10)])
    assert client.stream.reading
    client.request(2, *[put_item(b"b%d" % number, b"v") for number in range(10)])
    assert not client.stream.reading
    client.node.release()
    assert client.stream.reading
    client.request(3, put_item(b"c", bytes(9_900)))
    client.request(4, put_item(b"d", bytes(9_900)))
    assert client.stream.reading
    client.request(5, put_item(b"e", bytes(9_900)))
    assert not client.stream.reading


def test_a_client_that_does_not_read_is_not_read_from(client: Client) -> None:
    """Responses that the transport has not sent yet count against the window."""
    client.reads = False
    for number in range(3):
        client.request(number, put_item(b"k", b"v"))
    assert [0, 1, 2] == client.answered
    assert not client.stream.reading
    client.stream.sent(1)
    assert (True, 1) == (client.stream.reading, client.resumed)


def test_large_responses_that_nobody_reads_fill_the_window(client: Client) -> None:
    """Reading pauses for a client that sends small requests for large responses and reads none of them."""
    for number in range(3):
        client.request(number, put_item(b"k%d" % number, bytes(9_000)))
    client.reads = False
    client.request(3, *[get_item(b"k%d" % number) for number in range(3)])
    assert not client.stream.reading
    client.stream.sent(1)
    assert (True, 1) == (client.stream.reading, client.resumed)


def test_a_refused_batch_does_not_end_the_stream(client: Client) -> None:
    """A batch beyond the limits gets one error, definite, and the next is served."""
    client.request(1, *[put_item(b"k", b"v")] * 11)
    client.request(2, put_item(b"k", bytes(10_001)))
    client.request(3, put_item(b"k", b"v"))
    assert ["BATCH_TOO_LARGE", "BATCH_TOO_LARGE", ""] == [response.error.reason for response in client.received]
    assert client.received[0].error.definite
    assert [] == client.ends
    assert 1 == len(client.node.requests)


def test_timeouts_of_batches_become_deadlines() -> None:
    """A batch's deadline is its own timeout, else the default, and never later than the stream's."""
    node = MemoryNode(clock=ManualClock(monotonic_ns=0))
    client = Client(node, deadline_ns=5_000 * NS_PER_MS)
    client.request(1, put_item(b"a", b"1"), timeout_ms=250)
    client.request(2, put_item(b"b", b"1"))
    assert [250, 5_000] == [request.deadline_ns // NS_PER_MS for request in node.requests]
    assert isinstance(node.clock, ManualClock)
    node.clock.advance_ms(5_000)
    client.request(3, put_item(b"c", b"1"))
    assert "DEADLINE_EXPIRED" == client.received[2].error.reason
    assert 2 == len(node.requests)


def test_half_close_ends_the_stream_after_the_last_response(client: Client) -> None:
    """After a half-close the batches in flight get their responses and the stream ends with OK, even if the server stops."""
    client.node.hold = True
    client.request(1, put_item(b"a", b"1"))
    client.stream.half_close()
    client.stream.drain()
    assert [] == client.ends
    client.node.release()
    assert ([1], [None]) == (client.answered, client.ends)


def test_half_close_of_an_idle_stream_ends_it(client: Client) -> None:
    """A half-close ends a stream at once if nothing is in flight."""
    client.stream.half_close()
    assert [None] == client.ends


def test_a_stopping_server_responds_to_what_it_has_read(client: Client) -> None:
    """A draining server responds to the batches it has read, and its status says that later ones had no effect."""
    client.node.hold = True
    client.request(1, put_item(b"a", b"1"))
    client.stream.drain()
    assert not client.stream.reading
    client.request(2, put_item(b"b", b"1"))
    assert 1 == len(client.node.requests)
    client.node.release()
    assert [1] == client.answered
    (end,) = client.ends
    assert end is not None
    info = details_of(end.details)[1]["ErrorInfo"]
    assert ("UNAVAILABLE", "true") == (info.reason, info.metadata["definite"])  # type: ignore[attr-defined]


def test_a_malformed_message_ends_the_stream(client: Client) -> None:
    """Bytes that do not parse end the stream, after the responses to the batches before them."""
    client.node.hold = True
    client.request(1, put_item(b"a", b"1"))
    client.stream.receive([b"\xff\xff"])
    assert [] == client.ends
    client.node.release()
    assert [1] == client.answered
    (end,) = client.ends
    assert end is not None
    assert "INVALID_REQUEST" == details_of(end.details)[1]["ErrorInfo"].reason  # type: ignore[attr-defined]


def test_nothing_is_sent_after_a_cancel(client: Client) -> None:
    """After the client has cancelled, late replies are dropped and queued operations never reach the node."""
    client.node.hold = True
    client.request(1, put_item(b"a", b"1"), get_item(b"a"))
    client.stream.cancel()
    client.stream.cancel()
    client.node.release()
    assert ([], []) == (client.received, client.ends)
    assert 1 == len(client.node.requests)


@pytest.mark.parametrize("given_up", [False, True])
def test_responses_of_unfinished_batches_close_the_window(given_up: bool) -> None:
    """Results that are buffered behind a waiting operation of their batch count against the window, so reading pauses."""
    node = MemoryNode()
    client = Client(node)
    client.request(1, put_item(b"k", bytes(8_000)))
    with slow_key(node, b"slow"):
        client.request(2, *[get_item(b"k")] * 3, get_item(b"slow"))
        assert not client.stream.reading
        if given_up:
            client.stream.cancel()
            assert 0 == client.stream._gateway.in_flight.total
    assert client.stream.reading is not given_up
    assert ([1] if given_up else [1, 2]) == client.answered
    assert 0 == client.stream._gateway.in_flight.total
