"""What follows from the declared arguments of a Redis command."""

import pytest

from raftcache.errors import ValueTooLarge
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.syntax import (
    INTEGER,
    KEY,
    KEYS,
    KEYS_WITH_VALUES,
    NAME,
    NO_ARGUMENTS,
    OPTIONS,
    STRING,
    VALUE,
    VALUES,
    Syntax,
    counted_keys,
    fixed,
    optional,
    parse_integer,
)
from tests.framework.gateway.redis_servers import LIMITS, RedisServers

COUNTED = counted_keys(lambda reader: reader.take_many(reader.integer()))


def parameters_of(syntax: Syntax, line: bytes, *, name: str = "new", context: object = None) -> tuple:
    return RedisCommand(name, "", syntax).parser.call(lambda *given: given, line.split(), context)


@pytest.mark.parametrize(
    ("name", "syntax", "line", "expected"),
    [
        ("new", NO_ARGUMENTS, b"NEW", (1, (0, 0, 0), [])),
        ("new", KEY + fixed(left=True) + KEY + NAME, b"NEW a b", (3, (1, 2, 1), [b"a", b"b"])),
        ("new|sub", KEY + OPTIONS.at_least(1), b"NEW SUB a x", (-4, (2, 2, 1), [b"a"])),
        ("new", STRING + KEYS + INTEGER, b"NEW x a b 1", (-4, (2, -2, 1), [b"a", b"b"])),
        ("new", KEYS_WITH_VALUES, b"NEW a 1 b 2", (-3, (1, -1, 2), [b"a", b"b"])),
        ("new", KEY + COUNTED + OPTIONS, b"NEW a 1 b x", (-4, (1, 1, 1), [b"a", b"b"])),
        ("new", KEY + COUNTED + OPTIONS, b"NEW a 3 b x", (-4, (1, 1, 1), [b"a"])),
    ],
)
def test_arity_and_keys_follow_from_the_syntax(name: str, syntax: Syntax, line: bytes, expected: tuple) -> None:
    """Rights are checked on these keys, and cluster clients route by these positions."""
    command = RedisCommand(name, "", syntax)
    assert expected == (command.parser.arity, command.parser.key_positions, command.keys(line.split()))


@pytest.mark.parametrize("syntax", [KEY + STRING + KEY, KEYS + KEY, OPTIONS + COUNTED, KEYS + VALUE])
def test_a_syntax_whose_keys_or_values_cannot_be_located_is_refused(syntax: Syntax) -> None:
    """Otherwise the wrong arguments would be checked."""
    with pytest.raises(AssertionError):
        RedisCommand("new", "", syntax)


def test_any_number_of_parameters_arrives_in_order() -> None:
    """Short calls have paths of their own."""
    syntax, line = NO_ARGUMENTS, b"NEW"
    for number in range(7):
        syntax, line = syntax + INTEGER, line + b" %d" % number
        assert tuple(range(number + 1)) == parameters_of(syntax, line)
        assert ("view", *range(number + 1)) == parameters_of(syntax, line, context="view")
    assert ([b"a", b"b"], 1, "new") == parameters_of(KEYS + INTEGER + NAME, b"new a b 1")


@pytest.mark.parametrize(
    ("name", "arity_error", "error"),
    [("new", False, "syntax error"), ("new", True, "for 'new' command"), ("new|x", False, "'x'. Try NEW HELP")],
)
def test_surplus_arguments_are_reported_before_a_bad_optional_one(name: str, arity_error: bool, error: str) -> None:
    """Redis has three errors for them."""
    with pytest.raises(CommandError, match=error):
        parameters_of(optional(parse_integer, arity_error=arity_error), b"NEW x y z", name=name)


def test_an_option_is_accepted_only_with_its_operands() -> None:
    """Where they are missing, Redis reads the keyword as something else."""
    (options,) = parameters_of(OPTIONS, b"NEW limit 1")
    assert (False, True, 1) == (options.accept(b"LIMIT", 2), options.accept(b"LIMIT", 1), options.integer())
    with pytest.raises(CommandError, match="syntax error"):
        options.take()


def test_an_option_is_found_behind_arguments_that_were_taken_together() -> None:
    """The first of them has been looked at as a keyword."""
    (options,) = parameters_of(OPTIONS, b"NEW a b rev")
    assert (False, [b"a", b"b"], True) == (options.accept(b"REV"), options.take_many(2), options.accept(b"REV"))


def test_limits_are_checked_before_the_command_runs_and_numbers_are_not() -> None:
    """Inside MULTI, the first aborts the transaction, and the second is one of the replies of EXEC."""
    command = RedisCommand("new", "", (KEY + INTEGER + VALUES).with_check(lambda *_: pytest.fail("nothing was parsed")))
    assert [b"a"] == command.checked_keys([b"NEW", b"a", b"x", b"v"], LIMITS)
    with pytest.raises(ValueTooLarge):
        command.checked_keys([b"NEW", b"a", b"x", b"v", bytes(LIMITS.value_bytes_max + 1)], LIMITS)


@pytest.mark.parametrize("argument", [b"", b"-", b"-0", b"01", b"+1", b"--1", b" 1", b"1_0", b"%d" % 2**63, b"1" * 21])
def test_an_integer_has_one_form(argument: bytes) -> None:
    """Python's `int` accepts more than Redis does."""
    assert [0, -(2**63)] == [parse_integer(b"0"), parse_integer(b"%d" % -(2**63))]
    with pytest.raises(CommandError):
        parse_integer(argument)


def test_a_misspelled_flag_is_rejected() -> None:
    """Otherwise a command with `writes` would count as a read."""
    with pytest.raises(AssertionError, match="unknown flag"):
        RedisCommand("hgetset", "writes fast", KEY)


def test_a_write_without_its_flag_is_reported_as_a_bug() -> None:
    """It runs as a read, so its change would be acknowledged and never committed."""
    servers = RedisServers(1)
    node = servers.nodes[1]
    servers.by_node[node].table.add([RedisCommand("sneak", "readonly", KEY, lambda view, key: view.put(key, b"x"))])
    with pytest.raises(AssertionError, match="needs the flag `write`"):
        servers.connect(node).call("SNEAK k")
