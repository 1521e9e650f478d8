r"""Redis' glob patterns: `*`, `?`, `[a-c]`, `[^a]`, and `\` before a byte that stands for itself.

Each part between two stars is matched at its first occurrence and never again, so no pattern takes exponential time.
"""

import re
from typing import Final

from raftcache.gateway.redis.protocol.replies import refusal

PATTERN_BYTES_MAX: Final = 1024
"""The maximum length of a glob pattern. It is enough for the longest key with every byte escaped."""

_SPECIAL: Final = re.compile(rb"[*?\[\\]")
_MEMBER: Final = re.compile(rb"\\(.)|([^\]])-(.)|([^\]])", re.DOTALL)
_TOKEN: Final = re.compile(rb"\[(\^?)((?:\\.|[^\]]-.|[^\]])*)\]?|\\?.", re.DOTALL)


def check_pattern(glob: bytes) -> None:
    """Raises `InvalidRequest` if the glob pattern is longer than `PATTERN_BYTES_MAX` bytes."""
    if len(glob) > PATTERN_BYTES_MAX:
        raise refusal(f"ERR a pattern may have at most {PATTERN_BYTES_MAX} bytes")


class GlobPattern:
    """A compiled Redis glob pattern, such as `user:*`, as KEYS, SCAN and PSUBSCRIBE take it."""

    def __init__(self, glob: bytes) -> None:
        """Compiles a Redis glob pattern. Raises: `InvalidRequest` if it is longer than `PATTERN_BYTES_MAX` bytes."""
        check_pattern(glob)
        self.glob = glob
        self.prefix: bytes = literal_prefix(glob)
        parts = [b""]
        for token in _TOKEN.finditer(glob):
            if token[0] == b"*":
                parts.append(b"")
            elif token[0].startswith(b"["):
                parts[-1] += _character_class(token[2], negated=bool(token[1]))
            else:
                parts[-1] += b"." if token[0] == b"?" else re.escape(token[0][-1:])
        self.match_cost: int = 1 + max([len(part) for part in parts[1:]], default=0) // 32
        """An estimate of how many times longer a match may take than a usual one. A long part after a star is costly,
        because it is tried at every byte.
        """
        middle = b"".join([b"(?>.*?" + part + b")" for part in parts[1:-1] if part])
        self._regex = re.compile(parts[0] + middle + (b".*" + parts[-1] if len(parts) > 1 else b""), re.DOTALL)

    def matches(self, name: bytes) -> bool:
        """Returns whether the pattern matches the whole of `name`."""
        return self._regex.fullmatch(name) is not None


def literal_prefix(glob: bytes) -> bytes:
    """Returns the literal start of a glob pattern, up to its first special character. Every matching name begins with
    it.
    """
    return _SPECIAL.split(glob, maxsplit=1)[0]


def _character_class(members: bytes, *, negated: bool) -> bytes:
    """Translates the contents of a glob class such as `[a-c]` into a regular expression for one byte."""
    ranges = [b"".join(groups) for groups in _MEMBER.findall(members)]
    if not ranges:
        return b"." if negated else b"(?!)"
    listed = "".join([f"\\x{min(ends):02x}-\\x{max(ends):02x}" for ends in ranges])
    return (b"[^" if negated else b"[") + listed.encode() + b"]"
