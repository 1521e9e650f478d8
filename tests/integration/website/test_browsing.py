"""The search and the sidebar of the real site, in a real Chromium. Screenshots go to build/screenshots."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from raftcache.catalog.settings import PUBLIC_SETTINGS
from tests.framework.processes.browser import Browser, chromium

pytestmark = pytest.mark.long

TOP = Path(__file__).parents[3]
SITE = (TOP / "build" / "site").as_uri()
ANSWERS = {
    "add node": "membership.html#add-a-node",
    "How do I add a node?": "membership.html#add-a-node",
    "scale out": "membership.html#add-a-node",
    "remove node": "membership.html#remove-a-node",
    "node down": "membership.html#a-node-is-lost",
    "undo flushall": "backup.html",
    "accidental flushdb": "backup.html",
    "recover deleted keys": "backup.html",
    "disk full": "disk-full.html",
    "out of memory": "troubleshooting.html#memory-is-full",
    "high latency": "slow-requests.html",
    "hot key": "slow-requests.html#a-shard-is-hot",
    "lost quorum": "quorum-lost.html",
    "restore backup": "backup.html",
    "rolling upgrade": "upgrade.html",
    "downgrade": "upgrade.html#roll-back",
    "rotate certificates": "tls.html#renew-certificates",
    "tls": "tls.html",
    "create user": "access-control.html",
    "change password": "access-control.html#change-a-password",
    "helm": "kubernetes.html",
    "install": "install.html",
    "split shard": "membership.html#split-shards",
    "watch": "watch.html",
    "pubsub": "redis-commands.html#pub-sub-and-keyspace-events",
    "migrate from redis": "migrate-from-redis.html",
    "loop_stalled": "metrics-and-events.html#ref-loop-stalled",
    "raftcache_wal_bytes": "metrics-and-events.html#ref-raftcache-wal-bytes",
    "data_dir": "settings-reference.html#ref-node-data-dir",
    "RAFTCACHE_NODE__NAME": "settings-reference.html#ref-node-name",
}
"""The first result of each query. The file name is enough, because no two pages share one."""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """A browser, with the site freshly built in the environment that `make site` creates."""
    with chromium(tmp_path_factory.mktemp("browser")) as browser:
        subprocess.run([TOP / ".venv-site/bin/python", "-m", "docs.website"], cwd=TOP, check=True)
        yield browser


def first_result(browser: Browser, query: str) -> str:
    browser.open(f"{SITE}/search.html?q={quote(query)}")
    browser.wait_for("#search-results li a", "")
    return browser.run("return document.querySelector('#search-results li a').href")


@pytest.mark.parametrize("query", ANSWERS)
def test_the_first_result_answers_an_operator(browser: Browser, query: str) -> None:
    """The query need not have the words of the heading."""
    assert f"/{ANSWERS[query]}" in first_result(browser, query)


def test_the_name_of_each_setting_leads_to_its_row(browser: Browser) -> None:
    """That includes the settings of the cluster, whose names are common words."""
    reference = "docs/reference/settings-reference"
    names = re.findall(r"(?m)^\| `(.+?)` \|", (TOP / f"{reference}.md").read_text())
    assert {"node.name", *PUBLIC_SETTINGS} < set(names)
    browser.open(f"{SITE}/search.html")
    found = {name: browser.run("return Search._performSearch(arguments[0]).at(-1)", name) for name in names}
    assert dict.fromkeys(names, reference) == {name: page for name, (page, *_) in found.items()}
    browser.open(f"{SITE}/{reference}.html")
    assert names == [browser.texts(f"tr{anchor} td")[0] for _, _, anchor, *_ in found.values()]


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_sidebar_unfolds_only_the_current_section(browser: Browser, scheme: str) -> None:
    """A click unfolds another."""

    def visible() -> set[str]:
        links = "[...document.querySelectorAll('.sidebar-tree a')]"
        return set(browser.run(f"return {links}.filter(each => each.offsetParent).map(each => each.textContent)"))

    pages = {"Alerts", "Storage", "Kubernetes"}
    browser.open(f"{SITE}/docs/reference/alerts.html", scheme=scheme)
    assert {"Alerts"} == pages & visible()
    browser.photograph(f"site-{scheme}")
    browser.click(".sidebar-tree [href$='section-explanation.html'] ~ label")
    assert {"Alerts", "Storage"} == pages & visible()
