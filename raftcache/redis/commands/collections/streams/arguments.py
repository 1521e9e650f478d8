"""Parses the ids and options of the commands on streams, with the errors of Redis in its order."""

import re
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import ValueTooLarge
from raftcache.redis.commands.arguments import parse_at_least, parse_timeout_ms
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.syntax import ArgumentReader, parse_integer
from raftcache.statemachine.collections.stream import ID_PARTS, MAX_ID, STREAM_ID_BYTES, ZERO_ID
from raftcache.statemachine.model.limits import INTEGER_MAX

ID_PART_MAX: Final = (1 << 64) - 1
REFERENCE_POLICIES: Final = (b"KEEPREF", b"DELREF", b"ACKED")
"""The options that say how a deletion treats entries which consumer groups still need (see `references`)."""

_ID: Final = re.compile(rb"\s*\+?(\d+)(?:-\s*\+?(\d+))?")
_ID_TEXT_BYTES_MAX: Final = 127


def maybe_parse_id(argument: bytes, missing_sequence: int = 0) -> bytes:
    """Parses a stream id such as `5-1` into 16 bytes, or returns b"" if it is none. An id without a sequence number, such
    as `5`, gets `missing_sequence`.
    """
    match = _ID.fullmatch(argument) if len(argument) <= _ID_TEXT_BYTES_MAX else None
    if match is not None:
        time_ms, sequence = int(match[1]), int(match[2] or missing_sequence)
        if time_ms <= ID_PART_MAX and sequence <= ID_PART_MAX:
            return ID_PARTS.pack(time_ms, sequence)
    return b""


def parse_id(argument: bytes, missing_sequence: int = 0) -> bytes:
    """Like `maybe_parse_id`, but raises `CommandError` if the argument is no id."""
    if entry_id := maybe_parse_id(argument, missing_sequence):
        return entry_id
    raise CommandError("ERR Invalid stream ID specified as stream command argument")


def parse_id_or_extreme(argument: bytes, missing_sequence: int = 0) -> bytes:
    """Like `parse_id`, but accepts `-` and `+` for the lowest and the highest id."""
    if argument in (b"-", b"+"):
        return ZERO_ID if argument == b"-" else MAX_ID
    return parse_id(argument, missing_sequence)


def shifted_id(entry_id: bytes, distance: int) -> bytes:
    """Returns the stream id `entry_id`, read as a 128-bit number, plus `distance`. The sum must be a valid id."""
    return (int.from_bytes(entry_id, "big") + distance).to_bytes(STREAM_ID_BYTES, "big")


def parse_start(argument: bytes) -> bytes:
    """Returns the lowest id that the start of an interval includes. Raises: `CommandError`."""
    if not argument.startswith(b"("):
        return parse_id_or_extreme(argument)
    if (excluded := parse_id(argument[1:])) == MAX_ID:
        raise CommandError("ERR invalid start ID for the interval")
    return shifted_id(excluded, 1)


