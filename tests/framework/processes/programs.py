"""Programs of the system that long tests need."""

import shutil

import pytest


def program(name: str) -> str:
    """Its path. Skips the test where it is missing."""
    return shutil.which(name) or pytest.skip(f"no {name}: xargs sudo apt install -y < requirements/debian.txt")
