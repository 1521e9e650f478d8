"""Declares the arguments of Redis commands, and parses them into the parameters of the commands' functions.

A command's *syntax* is a sum of parts, each of which gives one parameter. mypy checks the functions against it, and the
arity and the key positions follow from it:

    def _hincrby(view: SlotView, key: bytes, field: bytes, delta: int) -> object: ...

    RedisCommand("hincrby", "write denyoom fast", KEY + VALUE + INTEGER, _hincrby)

The parts are parsed from left to right when the command runs, so inside MULTI their errors come with EXEC, as in Redis.
Where Redis first looks at the key or at a later argument, declare a `STRING` and parse it in the function.

Keyword options are read from an `ArgumentReader`, which `OPTIONS` passes. They are code and not a table, because each
command of Redis has its own rules for repeated and conflicting options, and for which error wins.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass, replace
from typing import Final, Generic, TypeVar, TypeVarTuple

from raftcache.config.settings import LimitsSection
from raftcache.redis.protocol.parser import hide_from_collector
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, WrongArity, keyword, text
from raftcache.redis.runtime.pausing import pause
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN, check_value

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

PAUSE_ARGUMENTS: Final = 1024
"""Parsing and checking pause after this many arguments."""


class ArgumentReader:
    """Reads the arguments of one command from left to right. Keywords are given and returned in upper case."""

    def __init__(self, name: str, arguments: list[bytes], at: int, reserved: int) -> None:
        self.name = name
        """The command's name for error messages, as in the command table. A subcommand is `parent|subcommand`."""
        self.arguments = arguments
        self._at = at
        self._end = len(arguments)
        self._reserved = reserved
        """The number of trailing arguments that `rest` leaves unread, for later parts of the syntax."""
        self._peeked: bytes | None = None

    def left(self) -> int:
        """Returns the number of unread arguments."""
        return self._end - self._at

    def given_name(self) -> str:
        """Returns the command's name as the client has spelled it."""
        return text(self.arguments[0])

    def peek(self) -> bytes:
        """Returns the next argument as a keyword without taking it, or b"" at the end."""
        if self._peeked is None:
            self._peeked = keyword(self.arguments[self._at]) if self._at < self._end else b""
        return self._peeked

    def accept(self, option: bytes, operands: int = 0) -> bool:
        """Takes the keyword `option` if it is next and at least `operands` arguments follow. Returns whether it did."""
        if self.peek() != option or self._at + operands >= self._end:
            return False
        self.take()
        return True

    def accept_any(self, options: Container[bytes], operands: int = 0) -> bytes:
        """Takes and returns the next argument if it is one of `options` and at least `operands` arguments follow.
        Otherwise it returns b"".
        """
        option = self.peek()
        if option not in options or self._at + operands >= self._end:
            return b""
        self.take()
        return option

    def take(self) -> bytes:
        """Takes the next argument. Raises: `CommandError` at the end."""
        if self._at == self._end:
            raise CommandError(SYNTAX_ERROR)
        self._at += 1
        if not self._at % PAUSE_ARGUMENTS:
            pause()
        self._peeked = None
        return self.arguments[self._at - 1]

    def integer(self) -> int:
        """Takes the next argument as an integer. Raises: `CommandError` if it is missing or not an integer."""
        return parse_integer(self.take())

    def take_many(self, count: int, error: str = SYNTAX_ERROR) -> list[bytes]:
        """Takes the next `count` arguments. Raises: `CommandError` with the text `error` if there are fewer."""
        if not 0 <= count <= self.left():
            raise CommandError(error)
        if self._at % PAUSE_ARGUMENTS + count >= PAUSE_ARGUMENTS:
            pause()
        self._at += count
        self._peeked = None
        return hide_from_collector(self.arguments[self._at - count : self._at], count)

    def rest(self) -> list[bytes]:
        return self.take_many(self.left() - self._reserved)

    def finish(self, error: str = SYNTAX_ERROR) -> None:
        """Raises `CommandError` with the text `error` if an argument is left."""
        if self.left():
            raise CommandError(error)

    def usage_error(self) -> CommandError:
        """Returns Redis' error for arguments that fit no form of the command or subcommand."""
        parent, _, subcommand = self.name.upper().partition("|")
        if not subcommand:
            return CommandError(SYNTAX_ERROR)
        return CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{text(self.arguments[1])}'. Try {parent} HELP."
        )


