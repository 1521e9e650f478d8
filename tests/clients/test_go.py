"""Runs the tests in `clients/go`, gives them real nodes, and runs the examples of the Go page."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import grpc
import pytest
from cryptography.x509 import ExtendedKeyUsageOID

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.v1 import kv_pb2
from tests.framework.golang import CLIENT, ROOT, build_go_program, create_go_module, run_go
from tests.framework.network.certificates import Authority
from tests.framework.processes.closed_cluster import ClosedCluster
from tests.framework.processes.cluster import Cluster, Node, running

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["-race=false", pytest.param("-race", marks=pytest.mark.long)])
def go_tests(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The executable with the client's Go tests."""
    directory = tmp_path_factory.mktemp("go")
    create_go_module(directory)
    run_go(directory, "test", request.param, "-vet=off", "-c", "-o", "tests", "raftcache")
    return directory / "tests"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """One node that takes values above gRPC's default limit."""
    with running(tmp_path, nodes=1, shards=2, settings={"limits.value_bytes_max": "5MiB"}) as started:
        yield started


def run(go_tests: Path, pattern: str, nodes: Sequence[Node] = (), **given: object) -> None:
    """Runs the Go tests that match `pattern`. A test prints `node INDEX METHOD` to have that method called."""
    with subprocess.Popen(
        [go_tests, "-test.v", "-test.timeout=5m", f"-test.run={pattern}"],
        cwd=go_tests.parent,
        env=os.environ | {f"TEST_{name.upper()}": str(value) for name, value in given.items()},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        output = ""
        for line in process.stdout or ():
            output += line
            if asked := re.fullmatch(r"node (\d) (\w+)\n", line):
                getattr(nodes[int(asked[1])], asked[2])()
                print(file=process.stdin, flush=True)
    assert (0, True) == (process.returncode, "--- PASS" in output), output


def test_client_copes_with_scripted_nodes(go_tests: Path) -> None:
    """The Go tests that need no cluster pass."""
    run(go_tests, ".")


def test_generated_code_matches_the_protocol(go_tests: Path, tmp_path: Path) -> None:
    """The descriptors in the generated code, which have no comments, equal those of the `.proto` files."""
    descriptors = tmp_path / "protocol.binpb"
    options = ["--path=proto/raftcache/v1", "--exclude-source-info", "--as-file-descriptor-set", "-o", descriptors]
    subprocess.run([Path(sys.executable).with_name("buf"), "build", "proto", *options], cwd=ROOT, check=True)
    run(go_tests, "TestGeneratedCode", descriptors=descriptors)


def test_every_call_works_in_a_namespace(go_tests: Path, cluster: Cluster) -> None:
    """All calls work on a real node, and none of them writes to the default namespace."""
    (node,) = cluster.nodes
    cluster.admin(node).CreateNamespace(admin_pb2.CreateNamespaceRequest(name="app"), timeout=60)
    run(go_tests, "TestCluster", url=f"raftcache://{node.address}/app")
    assert 0 == cluster.kv(node).Scan(kv_pb2.ScanRequest(count_only=True), timeout=60).count


def test_client_signs_in_over_tls(go_tests: Path, tmp_path: Path) -> None:
    """A password, a token and a certificate each sign in, and wrong settings give clear errors."""
    authority, files = Authority(), go_tests.parent
    (files / "ca.pem").write_bytes(authority.chain)
    (files / "other.pem").write_bytes(Authority("other").chain)
    authority.issue("app", usages=[ExtendedKeyUsageOID.CLIENT_AUTH]).write(files / "app")
    cert, key = authority.issue("n1").write(tmp_path / "node")
    tls = {"cert": cert, "key": key, "ca": files / "ca.pem"}
    settings: dict[str, object] = {f"tls.{name}": f"client={value}" for name, value in tls.items()}
    settings["tls.client_auth"] = "off,client=optional"
    credentials = grpc.ssl_channel_credentials(authority.chain)
    with closing(ClosedCluster(tmp_path, nodes=1, shards=1, settings=settings, credentials=credentials)) as closed:
        closed.start_closed("root")
        closed.auth().AddUser(auth_pb2.AddUserRequest(name="app", roles=["admin"], certificate_name="app"), timeout=60)
        run(go_tests, "TestSignIn", address=closed.endpoints, token=closed.add_user("ada", "admin"))


@pytest.mark.long
def test_client_survives_the_failure_of_each_node(go_tests: Path, tmp_path: Path) -> None:
    """Increments and events come exactly once, and a lock stays held, while nodes are killed, hang and shut down."""
    with running(tmp_path, shards=2) as three:
        run(go_tests, "TestFailover", three.nodes, url=three.endpoints, faults="kill start pause resume stop start")


def test_examples_print_what_the_page_says(cluster: Cluster, tmp_path: Path) -> None:
    """In a fresh module, the page's program with its later examples prints what their comments show."""
    first, *later = re.findall(
        r"(?ms)^```go\n(.*?)^```$", (ROOT / "docs/how-to/applications/other-languages.md").read_text()
    )
    code = first.replace("\n}\n", f"\n{''.join(later)}}}\n", 1).replace('"fmt"', '"errors"; "fmt"')
    source = tmp_path / "example.go"
    source.write_text(re.sub(r"127\.0\.0\.1:74\d\d", cluster.endpoints, code))
    printed = subprocess.check_output([build_go_program(source, tmp_path / "module")], text=True, timeout=120)
    assert re.findall(r"Println.* // (.*)", code) == printed.splitlines()


@pytest.mark.long
def test_vet_and_gofmt_find_nothing(tmp_path: Path) -> None:
    """The code passes Go's own static checks."""
    create_go_module(tmp_path)
    run_go(tmp_path, "vet", "raftcache/...")
    gofmt = Path(run_go(tmp_path, "env", "GOROOT").strip()) / "bin" / "gofmt"
    assert "" == subprocess.check_output([gofmt, "-d", *CLIENT.glob("*.go")], text=True)