def parse_interval(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Returns the lowest and the highest id that the bounds of XRANGE include. Raises: `CommandError`."""
    first = parse_start(start)
    if not end.startswith(b"("):
        return first, parse_id_or_extreme(end, ID_PART_MAX)
    if (excluded := parse_id(end[1:], ID_PART_MAX)) == ZERO_ID:
        raise CommandError("ERR invalid end ID for the interval")
    return first, shifted_id(excluded, -1)


class AddOptions:
    """The options of XADD or XTRIM. XTRIM has only the trimming options."""

    def __init__(self, options: ArgumentReader, *, adds: bool) -> None:
        """Reads the options and the id of XADD if `adds`, and otherwise those of XTRIM. Raises: `CommandError`."""
        self.length_max = -1
        """The value of the option MAXLEN, which is the most entries to keep, or -1 without that option."""
        self.id_min = b""
        """The value of the option MINID, which is the lowest id to keep, or b"" without that option."""
        self.approximate = False
        self.removed_max = -1
        """The option LIMIT: the most entries to remove, 0 for no limit, or -1 without that option."""
        self.policy = b""
        """One of `REFERENCE_POLICIES`, or b"", which means the same as KEEPREF."""
        self.creates = True
        self.new_id = b""
        """The id of the new entry, or b"" for `*`. Its sequence number is 0 unless `has_sequence`."""
        self.has_sequence = False
        self._read_options(options, adds)
        if not adds:
            options.finish()
        elif options.left() and (given := options.take()) != b"*":
            self.has_sequence = not given.endswith(b"-*")
            self.new_id = parse_id(given if self.has_sequence else given[:-1] + b"0")
        if self.removed_max > 0 and not self.trims():
            raise CommandError("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
        if not (adds or self.trims()):
            raise CommandError("ERR syntax error, XTRIM must be called with a trimming strategy")
        if self.removed_max >= 0 and not self.approximate:
            raise CommandError("ERR syntax error, LIMIT cannot be used without the special ~ option")

    def trims(self) -> bool:
        return self.length_max >= 0 or bool(self.id_min)

    def _read_options(self, options: ArgumentReader, adds: bool) -> None:
        """Reads up to the first argument that is not an option."""
        while True:
            if strategy := options.accept_any((b"MAXLEN", b"MINID"), 1):
                if self.trims():
                    raise CommandError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
                self.approximate = options.accept_any((b"~", b"="), 1) == b"~"
                if strategy == b"MINID":
                    self.id_min = parse_id(options.take())
                else:
                    self.length_max = _parse_amount(options.take(), "MAXLEN")
            elif options.accept(b"LIMIT", 1):
                self.removed_max = _parse_amount(options.take(), "LIMIT")
            elif adds and options.accept(b"NOMKSTREAM"):
                self.creates = False
            elif not self.policy and (policy := options.accept_any(REFERENCE_POLICIES)):
                self.policy = policy
            else:
                return


def _parse_amount(argument: bytes, option: str) -> int:
    """Parses the value of `option`, an integer that must not be negative. Raises: `CommandError`."""
    number = parse_integer(argument)
    if number < 0:
        raise CommandError(f"ERR The {option} argument must be >= 0.")
    return number


def check_entry(limits: LimitsSection, key: bytes, options: ArgumentReader) -> None:
    """Raises `ValueTooLarge` if the fields and values of an XADD together exceed `limits.value_bytes_max`."""
    if sum(map(len, paced(options.arguments))) > limits.value_bytes_max:
        AddOptions(options, adds=True)
        size = sum(map(len, paced(options.rest())))
        if size > limits.value_bytes_max:
            raise ValueTooLarge(
                f"the fields and values of the stream entry have {size} bytes together; limits.value_bytes_max allows "
                f"{limits.value_bytes_max}"
            )


def read_deletion(options: ArgumentReader) -> tuple[bytes, list[bytes]]:
    """Reads the options of XDELEX or XACKDEL. Returns the policy or b"", and the ids as text. Raises: `CommandError`."""
    policy = b""
    given_ids: list[bytes] = []
    while options.left():
        if options.accept(b"IDS", 1):
            count = parse_at_least(options.take(), 1, "ERR Number of IDs must be a positive integer")
            given_ids = options.take_many(count, "ERR The `numids` parameter must match the number of arguments")
        elif policy or not (policy := options.accept_any(REFERENCE_POLICIES)):
            raise CommandError(SYNTAX_ERROR)
    if not given_ids:
        raise CommandError("ERR IDS option is required")
    return policy, given_ids


class ReadOptions:
    """The options of XREAD or XREADGROUP."""

    def __init__(self, options: ArgumentReader, *, in_group: bool) -> None:
        """Parses the arguments of XREADGROUP if `in_group`, or else of XREAD, except for the ids. Raises: `CommandError`."""
        self.count: int = INTEGER_MAX
        """The most entries to return of each stream."""
        self.block_ms = -1
        """The value of BLOCK, in which 0 means for ever, or -1 without that option."""
        self.group = self.consumer = b""
        self.needs_ack = True
        has_group = False
        while not options.accept(b"STREAMS", 1):
            if options.accept(b"COUNT"):
                self.count = max(0, options.integer()) or INTEGER_MAX
            elif options.accept(b"BLOCK"):
                self.block_ms = parse_timeout_ms(options.take())
            elif not (name := (options.accept_any((b"GROUP",), 2) or options.accept_any((b"NOACK",))).decode()):
                raise CommandError(SYNTAX_ERROR)
            elif not in_group:
                raise CommandError(f"ERR The {name} option is only supported by XREADGROUP. You called XREAD instead.")
            elif name == "GROUP":
                has_group, self.group, self.consumer = True, options.take(), options.take()
            else:
                self.needs_ack = False
        streams, odd = divmod(options.left(), 2)
        if odd:
            raise CommandError(
                f"ERR Unbalanced '{options.name}' list of streams: for each stream key an ID or "
                f"'{'>' if in_group else '$'}' must be specified."
            )
        if in_group and not has_group:
            raise CommandError("ERR Missing GROUP option for XREADGROUP")
        self.keys = options.take_many(streams)
        self.ids = options.rest()
