"""An empty or misspelled variable never silently gives a node other settings than were meant."""

from pathlib import Path

import pytest

from raftcache.config.load import load, section_fields, section_names
from raftcache.errors import ConfigError

PROTECTED = [f"{section}.{key}" for section in ("tls", "auth") for key in section_fields(section)]


@pytest.mark.parametrize("path", [*PROTECTED, "node.data_dir", "node.realm"])
def test_variable_or_flag_cannot_empty_a_protection(path: str) -> None:
    """The empty value would replace that of the file."""
    with pytest.raises(ConfigError, match="is empty"):
        load(environ={f"RAFTCACHE_{path.replace('.', '__').upper()}": ""})
    with pytest.raises(ConfigError, match="is empty"):
        load(flags={path: " "})


def test_data_directory_is_never_empty(tmp_path: Path) -> None:
    """It would be the working directory. An empty STATE_DIRECTORY matters only if nothing overrides it."""
    (file := tmp_path / "node.toml").write_text('[node]\ndata_dir = ""\n')
    with pytest.raises(ConfigError, match="is empty"):
        load(path=file)
    with pytest.raises(ConfigError, match="STATE_DIRECTORY"):
        load(environ={"STATE_DIRECTORY": ""})
    assert "d" == load(environ={"STATE_DIRECTORY": ""}, flags={"node.data_dir": "d"}).node.data_dir


def test_tls_of_the_file_is_switched_off_by_name(tmp_path: Path) -> None:
    """`off` does what an empty value must not."""
    (file := tmp_path / "node.toml").write_text('[tls]\ncert = "a"\nkey = "b"\nca = "c"\n')
    assert "off" == load(path=file, flags=dict.fromkeys(("tls.cert", "tls.key", "tls.ca"), "off")).tls.cert


def test_every_setting_with_one_underscore_gets_its_right_name() -> None:
    """All of them are reported at once."""
    names = [f"RAFTCACHE_{section}__{key}".upper() for section in section_names() for key in section_fields(section)]
    with pytest.raises(ConfigError) as raised:
        load(environ={name.replace("__", "_"): "1" for name in names})
    lines = [raised.value.message, *raised.value.metadata["others"].splitlines()]
    assert sorted(names) == sorted(line.rpartition(" ")[2] for line in lines)


def test_variables_of_the_client_and_of_kubernetes_are_ignored() -> None:
    """Kubernetes sets these for services such as raftcache and raftcache-redis."""
    links = ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_CLIENT", "PORT", "PORT_7400_TCP", "PORT_7400_TCP_ADDR")
    names = [f"{service}{link}" for service in ("", *(f"{each}_" for each in section_names())) for link in links]
    names += ["ENDPOINTS", "CA", "CERT", "KEY", "TOKEN_FILE", "BACKUP_KEY_FILE", "LOCK_TOKEN", "ADMIN_TOKEN_DIGEST"]
    assert load() == load(environ={f"RAFTCACHE_{name.upper()}": "x" for name in names})
