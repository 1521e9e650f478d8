"""Connects an aiohttp application to the admin port, and applies the rules that all its routes share.

Rules of this file:
- No request has a body, not even the one that signs in. One that has is refused and its connection is closed, so that no
  later bytes can be mistaken for a request (RFC 9112 §11.2).
- A malformed request is not logged. aiohttp would quote the offending line, which may hold a password.
- A handler that raises is a bug: aiohttp logs it, responds with status 500, and closes that connection.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import cast

from aiohttp import hdrs, web
from aiohttp.abc import AbstractAccessLogger
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler, Middleware

from raftcache.net.addresses import format_address
from raftcache.server.http.server import HttpConnection

_HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    # No inline script, no other origin, no frame, and no string that becomes markup.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Server": "raftcache",
}
_NOT_FOUND = "there is no such path; this port serves /metrics, /livez, /readyz, /readyz?verbose and /version, and the console is at /\n"


class AdminApplication:
    """The `HttpApplication` of the admin port: an aiohttp application, `app`, to which the caller adds its routes."""

    def __init__(self, *middlewares: Middleware) -> None:
        """Creates an application without routes. Each request for a route passes `middlewares` in the given order."""
        self.app = web.Application(middlewares=[_refuse_unservable, *middlewares])
        self.app.on_response_prepare.append(_add_headers)
        log = logging.getLogger(__name__)
        log.addFilter(_is_not_about_malformed_request)
        self._runner = web.AppRunner(
            self.app,
            logger=log,
            access_log_class=_ResponseReporter,
            # The handler of a closed connection ends, so that the limit on connections also bounds the handlers.
            handler_cancellation=True,
            lingering_time=0,
            auto_decompress=False,
        )

    async def start(self) -> Callable[[], asyncio.Protocol]:
        await self._runner.setup()
        assert self._runner.server is not None, "the runner is set up"
        return self._runner.server

    async def stop(self) -> None:
        """Waits for the cancelled handlers of the closed connections, and runs the application's clean-up."""
        await self._runner.cleanup()


def connection_of(request: web.BaseRequest) -> HttpConnection:
    """Returns the connection on which `request` has arrived. Raises: `CancelledError` if it has closed."""
    transport = request.transport
    if transport is None or transport.is_closing():
        raise asyncio.CancelledError
    return cast(HttpConnection, transport.get_protocol())


def caller_of(request: web.BaseRequest) -> tuple[str, tuple[str, ...]]:
    """Returns the client's address as `host:port`, and the names under which its TLS certificate may sign in."""
    ports = connection_of(request).server.certificates.ports
    address, tls = request.get_extra_info("peername"), request.get_extra_info("ssl_object")
    return format_address(address[:2]) if address else "", () if tls is None else ports["admin"].certificate_names(tls)


async def live(request: web.Request) -> web.Response:
    """Answers /livez with status 200 even without a quorum, so that a liveness probe never restarts a healthy node."""
    return web.Response(text="ok\n")


@web.middleware
async def _refuse_unservable(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuses a request that has a body, a method that its path does not take, or an unknown path."""
    refusal = request.match_info.http_exception
    if request.body_exists:
        refusal = web.HTTPBadRequest(text="requests to this port must not have a body\n")
    if refusal is None:
        return await handler(request)
    if isinstance(refusal, web.HTTPNotFound):
        refusal.text = _NOT_FOUND
    if request.body_exists or request.method not in (hdrs.METH_GET, hdrs.METH_HEAD):
        refusal.force_close()
    raise refusal


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Adds the headers that keep browsers and proxies from storing, embedding or misreading a response."""
    response.headers.update(_HEADERS)


def _is_not_about_malformed_request(record: logging.LogRecord) -> bool:
    """Returns False for aiohttp's log records about requests that it could not parse."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


class _ResponseReporter(AbstractAccessLogger):
    """An access logger that only tells the `HttpConnection` that a response has been written. A middleware could not do
    this, because aiohttp sends some error responses without running middlewares.
    """

    def log(self, request: web.BaseRequest, response: web.StreamResponse, time: float) -> None:
        if request.transport is not None and not request.transport.is_closing():
            connection_of(request).on_response_sent(keep_alive=bool(response.keep_alive))
