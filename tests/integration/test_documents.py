"""The documents' commands and programs, run from top to bottom as they stand there.

Blocks marked `sh` run in bash, in one directory for each page; `python` or `js` blocks that follow each other are one program. Only the ports
differ, because 7400 may be taken on a machine that runs tests, and installing is left out.

A guide for real hosts cannot run here. Its *exercise*, a script in `exercises/`, takes the same steps on one machine.
"""

import re
from itertools import groupby
from pathlib import Path

import pytest

from tests.framework.documents import BLOCK, Reader
from tests.framework.processes.programs import program

TOP = Path(__file__).parents[2]
PAGES = (
    "README.md",
    pytest.param("docs/tutorials/quick-start.md", marks=pytest.mark.slow),
    pytest.param("docs/tutorials/python.md", marks=pytest.mark.slow),
    pytest.param("docs/tutorials/redis.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/other-languages.md", marks=pytest.mark.slow),
    pytest.param("docs/how-to/applications/client-cache.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/caching.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/migrate-from-etcd.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/migrate-from-redis.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/recipes.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/eviction.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/applications/watch.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/operations/access-control.md", marks=pytest.mark.slow),
    pytest.param("docs/how-to/applications/locks.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/troubleshooting/corruption.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/operations/upgrade.md", marks=pytest.mark.long),
    pytest.param("docs/how-to/troubleshooting/disk-full.md", marks=pytest.mark.long),
)
PROGRAMS = {
    "docs/tutorials/redis.md": ["redis-cli"],
    "docs/how-to/applications/migrate-from-etcd.md": ["jq"],
    "docs/how-to/applications/migrate-from-redis.md": ["redis-server", "redis-cli"],
}
"""The other programs that a page needs. Its test is skipped without them."""
NEED_A_CLUSTER = {
    "docs/how-to/applications/caching.md",
    "docs/how-to/applications/client-cache.md",
    "docs/how-to/applications/eviction.md",
    "docs/how-to/applications/locks.md",
    "docs/how-to/applications/migrate-from-etcd.md",
    "docs/how-to/applications/recipes.md",
    "docs/how-to/applications/watch.md",
    "docs/how-to/operations/access-control.md",
}
"""The guides that assume a running cluster."""
ETCD_EXPORT = '{"kvs": [{"key": "L2FwcC9jb2xvcg==", "value": "Ymx1ZQ=="}, {"key": "L2VtcHR5"}]}'
"""What `etcdctl get --write-out json` prints for `/app/color`, which is `blue`, and for a key with an empty value."""


@pytest.mark.parametrize("page", PAGES)
def test_a_page_works_as_it_is_written(page: str, reader: Reader) -> None:
    """Every command succeeds, and every program prints what its comments say."""
    text = (TOP / page).read_text()
    if page == "README.md":
        # A newcomer also types the commands that stand in its sentences.
        text = re.sub(r"(?<!`)`(raftcache [^`\n]+)`", r"\n```sh\n\1\n```\n", text)
    for name in PROGRAMS.get(page, ()):
        program(name)
    if page in NEED_A_CLUSTER:
        reader.type("sh", "raftcache dev --detach --nodes 1 --shards 2")
    if page.endswith("migrate-from-etcd.md"):
        reader.type("sh", f"echo '{ETCD_EXPORT}' > etcd.json")
    for language, blocks in groupby(BLOCK.findall(text), key=lambda block: block[0]):
        code = "\n".join(block for _, block in blocks)
        said = reader.type(language, code)
        if language != "sh":
            assert re.findall(r"(?:print|console\.log)\(.*\);? +(?:#|//) (.+)", code) == said.splitlines()
    if page.endswith("migrate-from-etcd.md"):
        assert "blue" in reader.type("sh", "raftcache get /app/color --namespace config")


@pytest.mark.long
@pytest.mark.parametrize("script", sorted(Path(__file__).parent.glob("exercises/*.sh")), ids=lambda path: path.stem)
def test_the_steps_of_a_guide_work_on_one_machine(script: Path, reader: Reader) -> None:
    """Every command of the exercise succeeds."""
    reader.type("sh", script.read_text())
