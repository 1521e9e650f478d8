"""A list in one counted tree: each element is the value of an item with an empty key, at the element's position."""

from collections.abc import Iterator

from raftcache.statemachine.collections.collection import Collection


class ElementList:
    """The elements of a Redis list, which are byte strings. Its *left* end is position 0.

    Finding, inserting or removing an element by its position takes O(log n). Every method may raise what the
    collection's `PageSource` raises, after which the collection must be discarded.
    """

    def __init__(self, collection: Collection) -> None:
        self.collection = collection
        self._tree = collection.trees[0]

    def length(self) -> int:
        return self._tree.count

    def push(self, element: bytes, *, left: bool) -> None:
        """Adds an element at the left or the right end."""
        self._tree.insert_at(0 if left else self._tree.count, b"", element)

    def pop(self, *, left: bool) -> bytes:
        """Removes and returns the element at the left or the right end. The list must not be empty."""
        return self._tree.remove_at(0 if left else self._tree.count - 1)[1]

    def get(self, position: int) -> bytes:
        """Returns the element at `position`, which must be in `[0, length)`."""
        return self._tree.item_at(position)[1]

    def replace(self, position: int, element: bytes) -> None:
        """Replaces the element at `position`, which must be in `[0, length)`."""
        self._tree.set_at(position, element)

    def insert(self, position: int, element: bytes) -> None:
        """Inserts an element so that it gets `position`, which must be in `[0, length]`."""
        self._tree.insert_at(position, b"", element)

    def chunks(self, lo: int, hi: int, *, left: bool = True) -> Iterator[list[bytes]]:
        """Yields the elements `[lo, hi)` from the `left` or right end, by page. The list must not change meanwhile."""
        count = self._tree.count
        for _, elements in self._tree.chunks(lo if left else count - hi, hi if left else count - lo, reverse=not left):
            yield elements

    def remove_range(self, lo: int, hi: int, *, left: bool = True) -> None:
        """Removes the elements `[lo, hi)`, counted from the left or the right end. It reads only a few of their pages."""
        first = lo if left else self._tree.count - hi
        if hi - lo == 1:
            self._tree.remove_at(first)
        else:
            self._tree.remove_range(first, first + hi - lo)

    def remove_equal(self, element: bytes, count_max: int, *, left: bool) -> None:
        """Removes up to `count_max` elements that equal `element`, from the left or the right end on.
        Adjacent matches are removed as one range, so their pages are not rewritten.
        """
        distance = adjacent = 0
        while count_max and distance < self._tree.count:
            for each in next(self.chunks(distance, self._tree.count, left=left)):
                if count_max and each == element:
                    adjacent += 1
                    count_max -= 1
                elif adjacent:
                    self.remove_range(distance - adjacent, distance, left=left)
                    distance -= adjacent
                    adjacent = 0
                distance += 1
        self.remove_range(distance - adjacent, distance, left=left)