@dataclass(slots=True)
class _SyntaxPart:
    """Consecutive arguments of a Redis command that are parsed into one parameter of its function."""

    read: Callable[[ArgumentReader], object] | None = None
    """The function that parses this part's arguments into the parameter. If None, one argument is passed unchanged."""
    count: int = 1
    """The number of arguments. If `more` is set, it is the minimum."""
    more: bool = False
    key_step: int = 0
    """Which arguments are keys: 0 for none, 1 for all, and 2 for every second one, starting with the first."""
    counts_keys: bool = False
    """Whether the first argument is the number of keys that follow it."""
    check: Callable[[bytes, LimitsSection], None] | None = None

    def take(self, reader: ArgumentReader) -> object:
        """Takes this part's arguments from `reader`, and returns the parsed value for the command's function."""
        read = self.read
        return reader.take() if read is None else read(reader)


class Syntax(Generic[*Ts]):
    """The declared arguments of a Redis command. Each part is parsed into one parameter of the command's function, and
    `Ts` are their types.
    """

    def __init__(self, parts: list[_SyntaxPart]) -> None:
        self.parts = parts
        self.find_keys: Callable[..., list[bytes]] | None = None
        self.check_all: Callable[..., None] | None = None

    def __add__(self, following: "Syntax[T]") -> "Syntax[*Ts, T]":
        assert (self.find_keys or self.check_all) is None, "`with_keys` and `with_check` need the whole syntax"
        return Syntax(self.parts + following.parts)

    def at_least(self, count: int) -> "Syntax[*Ts]":
        """Returns a copy of this syntax whose last part takes at least `count` arguments."""
        return Syntax([*self.parts[:-1], replace(self.parts[-1], count=count)])

    def checked(self, check: Callable[[bytes, LimitsSection], None]) -> "Syntax[*Ts]":
        """Returns a copy of this syntax that calls `check` on each argument of its last part. `check` raises
        `InvalidRequest` for an argument that Redis accepts but raftcache does not. Inside MULTI, the check runs when
        the command is queued.
        """
        return Syntax([*self.parts[:-1], replace(self.parts[-1], check=check)])

    def with_keys(self, find_keys: Callable[[*Ts], list[bytes]]) -> "Syntax[*Ts]":
        """Returns a copy of this whole syntax for a command such as XREAD, whose keys no part can declare. `find_keys`
        gets the parsed parameters, and returns the keys.
        """
        syntax: Syntax[*Ts] = Syntax(self.parts)
        syntax.find_keys, syntax.check_all = find_keys, self.check_all
        return syntax

    def with_check(self, check_all: Callable[[LimitsSection, *Ts], None]) -> "Syntax[*Ts]":
        """Like `checked`, for a limit that depends on several arguments. `check_all` gets the parsed parameters."""
        syntax: Syntax[*Ts] = Syntax(self.parts)
        syntax.find_keys, syntax.check_all = self.find_keys, check_all
        return syntax


def one(parse: Callable[[bytes], T]) -> Syntax[T]:
    """Declares one argument, which `parse` converts."""
    return several(1, lambda reader: parse(reader.take()))


def one_of(meanings: dict[bytes, T]) -> Syntax[T]:
    """Declares an argument that must be a keyword in `meanings`. The command's function gets `meanings[keyword]`."""
    return one(lambda argument: parse_keyword(argument, meanings))


