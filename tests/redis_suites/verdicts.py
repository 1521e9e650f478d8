"""What the result of another project's test means. Whatever left_out.toml does not excuse is a failure."""

import re
import tomllib
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path

RULES = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text())
OUTCOMES = ("passed", "repeated", "failed", "left out", "skipped", "offline")
"""Repeated: failed, then passed. Skipped: by the suite itself. Offline: passed without a command to the server."""
UNKNOWN = re.compile(
    r"unknown command '([\w.]+)'|unknown subcommand '([\w-]+)'\. Try (\w+) HELP"
    r"|(\w+) command doesn't exist in Redis commands"  # a cluster client, which has read COMMAND
)


@dataclass(frozen=True)
class Result:
    test: str
    outcome: str
    reason: str = ""


def left_out(suite: str) -> dict[str, str]:
    """Regular expressions for the tests that are not started, and why."""
    rules = [rule for rule in RULES["tests"] if fnmatchcase(suite, rule["suites"])]
    return {rf"::test_({name})(\[|$)": rule["reason"] for rule in rules for name in rule["names"].split()}


def judged(result: Result) -> Result:
    """A test that failed for lack of a command is left out, if that command is absent on purpose."""
    if result.outcome == "failed" and (unknown := UNKNOWN.search(result.reason)):
        command = (unknown[1] or unknown[4] or f"{unknown[3]}|{unknown[2]}").upper()
        for family, patterns in RULES["absent"].items():
            if any(fnmatchcase(command, pattern) for pattern in patterns.split()):
                return replace(result, outcome="left out", reason=f"uses {command} ({family})")
    return result
