"""The web application of `examples/`, over HTTP: two processes that share nothing but the cluster."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPMessage
from pathlib import Path
from typing import NamedTuple

import pytest

from raftcache import Client
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

WIKI = Path(__file__).parents[2] / "examples" / "python" / "wiki.py"


class Response(NamedTuple):
    status: int
    text: str
    headers: HTTPMessage


@pytest.fixture(scope="module")
def wikis(cluster: Cluster) -> Iterator[list[str]]:
    """Their addresses."""
    environment = os.environ | {"RAFTCACHE_ENDPOINTS": cluster.endpoints, "RAFTCACHE_TIMEOUT": "60"}
    with ExitStack() as stack:
        stack.callback(
            stack.enter_context(Client(cluster.endpoints, timeout=TIMEOUT_SECONDS)).delete_range, prefix="wiki:"
        )
        addresses = []
        for _ in range(2):
            process = subprocess.Popen([sys.executable, WIKI, "0"], env=environment, stdout=subprocess.PIPE, text=True)
            stack.callback(stack.enter_context(process).kill)
            assert process.stdout is not None
            addresses.append(process.stdout.readline().split()[-1])
        yield addresses


def ask(wiki: str, path: str, body: str | None = None, cookie: str = "") -> Response:
    with closing(HTTPConnection(wiki)) as connection:
        connection.request("GET" if body is None else "POST", path, body, {"Cookie": cookie})
        with connection.getresponse() as response:
            return Response(response.status, response.read().decode(), response.headers)


def log_in(wiki: str, user: str) -> str:
    return ask(wiki, "/login", user).headers["Set-Cookie"].partition(";")[0]


@pytest.mark.slow
def test_a_session_holds_in_every_copy_until_logout(wikis: list[str]) -> None:
    """A login is valid in both processes until logout, and editing requires one."""
    cookie = log_in(wikis[0], "ada")
    assert [401, 401, 200] == [ask(wikis[1], "/pages/a", "x", each).status for each in ("", "session=guess", cookie)]
    ask(wikis[1], "/logout", "", cookie)
    assert 401 == ask(wikis[0], "/pages/a", "x", cookie).status


@pytest.mark.slow
def test_a_page_is_rendered_once_for_each_edit(wikis: list[str]) -> None:
    """A page is rendered once per edit, as the timestamp in its footer shows."""
    cookie = log_in(wikis[0], "grace")
    assert 404 == ask(wikis[1], "/pages/b").status
    for text, shown in [("first", "first"), ("<b>", "&lt;b&gt;")]:
        ask(wikis[0], "/pages/b", text, cookie)
        with ThreadPoolExecutor(6) as pool:
            (page,) = set(pool.map(lambda wiki: ask(wiki, "/pages/b").text, wikis * 3))
        assert f"<p>{shown} (grace)</p>" in page


@pytest.mark.slow
def test_concurrent_edits_are_limited_and_none_is_lost(wikis: list[str]) -> None:
    """Ten edits pass the rate limit that both processes share, and the lock keeps all ten."""
    cookie = log_in(wikis[0], "edsger")
    with ThreadPoolExecutor(6) as pool:
        edits = list(pool.map(lambda number: ask(wikis[number % 2], "/pages/c", str(number), cookie), range(12)))
    assert [200] * 10 + [429] * 2 == sorted(edit.status for edit in edits)
    assert all(0 < int(edit.headers["Retry-After"]) <= 3600 for edit in edits if edit.status == 429)
    kept = sorted(map(int, re.findall(r"<p>(\d+)", ask(wikis[0], "/pages/c").text)))
    assert [number for number, edit in enumerate(edits) if edit.status == 200] == kept


@pytest.mark.slow
def test_an_edit_in_one_copy_is_streamed_by_the_other(wikis: list[str]) -> None:
    """An edit in one process reaches the event stream of the other, whose watch is open once the headers arrive."""
    with closing(HTTPConnection(wikis[0])) as connection:
        connection.request("GET", "/changes")
        with connection.getresponse() as events:
            ask(wikis[1], "/pages/news", "x", log_in(wikis[1], "barbara"))
            assert b"data: news\n" in events
