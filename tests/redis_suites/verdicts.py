"""Classifies the results of another project's tests. Every failure that left_out.toml does not excuse counts."""

import re
import tomllib
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path

RULES = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text())
OUTCOMES = ("passed", "repeated", "failed", "left out", "skipped", "offline")
"""The possible outcomes of a test. "repeated" failed and then passed, "skipped" was skipped by its own suite, and
"offline" passed without sending a command.
"""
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
    """Returns regular expressions for the suite's tests that are not started, each with its reason."""
    rules = [rule for rule in RULES["tests"] if fnmatchcase(suite, rule["suites"])]
    return {rf"::test_({name})(\[|$)": rule["reason"] for rule in rules for name in rule["names"].split()}


def judged(result: Result) -> Result:
    """Returns the result, changed to "left out" if the test failed for lack of a command that is unsupported on
    purpose.
    """
    if result.outcome == "failed" and (unknown := UNKNOWN.search(result.reason)):
        command = (unknown[1] or unknown[4] or f"{unknown[3]}|{unknown[2]}").upper()
        for family, patterns in RULES["absent"].items():
            if any(fnmatchcase(command, pattern) for pattern in patterns.split()):
                return replace(result, outcome="left out", reason=f"uses {command} ({family})")
    return result
