"""Uses requests-cache with default settings. Its own tests need an httpbin server."""

import itertools
import threading
import uuid
from collections.abc import Iterator
from wsgiref.simple_server import make_server

import pytest
from requests_cache import CachedSession


@pytest.fixture
def site() -> Iterator[str]:
    """Yields the URL of a site that answers with the number of the request, and redirects /old to /new."""
    numbers = itertools.count(1)

    def application(request: dict, start_response) -> list[bytes]:
        if request["PATH_INFO"] == "/old":
            start_response("302 Found", [("Location", "/new")])
            return []
        start_response("200 OK", [])
        return [b"%d" % next(numbers)]

    with make_server("127.0.0.1", 0, application) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def session() -> CachedSession:
    return CachedSession(uuid.uuid4().hex, backend="redis")


def test_a_response_is_cached_until_it_is_deleted(site: str, session: CachedSession) -> None:
    """The site sees a second request only after the deletion."""
    assert ["1", "1"] == [session.get(site).text for _ in range(2)]
    session.cache.delete(urls=[site])
    assert "2" == session.get(site).text


def test_a_redirect_is_cached_until_the_cache_is_cleared(site: str, session: CachedSession) -> None:
    """Redirects are kept in a hash."""
    assert ["1", "1"] == [session.get(f"{site}/old").text for _ in range(2)]
    assert 1 == len(session.cache.redirects)
    session.cache.clear()
    assert ([], 0) == (session.cache.urls(), len(session.cache.redirects))
