"""Users find all public settings on one page, and nothing sends them to an internal one."""

import ast
import re
import subprocess
import tomllib
from operator import attrgetter
from pathlib import Path

import pytest

from raftcache.catalog.settings import DEFAULTS, PUBLIC_SETTINGS, SETTINGS, defaults_as_text
from raftcache.cli.cluster.settings import set_
from raftcache.config.load import load, parse_assignment, public_fields, section_fields, section_names
from raftcache.config.settings import Config, SettingType, setting_of
from raftcache.errors import ConfigError

TOP = Path(__file__).parents[2]
PUBLIC = [*(f"{section}.{key}" for section, items in public_fields().items() for key in items), *PUBLIC_SETTINGS]
ALL = [*(f"{section}.{key}" for section in section_names() for key in section_fields(section)), *SETTINGS]
INTERNAL = re.compile(rf"\b(?:{'|'.join(re.escape(name) for name in ALL if name not in PUBLIC)})\b")
UNITS = {"%": 1, "ms": 1, "s": 1000, "seconds": 1000, "minutes": 60_000, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}
"""The units of the documents, each as a multiple of the unit in which a setting is stored."""


def test_the_reference_lists_every_public_setting() -> None:
    """It has the settings of a node and those of the cluster."""
    page = (TOP / "docs/reference/settings-reference.md").read_text()
    assert PUBLIC == re.findall(r"^\| `(.+?)`", page, re.MULTILINE), "run `make docs`"


def test_no_document_or_deployment_names_an_internal_setting() -> None:
    """A document gives the value instead."""
    patterns = ("README.md", "SECURITY.md", "docs/**/*.md", "deploy/**/*.yaml", "deploy/*.toml", "proto/**/*.proto")
    paths = [path for pattern in patterns for path in TOP.glob(pattern)]
    assert [] == [(path.name, name) for path in paths for name in INTERNAL.findall(path.read_text())]


def test_settings_files_in_documents_have_settings_that_exist() -> None:
    """No test executes a `toml` block, and a node does not start with an unknown setting."""
    text = "".join(path.read_text() for path in TOP.glob("docs/**/*.md"))
    files = map(tomllib.loads, re.findall(r"(?ms)^```toml\n(.*?)^```$", text))
    named = {f"{section}.{key}" for file in files for section, keys in file.items() for key in keys}
    assert "node.data_dir" in named
    assert set() == named - set(PUBLIC)


def test_documents_name_environment_variables_that_exist() -> None:
    """A misspelled variable is ignored without an error, unless it has the form of a setting."""
    used = subprocess.check_output(["git", "grep", "-ohw", "RAFTCACHE_[A-Z_]*", ":!*.md"], cwd=TOP, text=True).split()
    settings = [f"RAFTCACHE_{name.replace('.', '__').upper()}" for name in PUBLIC]
    named = {
        name for path in TOP.glob("docs/**/*.md") for name in re.findall(r"RAFTCACHE_\w*[A-Z]\b", path.read_text())
    }
    assert "RAFTCACHE_NODE__NAME" in named
    assert set() == named - {*used, *settings}


def test_a_default_in_a_sentence_is_that_of_the_setting() -> None:
    """It finds forms such as "`heal.after` (10 minutes by default)", but not the default of a multiple of a setting."""
    text = " ".join(word for path in TOP.glob("docs/**/*.md") for word in path.read_text().split())
    stated = re.findall(
        r"(?<!times )(?<!\u00d7 )`(\w+\.[\w.-]+)`(?: setting)?(?: \(|, |, which is )(\d+) ?(\S+) by default", text
    )
    assert len(stated) > 5
    for name, number, unit in stated:
        if name in SETTINGS:
            default = getattr(DEFAULTS, SETTINGS[name].field)
        else:
            default = attrgetter(name)(Config())
        assert default == int(number) * UNITS[unit], name


@pytest.mark.slow
def test_no_message_names_an_internal_setting() -> None:
    """Only the rules between settings may, for somebody who has set one. A name alone identifies a limit in metadata."""
    found = []
    for path in TOP.glob("raftcache/**/*.py"):
        if path != TOP / "raftcache/config/validation.py" and INTERNAL.search(source := path.read_text()):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
            found += [(path.name, text) for text in texts if " " in text and INTERNAL.search(text)]
    assert [] == found


def test_no_public_size_needs_an_internal_setting() -> None:
    """Each works at the top of its range, and at the bottom it works or is refused in public terms."""
    for section in ("storage", "limits"):
        for key, item in public_fields()[section].items():
            setting = setting_of(item)
            unit = "B" if setting.kind is SettingType.SIZE else ""
            load(flags={f"{section}.{key}": f"{setting.hi}{unit}"})
            try:
                load(flags={f"{section}.{key}": f"{setting.lo + 1}{unit}"})
            except ConfigError as error:
                assert [] == INTERNAL.findall(f"{error.message} {error.metadata}")


def test_the_help_of_cluster_set_has_the_public_settings_and_their_defaults() -> None:
    """It is written by hand, to fit a terminal."""
    listed = re.findall(r"^ *([a-z.-]+)(?: {2,}| \(.*; default )([\w%]+)", set_.help or "", re.MULTILINE)
    assert defaults_as_text() == {name: "0B" if value == "0" else value for name, value in listed}


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("tls.peer_cert", "use tls.cert"),
        ("tls.client_ca", 'tls.client_auth = "required"'),
        ("tls.redis_cluster_client_auth", "use tls.client_auth"),
        ("listen.advertise_peer", "use listen.advertise"),
        ("redis.keyspace_events", "CONFIG SET"),
        ("telemetry.traced_requests_per_second_max", "help monitoring"),
        ("raft.heartbeat_tick", "the valid names are tick_ms "),
    ],
)
def test_a_removed_or_unknown_setting_is_refused_with_advice(tmp_path: Path, name: str, advice: str) -> None:
    """The error names the file and what to use, and suggests no internal setting."""
    path = tmp_path / "node.toml"
    path.write_text(f'{name} = "x"')
    with pytest.raises(ConfigError, match=rf"{name} .*node\.toml.*no such setting.*{advice}"):
        load(path=path)


@pytest.mark.parametrize("name", [*PUBLIC_SETTINGS, "cluster.replicas"])
def test_a_node_that_is_given_a_setting_of_the_cluster_names_the_command(tmp_path: Path, name: str) -> None:
    """The reference lists both kinds on one page, so people try them in the file and with `--set`."""
    path = tmp_path / "node.toml"
    path.write_text(f'{name} = "5"')
    with pytest.raises(ConfigError, match="raftcache cluster set"):
        load(path=path)
    with pytest.raises(ConfigError, match="raftcache cluster set"):
        load(flags=dict([parse_assignment(f"{name}=5")]))
