"""Parsing and formatting of network addresses."""

import pytest

from raftcache.net.addresses import format_address, parse_address


@pytest.mark.parametrize("address", [("10.0.0.5", 7401), ("node-1.example", 1), ("::1", 65535), ("fd00::5", 7401)])
def test_addresses_come_back_as_they_were(address: tuple[str, int]) -> None:
    """An address round-trips through `format_address` and `parse_address`, including IPv6."""
    assert address == parse_address(format_address(address))