def optional(parse: Callable[[bytes], T], *, arity_error: bool = False) -> Syntax[T | None]:
    """Declares an optional last argument. Extra arguments raise `ArgumentReader.usage_error` or, if `arity_error` is
    set, Redis' error for a wrong number of arguments.
    """

    def read(reader: ArgumentReader) -> T | None:
        if reader.left() > 1:
            raise wrong_arity(reader.name) if arity_error else reader.usage_error()
        return parse(reader.take()) if reader.left() else None

    return several(0, read, more=True)


def several(count: int, read: Callable[[ArgumentReader], T], *, more: bool = False) -> Syntax[T]:
    """Declares `count` arguments, or at least `count` if `more` is set. `read` parses them into one parameter."""
    return Syntax([_SyntaxPart(read, count, more)])


def counted_keys(read: Callable[[ArgumentReader], list[bytes]]) -> Syntax[list[bytes]]:
    """Declares a count and that many keys. `read` consumes both, returns the keys, and raises the command's errors."""
    return Syntax([_SyntaxPart(read, 2, more=True, counts_keys=True)])


def fixed(**parameter: T) -> Syntax[T]:
    """Declares a constant parameter that consumes no argument, such as `fixed(reverse=True)`. It lets several commands
    share one function. The value is passed by position, so the keyword is only documentation.
    """
    (value,) = parameter.values()
    return several(0, lambda _: value)


def parse_integer(argument: bytes, error: str = "ERR value is not an integer or out of range") -> int:
    """Parses a signed 64-bit integer without a plus sign or leading zeros. Raises: `CommandError` with `error`."""
    if len(argument) <= 20:
        digits = argument[1:] if argument.startswith(b"-") else argument
        if digits.isdigit() and (not digits.startswith(b"0") or argument == b"0"):
            if INTEGER_MIN <= (number := int(argument)) <= INTEGER_MAX:
                return number
    raise CommandError(error)


def parse_keyword(argument: bytes, meanings: dict[bytes, T], error: str = SYNTAX_ERROR) -> T:
    """Returns the value of the keyword `argument` in `meanings`. Raises: `CommandError` with the text `error`."""
    word = keyword(argument)
    if word not in meanings:
        raise CommandError(error)
    return meanings[word]


def wrong_arity(name: str) -> CommandError:
    """Returns Redis' error for a call of the command `name` with too many or too few arguments."""
    return WrongArity(f"ERR wrong number of arguments for '{name}' command")


NO_ARGUMENTS: Final[Syntax[()]] = Syntax([])
KEY: Final[Syntax[bytes]] = Syntax([_SyntaxPart(key_step=1)])
STRING: Final[Syntax[bytes]] = Syntax([_SyntaxPart()])
VALUE: Final[Syntax[bytes]] = STRING.checked(check_value)
"""A string argument that the command may store. Its length is limited by `limits.value_bytes_max`."""
INTEGER: Final[Syntax[int]] = several(1, ArgumentReader.integer)

KEYS: Final[Syntax[list[bytes]]] = Syntax([_SyntaxPart(ArgumentReader.rest, more=True, key_step=1)])
KEYS_WITH_VALUES: Final[Syntax[list[bytes]]] = Syntax([_SyntaxPart(ArgumentReader.rest, 2, more=True, key_step=2)])
STRINGS: Final[Syntax[list[bytes]]] = several(1, ArgumentReader.rest, more=True)
VALUES: Final[Syntax[list[bytes]]] = STRINGS.checked(check_value)

OPTIONS: Final[Syntax[ArgumentReader]] = several(0, lambda reader: reader, more=True)
"""Declares all remaining arguments, which the command's function reads itself from an `ArgumentReader`."""
NAME: Final[Syntax[str]] = several(0, lambda reader: reader.name)
"""Declares a parameter that receives the command's name, for error messages and events. It consumes no argument."""


