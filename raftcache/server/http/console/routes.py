"""Serves the web console: its static files, its JSON documents, the key browser, and the routes for signing in and out.

Rules of this file:
- Viewers share the work: a document is built once for all who wait, and cached for `CACHE_NS`. Without viewers no node
  is asked. Key names are filtered afterwards, for each viewer.
- The key browser is not cached, because it reads with its viewer's rights. Nor are filtered events, of which one query
  runs at a time.
- No cached document needs a quorum, because the console matters most when there is none.
- The tasks belong to no task group, so a bug in one fails its requests and leaves the node running.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial
from importlib.resources import files

from aiohttp import web
from aiohttp.typedefs import Handler

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import InvalidRequest, NamespaceNotFound, RaftCacheError
from raftcache.model.ids import cut_name
from raftcache.node.node import Node
from raftcache.server.http.application import connection_of
from raftcache.server.http.console import clients, cluster, load
from raftcache.server.http.console.access import ConsoleAccess
from raftcache.server.http.console.cluster import Document
from raftcache.server.http.console.key_browser import KeyBrowser
from raftcache.server.http.request_access import RequestAccess
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES, PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME

CACHE_NS = 2 * NS_PER_SECOND
"""How long a JSON document is cached. It is below the page's refresh interval of 5 s, so a single viewer always gets
new data.
"""

_FILES = {
    "/": ("index.html", "text/html"),
    "/console.css": ("console.css", "text/css"),
    "/console.js": ("console.js", "text/javascript"),
    "/elements.js": ("elements.js", "text/javascript"),
    "/views.js": ("views.js", "text/javascript"),
    "/keys.js": ("keys.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_MISDIRECTED = (
    "the console does not accept this host name: use the node's IP address, or add the name to console.hosts\n"
)


class WebConsole:
    """The routes of the web console: its static files, and its API under /api/v1/."""

    def __init__(self, node: Node, rules: ConsoleAccess, access: RequestAccess, keys: KeyBrowser) -> None:
        self._node = node
        self._event_query = asyncio.Lock()
        self._keys = keys
        self._rules = rules
        self._access = access
        # Read now: an upgrade replaces the files under a running node.
        self._files = {path: (files(__package__) / "static" / name).read_bytes() for path, (name, _) in _FILES.items()}
        self._documents = {
            "/api/v1/cluster": CachedDocument(node.clock, partial(cluster.fetch_cluster, node)),
            "/api/v1/namespaces": CachedDocument(node.clock, partial(cluster.fetch_namespaces, node)),
            "/api/v1/clients": CachedDocument(node.clock, partial(clients.fetch_clients, node)),
            "/api/v1/jobs": CachedDocument(node.clock, partial(cluster.fetch_jobs, node)),
            "/api/v1/events": CachedDocument(node.clock, partial(cluster.fetch_events, node, {})),
            "/api/v1/load": CachedDocument(node.clock, partial(load.fetch_cluster_load, node)),
        }

    def add_to(self, app: web.Application) -> None:
        """Adds the console's routes to `app`, together with the check of their Host header."""
        router, access = app.router, self._access
        for path in self._files:
            access.public.add(router.add_get(path, partial(self._show_file, path)).resource)
        for path, document in self._documents.items():
            router.add_get(
                path, partial(self._show_events if path == "/api/v1/events" else self._show_document, document)
            )
        router.add_get("/api/v1/keys", partial(self._browse, self._search_keys))
        router.add_get("/api/v1/key", partial(self._browse, self._read_key))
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
        return web.Response(body=self._files[path], content_type=_FILES[path][1], charset="utf-8")

    async def _show_document(self, cached: "CachedDocument", request: web.Request) -> web.Response:
        """Responds with the `cached` JSON document, without the key names that the caller may not see."""
        # Shielded, because other requests wait for the same document if this one is cancelled.
        status, document = await asyncio.shield(cached.get())
        await connection_of(request).server.wait_for_turn()
        if "hot_keys" in document:
            document = load.with_key_names(document, partial(self._rules.shows_key_name, request))
        elif "clients" in document:
            document = clients.without_private(document, partial(self._rules.shows_requests_of, request))
        return web.json_response(document, status=status)

    async def _show_events(self, unfiltered: "CachedDocument", request: web.Request) -> web.Response:
        if not request.query:
            return await self._show_document(unfiltered, request)
        async with self._event_query:
            await connection_of(request).server.wait_for_turn()
            try:
                return web.json_response(await cluster.fetch_events(self._node, request.query))
            except RaftCacheError as error:
                return web.json_response(
                    {"error": error.message}, status=400 if isinstance(error, InvalidRequest) else 503
                )

    async def _browse(
        self, read: Callable[[web.Request, str], Awaitable[Document | None]], request: web.Request
    ) -> web.Response:
        """Serves a request of the key browser with the result of `read(request, namespace)`."""
        self._rules.require_key_browser(request)
        try:
            document = await read(request, cut_name(request.query.get("namespace", DEFAULT_NAME)))
        except (NamespaceNotFound, InvalidRequest) as error:
            status = 404 if isinstance(error, NamespaceNotFound) else 400
            return web.json_response({"error": error.message}, status=status)
        if document is None:
            return web.json_response({"error": "the key does not exist: it may have expired"}, status=404)
        return web.json_response(document)

    async def _search_keys(self, request: web.Request, namespace: str) -> Document:
        """Returns the page of keys in `namespace` that the query parameters `prefix` and `cursor` ask for."""
        prefix = _hex_parameter(request, "prefix", PLAIN_KEY_BYTES_MAX)
        cursor = _hex_parameter(request, "cursor", FOLDED_KEY_BYTES)
        return await self._keys.search(self._access.login(request), namespace, prefix=prefix, cursor=cursor)

    async def _read_key(self, request: web.Request, namespace: str) -> Document | None:
        """Returns the part of a value that the parameters `id` and `offset` ask for, or None if the key is absent."""
        key, offset = _hex_parameter(request, "id", FOLDED_KEY_BYTES), request.query.get("offset", "0")
        if not re.fullmatch("[0-9]{1,15}", offset):
            raise InvalidRequest("the offset must be a non-negative integer")
        return await self._keys.show(self._access.login(request), namespace, key, int(offset))

    async def _close(self, app: web.Application) -> None:
        """Cancels the tasks that are building documents."""
        for document in self._documents.values():
            document.cancel()


def _hex_parameter(request: web.Request, name: str, bytes_max: int) -> bytes:
    """Returns the bytes that a query parameter gives in hexadecimal, or b"" if it is absent. Raises: `InvalidRequest`."""
    digits = request.query.get(name, "")
    if len(digits) > 2 * bytes_max or not re.fullmatch("(?:[0-9a-fA-F]{2})*", digits):
        raise InvalidRequest(f"the {name} must have at most {bytes_max} bytes, written in hexadecimal")
    return bytes.fromhex(digits)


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
        """Builds the document, and returns `(HTTP status, document)`. `CACHE_NS` counts from the end of the build."""
        try:
            return 200, await self._make()
        except RaftCacheError as error:
            return 503, {"error": error.message}
        finally:
            self._stale_ns = self._clock.monotonic_ns() + CACHE_NS
