"""Classifies the results of another project's tests. A failure counts unless an unsupported command or a rule of
left_out.toml explains it, and so does a rule whose test passes.
"""

import re
import tomllib
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path

from raftcache.redis.commands.unsupported import UNSUPPORTED

RULES = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text())
OUTCOMES = ("passed", "repeated", "failed", "left out", "skipped", "offline")
"""The possible outcomes of a test. "repeated" failed and then passed, "skipped" was skipped by its own suite, and
"offline" passed without sending a command.
"""
UNKNOWN = re.compile(
    r"unknown command '([\w.-]+)'|unknown subcommand '([\w-]+)'\. Try (\w+) HELP"
    r"|(\w+) command doesn't exist in Redis commands"  # a cluster client, which has read COMMAND
)


@dataclass(frozen=True)
class Result:
    test: str
    outcome: str
    reason: str = ""


def excluded(suite: str, *, unreliable: bool) -> dict[str, str]:
    """Returns regular expressions for the suite's tests that must fail, each with its reason. With `unreliable` it
    returns those for the tests that may pass or fail, which are not started.
    """
    rules = [
        rule
        for rule in RULES["tests"]
        if fnmatchcase(suite, rule["suites"]) and rule.get("unreliable", False) == unreliable
    ]
    return {
        rf"{rule.get('file', '')}.*::test_({name})(\[|$)": rule["reason"]
        for rule in rules
        for name in rule["names"].split()
    }


def judged(suite: str, result: Result) -> Result:
    """Returns the result, changed to "left out" if the test has failed for a known reason, and to "failed" if it has
    passed although a rule excludes it.
    """
    rules = excluded(suite, unreliable=False)
    reason = next((reason for pattern, reason in rules.items() if re.search(pattern, result.test)), "")
    if result.outcome == "passed" and reason:
        return replace(result, outcome="failed", reason=f"passes, so remove its rule from left_out.toml: {reason}")
    if not reason and (unknown := UNKNOWN.search(result.reason)):
        command = (unknown[1] or unknown[4] or f"{unknown[3]}|{unknown[2]}").lower()
        if command in UNSUPPORTED:
            reason = f"uses {command.upper()}: {UNSUPPORTED[command]}"
    return replace(result, outcome="left out", reason=reason) if result.outcome == "failed" and reason else result