class CommandParser:
    """Parses lists of arguments by a `Syntax`. Each must begin with the command's name, and fit its `arity`."""

    def __init__(self, name: str, syntax: Syntax[*Ts]) -> None:
        parts = syntax.parts
        self._name = name
        self._find_keys: Callable[..., list[bytes]] | None = syntax.find_keys
        self._check_all: Callable[..., None] | None = syntax.check_all
        self._first: int = 2 if "|" in name else 1
        self.count: int = sum([part.count for part in parts])
        """The minimum number of arguments after the command's name."""
        self.key_positions = (0, 0, 0)
        """`(first, last, step)`, as in COMMAND INFO. A last position of -1 means the last argument."""
        self.key_count_at = 0
        """The position of the argument `numkeys`, or 0."""
        self._parts = parts
        self._reserved = 0
        self._checked: list[tuple[int, _SyntaxPart]] = []
        at, more = self._first, False
        for part in parts:
            assert not (more and (part.key_step or part.counts_keys or part.check)), f"{name}: a position is not fixed"
            if part.more:
                more, self._reserved = True, self._first + self.count - at - part.count
            if part.key_step:
                first, last, _ = self.key_positions
                assert last in (0, at - 1), f"{name}: the keys are not adjacent"
                self.key_positions = (first or at, -1 - self._reserved if more else at, part.key_step)
            if part.counts_keys:
                self.key_count_at = at
            if part.check is not None:
                self._checked.append((at, part))
            at += part.count
        self.arity: int = -at if more else at
        """The number of arguments including the name. A negative arity `-n` means at least `n`."""
        self.has_movable_keys: bool = self._find_keys is not None or self.key_count_at > 0
        """Whether the positions of the keys depend on the arguments, as in EVAL and XREAD."""

    def call(self, function: Callable[..., T], arguments: list[bytes], context: object = None) -> T:
        """Calls `function` with `context`, if there is one, and the parsed arguments. Raises: `CommandError`."""
        # Compiled, a reader and a call with `*` take about 0.1 us each, which is 1 % of a GET.
        parts = self._parts
        if context is None and len(parts) == 1 and parts[0].read is None:
            return function(arguments[self._first])
        reader = ArgumentReader(self._name, arguments, self._first, self._reserved)
        first = parts[0].take(reader) if context is None else context
        left = len(parts) - int(context is None)
        if left == 0:
            return function(first)
        second = parts[-left].take(reader)
        if left == 1:
            return function(first, second)
        third = parts[1 - left].take(reader)
        if left == 2:
            return function(first, second, third)
        if left == 3:
            return function(first, second, third, parts[-1].take(reader))
        return function(first, second, third, *[parts[at].take(reader) for at in range(2 - left, 0)])

    def keys(self, arguments: list[bytes]) -> list[bytes]:
        """Returns the arguments that the syntax declares as keys. If `numkeys` is invalid, the keys after it are left
        out. Such a command fails only when it runs, so it does not abort a transaction.

        Raises: `CommandError` if the function of `Syntax.with_keys` finds the arguments invalid.
        """
        if self._find_keys is not None:
            return self.call(self._find_keys, arguments)
        first, last, step = self.key_positions
        if last < 0:
            return arguments[first : len(arguments) + last + 1 : step]
        keys = [arguments[1]] if last == 1 else arguments[first : last + 1] if first else []
        at = self.key_count_at
        if at and len(arguments[at]) < 10 and arguments[at].isdigit() and at + int(arguments[at]) < len(arguments):
            keys += arguments[at + 1 : at + 1 + int(arguments[at])]
        return keys

    def check(self, arguments: list[bytes], limits: LimitsSection) -> None:
        """Raises `InvalidRequest` if the arguments exceed a limit of `Syntax.checked` or `Syntax.with_check`."""
        for first, part in self._checked:
            check = part.check
            assert check is not None
            for at in range(first, len(arguments) - self._reserved if part.more else first + part.count):
                check(arguments[at], limits)
                if not at % PAUSE_ARGUMENTS:
                    pause()
        if self._check_all is not None:
            reader = ArgumentReader(self._name, arguments, self._first, self._reserved)
            try:
                parameters = [each.take(reader) for each in self._parts]
            except CommandError:
                return  # The command reports the error when it runs.
            self._check_all(limits, *parameters)
