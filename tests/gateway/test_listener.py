"""The limits, TLS and shutdown that all listeners share, shown with a toy protocol that echoes lines in capitals."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.net.tls import ClientPortTls
from tests.framework.gateway.grpc_server import ServerHarness, put, serving, until
from tests.framework.network.certificates import Authority


class LineConnection(asyncio.Protocol):
    """One client that sends lines."""

    def __init__(self, port: ClientListener) -> None:
        self.address = "?"
        self.opened_ns = port.limiter.clock.monotonic_ns()
        self.held_bytes = 0
        self.user = port.limiter.nobody
        self._port = port
        self._line = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        if not self._port.register(self, transport.get_extra_info("socket").fileno()):
            transport.abort()

    def data_received(self, data: bytes) -> None:
        *lines, self._line = (self._line + data).split(b"\n")
        self._transport.writelines(line.upper() + b"\n" for line in lines)
        difference, self.held_bytes = len(self._line) - self.held_bytes, len(self._line)
        self._port.limiter.charge(self.user, difference)

    def connection_lost(self, exc: Exception | None) -> None:
        self._port.unregister(self)

    def refuse(self, error: RaftCacheError) -> None:
        self._transport.write(error.message.encode())
        self._transport.close()

    def check_timeouts(self, now_ns: int) -> None:
        """Nothing takes long here."""

    def close_gracefully(self, now_ns: int) -> None:
        self._transport.close()

    def evict(self) -> None:
        self._transport.abort()

    abort = evict


@pytest.fixture
async def bench() -> AsyncIterator[ServerHarness]:
    """A node that speaks gRPC, with limits of two connections and 1,000 bytes."""
    bench = await serving(limits=LimitsSection(connections_max=2, in_flight_bytes_max=1_000))
    yield bench
    await bench.stop()


async def test_another_protocol_shares_the_limit_of_connections(bench: ServerHarness) -> None:
    """The third client exceeds the shared limit although it is the second at its port, and is refused in its own protocol."""
    lines = ClientListener(bench.clients, LineConnection)
    _, port = await lines.start("127.0.0.1", 0, None)
    await put(bench, b"k")
    first, one = await asyncio.open_connection("127.0.0.1", port)
    one.write(b"a line\n")
    assert b"A LINE\n" == await first.readline()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    async with asyncio.timeout(10):
        assert b"too many connections (limits.connections_max: 2)" in await reader.read()
    one.close()
    writer.close()
    await lines.stop(0)
    assert lines not in bench.clients.listeners


async def test_another_protocol_shares_the_limit_of_bytes(bench: ServerHarness) -> None:
    """The connection that buffers the most bytes is closed, whatever its protocol."""
    lines = ClientListener(bench.clients, LineConnection)
    _, port = await lines.start("127.0.0.1", 0, None)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"a line\n" + bytes(1_001))
    with contextlib.suppress(ConnectionResetError):  # or an end, if nothing was on its way
        async with asyncio.timeout(10):
            await reader.read()
    writer.close()
    await lines.stop(0)
    assert 0 == bench.clients.resources.buffers.total


async def test_another_protocol_gets_tls_and_a_clean_end(bench: ServerHarness) -> None:
    """The listener uses the shared certificates, and responds to what it has received before it stops."""
    authority = Authority()
    server = authority.issue("node.test")
    lines = ClientListener(bench.clients, LineConnection)
    _, port = await lines.start("127.0.0.1", 0, ClientPortTls(server.chain, server.key))
    context = ssl.create_default_context(cadata=authority.chain.decode())
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(b"a line\n")
    assert b"A LINE\n" == await reader.readline()
    await lines.stop(10)
    assert b"" == await reader.read()
    writer.close()


async def test_end_waits_for_the_last_client(bench: ServerHarness) -> None:
    """Shutdown waits for the last client, also if the number of clients was zero earlier."""

    class Slow(LineConnection):
        def close_gracefully(self, now_ns: int) -> None:
            asyncio.get_running_loop().call_later(0.05, self._finish)

        def _finish(self) -> None:
            self._transport.write(b"the last answer")
            self._transport.close()

    slow = ClientListener(bench.clients, Slow)
    _, port = await slow.start("127.0.0.1", 0, None)
    for last in (False, True):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"a line\n")
        assert b"A LINE\n" == await reader.readline()
        if last:
            await slow.stop(10)
            assert b"the last answer" == await reader.read()
        writer.close()
        await until(lambda: not slow.connections)


@pytest.mark.interpreted
@pytest.mark.parametrize("has_anonymous", [False, True])
def test_a_connection_beyond_both_limits_costs_one_connection(has_anonymous: bool) -> None:
    """It is refused once, or displaces one connection that has not signed in."""
    listener = Mock(limits=Mock(connections_max=2), count_connections=lambda: 2, descriptors_max=9)
    listener._close_oldest_anonymous.return_value, connection = has_anonymous, Mock()
    assert ClientLimiter.admit_connection(listener, connection, 9)
    assert (1, not has_anonymous) == (listener._close_oldest_anonymous.call_count, connection.refuse.call_count)
