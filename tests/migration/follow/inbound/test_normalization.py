"""The forms into which the commands of a replication stream are rewritten."""

import pytest

from raftcache.migration.follow.inbound.normalization import normalize
from raftcache.rdb.parts import PART_BYTES_MAX, CollectionPart
from raftcache.rdb.values import dump_collection, dump_string
from raftcache.toolkit.exits import CliError


def rewritten(command: str, *last: bytes) -> str:
    return "; ".join(b" ".join(each).decode() for each in normalize([*command.encode().split(), *last]))


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("SET k v nx GET pxat 5", "SET k v PXAT 5"),
        ("SET k PXAT IFEQ PXAT KEEPTTL", "SET k PXAT KEEPTTL"),
        ("MSETNX a 1 b 2", "SET a 1; SET b 2"),
        ("MSETEX 2 a 1 b 2 XX PXAT 5", "SET a 1 PXAT 5; SET b 2 PXAT 5"),
        ("UNLINK a b", "DEL a; DEL b"),
        ("DELEX a IFEQ b", "DEL a"),
        ("PEXPIREAT k 5 GT", "PEXPIREAT k 5"),
        ("RENAMENX a b", "RENAME a b"),
        ("HPEXPIREAT FIELDS 5 GT fields 1 a", "HPEXPIREAT FIELDS 5 FIELDS 1 a"),
        ("HPEXPIREAT k 5 FIELDS 2 a b LT", "HPEXPIREAT k 5 LT FIELDS 2 a b"),
        ("HSETEX k FNX FIELDS 1 a FIELDS PXAT 5", "HSETEX k PXAT 5 FIELDS 1 a FIELDS"),
        ("XADD k NOMKSTREAM MAXLEN = 5 LIMIT 9 KEEPREF 1-1 LIMIT 9", "XADD k NOMKSTREAM MAXLEN 5 1-1 LIMIT 9"),
        ("XADD k IDMP ACKED * delref MINID 1 1-1 f v", "XADD k DELREF MINID 1 1-1 f v"),
        ("XADD k MAXLEN 0 IDMPAUTO p * f v", ""),
        ("XIDMPRECORD k p i 1-1", ""),
        ("XACKDEL k IDS ids 1 1-1 IDS 2 2-1 3-1 ACKED", "XACKDEL k IDS ACKED IDS 2 2-1 3-1"),
        ("SADDEX k MNX KEEPTTL MEMBERS 2 a PXAT", "SADD k a PXAT"),
        ("BITCONVERT k", "APPEND k "),
        ("BITROAROP DIFF k a b", "BITOP DIFF k a b"),
        ("HGETDEL k FIELDS 2 a b", "HDEL k a b"),
        ("PFADD k", "PFADD k"),
        ("COPY 1 2 DB 3 REPLACE", "COPY 1 2 3"),
        ("MOVE k 3 REPLACE", "MOVE k 3"),
        ("FUNCTION RESTORE FLUSH APPEND", "FUNCTION RESTORE FLUSH REPLACE"),
        ("XTRIM k minid 5-0 limit 9", "XTRIM k MINID 5-0"),
        ("SORT k BY nosort ALPHA GET a* STORE d", "SORT k BY nosort ALPHA GET a* STORE d"),
        ("INCRBY k 5", "INCRBY k 5"),
    ],
)
def test_a_command_gets_its_standard_form(command: str, expected: str) -> None:
    """Keys and values that look like options stay what they are."""
    assert expected == rewritten(command)


@pytest.mark.parametrize(
    ("head", "width"), [("LPUSH k", 1), ("HSET k", 2), ("ZADD k GT CH", 2), ("XACK k group", 1), ("GEOADD k NX", 3)]
)
def test_a_long_command_is_divided_between_its_elements(head: str, width: int) -> None:
    """Each piece repeats the options, and the order of the elements stays."""
    start, words = len(head.split()), [b"%d" % number for number in range(1201 * width)]
    pieces = list(normalize([*head.encode().split(), *words]))
    assert [500 * width, 500 * width, 201 * width] == [len(each) - start for each in pieces]
    assert {head} == {b" ".join(each[:start]).decode() for each in pieces}
    assert words == [word for each in pieces for word in each[start:]]


def test_large_elements_and_many_fields_are_divided_too() -> None:
    """A condition stays on the last piece, although that has a single field."""
    assert 2 == len(list(normalize([b"RPUSH", b"k", bytes(PART_BYTES_MAX), bytes(PART_BYTES_MAX)])))
    assert rewritten("HPEXPIREAT k 5 GT FIELDS 501", *[b"a"] * 501).endswith("a; HPEXPIREAT k 5 GT FIELDS 1 a")


def test_counted_lists_and_bit_fields_are_divided() -> None:
    """Each piece has its own count, and the OVERFLOW that was in force."""
    for head in ("XDELEX k ACKED IDS", "XACKDEL k g IDS", "ZMOVEMEMBER k l NX MEMBERS"):
        assert rewritten(f"{head} 501", *[b"1"] * 501).endswith(f"1; {head} 1 1")
    long = "BITFIELD k OVERFLOW SAT" + " SET u8 0 1 GET u8 0" * 500 + " INCRBY u8 0 300"
    assert rewritten(long).endswith("0 1; BITFIELD k OVERFLOW SAT INCRBY u8 0 300")


def test_a_payload_becomes_commands_that_show_its_deadlines() -> None:
    """The deadline of a field could otherwise not be held."""
    fields = CollectionPart(b"k", "hash", [[b"a", b"1", b"7"]])
    payload = dump_collection("hash", [fields], has_ttls=True)
    assert "DEL k; HSET k a 1; HPEXPIREAT k 7 FIELDS 1 a; PEXPIREAT k 9" == rewritten("RESTORE k 9", payload, b"ABSTTL")
    assert "DEL k; SET k v" == rewritten("RESTORE k 0", dump_string(b"v"))
    with pytest.raises(CliError, match="duration"):
        rewritten("RESTORE k 9", payload)


@pytest.mark.parametrize(
    "command",
    [
        *[
            "SET k secret PX 5",
            "RESTORE k 0 secret",
            "SORT k by secret* alpha STORE d",
            "SETEX k 5 secret",
            "XADD k * f secret",
        ],
        *[
            "XTRIM k MAXLEN ~ 5",
            "GEOSEARCHSTORE k l BYPOLYGON 3 0 0 1 1 0 1 COUNT 1 ANY",
            "XNACK k g FAIL IDS 1 1",
            "ARSET k 0 secret",
        ],
        *["SADDEX k PXAT 5 MEMBERS 1 secret", "SPEXPIREAT k 5 MEMBERS 1 secret", "VADD k secret"],
    ],
)
def test_what_cannot_be_rewritten_is_named(command: str) -> None:
    """The result would differ, or raftcache cannot hold it. The message has the key, but not the value."""
    with pytest.raises(CliError, match=r"cannot apply `\w+ k`") as raised:
        rewritten(command)
    assert "secret" not in raised.value.message
