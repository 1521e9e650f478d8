"""The documents' commands and programs, run from top to bottom as they stand there.

Blocks marked `sh` run in bash, in one directory for each page; `python` or `js` blocks that follow each other are one program. Only the ports
differ, because 7400 may be taken on a machine that runs tests, and installing is left out.
"""

import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest

from tests.framework.documents import BLOCK, Reader
from tests.framework.processes.programs import program

TOP = Path(__file__).parents[2]
PAGES = (
    "README.md",
    pytest.param("docs/using/quick-start.md", marks=pytest.mark.slow),
    pytest.param("docs/using/python.md", marks=pytest.mark.slow),
    pytest.param("docs/using/nodejs.md", marks=pytest.mark.slow),
    pytest.param("docs/using/client-cache.md", marks=pytest.mark.long),
    pytest.param("docs/using/caching.md", marks=pytest.mark.long),
    pytest.param("docs/using/coming-from-etcd.md", marks=pytest.mark.long),
    pytest.param("docs/using/redis/migrating.md", marks=pytest.mark.long),
    pytest.param("docs/operating/production-checklist.md", marks=pytest.mark.long),
    pytest.param("docs/using/ranges.md", marks=pytest.mark.long),
    pytest.param("docs/using/namespaces.md", marks=pytest.mark.long),
    pytest.param("docs/using/recipes.md", marks=pytest.mark.long),
    pytest.param("docs/using/eviction.md", marks=pytest.mark.long),
    pytest.param("docs/using/expiry.md", marks=pytest.mark.long),
    pytest.param("docs/using/watch.md", marks=pytest.mark.long),
    pytest.param("docs/operating/access-control.md", marks=pytest.mark.slow),
    pytest.param("docs/operating/cores.md", marks=pytest.mark.long),
    pytest.param("docs/using/locks.md", marks=pytest.mark.long),
    pytest.param("docs/operating/diagnose.md", marks=pytest.mark.long),
    pytest.param("docs/operating/certificates.md", marks=pytest.mark.long),
    pytest.param("docs/operating/ports.md", marks=pytest.mark.long),
    pytest.param("docs/operating/corruption.md", marks=pytest.mark.long),
    pytest.param("docs/operating/install.md", marks=pytest.mark.slow),
    pytest.param("docs/operating/membership.md", marks=pytest.mark.long),
    pytest.param("docs/operating/upgrade.md", marks=pytest.mark.long),
    pytest.param("docs/operating/hot-shard.md", marks=pytest.mark.long),
    pytest.param("docs/operating/quorum-lost.md", marks=pytest.mark.long),
    pytest.param("docs/operating/console.md", marks=pytest.mark.long),
    pytest.param("docs/operating/disk-full.md", marks=pytest.mark.long),
    pytest.param("docs/operating/slow-disk.md", marks=pytest.mark.long),
    pytest.param("docs/operating/undo.md", marks=pytest.mark.long),
    pytest.param("docs/operating/backup.md", marks=pytest.mark.long),
    pytest.param("docs/operating/encryption.md", marks=pytest.mark.long),
)
PROGRAMS = {"docs/using/coming-from-etcd.md": ["jq"], "docs/using/redis/migrating.md": ["redis-server", "redis-cli"]}
"""The other programs that a page needs. Its test is skipped without them."""


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """In an empty directory."""
    reader = Reader(tmp_path)
    yield reader
    reader.leave()


@pytest.mark.parametrize("page", PAGES)
def test_a_page_works_as_it_is_written(page: str, reader: Reader) -> None:
    """Every command succeeds, and every program prints what its comments say."""
    text = (TOP / page).read_text()
    if page == "README.md":
        # A newcomer also types the commands that stand in its sentences.
        text = re.sub(r"(?<!`)`(raftcache [^`\n]+)`", r"\n```sh\n\1\n```\n", text)
    for name in PROGRAMS.get(page, ()):
        program(name)
    for language, blocks in groupby(BLOCK.findall(text), key=lambda block: block[0]):
        code = "\n".join(block for _, block in blocks)
        said = reader.type(language, code)
        if language != "sh":
            assert re.findall(r"(?:print|console\.log)\(.*\);? +(?:#|//) (.+)", code) == said.splitlines()
