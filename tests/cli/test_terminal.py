"""The reports for people: their order, width and colour."""

import json
import sys

import click
import pytest
from click.testing import CliRunner

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.main import main
from raftcache.node.admin.findings import NOTICES, PROBLEMS
from tests.framework.cli.fake_admin import FakeAdmin, troubled_cluster
from tests.framework.cli.shell import Run
from tests.framework.cli.terminal import on_terminal, read_screen

POD = "payments-production-raftcache-{}"
NAMES = ["n{}", POD, POD + ".raftcache-headless.payments-production.svc.cluster.local", "{}" + "x" * 200]
RED = "\x1b[31m"


@pytest.fixture
def troubled(admin: FakeAdmin) -> str:
    """The address of a cluster about which every report has something bad to say. No command dials its dead nodes."""
    admin.clusters = [troubled_cluster(NAMES[2], 3)]
    for node in admin.clusters[0].nodes:
        node.alive = False
    fields = {"reason": "a long story " * 12}
    admin.events = [
        admin_pb2.ClusterEvent(level="error", node_name=name, name="damage_found", fields=fields) for name in NAMES
    ]
    return admin.address


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES, ids=["short", "pod", "domain", "extreme"])
def test_status_leads_with_the_problems_and_fits_100_columns(name: str, run: Run, admin: FakeAdmin) -> None:
    """It holds with long names and 1,024 shards. The worst shard comes first, and no advised command is broken."""
    admin.clusters = [troubled_cluster(name, 1024)]
    admin.clusters[0].shards[1000].leader = 0
    text = run("status", "--endpoints", admin.address).stdout
    lines = text.splitlines()
    assert "problems:" == lines[2]
    assert [] == [line for line in lines if len(line) > 100 or line.count("`") % 2]
    assert [] == [code for code in PROBLEMS | NOTICES if code not in text]
    shards = [line.split()[0] for line in lines if "0-16383" in line]
    assert ("1000", 16) == (shards[0], len(shards))
    assert any(line.startswith("1,008 more shards, 1,008 of them in need of attention") for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES, ids=["short", "pod", "domain", "extreme"])
@pytest.mark.parametrize(("group", "column"), [("node", "PEERS"), ("shard", "COMMIT")])
def test_a_list_fits_100_columns_unless_it_is_wide(
    group: str, column: str, name: str, run: Run, admin: FakeAdmin
) -> None:
    """A wide list has the column that is left out first, and the full names."""
    admin.clusters = [troubled_cluster(name, 3)]
    fitted, wide = (run(group, "list", *flags, "--endpoints", admin.address).stdout for flags in ([], ["--wide"]))
    assert max(map(len, fitted.splitlines())) <= 100
    assert {column, admin.clusters[0].nodes[0].name} <= set(wide.split())


def test_a_frequent_problem_does_not_hide_a_rare_one(run: Run, admin: FakeAdmin) -> None:
    """Only a few findings of each code are shown, and the others are counted."""
    for number in range(100):
        admin.clusters[0].findings.add(code="frequent", severity="problem", text=f"{number} entries behind")
    admin.clusters[0].findings.add(code="rare", severity="problem", text="the disk is full")
    assert "  4 entries behind\n  the disk is full\n  95 more" in run("status", "--endpoints", admin.address).stdout


def test_the_doctor_warns_of_every_notice(run: Run, troubled: str) -> None:
    """The exceptions are the two whose causes it checks itself, and the routine work after a start."""
    results = json.loads(run("doctor", "-o", "json", "--endpoints", troubled).stdout)["results"]
    warned = {result["text"].split()[0] for result in results if result["verdict"] == "warning"}
    assert {"certificate_expires", "upgrade_unfinished", "recovering"} == NOTICES.keys() - warned


@pytest.mark.parametrize("command", ["status", "doctor", "events"])
def test_a_pipe_gets_colour_only_on_request(command: str, run: Run, troubled: str) -> None:
    """Colour changes neither the words nor their alignment."""
    plain = run(command, "--endpoints", troubled, env={"FORCE_COLOR": ""}).stdout
    coloured = run(command, "--endpoints", troubled, env={"FORCE_COLOR": "1", "NO_COLOR": ""}).stdout
    assert (True, plain) == (RED in coloured, click.unstyle(coloured))


@pytest.mark.usefixtures("state_home")
def test_an_output_that_is_not_utf_8_gets_replacement_characters(troubled: str) -> None:
    """Latin-1 has neither the lines of a diagram nor the ellipsis of an abbreviated name."""
    runner = CliRunner(charset="latin-1")
    assert "?? gateway" in runner.invoke(main, ["help", "monitoring"]).stdout
    assert "?raftcache-" in runner.invoke(main, ["status", "--endpoints", troubled]).stdout


def test_an_event_is_one_line_in_a_pipe(run: Run, troubled: str) -> None:
    """So grep finds whole events."""
    assert len(NAMES) == run("events", "--endpoints", troubled).stdout.count("\n")


@pytest.mark.slow
@pytest.mark.usefixtures("state_home")
@pytest.mark.parametrize("no_color", ["", "1"])
@pytest.mark.parametrize("command", ["status", "doctor", "events"])
def test_a_report_fits_the_terminal_and_obeys_no_color(command: str, no_color: str, troubled: str) -> None:
    """A real terminal of 80 columns gets colour, unless NO_COLOR is set."""
    words = [sys.executable, "-m", "raftcache.cli", command, "--endpoints", troubled, "--timeout", "1m"]
    with on_terminal(words, columns=80, NO_COLOR=no_color) as terminal:
        text = read_screen(terminal)
    assert "\x1b" not in text if no_color else RED in text
    assert 70 < max(map(len, click.unstyle(text).splitlines())) <= 80
