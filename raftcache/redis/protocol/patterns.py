r"""Redis' glob patterns: `*`, `?`, `[a-c]`, `[^a]`, and `\` before a byte that stands for itself.

Each part between two stars is matched at its first occurrence and never again, so no pattern takes exponential time.
A long part may still be tried at every byte of a name. So a long name is matched against such a pattern by the
Shift-And algorithm (Baeza-Yates and Gonnet, 1992), which reads each byte once.
"""

import re
from collections.abc import Generator
from functools import lru_cache
from typing import Final

from raftcache.redis.protocol.replies import refusal

PATTERN_BYTES_MAX: Final = 1024
"""The maximum length of a glob pattern from its first special character on, which bounds the time to compile it."""
PREFIX_BYTES_MAX: Final = 64 << 10
"""The maximum length of a glob pattern before its first special character. It equals the maximum key length."""
SHORT_NAME_BYTES_MAX: Final = 512
"""The longest key or channel name that is always matched by a regular expression, not counting the pattern's literal
prefix. A longer name is matched by `_automaton` if the pattern's `match_cost` exceeds 1.
"""
STEP_BYTES: Final = 4096
"""How many bytes of a name `GlobPattern.matches_in_steps` matches in one step, which takes up to a millisecond."""

_ALL_BYTES: Final = bytes(range(256))
_SPECIAL: Final = re.compile(rb"[*?\[\\]")
_MEMBER: Final = re.compile(rb"\\(.)|([^\]])-(.)|([^\]])", re.DOTALL)
_TOKEN: Final = re.compile(rb"\[(\^?)((?:\\.|[^\]]-.|[^\]])*)\]?|\\?.", re.DOTALL)


def check_pattern(glob: bytes) -> None:
    """Raises `InvalidRequest` if the glob pattern is too long."""
    if len(glob) > PATTERN_BYTES_MAX and len(glob) - len(literal_prefix(glob[:PREFIX_BYTES_MAX])) > PATTERN_BYTES_MAX:
        raise refusal(
            f"ERR a pattern may have at most {PATTERN_BYTES_MAX} bytes, after a literal start of up to {PREFIX_BYTES_MAX}"
        )


class GlobPattern:
    """A compiled Redis glob pattern, such as `user:*`, as KEYS, SCAN and PSUBSCRIBE take it."""

    def __init__(self, glob: bytes) -> None:
        """Compiles a Redis glob pattern. Raises: `InvalidRequest` if it is too long."""
        check_pattern(glob)
        self.glob = glob
        self.prefix: bytes = literal_prefix(glob)
        parts = [b""]
        for element in _elements(glob[len(self.prefix) :]):
            if element:
                parts[-1] += element
            else:
                parts.append(b"")
        self.match_cost: int = 1 + max([len(part) for part in parts[1:]], default=0) // 32
        """An estimate of how many times longer a match may take than a usual one. A long part after a star is costly,
        because it is tried at every byte.
        """
        middle = b"".join([b"(?>.*?" + part + b")" for part in parts[1:-1] if part])
        self._regex = re.compile(parts[0] + middle + (b".*" + parts[-1] if len(parts) > 1 else b""), re.DOTALL)

    def matches(self, name: bytes) -> bool:
        """Returns whether the pattern matches the whole of `name`."""
        if not name.startswith(self.prefix):
            return False
        start = len(self.prefix)
        if self.match_cost > 1 and len(name) - start > SHORT_NAME_BYTES_MAX:
            automaton = _automaton(self.glob[start:])
            return bool(_shift_and(automaton, name[start:], 1) & automaton[2])
        return self._regex.fullmatch(name, start) is not None

    def matches_in_steps(self, name: bytes) -> Generator[None, None, bool]:
        """Returns whether the pattern matches the whole of `name`, and yields in between if the pattern is costly."""
        if self.match_cost == 1 or len(name) <= STEP_BYTES or not name.startswith(self.prefix):
            return self.matches(name)
        automaton = _automaton(self.glob[len(self.prefix) :])
        active = 1
        for at in range(len(self.prefix), len(name), STEP_BYTES):
            active = _shift_and(automaton, name[at : at + STEP_BYTES], active)
            yield
        return bool(active & automaton[2])


def literal_prefix(glob: bytes) -> bytes:
    """Returns a pattern up to its first special character. Every matching name begins with these bytes."""
    return _SPECIAL.split(glob, maxsplit=1)[0]


def _elements(glob: bytes) -> list[bytes]:
    """Splits a glob pattern into elements: b"" for a star, and otherwise a regular expression that matches one byte.
    For example, `a?*` gives `[b"a", b".", b""]`.
    """
    elements: list[bytes] = []
    for token in _TOKEN.finditer(glob):
        if token[0] == b"*":
            elements.append(b"")
        elif token[0].startswith(b"["):
            elements.append(_character_class(token[2], negated=bool(token[1])))
        else:
            elements.append(b"." if token[0] == b"?" else re.escape(token[0][-1:]))
    return elements


@lru_cache(maxsize=16)
def _automaton(glob: bytes) -> tuple[list[int], int, int]:
    """Compiles a glob pattern into a Shift-And automaton. State n means that n elements other than stars have matched,
    and a set of states is a bit mask.

    Returns (the states that each byte value may enter, the states on which a star loops, the final state).
    """
    states: dict[bytes, int] = {}
    last = 1
    for element in _elements(glob):
        last <<= 1 if element else 0
        states[element] = states.get(element, 0) | last
    kept = states.pop(b"", 0)
    entered = [0] * 256
    for element, bits in states.items():
        for found in re.findall(element, _ALL_BYTES, re.DOTALL):
            entered[found[0]] |= bits
    return entered, kept, last


def _shift_and(automaton: tuple[list[int], int, int], name: bytes, active: int) -> int:
    """Runs the Shift-And `automaton` over `name`, starting from the states in the bit mask `active`. Returns the mask
    of the states reached. It takes up to 0.3 us per byte.
    """
    entered, kept, _ = automaton
    for byte in name:
        active = (active << 1) & entered[byte] | active & kept
    return active


def _character_class(members: bytes, *, negated: bool) -> bytes:
    """Translates the contents of a glob class such as `[a-c]` into a regular expression for one byte."""
    ranges = [b"".join(groups) for groups in _MEMBER.findall(members)]
    if not ranges:
        return b"." if negated else b"(?!)"
    listed = "".join([f"\\x{min(ends):02x}-\\x{max(ends):02x}" for ends in ranges])
    return (b"[^" if negated else b"[") + listed.encode() + b"]"
