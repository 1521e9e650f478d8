"""Programs of the system that slow and long tests need."""

import shutil
import subprocess

import pytest


def program(name: str) -> str:
    """Returns the path of a system program, or skips the test if it is not installed."""
    return shutil.which(name) or pytest.skip(f"no {name}: xargs sudo apt install -y < requirements/debian.txt")


def ruby_grpc_plugin() -> str:
    """Returns the path of protoc's plugin for Ruby stubs, or skips the test if such stubs cannot be generated and run."""
    ruby, protoc, plugin = map(shutil.which, ("ruby", "protoc", "grpc_ruby_plugin"))
    if not (ruby and protoc and plugin) or subprocess.call([ruby, "-rgrpc", "-e", ""], stderr=subprocess.DEVNULL):
        pytest.skip("no Ruby with gRPC: xargs sudo apt install -y < requirements/debian-check.txt")
    return plugin
