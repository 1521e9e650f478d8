"""The admin port of a host with several nodes: one probe and one scrape for all of them.

    /livez      the supervisor runs. It restarts nodes itself, so a dead node is no reason to restart the host
    /readyz     every process responds, and every member is ready
    /metrics    the series of all nodes, and their `up`, each with its node's address as `instance`
    the rest    is redirected to a node. Through a proxy every caller would seem to be on loopback, and see key names

The supervisor knows no users. It passes each caller's credentials to the nodes (`supervisor_socket`), and shows metrics
and the reasons of /readyz only if they agree. So while no node responds, it shows them to nobody.
"""

import asyncio
import json
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import aiohttp
from aiohttp import hdrs, web

from raftcache.config.ports import advertised
from raftcache.config.processes import hosted_nodes
from raftcache.config.settings import Config
from raftcache.net.addresses import parse_address
from raftcache.server.http.application import AdminApplication, caller_of, connection_of, live
from raftcache.server.http.readiness import ReadinessCheck, readiness_report
from raftcache.server.http.supervisor_socket import ACCESS_HEADER, CALLER_HEADER

RESPONSE_SECONDS_MAX = 4.0
"""Timeout for fetching a page from one node. It is below the timeouts of probes (5 s in deploy/) and scrapes (10 s)."""
PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"

PagesByNode = Mapping[str, str]
"""Each node's response body for one HTTP path, such as /metrics. It is empty if the node did not respond."""


@dataclass(frozen=True, slots=True)
class _NodeResponse:
    """A node's response to its supervisor."""

    status: int
    text: str
    headers: Mapping[str, str]


def supervisor_application(host: Config, listening: Callable[[], Mapping[str, bytes]]) -> AdminApplication:
    """Returns the host's application. `listening()` has the private socket of each listening node, by name."""
    pages, application = _SupervisorPages(host, listening), AdminApplication()
    router = application.app.router
    router.add_get("/livez", live)
    router.add_get("/readyz", pages.show_readiness)
    router.add_get("/metrics", pages.show_metrics)
    router.add_get("/{path:.*}", pages.redirect)
    return application


class _SupervisorPages:
    """The HTTP handlers of the supervisor."""

    def __init__(self, host: Config, listening: Callable[[], Mapping[str, bytes]]) -> None:
        self._nodes = {config.node.name: config.listen for config in (hosted.config() for hosted in hosted_nodes(host))}
        self._listening = listening

    async def show_readiness(self, request: web.Request) -> web.Response:
        """Responds with whether the supervised nodes are ready as a whole, with details for those who may monitor."""
        responses = await self._ask_nodes(request, "/readyz")
        checks = host_checks({name: responses[name].text if name in responses else "" for name in self._nodes})
        status, text = readiness_report(checks, reasons=_may_monitor(responses), verbose=True)
        return web.Response(status=status, text=text)

    async def show_metrics(self, request: web.Request) -> web.Response:
        """Responds with the metrics of all nodes, or with a node's refusal if the caller may not monitor the cluster."""
        responses = await self._ask_nodes(request, "/metrics")
        if not responses:
            return web.Response(status=503, text="no node on this host is responding\n")
        if not _may_monitor(responses):
            refusal = max(responses.values(), key=lambda each: each.status)
            kept = (name for name in (hdrs.CONTENT_TYPE, hdrs.WWW_AUTHENTICATE) if name in refusal.headers)
            headers = {name: refusal.headers[name] for name in kept}
            return web.Response(status=refusal.status, text=refusal.text, headers=headers)
        connection_of(request).on_signed_in()
        texts = {name: response.text for name, response in responses.items() if response.status == 200}
        merged = merge_metrics(
            {advertised(listen, "admin"): texts.get(name, "") for name, listen in self._nodes.items()}
        )
        return web.Response(body=merged.encode(), headers={hdrs.CONTENT_TYPE: PROMETHEUS_TEXT})

    async def redirect(self, request: web.Request) -> web.Response:
        """Redirects to the same path on a listening node, or responds with status 503 if there is none."""
        if not (listening := self._listening()):
            return web.Response(status=503, text="no node on this host is listening\n")
        address = advertised(self._nodes[next(iter(listening))], "admin")
        # The caller's name for this host is known to work for the caller.
        if dialed := re.fullmatch(r"([\w.-]+|\[[\w:.]+\]):\d+", request.headers.get(hdrs.HOST, ""), re.ASCII):
            address = f"{dialed[1]}:{parse_address(address)[1]}"
        scheme = "http" if request.get_extra_info("sslcontext") is None else "https"
        location = f"{scheme}://{address}{request.rel_url.raw_path_qs}"
        return web.Response(status=307, text=f"see {location}\n", headers={hdrs.LOCATION: location})

    async def _ask_nodes(self, request: web.Request, path: str) -> dict[str, _NodeResponse]:
        """Fetches `path` on behalf of the caller of `request`, and returns each listening node's response by name."""
        headers = {CALLER_HEADER: json.dumps(caller_of(request))}
        if authorization := request.headers.get(hdrs.AUTHORIZATION):
            # No valid credentials have other characters, and a header cannot be sent with all of them.
            headers[hdrs.AUTHORIZATION] = re.sub(r"[^ -~]", "?", authorization)
        async with asyncio.TaskGroup() as tasks:
            asked = {
                name: tasks.create_task(_ask_node(address, path, headers), name=name)
                for name, address in self._listening().items()
            }
        return {name: response for name, task in asked.items() if (response := task.result()) is not None}


async def _ask_node(address: bytes, path: str, headers: Mapping[str, str]) -> _NodeResponse | None:
    """Fetches `path` from a node's private socket. Returns None if that fails, times out or is cut short."""
    try:
        async with (
            asyncio.timeout(RESPONSE_SECONDS_MAX),
            aiohttp.ClientSession(connector=aiohttp.UnixConnector(os.fsdecode(address))) as session,
            session.get(f"http://localhost{path}", headers=headers) as response,
        ):
            text = await response.text(errors="replace")
    except (aiohttp.ClientError, OSError):
        return None
    # Without the node's verdict it is not the page, but the refusal of a request that was too large, for example.
    return _NodeResponse(response.status, text, response.headers) if ACCESS_HEADER in response.headers else None


def _may_monitor(responses: Mapping[str, _NodeResponse]) -> bool:
    """Returns whether the caller may monitor the cluster. It may if one node has accepted its credentials, or if access
    control is off on all nodes that responded.

    One node without access control is not enough. That node may not have joined a cluster yet, and must not expose the
    pages of the others.
    """
    verdicts = {response.headers[ACCESS_HEADER] for response in responses.values()}
    return "granted" in verdicts or verdicts == {"off"}


def host_checks(texts: PagesByNode) -> list[ReadinessCheck]:
    """Returns one readiness check for each node, from the body of its /readyz. A node that is no member of the cluster
    gets no clients, so it passes as long as another node is ready.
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
    """The output lines, by metric family. Within a family, a comment's key is HELP or TYPE, and a sample's key is its
    instance plus its series.
    """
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
