"""The admin port of a host with several nodes: one probe and one scrape for all of them.

    /livez      the supervisor runs. It restarts nodes itself, so a dead node is no reason to restart the host
    /readyz     every process responds, and every member is ready
    /metrics    the series of all nodes, and their `up`, each with its node's address as `instance`
    the rest    is redirected to a node. Through a proxy every caller would seem to be on loopback, and see key names

Concurrent requests for a page share one response, so many callers put no more load on the nodes than one.
"""

import asyncio
import re
from collections.abc import Callable, Mapping
from contextlib import closing

from raftcache.config.processes import hosted_nodes
from raftcache.config.settings import Config
from raftcache.net.addresses import parse_address
from raftcache.net.dial import require_open
from raftcache.server.http.server import HandlerResult, HttpRequest, HttpResponse, ReadinessCheck, readiness_response

RESPONSE_SECONDS_MAX = 4.0
"""Timeout for fetching a page from one node. It is below the timeouts of probes (5 s in deploy/) and scrapes (10 s)."""
PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"

PagesByNode = Mapping[str, str]
"""The body of one page from each node; empty if the node did not respond."""


class SupervisorPages:
    """The HTTP handler of the supervisor, the parent process of a machine's several nodes. It combines /readyz and
    /metrics of all those nodes, and redirects other paths to one of them.
    """

    def __init__(self, host: Config, listening: Callable[[], list[str]]) -> None:
        """Creates the HTTP handler that combines the admin pages of all nodes on one machine. `host` holds that
        machine's settings, which give the nodes' addresses. `listening` returns the names of the nodes that are
        listening now.
        """
        self._nodes = {config.node.name: config.listen for config in (hosted.config() for hosted in hosted_nodes(host))}
        self._listening = listening
        self._pending: dict[bytes, asyncio.Task[HttpResponse]] = {}

    def __call__(self, request: HttpRequest) -> HandlerResult:
        """Answers /livez itself, /readyz and /metrics with the combined pages of all nodes on this machine, and any
        other path with a redirect to one node. Concurrent requests for a page share one fetch.
        """
        path = request.path
        if path == b"/livez":
            return HttpResponse(200, b"ok\n")
        if path not in (b"/readyz", b"/metrics"):
            return self._redirect(request)
        if path not in self._pending or self._pending[path].done():
            # In no group: a bug in a page must not end the supervisor, and with it all nodes.
            self._pending[path] = asyncio.get_running_loop().create_task(self._build_page(path), name=path.decode())
        return self._pending[path]

    async def _build_page(self, path: bytes) -> HttpResponse:
        """Fetches `path` from all listening nodes in parallel, and returns the combined response."""
        async with asyncio.TaskGroup() as tasks:
            asked = {
                name: tasks.create_task(_http_get(self._nodes[name].admin, path), name=name)
                for name in self._listening()
            }
        texts = {name: asked[name].result() if name in asked else "" for name in self._nodes}
        if path == b"/readyz":
            return readiness_response(host_checks(texts), verbose=True)
        merged = merge_metrics({self._nodes[name].advertised_admin: text for name, text in texts.items()})
        return HttpResponse(200, merged.encode(), PROMETHEUS_TEXT)

    def _redirect(self, request: HttpRequest) -> HttpResponse:
        """Returns a redirect to the same path on the admin port of a listening node, or status 503 if no node
        listens.
        """
        if not (names := self._listening()):
            return HttpResponse(503, b"no node of this host listens\n")
        address = self._nodes[names[0]].advertised_admin
        # The caller's name for this host is known to work for the caller.
        if dialed := re.fullmatch(r"([\w.-]+|\[[\w:.]+\]):\d+", request.host, re.ASCII):
            address = f"{dialed[1]}:{parse_address(address)[1]}"
        location = f"http://{address}{request.path.decode()}?{request.query.decode()}".removesuffix("?")
        return HttpResponse(307, f"see {location}\n".encode(), headers=(("Location", location),))


async def _http_get(address: str, path: bytes) -> str:
    """Returns the body of an HTTP GET of `path` from `address`, or an empty string if it fails, times out or is cut
    short.
    """
    try:
        async with asyncio.timeout(RESPONSE_SECONDS_MAX):
            # Linux takes a wildcard address for loopback.
            reader, writer = await asyncio.open_connection(*parse_address(address))
            with closing(writer):
                require_open(writer)
                writer.write(b"GET %s HTTP/1.0\r\n\r\n" % path)
                head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    except OSError:
        return ""
    return body.decode(errors="replace") if b"Content-Length: %d\r\n" % len(body) in head else ""


def host_checks(texts: PagesByNode) -> list[ReadinessCheck]:
    """Returns one readiness check for each node, from the body of its /readyz. A node outside the cluster gets no
    clients, so it fails only while no other node is ready.
    """
    any_ready = "ready\n" in texts.values()
    checks = []
    for name, text in texts.items():
        reasons = "; ".join(line.removeprefix("[-] ") for line in text.splitlines()[:-1])
        ok = text == "ready\n" or (any_ready and reasons.startswith("cluster:"))
        checks.append(ReadinessCheck(name, ok, reasons if text else "does not respond"))
    return checks


def merge_metrics(texts: PagesByNode) -> str:
    """Merges the /metrics pages of several nodes, keyed by instance, into one. It adds an `instance` label and an `up`
    series, and groups each family below one HELP and one TYPE, as the format requires.
    """
    families: dict[str, dict[str, str]] = {}
    """The lines of each, by what makes them unique."""
    for instance, text in texts.items():
        family: dict[str, str] = {}
        for line in ("# TYPE up gauge", f"up {bool(text):d}", *text.splitlines()):
            if line.startswith("# "):
                _, kind, name, *_ = line.split()
                family = families.setdefault(name, {})
                family.setdefault(kind, line)
            else:
                series, _, value = line.rpartition(" ")
                opened = f"{series[:-1]}," if series.endswith("}") else series + "{"
                family[instance + series] = f'{opened}instance="{instance}"}} {value}'
    return "".join(f"{line}\n" for family in families.values() for line in family.values())
