"""Serves the web console: four static files, four JSON documents, and the routes for signing in and out.

Rules of this file:
- Viewers share the work: a document is built once for all who wait, and cached for `CACHE_NS`. Without viewers no node
  is asked. Key names are filtered afterwards, for each viewer.
- No document needs a quorum, because the console matters most when there is none.
- The tasks belong to no task group, so a bug in one fails its requests and leaves the node running.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from importlib.resources import files

from aiohttp import web
from aiohttp.typedefs import Handler

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import RaftCacheError
from raftcache.node.node import Node
from raftcache.server.http.application import connection_of
from raftcache.server.http.console import cluster, load
from raftcache.server.http.console.access import ConsoleAccess
from raftcache.server.http.console.cluster import Document
from raftcache.server.http.request_access import RequestAccess

CACHE_NS = 2 * NS_PER_SECOND
"""How long a JSON document is cached. It is below the page's refresh interval of 5 s, so a single viewer always gets
new data.
"""

_FILES = {
    "/": ("index.html", "text/html"),
    "/console.css": ("console.css", "text/css"),
    "/console.js": ("console.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_MISDIRECTED = "the console does not know this host name: use the node's IP address, or add the name to console.hosts\n"


class WebConsole:
    """The routes of the web console: its static files, and its API under /api/v1/."""

    def __init__(self, node: Node, rules: ConsoleAccess, access: RequestAccess) -> None:
        self._rules = rules
        self._access = access
        # Read now: an upgrade replaces the files under a running node.
        self._files = {path: (files(__package__) / "static" / name).read_bytes() for path, (name, _) in _FILES.items()}
        self._documents = {
            "/api/v1/cluster": CachedDocument(node.clock, partial(cluster.fetch_cluster, node)),
            "/api/v1/jobs": CachedDocument(node.clock, partial(cluster.fetch_jobs, node)),
            "/api/v1/events": CachedDocument(node.clock, partial(cluster.fetch_events, node)),
            "/api/v1/load": CachedDocument(node.clock, partial(load.fetch_cluster_load, node)),
        }

    def add_to(self, app: web.Application) -> None:
        """Adds the console's routes to `app`, together with the check of their Host header."""
        router, access = app.router, self._access
        for path in self._files:
            access.public.add(router.add_get(path, partial(self._show_file, path)).resource)
        for path, document in self._documents.items():
            router.add_get(path, partial(self._show_document, document))
        router.add_get("/api/v1/session", access.show_session)
        router.add_post("/api/v1/login", access.sign_in)
        access.public.add(router.add_post("/api/v1/logout", access.sign_out).resource)
        # First, so that a page with a rebound name cannot even try passwords.
        app.middlewares.insert(0, self._check_host)
        app.on_cleanup.append(self._close)

    @web.middleware
    async def _check_host(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Responds with status 421 to a request for the console whose Host header is not allowed."""
        resource = request.match_info.route.resource
        path = "" if resource is None or request.body_exists else resource.canonical
        if (path in self._files or path.startswith("/api/")) and not self._rules.allows_host(request):
            return web.Response(status=421, text=_MISDIRECTED)
        return await handler(request)

    async def _show_file(self, path: str, request: web.Request) -> web.Response:
        """Responds with the console's static file for `path`."""
        return web.Response(body=self._files[path], content_type=_FILES[path][1], charset="utf-8")

    async def _show_document(self, cached: "CachedDocument", request: web.Request) -> web.Response:
        """Responds with a JSON document, in which only the keys that the caller may see are named."""
        # Shielded, because other requests wait for the same document if this one is cancelled.
        status, document = await asyncio.shield(cached.get())
        await connection_of(request).server.wait_for_turn()
        shown = load.with_key_names(document, partial(self._rules.shows_key_name, request))
        return web.json_response(shown, status=status)

    async def _close(self, app: web.Application) -> None:
        """Cancels the tasks that are building documents."""
        for document in self._documents.values():
            document.cancel()


class CachedDocument:
    """Builds one JSON document for all concurrent requests, and caches it for `CACHE_NS`."""

    def __init__(self, clock: Clock, make: Callable[[], Awaitable[Document]]) -> None:
        self._clock = clock
        self._make = make
        self._task: asyncio.Task[tuple[int, Document]] | None = None
        self._stale_ns = 0

    def get(self) -> asyncio.Future[tuple[int, Document]]:
        """Returns a future of the HTTP status and the document, and starts building a new one if the cached one is
        stale. If that fails, the status is 503 and the document gives the reason.
        """
        if self._task is None or (self._task.done() and self._clock.monotonic_ns() >= self._stale_ns):
            self._task = asyncio.get_running_loop().create_task(self._build(), name="console")
        return self._task

    def cancel(self) -> None:
        """Cancels the building of the document."""
        if self._task is not None:
            self._task.cancel()

    async def _build(self) -> tuple[int, Document]:
        """Builds the document and returns it with status 200, or the reason with status 503 if that raises a
        `RaftCacheError`. The cache time starts when it ends.
        """
        try:
            return 200, await self._make()
        except RaftCacheError as error:
            return 503, {"error": error.message}
        finally:
            self._stale_ns = self._clock.monotonic_ns() + CACHE_NS
