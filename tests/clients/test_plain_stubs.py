"""What the documents show for clients without a raftcache library: a generated Ruby stub, and grpcurl."""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.documents import BLOCK, Reader
from tests.framework.processes.programs import ruby_grpc_plugin
from tests.framework.sources import TOP

PAGE = TOP / "docs" / "using" / "other-languages.md"


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """In an empty directory."""
    reader = Reader(tmp_path)
    yield reader
    reader.leave()


@pytest.mark.slow
def test_the_ruby_program_works_as_it_is_printed(reader: Reader, tmp_path: Path) -> None:
    """It prints what its comments say, and counts once more when its first node is dead."""
    ruby_grpc_plugin()
    page = PAGE.read_text()
    [(language, commands)] = BLOCK.findall(page)
    [(file, run, program)] = re.findall(r"as `(\S+)`, and run `(.+?)`:\s+```ruby\n(.*?)```", page, re.DOTALL)
    shutil.copytree(TOP / "proto", tmp_path / "proto")
    reader.type(language, f"{commands}cat >{file} <<'END'\n{program}END")
    assert re.findall(r"puts .* # (.+)", program) == reader.type("sh", run).split()
    reader.type("sh", "raftcache dev kill 1")
    assert ["2", "2"] == reader.type("sh", run).split()


@pytest.mark.parametrize("driver", ["stub.rb", "stub.py"])
def test_the_page_has_the_channel_options_that_are_tested_under_faults(driver: str) -> None:
    """A driver with better options than the page would prove nothing for its readers."""
    option = re.compile(r'"(grpc\.[\w.]+)"(?::| =>) (\d*)')
    assert [] != option.findall(PAGE.read_text()) == option.findall((TOP / "jepsen-style/drivers" / driver).read_text())


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("grpcurl"), reason="grpcurl is not installed; conda-forge has it")
def test_the_grpcurl_line_of_the_readme_counts_once(reader: Reader) -> None:
    """Its second run gets the result of the first."""
    [line] = re.findall(r"^grpcurl .*", (TOP / "README.md").read_text(), re.MULTILINE)
    reader.type("sh", "raftcache dev --detach")
    assert ["1", "1"] == [json.loads(reader.type("sh", line))["value"] for _ in range(2)]
    assert "1" == reader.type("sh", "raftcache get visits").strip()
