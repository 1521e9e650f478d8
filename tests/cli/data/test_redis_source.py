"""What `raftcache import redis://` refuses before it reads a key. Real imports are tested beside the Redis gateway."""

import socket
import sys

import pytest
from click.testing import CliRunner

from raftcache.cli import main
from raftcache.cli.data.redis_source import open_source
from raftcache.cli.toolkit.exits import CliError, ExitCode


@pytest.mark.parametrize("rest", ["host/x", "host/1x", "host/1/2", "host/-1", "host:port/1", "host/1?db=2", "/1"])
def test_a_malformed_url_is_refused(rest: str) -> None:
    """redis-py alone would read another database or host than the one that was meant."""
    with pytest.raises(CliError, match="write the URL as") as raised, open_source(f"redis://{rest}", 1.0):
        pass
    assert ExitCode.USAGE == raised.value.code


def test_a_redis_that_is_down_is_unavailable() -> None:
    """A refused connection has the exit code that tells a script to try again."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(CliError, match="Redis cannot be read") as raised, open_source(url, 10.0):
            pass
    assert ExitCode.UNAVAILABLE == raised.value.code


def test_a_missing_library_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without redis-py the command says how to install it."""
    monkeypatch.setitem(sys.modules, "redis", None)
    for module in ("redis_import", "redis_source"):
        monkeypatch.delitem(sys.modules, f"raftcache.cli.data.{module}", raising=False)
    result = CliRunner().invoke(main, ["import", "redis://localhost", "--endpoints", "127.0.0.1:1"])
    assert (ExitCode.FAILURE, True) == (result.exit_code, "pip install '.[redis]'" in result.output)
