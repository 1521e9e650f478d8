"""Damage to the files of a data directory, aimed at bytes in use.

Most of a directory is zeros that wait for the log, and free space of LMDB. Damage there would prove nothing.

Rules of this file:
- files are changed in place, so that a node that has them open sees it. The node is stopped or paused meanwhile;
- every `DamageSite` differs from what was there;
- a round has one place in a file or checkpoint, so that its report is a report of that place. A segment may have two;
- of a file that exists twice, one copy stays sound;
- nothing of the product is used: its readers are what is tested.
"""

import os
import re
import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

PAGE = os.sysconf("SC_PAGE_SIZE")
TAIL_PAGES = 2
SEGMENT_HEADER_BYTES = 64
DRAWS_MAX = 200
"""The most attempts to find a place for one damage. Many fail, because the file is already damaged or equals its old
copy.
"""

TAIL, MIDDLE, HARD_STATE = "log, tail", "log, middle", "hard state"
LIVE, CHECKPOINT, SMALL = "live state", "checkpoint", "directory, identity, markers"
PARTS = (TAIL, MIDDLE, HARD_STATE, LIVE, CHECKPOINT, SMALL)

FLIP, CUT, ZERO, SWAP, OLD = "flipped bit", "truncation", "zeroed page", "swapped chunks", "old copy"
WAYS = (FLIP, CUT, ZERO, SWAP, OLD)

_PATTERNS = {
    MIDDLE: ("log/*.wal",),
    HARD_STATE: ("log/hard_state.?",),
    LIVE: ("replicas/*/state-*/data.mdb",),
    CHECKPOINT: ("replicas/*/checkpoint.json", "replicas/*/checkpoint.json.mirror"),
    SMALL: (
        "identity.json",
        "boots.json",
        "*.mirror",
        "addresses.json",
        "metadata.json",
        "log/committed",
    ),
}


@dataclass(frozen=True, slots=True)
class DamageSite:
    """One damaged place in a file: where it is, how it was damaged, and the bytes that it has since."""

    part: str
    way: str
    file: Path
    offset: int
    content: bytes
    """The bytes at `offset` after the damage. Truncated bytes count as zeros."""

    def __str__(self) -> str:
        return f"{self.way} in {Path(*self.file.parts[-3:])} near {self.offset}"

    def remains(self) -> bool:
        """Whether the damage is still there."""
        try:
            found = self.file.read_bytes()
        except FileNotFoundError:
            return False
        if self.part == LIVE and self.offset // PAGE not in {span.start // PAGE for span in lmdb_spans(found)}:
            return False
        return _at(found, range(self.offset, self.offset + len(self.content))) == self.content


def contents(data: Path) -> dict[Path, bytes]:
    """All files that may be damaged, as they are now."""
    return {file: file.read_bytes() for part in _PATTERNS for file in _files(data, part)}


def damage(
    data: Path,
    random: Random,
    ways: Sequence[str],
    *,
    parts: Sequence[str] = PARTS,
    old: Mapping[Path, bytes] | None = None,
    spared: Collection[Path] = (),
) -> list[DamageSite]:
    """Damages one place in a data directory for each of `ways`, as far as it finds places, and returns them.

    `old` is an earlier result of `contents`. Files in `spared` are not touched.
    """
    targets = _targets(data)
    # The small files are many, and would get most of the places.
    weights = [0 if not targets[part] else 1 if part == SMALL else 3 for part in parts]
    places: list[DamageSite] = []
    for way in ways:
        for part in random.choices(parts, weights, k=DRAWS_MAX):
            file = random.choice(sorted(targets[part]))
            if file in spared or any(_collides(each, part, way, file) for each in places):
                continue
            before = file.read_bytes()
            after = _changed(before, way, targets[part][file], random, (old or {}).get(file, before))
            if hit := next((span for span in targets[part][file] if _at(after, span) != _at(before, span)), None):
                _overwrite(file, before, after)
                places.append(DamageSite(part, way, file, hit.start, _at(after, hit)))
                break
    return places


def _collides(place: DamageSite, part: str, way: str, file: Path) -> bool:
    if file == place.file:
        return part == place.part or bool({way, place.way} & {CUT, OLD})
    return len({re.sub(r"(\.a|\.b|\.mirror)$", "", str(each)) for each in (file, place.file)}) == 1


