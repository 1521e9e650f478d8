"""Showing settings: what is shown can be loaded, and the sample that ships is the truth."""

import re
import tomllib
from dataclasses import asdict
from pathlib import Path

import pytest

from raftcache.config.load import load, public_fields
from raftcache.config.settings import Config
from raftcache.config.show import default, diff, effective, sample

SAMPLE = Path(__file__).parents[2] / "deploy" / "raftcache.toml"

FLAGS: dict[str, object] = {
    "node.name": 'quotes " and \\ and \u007f and ü',
    "limits.value_bytes_max": "1000001B",
    "storage.sync_inline_below_us": 1_250,
    "telemetry.trace_sample_ratio": 0.125,
    "tls.insecure": True,
    "log.format": "json",
}


def test_what_is_shown_loads_as_the_same_settings(tmp_path: Path) -> None:
    """`config show` of one node can be another's file, odd characters and odd sizes included."""
    config = load(flags=FLAGS)
    for number, text in enumerate((effective(config), diff(config))):
        path = tmp_path / f"{number}.toml"
        path.write_text(text)
        assert config == load(path=path)


def test_the_difference_to_the_defaults_is_what_was_set() -> None:
    """The difference to the defaults lists exactly the settings that were changed."""
    document = tomllib.loads(diff(load(flags=FLAGS)))
    assert set(FLAGS) == {f"{section}.{key}" for section, table in document.items() for key in table}
    assert "" == diff(Config())


def test_only_public_settings_are_shown_unless_others_are_set() -> None:
    """An internal limit that has risen with a public one does not count as set."""
    public = {section: list(items) for section, items in public_fields().items()}
    for text in (default(), effective(load(flags={"limits.value_bytes_max": "16MiB"}))):
        assert public == {section: list(table) for section, table in tomllib.loads(text).items()}
    assert "sync_inline_below_us" in effective(load(flags=FLAGS))


@pytest.mark.slow
def test_every_setting_is_read_by_somebody() -> None:
    """The name of every setting occurs in the code, so no setting is without effect."""
    package = Path(__file__).parents[2] / "raftcache"
    code = "\n".join(path.read_text() for path in package.rglob("*.py") if path.parent.name != "config")
    code += "".join((package / f"config/{name}.py").read_text() for name in ("processes", "ports"))
    code += " ".join(re.findall(r"self\.\w+", (package / "config/settings.py").read_text()))
    document = asdict(Config())
    assert [] == [key for table in document.values() for key in table if not re.search(rf"\.{key}\b", code)]


def test_the_sample_file_says_the_defaults(tmp_path: Path) -> None:
    """The sample file loads as the defaults, both as it is and with every setting uncommented."""
    assert Config() == load(path=SAMPLE)
    lines = [
        line.removeprefix("#") if line.startswith("#") and line[1:2] != " " else line for line in sample().splitlines()
    ]
    path = tmp_path / "uncommented.toml"
    path.write_text("\n".join(lines))
    assert default() == effective(load(path=path))
    assert len(tomllib.loads(path.read_text())["limits"]) == len(public_fields()["limits"])
