"""Damage to the files of a data directory, aimed at bytes in use.

Most of a directory is zeros that wait for the log, and free space of LMDB. Damage there would prove nothing.

Rules of this file:
- files are changed in place, so that a node that has them open sees it. The node is stopped or paused meanwhile;
- every `DamageSite` differs from what was there;
- a round has one place in a file, so that its report is a report of that place. A segment may have two;
- of a file that exists twice, one copy stays sound;
- nothing of the product is used: its readers are what is tested.
"""

import base64
import contextlib
import json
import os
import re
import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TypeAlias

import lmdb

PAGE = os.sysconf("SC_PAGE_SIZE")
TAIL_PAGES = 2
SEGMENT_HEADER_BYTES = 64
DRAWS_MAX = 200
"""The most attempts to find a place for one damage. Many fail, because the file is already damaged or equals its old
copy.
"""

TAIL, MIDDLE, HARD_STATE = "log, tail", "log, middle", "hard state"
RECORDS, BRANCHES = "state: records", "state: branch pages"
FREE_LIST, META_PAGES = "state: free list", "state: meta pages"
MANIFEST, SMALL = "manifest", "identity and other small files"
STATE = (RECORDS, BRANCHES, FREE_LIST, META_PAGES)
"""The parts of a replica's LMDB file."""
WEIGHTS = {
    TAIL: 3,
    MIDDLE: 3,
    HARD_STATE: 2,
    RECORDS: 4,
    BRANCHES: 2,
    FREE_LIST: 2,
    META_PAGES: 1,
    MANIFEST: 1,
    SMALL: 1,
}
"""How often each part is drawn. The small files and manifests are many, and would otherwise get most of the places."""
PARTS = tuple(WEIGHTS)

FLIP, CUT, ZERO, SWAP, OLD = "flipped bit", "truncation", "zeroed page", "swapped chunks", "old copy"
WAYS = (FLIP, CUT, ZERO, SWAP, OLD)
LOST = "lost write"

Records: TypeAlias = dict[tuple[Path, bytes], bytes]
"""The values of LMDB records, by file and key."""

_PATTERNS = {
    MIDDLE: ("log/*.wal",),
    HARD_STATE: ("log/hard_state.?",),
    RECORDS: ("replicas/*/state-*/data.mdb",),
    MANIFEST: ("replicas/*/checkpoint.json", "replicas/*/checkpoint.json.mirror"),
    SMALL: ("identity.json", "boots.json", "*.mirror", "addresses.json", "metadata.json", "log/committed"),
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
        damaged = range(self.offset, self.offset + len(self.content))
        try:
            found = self.file.read_bytes()
            if self.part in STATE and not _is_in_use(self.file, damaged):
                return False
        except FileNotFoundError:
            return False
        return _at(found, damaged) == self.content


def _is_in_use(file: Path, damaged: range) -> bool:
    """Returns whether the checkpoint uses any of these bytes. The free space within a page often holds old records."""
    # This is polled on the event loop of the proxies, and finding the large values takes time for each record.
    attempts = (state_spans(file, large_values=large_values) for large_values in (False, True))
    return any(span.start < damaged.stop and damaged.start < span.stop for spans in attempts for _, span in spans)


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
    running: bool = False,
) -> list[DamageSite]:
    """Damages one place in a data directory for each of `ways`, as far as it finds places, and returns them.

    `old` is an earlier result of `contents`. Files in `spared` are not touched. Of an LMDB file only the checkpoint
    is in use, unless the node is `running`.
    """
    targets = _targets(data, running=running, states=any(part in STATE for part in parts))
    weights = [WEIGHTS[part] if targets[part] else 0 for part in parts]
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


def records(data: Path) -> Records:
    """Returns the records of the newest commit of each replica's database."""
    found: Records = {}
    for file in _files(data, RECORDS):
        with (
            contextlib.suppress(lmdb.Error),
            lmdb.open(str(file.parent), readonly=True, lock=False) as database,
            database.begin() as transaction,
        ):
            found |= {(file, bytes(key)): bytes(value) for key, value in transaction.cursor()}
    return found


def put_back(data: Path, earlier: Records) -> list[DamageSite]:
    """Gives records their `earlier` values, as if the disk had lost the writes since, and returns those places. Their
    checksums fit. A record whose size has changed is left alone.
    """
    places = []
    for (file, key), value in records(data).items():
        old = earlier.get((file, key), value)
        if old != value and len(old) == len(value):
            before = file.read_bytes()
            _overwrite(file, before, before.replace(value, old))
            places += [DamageSite(RECORDS, LOST, file, at.start(), old) for at in re.finditer(re.escape(value), before)]
    return places


