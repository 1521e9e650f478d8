"""The FastAPI example of `@cached` runs under uvicorn, against real nodes."""

import json
import urllib.request
from typing import Any

import pytest

from tests.framework.client.fastapi_app import NEEDS_FASTAPI, application
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

pytestmark = [pytest.mark.long, NEEDS_FASTAPI]


def send(url: str, *, user: str = "ada", method: str = "GET") -> Any:
    request = urllib.request.Request(url, headers={"X-User": user}, method=method)
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)


def test_two_workers_share_the_models_that_routes_return(cluster: Cluster) -> None:
    """The second worker repeats the first one's responses until an invalidation, and each user has their own cart."""
    environment = {"RAFTCACHE_ENDPOINTS": cluster.endpoints}
    with application("shop", **environment) as first, application("shop", **environment) as second:
        tea, cart = send(f"{first}/products/tea"), send(f"{first}/cart")
        assert [tea, cart] == [send(f"{second}/products/tea"), send(f"{second}/cart")]
        assert ["tea", "coffee"] == [send(f"{second}/cart", user=user)[0]["name"] for user in ("ada", "grace")]
        send(f"{first}/products/tea?price=2.70", method="PUT")
        assert ["2.70"] * 2 == [send(f"{first}/products/tea")["price"], send(f"{first}/cart")[0]["price"]]
