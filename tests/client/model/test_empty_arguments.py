"""An empty argument or variable never makes the client select another namespace or user."""

from typing import Any

import pytest

from raftcache import AsyncClient, Tls
from raftcache.client.model.credentials import SECRET_VARIABLES
from raftcache.errors import ConfigError


@pytest.mark.parametrize(
    "argument", [{"namespace": ""}, {"namespace": None}, {"user": ""}, {"password": ""}, {"token": ""}, {"token": b""}]
)
def test_empty_argument_does_not_fall_back_to_the_url(argument: dict[str, Any]) -> None:
    """None, which `os.getenv` returns for an unset variable, is no namespace either."""
    with pytest.raises(ConfigError, match=f"^{next(iter(argument))} "):
        AsyncClient("raftcache://root:secret@localhost/live", **argument)


@pytest.mark.parametrize("url", ["localhost/", "localhost/?tls=true", "@localhost", ":@localhost"])
def test_empty_part_of_a_url_is_rejected(url: str) -> None:
    """The separator shows that a namespace or a user was meant."""
    with pytest.raises(ConfigError, match="the URL has no"):
        AsyncClient(f"raftcache://{url}")


@pytest.mark.parametrize(
    "name", [*SECRET_VARIABLES, *(f"RAFTCACHE_{each}" for each in ("NAMESPACE", "USER", "CA", "CERT", "KEY"))]
)
def test_empty_variable_is_rejected(name: str) -> None:
    """An empty RAFTCACHE_CA, for example, would switch TLS off."""
    with pytest.raises(ConfigError, match=f"{name} is set, but empty"):
        AsyncClient.from_env({"RAFTCACHE_ENDPOINTS": "localhost", name: ""})


def test_empty_endpoints_do_not_release_the_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment's token is meant only for the nodes that RAFTCACHE_ENDPOINTS lists."""
    monkeypatch.setenv("RAFTCACHE_ENDPOINTS", "")
    monkeypatch.setenv("RAFTCACHE_TOKEN", "secret")
    with pytest.raises(ConfigError, match="RAFTCACHE_ENDPOINTS is set, but empty"):
        AsyncClient("localhost")


def test_empty_tls_path_is_rejected() -> None:
    """The error comes before the first connection."""
    with pytest.raises(ConfigError, match="is empty"):
        Tls(ca="")