def flip_record(file: Path, key: bytes, value: bytes, random: Random, *, running: bool) -> DamageSite | None:
    """Flips a bit in the key or the value of one record of an LMDB file. Returns None if the bytes in use lack it."""
    before, spans = file.read_bytes(), [span for _, span in state_spans(file, running=running)]
    # A large value has pages of its own, without its key.
    stored = key + value if key + value in before else value
    starts = [each.start() for each in re.finditer(re.escape(stored), before)]
    starts = [start for start in starts if any(start in span for span in spans)]
    if not starts:
        return None
    at, after = random.choice(starts) + random.randrange(len(stored)), bytearray(before)
    after[at] ^= 1 << random.randrange(8)
    _overwrite(file, before, bytes(after))
    near = range(max(at // PAGE * PAGE, at - 8), at + 8)
    return DamageSite(RECORDS, FLIP, file, near.start, _at(bytes(after), near))


def _collides(place: DamageSite, part: str, way: str, file: Path) -> bool:
    if file == place.file:
        return part == place.part or part in STATE or bool({way, place.way} & {CUT, OLD})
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


def _targets(data: Path, *, running: bool, states: bool) -> dict[str, dict[Path, list[range]]]:
    """The spans in use, by part and file. No span leaves its page. Without `states`, the LMDB files are left out."""
    found: dict[str, dict[Path, list[range]]] = {part: {} for part in PARTS}
    for part in _PATTERNS:
        for file in _files(data, part) if states or part != RECORDS else ():
            used = state_spans(file, running=running) if part == RECORDS else [(part, each) for each in _spans(file)]
            for part_of_span, span in used:
                found[part_of_span].setdefault(file, []).append(span)
    if found[MIDDLE]:
        newest, spans = found[MIDDLE].popitem()
        found[TAIL][newest] = spans[-TAIL_PAGES:]
        if len(spans) > TAIL_PAGES:
            found[MIDDLE][newest] = spans[:-TAIL_PAGES]
    return found


def _spans(file: Path) -> list[range]:
    content = file.read_bytes()
    written = len(content.rstrip(b"\0"))
    spare = file.suffix == ".wal" and written <= SEGMENT_HEADER_BYTES
    return [] if spare else _paged(0, written)


def _paged(lo: int, hi: int) -> list[range]:
    return [range(at, min(at + PAGE, hi)) for at in range(lo, hi, PAGE)]


_META = struct.Struct("<64xQ40xQ8xQ")  # behind the page's header: root of the free list, root of the records, commit
_PAGE_HEADER = struct.Struct("<10xHHH")  # flags, end of the pointers, start of the nodes
_NODE = struct.Struct("<IHH")  # size of the value (in a branch: the child), flags, size of the key
_BRANCH = _BIG_VALUE = 1


def state_spans(file: Path, *, running: bool = True, large_values: bool = True) -> list[tuple[str, range]]:
    """Returns the byte ranges that are in use in a replica's LMDB 0.9 file, each with its part.

    They are the meta pages and the pages of the checkpoint, and with `running` also those of the newest commit. A file
    that the manifest does not name has none, because it is about to be deleted. `large_values` includes their overflow pages.
    """
    content, roots = file.read_bytes(), []
    for manifest in file.parents[1].glob("checkpoint.json*"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            fields = json.loads(manifest.read_bytes())
            if file.parent.name == f"state-{fields['generation']}":
                roots.append(base64.b64decode(fields["checkpoint"]["root"]))
    if not roots:
        return []
    metas = [range(at + _PAGE_HEADER.size, at + _PAGE_HEADER.size + _META.size) for at in (0, PAGE)]
    commits = [_META.unpack(root) for root in roots if len(root) == _META.size]
    used = sorted(commits, key=lambda each: each[2])[-1:]
    if running:
        used.append(max((_META.unpack(_at(content, span)) for span in metas), key=lambda each: each[2]))
    spans = [(META_PAGES, span) for span in metas]
    for free_list, records, _ in used:
        spans += [(FREE_LIST, span) for _, span in _tree_spans(content, free_list, large_values)]
        spans += _tree_spans(content, records, large_values)
    return [(part, span) for part, span in dict.fromkeys(spans) if span and span.stop <= len(content)]


def _tree_spans(content: bytes, root: int, large_values: bool) -> Iterator[tuple[str, range]]:
    """Yields the used byte ranges of the B+tree with the page `root` as far as it can be followed, each with `BRANCHES`
    or `RECORDS`.
    """
    pages, seen = [root * PAGE], {root}
    for page in pages:
        with contextlib.suppress(struct.error, OverflowError):
            flags, lower, upper = _PAGE_HEADER.unpack_from(content, page)
            part = BRANCHES if flags & _BRANCH else RECORDS
            header_and_pointers = range(page, page + min(max(lower, _PAGE_HEADER.size), PAGE))
            yield from ((part, header_and_pointers), (part, range(page + upper, page + PAGE)))
            if not flags & _BRANCH and not large_values:
                continue
            for (node,) in struct.iter_unpack("<H", content[page + _PAGE_HEADER.size : page + lower]):
                size, node_flags, key_size = _NODE.unpack_from(content, page + node)
                if flags & _BRANCH:
                    if size not in seen:
                        seen.add(size)
                        pages.append(size * PAGE)
                elif node_flags & _BIG_VALUE:
                    value = struct.unpack_from("<Q", content, page + node + _NODE.size + key_size)[0] * PAGE
                    end = min(len(content), value + _PAGE_HEADER.size + size)
                    yield from ((RECORDS, span) for span in _paged(value, end))
