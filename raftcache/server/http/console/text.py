"""Turns the bytes of keys and values into text that a person can read, and that cannot pass for other text."""

import codecs


def printable(data: bytes, *, keep: str = "") -> str:
    """Returns a key or value as text. Backslashes, bytes that are not UTF-8, and control characters, which could
    disguise it, become `\\xNN`. The characters in `keep` stay as they are.
    """
    text = data.decode(errors="surrogateescape")
    unsafe = {each for each in set(text) if each == "\\" or not each.isprintable()} - set(keep)
    return text.translate({ord(each): _escape(each) for each in unsafe})


def abbreviated(data: bytes, bytes_max: int) -> str:
    """Returns the first `bytes_max` bytes of a key or value as `printable` text, with an ellipsis if it has more."""
    return printable(leading_part(data, bytes_max)) + ("…" if len(data) > bytes_max else "")


def leading_part(data: bytes, bytes_max: int) -> bytes:
    """Returns the first `bytes_max` bytes of `data`, or up to three fewer so that no UTF-8 character is cut in two."""
    _, length = codecs.utf_8_decode(data[:bytes_max], "surrogateescape", len(data) <= bytes_max)
    return data[:length]


def _escape(character: str) -> str:
    """Returns the UTF-8 bytes of a character as hexadecimal escapes."""
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))
