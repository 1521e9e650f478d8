"""Serves the web console: four static files and four JSON documents.

Rules of this file:
- Viewers share the work: a document is built once for all who wait, and cached for `CACHE_NS`. Without viewers no node
  is asked.
- No document needs a quorum, because the console matters most when there is none.
- The tasks belong to no task group, so a bug in one closes its connections and leaves the node running.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from importlib.resources import files

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import RaftCacheError
from raftcache.node.node import Node
from raftcache.server.http import console_api, console_load
from raftcache.server.http.console_access import ConsoleAccess
from raftcache.server.http.console_api import Document
from raftcache.server.http.server import HandlerResult, HttpRequest, HttpResponse, not_found

CACHE_NS = 2 * NS_PER_SECOND
"""How long a JSON document is cached. It is below the page's refresh interval of 5 s, so a single viewer always gets
new data.
"""

_FILES = {
    b"/": ("index.html", "text/html"),
    b"/console.css": ("console.css", "text/css"),
    b"/console.js": ("console.js", "text/javascript"),
    b"/icon.svg": ("icon.svg", "image/svg+xml"),
}
_HEADERS = (
    # No inline script, no other origin, no frame, and no string that becomes markup.
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("Cross-Origin-Resource-Policy", "same-origin"),
)
_MISDIRECTED = (
    b"the console does not know this host name: use the node's IP address, or add the name to console.hosts\n"
)


class WebConsole:
    """The HTTP handler of the web console. It checks access, and serves the static files and the JSON documents under
    /api/v1/.
    """

    def __init__(self, node: Node, access: ConsoleAccess) -> None:
        self._access = access
        # Read now: an upgrade replaces the files under a running node.
        self._files = {
            path: HttpResponse(200, (files(__package__) / name).read_bytes(), f"{media_type}; charset=utf-8", _HEADERS)
            for path, (name, media_type) in _FILES.items()
        }
        shared = partial(CachedResponse, node.clock)
        self._public = {
            b"/api/v1/cluster": shared(partial(console_api.fetch_cluster, node)),
            b"/api/v1/jobs": shared(partial(console_api.fetch_jobs, node)),
            b"/api/v1/events": shared(partial(console_api.fetch_events, node)),
            b"/api/v1/load": shared(partial(console_load.fetch_cluster_load, node, key_names=False)),
        }
        self._private = self._public | {
            b"/api/v1/load": shared(partial(console_load.fetch_cluster_load, node, key_names=True))
        }

    def __call__(self, request: HttpRequest) -> HandlerResult:
        """Answers a request to the web console with a static file, a future of a JSON document, or status 404. A Host
        header that is not allowed gets status 421, and only permitted callers see key names.
        """
        if not self._access.allows_host(request):
            return HttpResponse(421, _MISDIRECTED)
        responses = self._private if self._access.shows_key_names(request) else self._public
        if request.path in responses:
            return responses[request.path].get()
        return self._files.get(request.path) or not_found(request)

    def close(self) -> None:
        """Cancels the tasks that are building documents."""
        for response in (*self._public.values(), *self._private.values()):
            response.cancel()


class CachedResponse:
    """Builds one JSON response for all concurrent requests, and caches it for `CACHE_NS`."""

    def __init__(self, clock: Clock, make: Callable[[], Awaitable[Document]]) -> None:
        self._clock = clock
        self._make = make
        self._task: asyncio.Task[HttpResponse] | None = None
        self._stale_ns = 0

    def get(self) -> asyncio.Future[HttpResponse]:
        """Returns a future of the response, and starts building a new one if the cached one is stale. If that fails,
        the response has status 503 and the reason.
        """
        if self._task is None or (self._task.done() and self._clock.monotonic_ns() >= self._stale_ns):
            self._task = asyncio.get_running_loop().create_task(self._respond(), name="console")
        return self._task

    def cancel(self) -> None:
        """Cancels the building of the response. The connections that wait for it are closed."""
        if self._task is not None:
            self._task.cancel()

    async def _respond(self) -> HttpResponse:
        """Builds the JSON document and returns it as a response, with status 503 and the reason if that raises a
        `RaftCacheError`. The cache time starts when it ends.
        """
        try:
            status, document = 200, await self._make()
        except RaftCacheError as error:
            status, document = 503, {"error": error.message}
        finally:
            self._stale_ns = self._clock.monotonic_ns() + CACHE_NS
        return HttpResponse(status, json.dumps(document).encode() + b"\n", "application/json", _HEADERS)
