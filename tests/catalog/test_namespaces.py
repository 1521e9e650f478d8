"""Renaming a namespace in the cluster's list of namespaces."""

from dataclasses import replace

import pytest

from raftcache.catalog.namespaces import NamespaceChange, initial_namespaces
from raftcache.errors import InvalidRequest, NamespaceNotFound, PreconditionFailed

LISTED = initial_namespaces().with_new("a", NamespaceChange(keys_max=5)).with_new("b", NamespaceChange())


def test_a_rename_changes_only_the_name_and_may_be_repeated() -> None:
    """A client repeats the request if the response was lost."""
    renamed = LISTED.with_renamed("a", new_name="c")
    assert replace(LISTED.named("a"), name="c", renamed_epoch=renamed.epoch) == renamed.named("c")
    assert ({"default", "b", "c"}, LISTED.epoch + 1) == (set(renamed.by_name), renamed.epoch)
    assert renamed is renamed.with_renamed("a", new_name="c")


@pytest.mark.parametrize(
    ("name", "new_name", "error"),
    [
        ("default", "c", InvalidRequest),
        ("a", "default", InvalidRequest),
        ("a", "not valid", InvalidRequest),
        ("a", "b", PreconditionFailed),
        ("absent", "c", NamespaceNotFound),
    ],
)
def test_an_impossible_rename_is_refused(name: str, new_name: str, error: type[Exception]) -> None:
    """The default namespace keeps its name, and the new name must be valid and free."""
    with pytest.raises(error):
        LISTED.with_renamed(name, new_name=new_name)


def test_a_repeated_drop_spares_a_namespace_that_was_renamed_meanwhile() -> None:
    """A conversion that gives up drops its copy, which may just have become the database."""
    with pytest.raises(PreconditionFailed, match="renamed"):
        LISTED.with_renamed("a", new_name="c").without(LISTED.named("a"))
