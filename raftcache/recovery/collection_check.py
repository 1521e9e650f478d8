"""Checks the collections of a salvaged state, in which any root, page or garbage record may be missing.

A collection is kept only if all its pages are there and fit together. Otherwise a command could return a part of its
elements as if they were all.
"""

from itertools import groupby

from raftcache.statemachine.collections.collection import fields_of_root
from raftcache.statemachine.collections.nodes import Branch, TreeNode, decode_fields, node_of
from raftcache.statemachine.model.collection_records import (
    PAGES,
    id_of_root,
    last_page_number_of,
    page_prefix,
    page_record_key,
    parse_page_key,
    root_head_of,
)
from raftcache.statemachine.model.footprint import node_footprint
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    TABLE_DATA,
    data_prefix,
    decode_record,
    slot_of_record,
    table_end,
)
from raftcache.statemachine.model.results import KeyEntry
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.pages import PageDeleter


def check_collections(table: KeyTable) -> list[bytes]:
    """Returns the keys of the damaged collections in `table`, each with the prefix of its namespace. The caller must
    delete these keys. All pages that belong to no intact collection are marked as garbage.

    Raises: `Corruption`, `UnsupportedVersion`.
    """
    used: dict[bytes, set[int]] = {}
    broken: list[bytes] = []
    for record_key, record in table.records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        if (head := root_head_of(record)) and last_page_number_of(head):
            entry, prefix = decode_record(record_key, record), page_prefix(slot_of_record(record_key), id_of_root(head))
            numbers = _pages_of(table, entry, prefix)
            if numbers is None:
                broken.append(record_key[:DATA_PREFIX_BYTES] + entry.key)
            else:
                used[prefix] = numbers
    stored = table.records.scan(data_prefix(PAGES), data_prefix(PAGES + 1))
    pages = (parse_page_key(record_key[DATA_PREFIX_BYTES:]) for record_key, _ in stored)
    unused = [(prefix, number) for prefix, number in pages if number not in used.get(prefix, ())]
    for prefix, group in groupby(unused, key=lambda page: page[0]):
        PageDeleter(table, pages_max=0).free(prefix, [number for _, number in group])
    return broken


def _pages_of(table: KeyTable, entry: KeyEntry, prefix: bytes) -> set[int] | None:
    """Returns the page numbers of the collection in `entry`. The keys of its pages begin with `prefix`.

    Returns None if a page is missing, or if its item count or size differs from what its parent branch records.
    """
    numbers: set[int] = set()
    nodes: list[TreeNode] = [node_of(top[0], top[1]) for top in fields_of_root(entry.root)[3:]]
    while nodes:
        node = nodes.pop()
        if not isinstance(node, Branch):
            continue
        for number, count, footprint in zip(node.pages, node.counts, node.footprints, strict=True):
            page = table.stored(page_record_key(prefix, number), PAGES)
            if page is None:
                return None
            child = node_of(node.level - 1, decode_fields(page.value))
            below = sum(child.footprints) if isinstance(child, Branch) else 0
            if (count, footprint) != (child.item_count(), node_footprint(child.size) + below):
                return None
            numbers.add(number)
            nodes.append(child)
    return numbers
