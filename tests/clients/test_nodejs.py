"""The Node.js client package. The assertions are in the programs in `nodejs/`, each of which must exit by itself."""

import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from tests.framework.network.certificates import SERVER_AND_CLIENT, Authority
from tests.framework.processes.closed_cluster import ClosedCluster, password_of
from tests.framework.processes.cluster import Cluster, running
from tests.framework.processes.nodejs import NODE, NPM, PACKAGE, ROOT, needs_node, nodejs_project

pytestmark = needs_node

PROGRAMS = Path(__file__).with_name("nodejs")
RUN_SECONDS = 120
TSC = PACKAGE / "node_modules/typescript/bin/tsc"
CHECK_TYPES = [NODE, TSC, "--strict", "--noEmit", "--checkJs", "--module", "nodenext", "--lib", "es2022"]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the programs and their packages."""
    return shutil.copytree(PROGRAMS, nodejs_project(tmp_path_factory.mktemp("nodejs")), dirs_exist_ok=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes, which accept values beyond gRPC's default size of a message."""
    settings = {"limits.value_bytes_max": "6MiB"}
    with running(tmp_path_factory.mktemp("cluster"), shards=1, settings=settings) as cluster:
        yield cluster


def run(directory: Path, *command: object, on_line: Callable[[str], object] | None = None) -> str:
    """Runs a command that must succeed, and returns its output. Or it passes each line to `on_line`, and replies."""
    pipe = subprocess.PIPE
    with subprocess.Popen(list(map(str, command)), cwd=directory, stdin=pipe, stdout=pipe, text=True) as process:
        timer = threading.Timer(RUN_SECONDS, process.kill)
        timer.start()
        try:
            while on_line and (line := process.stdout.readline()):
                on_line(line.strip())
                print(file=process.stdin, flush=True)
            output = process.stdout.read()
            assert 0 == process.wait(), output
            return output
        finally:
            timer.cancel()
            process.kill()


@pytest.mark.slow
def test_rare_situations_are_handled(project: Path) -> None:
    """Retries, aborts, watches, leases and URLs follow their rules against scripted servers."""
    run(project, NODE, "scripted_nodes.mjs")


@pytest.mark.slow
def test_the_declared_types_fit_a_working_program(project: Path) -> None:
    """The TypeScript compiler accepts the scenarios, and refuses their deliberate mistake."""
    run(project, *CHECK_TYPES, "real_nodes.mjs")


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["keys", "large", "locks"])
def test_operations_work(project: Path, cluster: Cluster, scenario: str) -> None:
    """Each method gives its documented results."""
    run(project, NODE, "real_nodes.mjs", scenario, cluster.endpoints)


@pytest.mark.parametrize(
    "faults",
    [
        pytest.param("kill", marks=pytest.mark.slow),
        pytest.param("pause", marks=pytest.mark.long),
        pytest.param("stop heal kill heal pause heal kill heal kill", marks=pytest.mark.long),
    ],
)
def test_faults_of_the_leader_cause_no_error(project: Path, cluster: Cluster, faults: str) -> None:
    """Each increment is applied once and seen once by each watch, and a lock stays held."""

    def inject(fault: str) -> None:
        if fault == "heal":
            for node in cluster.nodes:
                node.resume()
            cluster.restart(*(node for node in cluster.nodes if not node.running))
        else:
            getattr(cluster.leader_of(1), fault)()

    try:
        run(project, NODE, "real_nodes.mjs", "faults", cluster.endpoints, *faults.split(), on_line=inject)
    finally:
        inject("heal")


@pytest.mark.slow
def test_tls_and_sign_in(project: Path, tmp_path: Path) -> None:
    """A password, a token and a rotated token work over mutual TLS, and each wrong part is refused."""
    authority = Authority()
    (project / "ca.pem").write_bytes(authority.chain)
    (project / "other.pem").write_bytes(Authority("other").chain)
    cert, key = authority.issue("n1", usages=SERVER_AND_CLIENT).write(tmp_path / "n1")
    mine = authority.issue("me")
    mine.write(project / "me")
    settings = {"tls.cert": cert, "tls.key": key, "tls.ca": project / "ca.pem", "tls.client_auth": "required"}
    settings["tls.node_names"] = "n1"
    credentials = grpc.ssl_channel_credentials(authority.chain, mine.key, mine.chain)
    with closing(ClosedCluster(tmp_path, nodes=1, shards=1, settings=settings, credentials=credentials)) as cluster:
        cluster.start_closed("root")
        token = cluster.add_user("ada", "admin")
        url = f"{cluster.endpoints}?ca=ca.pem&cert=me.crt&key=me.key"
        good, program = f"{token}@{url}", (NODE, "--throw-deprecation", "real_nodes.mjs")
        run(project, *program, "accepted", good, f"ada:{password_of('ada')}@{url}")
        run(project, *program, "rotated", url, token)
        wrong_tls = good.replace("ca.pem", "other.pem"), good.replace("127.0.0.1", "localhost"), good.partition("&")[0]
        run(project, *program, "refused", url, f"ada:wrong@{url}", *wrong_tls)


@pytest.mark.long
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("is_packed", [False, True])
def test_the_package_installs_from_a_fresh_clone(cluster: Cluster, tmp_path: Path, is_packed: bool) -> None:
    """A new project can use a link to the clone, or an archive without the clone."""
    clone, app = tmp_path / "clone", tmp_path / "app"
    generated = shutil.ignore_patterns("node_modules", "proto", "LICENSE")
    source = shutil.copytree(PACKAGE, clone / "clients/nodejs", ignore=generated)
    shutil.copytree(ROOT / "proto", clone / "proto")
    shutil.copy(ROOT / "LICENSE", clone)
    shutil.copytree(PROGRAMS, app)
    (app / "package.json").write_text("{}")
    if is_packed:
        source = app / run(app, NPM, "pack", "--silent", source).strip()
        shutil.rmtree(clone)
    run(app, NPM, "install", "--no-audit", "--no-fund", source)
    run(app, NODE, "real_nodes.mjs", "accepted", cluster.endpoints)
    run(app, *CHECK_TYPES, "real_nodes.mjs")
