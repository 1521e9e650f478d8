"""What the documents show for clients without a raftcache library: generated Ruby and Java stubs, and grpcurl."""

import json
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.framework.documents import Reader
from tests.framework.grpc_java import build_java_program
from tests.framework.processes.cluster import Cluster
from tests.framework.processes.programs import ruby_grpc_plugin
from tests.framework.sources import TOP

PAGE = TOP / "docs/how-to/applications/other-languages.md"


@pytest.mark.slow
def test_the_ruby_program_works_as_it_is_printed(reader: Reader, tmp_path: Path) -> None:
    """It prints what its comments say, and counts once more when its first node is dead."""
    ruby_grpc_plugin()
    page = PAGE.read_text()
    commands = "".join(re.findall(r"```(?:sh|bash)\n(.*?)```", page, re.DOTALL))
    [(file, run, program)] = re.findall(r"as `(\S+)`, and run `(.+?)`:\s+```ruby\n(.*?)```", page, re.DOTALL)
    shutil.copytree(TOP / "proto", tmp_path / "proto")
    reader.type("sh", f"{commands}cat >{file} <<'END'\n{program}END")
    assert re.findall(r"puts .* # (.+)", program) == reader.type("sh", run).split()
    reader.type("sh", "raftcache dev kill 1")
    assert ["2", "2"] == reader.type("sh", run).split()


@pytest.mark.long
def test_the_java_program_reaches_every_node_through_one_name(tmp_path: Path) -> None:
    """It prints what its comments say, and counts once more while each of the nodes is dead."""
    [program] = re.findall(r"```java\n(.*?)```", PAGE.read_text(), re.DOTALL)
    with closing(Cluster(tmp_path / "cluster", shards=1)) as cluster:
        port = cluster.nodes[0].client_port
        source, hosts = tmp_path / "Visit.java", tmp_path / "hosts"
        source.write_text(program.replace(":7400", f":{port}"))
        java, *arguments = build_java_program(source, tmp_path)
        command = [java, f"-Djdk.net.hosts.file={hosts}", *arguments]
        hosts.write_text("".join(f"127.0.0.{number} cache.example.com\n" for number in (1, 2, 3)))
        for number, node in enumerate(cluster.nodes, 1):
            node.host, node.client_port = f"127.0.0.{number}", port
        cluster.start()

        def visit() -> list[str]:
            return subprocess.check_output(command, cwd=TOP, text=True, timeout=120).split()

        assert re.findall(r"println.* // (.+)", program) == visit()
        for count, node in enumerate(cluster.nodes, 2):
            node.kill()
            assert [str(count)] * 2 == visit()
            node.start()


@pytest.mark.parametrize("driver", ["stub.rb", "stub.py"])
def test_the_page_has_the_channel_options_that_are_tested_under_faults(driver: str) -> None:
    """A driver with better options than the page would prove nothing for its readers."""
    option = re.compile(r'"(grpc\.[\w.]+)"(?::| =>) (\d*)')
    assert [] != option.findall(PAGE.read_text()) == option.findall((TOP / "jepsen-style/drivers" / driver).read_text())


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("grpcurl"), reason="grpcurl is not installed; conda-forge has it")
def test_the_grpcurl_line_of_the_page_counts_once(reader: Reader) -> None:
    """Its second run gets the result of the first."""
    [line] = re.findall(r"^grpcurl .*", PAGE.read_text(), re.MULTILINE)
    reader.type("sh", "raftcache dev --detach")
    assert ["1", "1"] == [json.loads(reader.type("sh", line))["value"] for _ in range(2)]
    assert "1" == reader.type("sh", "raftcache get visits").strip()
