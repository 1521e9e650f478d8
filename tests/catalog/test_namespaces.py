"""Replacing a namespace in the cluster's list of namespaces."""

from dataclasses import replace

import pytest

from raftcache.catalog.namespaces import NamespaceChange, initial_namespaces
from raftcache.errors import InvalidRequest, NamespaceNotFound, PreconditionFailed

LISTED = initial_namespaces().with_new("a", NamespaceChange(keys_max=5)).with_new("b", NamespaceChange())


@pytest.mark.parametrize("name", ["b", "default", "free"])
def test_a_replacement_takes_the_name_and_may_be_repeated(name: str) -> None:
    """A replaced namespace passes its settings on, and stays under the old name."""
    new, old = LISTED.named("a"), LISTED.by_name.get(name)
    replaced = LISTED.with_replaced(name, replacement="a", old_name="old", replacement_number=new.number)
    assert replace(old or new, name=name, number=new.number, renamed_epoch=LISTED.epoch + 1) == replaced.named(name)
    assert (old and replace(old, name="old", renamed_epoch=replaced.epoch)) == replaced.by_name.get("old")
    assert replaced is replaced.with_replaced(name, replacement="a", old_name="old", replacement_number=new.number)


@pytest.mark.parametrize(
    ("names", "number", "error"),
    [
        ("c default old", None, InvalidRequest),
        ("default pinned old", None, InvalidRequest),
        ("Invalid a old", None, InvalidRequest),
        ("a b pinned", None, PreconditionFailed),
        ("a b default", None, PreconditionFailed),
        ("a b old", 99, PreconditionFailed),
        ("a absent b", None, NamespaceNotFound),
        ("a absent b", 99, NamespaceNotFound),
    ],
)
def test_an_impossible_replacement_is_refused(names: str, number: int | None, error: type[Exception]) -> None:
    """A replacement that is missing does not count as a retry, although the other two names exist."""
    name, replacement, old_name = names.split()
    listed = LISTED.with_new("pinned", NamespaceChange(pinned=True))
    with pytest.raises(error):
        listed.with_replaced(name, replacement=replacement, old_name=old_name, replacement_number=number)


def test_a_repeated_drop_spares_a_namespace_that_was_renamed_meanwhile() -> None:
    """A conversion that gives up drops its copy, which may just have become the database."""
    with pytest.raises(PreconditionFailed, match="renamed"):
        LISTED.with_replaced("c", replacement="a", old_name="old").without(LISTED.named("a"))
