"""Turns what users save or pipe into text: settings, passwords, certificates, keys, commands and JSON.

Text is UTF-8, with or without the byte order mark that Windows programs write. Other encodings are rejected instead of
being guessed, because a wrong guess would silently store other keys, values or passwords.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

from raftcache.errors import ConfigError


def decode_text(data: bytes, source: str, *, first_line: int = 1) -> str:
    """Returns `data` as text, without a byte order mark at its start, and with its line breaks unchanged.

    Raises: `ConfigError` if it is not UTF-8. The error names `source`, such as a path or "standard input", and the
    line, counted from `first_line`. It holds nothing of `data`, which may be a secret.
    """
    # UTF-16 without a mark is often valid UTF-8, in which every other character is NUL.
    if (position := data.find(b"\0")) >= 0:
        cause = "NUL bytes, as UTF-16 and binary files do"
    else:
        try:
            return data.decode("utf-8-sig")
        except UnicodeDecodeError as error:
            data, position = error.object, error.start
        cause = "a character in another encoding, such as Windows-1252"
    line = first_line + data.count(b"\n", 0, position)
    raise ConfigError(
        f"{source} is not UTF-8 text: line {line} has {cause}; save it as UTF-8", metadata={"file": source}
    )


def decode_lines(lines: Iterable[bytes], source: str) -> Iterator[str]:
    """Yields each line of a binary file or pipe as soon as it has arrived, as `decode_text` returns it.

    Every line may begin with a byte order mark, as it does where `cat` has joined two files.
    """
    for number, line in enumerate(lines, 1):
        yield decode_text(line, source, first_line=number)


def read_text(path: Path) -> str:
    """Returns the text of a file, as `decode_text` does. Raises: `OSError`; `ConfigError` if it is not UTF-8."""
    return decode_text(path.read_bytes(), str(path))


def read_pem(path: Path) -> bytes:
    """Returns a file of certificates or keys as ASCII, which is all that some TLS libraries accept. Other characters
    can only be in comments, or be the marks of files that were joined into a chain.

    Raises: `OSError`; `ConfigError` if it is not UTF-8.
    """
    try:
        return read_text(path).encode("ascii", "ignore")
    except ConfigError as error:
        raise ConfigError(f"{error.message}, in PEM form", metadata=error.metadata) from None
