"""Codecs round-trip their values, and unpickle only what has a known signature."""

import os
import pickle
import sys
from pathlib import Path

import pytest

from raftcache import ConfigError
from raftcache.client.model.codecs import BYTES, JSON, MSGPACK, Codec, signed_pickle

OLD, NEW = b"o" * 32, b"n" * 32


@pytest.mark.parametrize(
    ("codec", "value"),
    [(BYTES, b"\xff"), (JSON, {"ä": [1, None]}), (MSGPACK, {1: [b"\xff", "ä"]}), (signed_pickle(NEW), {(1, 2j)})],
)
def test_a_value_comes_back(codec: Codec, value: object) -> None:
    """Each codec round-trips the values that are specific to it."""
    assert value == codec.decode(codec.encode(value))


@pytest.mark.parametrize("codec", [JSON, MSGPACK, signed_pickle(NEW)])
def test_foreign_bytes_are_a_value_error(codec: Codec) -> None:
    """Bytes that a codec cannot decode raise ValueError, which `cached` treats as a miss."""
    for data in (b"", b"\xc1", b"\x81\x90\x00", b"{{"):
        with pytest.raises(ValueError):
            codec.decode(data)


def test_a_pickle_runs_only_with_a_known_signature(tmp_path: Path) -> None:
    """The same payload does run once its secret is listed as an older one."""

    class Payload:
        def __reduce__(self) -> tuple[object, ...]:
            return os.mkdir, (tmp_path / "ran",)

    codec, plain, signed = signed_pickle(NEW), pickle.dumps(Payload()), signed_pickle(OLD).encode(Payload())
    for forged in (plain, signed, codec.encode(1)[:32] + plain):
        with pytest.raises(ValueError, match="not signed"):
            codec.decode(forged)
    assert not (tmp_path / "ran").exists()
    signed_pickle(NEW, OLD).decode(signed)
    assert (tmp_path / "ran").exists()


def test_what_a_codec_lacks_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """A codec that lacks a strong secret or a package says so in its error."""
    with pytest.raises(ConfigError, match="32 bytes"):
        signed_pickle(b"secret")
    monkeypatch.setitem(sys.modules, "msgpack", None)
    with pytest.raises(ImportError, match="pip install msgpack"):
        MSGPACK.encode(1)
