"""Checks the stored pages of collections, and holds them in a dictionary for tests of the trees alone."""

from raftcache.statemachine.collections.collection import (
    UNCOUNTED_GROUP_BYTES_MAX,
    Collection,
    decode_collection,
    fields_of_root,
    new_collection,
)
from raftcache.statemachine.collections.nodes import Branch, TreeNode, decode_fields, node_of
from raftcache.statemachine.collections.pager import PageSource
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import (
    GARBAGE,
    PAGES,
    ROOT_HEAD,
    decode_ranges,
    id_of_root,
    page_prefix,
    parse_page_key,
)
from raftcache.statemachine.model.footprint import node_footprint
from raftcache.statemachine.model.layout import TABLE_DATA, decode_record, namespace_of, table_end
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.splices import apply_splices
from raftcache.statemachine.operations import OptimisticCommit, PutCollection, TtlKind


class StoredCollection(PageSource):
    """The root and the pages of one collection in memory, as a state machine would store them."""

    def __init__(self, value_type: ValueType, page_bytes: int) -> None:
        self.pages: dict[int, bytes] = {}
        self.page_bytes = page_bytes
        self.reads = 0
        self.spliced_bytes = 0
        self.root = new_collection(value_type, b"id".ljust(16, b"."), self, page_bytes).encode_root().root

    def open(self) -> Collection:
        """Returns the stored version of the collection."""
        return decode_collection(self.root, self, self.page_bytes)

    def commit(self, collection: Collection) -> None:
        """Stores the changes of `collection`."""
        for _, number, splices in collection.encode_pages():
            self.pages[number] = apply_splices(self.pages.get(number, b""), splices)
            self.spliced_bytes += len(splices)
        encoded = collection.encode_root()
        self.root = encoded.root
        for number in encoded.freed:
            del self.pages[number]

    def check(self) -> None:
        """Asserts that the trees are well-formed, and use exactly the stored pages."""
        assert sorted(self.pages) == sorted(reachable_pages(self.root, self.pages))

    def read_page(self, number: int) -> bytes:
        self.reads += 1
        return self.pages[number]

    def count_kept_page(self, size: int, items: int) -> None:
        pass

    def count_changed_page(self) -> None:
        pass

    def count_added_bytes(self, size: int) -> None:
        pass


def commit_of(key: bytes, collection: Collection, namespace: int = 0) -> OptimisticCommit:
    """Returns the commit without conditions that stores the changes of `collection` under `key`."""
    pages, encoded = list(collection.encode_pages()), collection.encode_root()
    change = PutCollection(key, encoded.root, encoded.freed, 0, TtlKind.KEEP, namespace)
    return OptimisticCommit(slot_in(namespace, key), [], [change], [], namespace, pages=pages)


def reachable_pages(root: bytes, pages: dict[int, bytes]) -> list[int]:
    """Returns the numbers of the pages below `root`, and asserts that all counts and footprints are exact."""
    reached: list[int] = []

    def footprint_of(node: TreeNode) -> int:
        if isinstance(node, Branch):
            for number, count, footprint in zip(node.pages, node.counts, node.footprints, strict=True):
                reached.append(number)
                child = node_of(node.level - 1, decode_fields(pages[number]))
                assert 0 < count == child.item_count()
                assert footprint == footprint_of(child)
        return node_footprint(node.size) + (sum(node.footprints) if isinstance(node, Branch) else 0)

    _, footprint, _, last_number = ROOT_HEAD.unpack_from(root)
    _, _, state, *tops = fields_of_root(root)
    first, *others = [footprint_of(node_of(*top[:2])) + sum(map(len, top[2:])) for top in tops]
    uncounted = min(sum(others), first, UNCOUNTED_GROUP_BYTES_MAX) if root[0] == ValueType.STREAM else 0
    assert footprint == len(state) + first + sum(others) - uncounted
    assert len(set(reached)) == len(reached)
    assert max(reached, default=0) <= last_number
    return reached


def check_pages(machine: StateMachine) -> int:
    """Asserts that each stored page of a shard is either reachable from one root or listed as garbage, and that no
    reachable page is missing. Returns the number of pages.
    """
    pages: dict[bytes, dict[int, bytes]] = {}
    roots: dict[bytes, bytes] = {}
    garbage: dict[bytes, list[tuple[int, int]]] = {}
    for record_key, record in list(machine.table.records.scan(TABLE_DATA, table_end(TABLE_DATA))):
        entry, namespace = decode_record(record_key, record), namespace_of(record_key)
        if namespace == PAGES:
            prefix, number = parse_page_key(entry.key)
            pages.setdefault(prefix, {})[number] = entry.value
        elif namespace == GARBAGE:
            garbage.setdefault(parse_page_key(entry.key)[0], []).extend(decode_ranges(entry.value))
        elif entry.root:
            prefix = page_prefix(slot_in(namespace, entry.key), id_of_root(entry.root))
            assert prefix not in roots, f"two keys hold the collection of {entry.key!r}"
            roots[prefix] = entry.root
    for prefix in pages.keys() | roots.keys():
        stored = pages.get(prefix, {})
        used = reachable_pages(roots[prefix], stored) if prefix in roots else []
        listed = [number for number in stored if any(lo <= number < hi for lo, hi in garbage.get(prefix, []))]
        assert sorted(stored) == sorted(used + listed), f"the pages of the collection {prefix!r}"
    return sum(map(len, pages.values()))


def page_problem(machine: StateMachine) -> str:
    """Returns what `check_pages` finds wrong with a shard's pages, or "" if it finds nothing."""
    try:
        check_pages(machine)
    except (AssertionError, KeyError) as error:
        return f"shard {machine.shard} has a page that is wrong, missing or orphaned: {error!r}"
    return ""