def _changed(content: bytes, way: str, spans: list[range], random: Random, old: bytes) -> bytes:
    changed = bytearray(content)
    span, other = random.choices(spans, [len(each) for each in spans], k=2)
    at = random.choice(span)
    page = range(at // PAGE * PAGE, min(len(content), (at // PAGE + 1) * PAGE))
    if way == FLIP:
        changed[at] ^= 1 << random.randrange(8)
    elif way == CUT:
        del changed[at:]
    elif way == SWAP:
        if span == other:
            span, other = span[: len(span) // 2], span[len(span) // 2 :]
        for here, there in zip(span, other, strict=False):
            changed[here], changed[there] = content[there], content[here]
    elif way == OLD and random.random() < 0.5:
        return old
    else:
        changed[page.start : page.stop] = _at(old if way == OLD else b"", page)
    return bytes(changed)


def _at(content: bytes, span: range) -> bytes:
    return content[span.start : span.stop].ljust(len(span), b"\0")


def _overwrite(path: Path, before: bytes, after: bytes) -> None:
    with path.open("r+b", buffering=0) as file:
        for at in range(0, len(after), PAGE):
            if after[at : at + PAGE] != before[at : at + PAGE]:
                os.pwrite(file.fileno(), after[at : at + PAGE], at)
        file.truncate(len(after))


# --- Bytes in use -----------------------------------------------------------------------------------------------------


def _files(data: Path, part: str) -> list[Path]:
    return sorted(file for pattern in _PATTERNS[part] for file in data.glob(pattern))


def _targets(data: Path) -> dict[str, dict[Path, list[range]]]:
    """The spans in use, by part and file. No span leaves its page."""
    found = {part: {file: spans for file in _files(data, part) if (spans := _spans(file))} for part in _PATTERNS}
    found[TAIL] = {}
    if found[MIDDLE]:
        newest, spans = found[MIDDLE].popitem()
        found[TAIL][newest] = spans[-TAIL_PAGES:]
        if len(spans) > TAIL_PAGES:
            found[MIDDLE][newest] = spans[:-TAIL_PAGES]
    return found


def _spans(file: Path) -> list[range]:
    content = file.read_bytes()
    if file.name == "data.mdb":
        return [span for span in lmdb_spans(content) if span and span.stop <= len(content)]
    written = len(content.rstrip(b"\0"))
    spare = file.suffix == ".wal" and written <= SEGMENT_HEADER_BYTES
    return [] if spare else _paged(0, written)


def _paged(lo: int, hi: int) -> list[range]:
    return [range(at, min(at + PAGE, hi)) for at in range(lo, hi, PAGE)]


_META = struct.Struct("<128xQ8xQ")  # root of the main tree, transaction
_PAGE_HEADER = struct.Struct("<10xHHH")  # flags, end of the pointers, start of the nodes
_NODE = struct.Struct("<IHH")  # size of the value (in a branch: the child), flags, size of the key
_BRANCH = _BIG_VALUE = 1


def lmdb_spans(content: bytes) -> Iterator[range]:
    """Yields the byte ranges of an LMDB 0.9 file that its newest transaction uses, as far as the tree can be
    followed.
    """
    try:
        meta = max(0, PAGE, key=lambda at: _META.unpack_from(content, at)[1])
        yield range(meta, meta + _META.size)
        pages = [_META.unpack_from(content, meta)[0] * PAGE]
        for page in pages:
            flags, lower, upper = _PAGE_HEADER.unpack_from(content, page)
            yield from (range(page, page + min(lower, PAGE)), range(page + upper, page + PAGE))
            for (node,) in struct.iter_unpack("<H", content[page + _PAGE_HEADER.size : page + lower]):
                size, node_flags, key_size = _NODE.unpack_from(content, page + node)
                if flags & _BRANCH:
                    if size * PAGE not in pages:
                        pages.append(size * PAGE)
                elif node_flags & _BIG_VALUE:
                    value = struct.unpack_from("<Q", content, page + node + _NODE.size + key_size)[0] * PAGE
                    yield from _paged(value, min(len(content), value + _PAGE_HEADER.size + size))
    except (struct.error, OverflowError):
        return
