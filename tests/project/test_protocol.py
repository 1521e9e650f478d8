"""`make proto-breaking` refuses the changes of the gRPC protocol that would break clients, and allows additions."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.framework.sources import TOP


def check_changed_protocol(folder: Path, replacements: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Copies the protocol into `folder`, replaces texts in the copy, and runs `make proto-breaking` there, without git."""
    shutil.copy(TOP / "Makefile", folder)
    shutil.copytree(TOP / "tests/compatibility/releases", folder / "tests/compatibility/releases")
    for path in shutil.copytree(TOP / "proto", folder / "proto").rglob("*.proto"):
        text = path.read_text()
        for old, new in replacements.items():
            text = text.replace(old, new)
        path.write_text(text)
    command = ["make", "--old-file=setup", f"VENV={sys.prefix}", "proto-breaking"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_breaking_changes_are_refused(tmp_path: Path) -> None:
    """The canary: a renamed RPC, a changed type and a changed field number are each reported."""
    replacements = {
        "rpc KeepAlive(": "rpc Renew(",
        "rpc BeginRestore(": "rpc StartRestore(",
        "uint64 ttl_ms = 2;": "string ttl_ms = 2;",
        "bool found = 2;": "bool found = 999;",
    }
    result = check_changed_protocol(tmp_path, replacements)
    assert 0 != result.returncode
    assert 'Previously present RPC "KeepAlive"' in result.stdout
    assert 'Previously present RPC "BeginRestore"' in result.stdout, (
        "its service has an RPC that was removed on purpose"
    )
    assert 'changed type from "uint64" to "string"' in result.stdout
    assert 'Previously present field "2" with name "found"' in result.stdout


def test_a_new_field_is_allowed(tmp_path: Path) -> None:
    """The protocol can grow without a new baseline."""
    result = check_changed_protocol(tmp_path, {"bool found = 2;": "bool found = 2; bool added = 999;"})
    assert 0 == result.returncode, result.stdout + result.stderr
