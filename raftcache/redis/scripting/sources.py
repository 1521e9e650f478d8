"""Finds the code and the flags of what EVAL or FCALL runs."""

from dataclasses import dataclass
from typing import Final

from raftcache.catalog.libraries import SHARED, Library, library_key
from raftcache.redis.protocol.replies import CommandError, text

FLAGS: Final[list[bytes]] = [b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"]
"""The flags of scripts and functions, in the order in which Redis lists them. Only the first has an effect."""
SHEBANG_BYTES_MAX: Final = 1024
"""The longest first line of a script or library, which also bounds the library's name."""


@dataclass(slots=True)
class Script:
    """The script of an EVAL, or the function of an FCALL."""

    code: bytes
    """The text of the script or of the function's library, with an empty line in place of the shebang."""
    key: bytes
    """What identifies it in a speculative run: a script's `code`, or the SHA-1 of a library and the function's name."""
    function: bytes
    """The name of the function, or b"" for a script."""
    flags: list[bytes] | None
    """None for a script without a shebang."""

    def mode(self, protocol: int) -> bytes:
        """Returns the part of a request to the Lua process that has the client's RESP version and marks a function."""
        if self.function:
            return b"3f" if protocol == 3 else b"2f"
        return b"3" if protocol == 3 else b"2"


def parse_script(source: bytes) -> Script:
    """Parses a script, which may begin with a line such as `#!lua flags=a,b`. Raises: `CommandError`."""
    if not source.startswith(b"#!"):
        return Script(source, source, b"", None)
    end = source.find(b"\n", 0, SHEBANG_BYTES_MAX + 1)
    if end < 0:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = source[:end].split()
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {text(engine)}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {text(option)}")
        flags += option.removeprefix(b"flags=").split(b",")
    for flag in flags:
        if flag and flag not in FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {text(flag)}")
    code = source[end:]
    return Script(code, code, b"", flags)


def code_of(library_source: bytes) -> bytes:
    """Returns the source of a library with an empty line in place of its shebang."""
    return library_source[library_source.index(b"\n") :]


class FunctionIndex:
    """The functions of one version of the cluster's libraries."""

    def __init__(self, libraries: dict[str, Library]) -> None:
        self.libraries = libraries
        self._functions: dict[tuple[int, bytes], tuple[str, Script]] = {}
        """Each function with the name of its library, by owner and name in lower case."""
        for library in libraries.values():
            code, digest = code_of(library.source), library.sha1.encode()
            for function in library.functions:
                name, flags = function.name.encode(), [each.encode() for each in function.flags]
                self._functions[library.owner, name.lower()] = library.name, Script(code, digest + name, name, flags)

    def find(self, user: int, name: bytes) -> Script:
        """Returns the function `name`, in any case, of the libraries that the user sees. Raises: `CommandError`."""
        name = name[: SHEBANG_BYTES_MAX + 1].lower()
        found = self._functions.get((user, name))
        if found is None:
            found = self._functions.get((SHARED, name))
            if found is None or library_key(user, found[0]) in self.libraries:
                raise CommandError("ERR Function not found")
        return found[1]
