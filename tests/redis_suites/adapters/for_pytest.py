"""A pytest plugin for another project's tests. It selects the tests that the plan names, and records each outcome."""

import json
import multiprocessing
import re
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from sitecustomize import PLAN


def pytest_configure(config: pytest.Config) -> None:
    recorder = Recorder()
    for name in ("send", "sendall", "sendmsg"):
        setattr(socket.socket, name, recorder.noting(getattr(socket.socket, name)))
    config.pluginmanager.register(recorder)


class Recorder:
    """Selects the tests that the plan names, and writes each test's outcome as a line of JSON."""

    def __init__(self) -> None:
        self.results: dict[str, tuple[str, str]] = {}
        self.expected = 0
        self.sent = False
        """Whether the test itself, not its fixtures, has sent something over TCP."""

    def noting(self, send: Callable[..., object]) -> Callable[..., object]:
        def noted(sock: socket.socket, *arguments: object) -> object:
            self.sent |= sock.family == socket.AF_INET
            return send(sock, *arguments)

        return noted

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        wanted = [item for item in items if not PLAN["only"] or item.nodeid in PLAN["only"]]
        self.expected = len(wanted)
        for pattern, reason in PLAN["left_out"].items():
            self.results |= {item.nodeid: ("left out", reason) for item in wanted if re.search(pattern, item.nodeid)}
        items[:] = [item for item in wanted if item.nodeid not in self.results]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self.results.get(report.nodeid, ("", ""))[0] == "failed":
            return
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            self.results[report.nodeid] = ("failed", crash.message if crash else report.longreprtext)
        elif report.skipped:
            reason = f"expected to fail: {report.wasxfail}" if hasattr(report, "wasxfail") else report.longrepr[2]
            self.results[report.nodeid] = ("skipped", reason)
        elif report.when == "setup":
            self.sent = False
        elif report.when == "call":
            self.results[report.nodeid] = ("passed" if self.sent else "offline", "")

    def pytest_sessionfinish(self) -> None:
        lines = [
            {"test": test, "outcome": outcome, "reason": reason} for test, (outcome, reason) in self.results.items()
        ]
        Path(PLAN["results"]).write_text("\n".join(map(json.dumps, [*lines, self.expected])))
        # Python would wait for ever for the workers that a failed test has left behind.
        for child in multiprocessing.active_children():
            child.kill()
