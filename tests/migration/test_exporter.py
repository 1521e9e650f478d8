"""An export from a cluster of a newer release."""

from unittest.mock import Mock

import pytest

from raftcache.client.model.results import Entry
from raftcache.migration.exporter import Exporter
from raftcache.toolkit.exits import CliError


def test_a_key_of_an_unknown_type_ends_the_export() -> None:
    """A conversion that skipped the key would lose it."""
    entry = Entry(b"k", b"", 1, 1, 1, type="unknown")
    with pytest.raises(CliError, match="newer release"):
        list(Exporter(Mock(), Mock(), lambda: 0).lines([[(entry, None)]]))
