"""Programs of the system that long tests need."""

import shutil

import pytest


def program(name: str) -> str:
    """Returns the path of a system program, or skips the test if it is not installed."""
    return shutil.which(name) or pytest.skip(f"no {name}: xargs sudo apt install -y < requirements/debian.txt")
