"""Runs the applications in `examples/fastapi`, which have a Python environment of their own."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PYTHON = ROOT / ".venv-fastapi/bin/python"
NEEDS_FASTAPI = pytest.mark.skipif(not PYTHON.exists(), reason="`make test-long` installs FastAPI")


@contextmanager
def application(module: str, **environment: str) -> Iterator[str]:
    """Runs the example `module` with these additional environment variables, and yields its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [
            PYTHON,
            "-m",
            "uvicorn",
            "--app-dir",
            "examples/fastapi",
            f"--fd={listener.fileno()}",
            f"{module}:app",
        ]
        process = subprocess.Popen(command, cwd=ROOT, env=os.environ | environment, pass_fds=[listener.fileno()])
    with process:
        try:
            yield url
        finally:
            process.kill()
