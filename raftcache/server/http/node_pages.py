"""The routes of a node's admin port.

GET  /livez            public   200 while the event loop runs
GET  /readyz           public   200 if clients should come here, else 503. Only those who may monitor learn why
GET  /metrics          monitor  Prometheus' text format, or OpenMetrics on request
GET  /version          monitor  JSON
GET  / and its files   public   the console's page, which holds nothing of the cluster
GET  /api/v1/...       monitor  see `console`; the key browser also needs rights on the keys
POST /api/v1/login     monitor  begins a session of the console
POST /api/v1/logout    public   ends it
"""

import sys
from collections.abc import Callable

from aiohttp import hdrs, web

from raftcache.auth.authorizer import Authorizer
from raftcache.config.settings import Config
from raftcache.node.node import Node
from raftcache.server.http.application import AdminApplication, connection_of, live
from raftcache.server.http.console.access import ConsoleAccess
from raftcache.server.http.console.key_browser import KeyBrowser
from raftcache.server.http.console.routes import WebConsole
from raftcache.server.http.readiness import ReadinessCheck, readiness_report
from raftcache.server.http.request_access import RequestAccess
from raftcache.version import BUILD, VERSION


def node_application(
    config: Config,
    node: Node,
    authorizer: Authorizer,
    *,
    metrics: Callable[[str], tuple[str, bytes]],
    readiness: Callable[[], list[ReadinessCheck]],
) -> AdminApplication:
    """Returns the application that serves a node's admin port. It reads files, and may be called in any thread.

    `metrics` takes the Accept header, and returns the content type and body of /metrics. It and `readiness` run on the
    event loop, and must not block.
    """
    access = RequestAccess(authorizer, node.clock, node.node)

    async def show_metrics(request: web.Request) -> web.Response:
        content_type, body = metrics(",".join(request.headers.getall(hdrs.ACCEPT, ())))
        return web.Response(body=body, headers={hdrs.CONTENT_TYPE: content_type})

    async def show_readiness(request: web.Request) -> web.Response:
        # A supervisor needs the reasons to judge its host, and keeps them from strangers itself.
        reasons = connection_of(request).from_supervisor or await access.may_monitor(request)
        status, text = readiness_report(readiness(), reasons=reasons, verbose="verbose" in request.query)
        return web.Response(status=status, text=text)

    async def show_version(request: web.Request) -> web.Response:
        return web.json_response({"version": VERSION, "build": BUILD, "python": sys.version.split()[0]})

    application = AdminApplication(access.admit)
    router = application.app.router
    access.public.add(router.add_get("/livez", live).resource)
    access.public.add(router.add_get("/readyz", show_readiness).resource)
    router.add_get("/metrics", show_metrics)
    router.add_get("/version", show_version)
    if config.console.enabled:
        rules = ConsoleAccess(config, authorizer, access)
        WebConsole(node, rules, access, KeyBrowser(node, authorizer)).add_to(application.app)
    return application
