"""The committed corpora: for each target a text file with one input a line, in hex."""

from pathlib import Path
from typing import Final

DIRECTORY: Final = Path(__file__).with_name("corpora")


def load(target: str) -> list[bytes]:
    """Returns the committed inputs of a target."""
    path = DIRECTORY / f"{target}.txt"
    return [bytes.fromhex(line) for line in path.read_text().splitlines()] if path.exists() else []


def save(target: str, inputs: list[bytes]) -> None:
    """Replaces the committed inputs of a target, sorted by length and without duplicates."""
    DIRECTORY.mkdir(exist_ok=True)
    lines = sorted({data.hex() for data in inputs}, key=lambda line: (len(line), line))
    (DIRECTORY / f"{target}.txt").write_text("".join(f"{line}\n" for line in lines))
