"""The steps that changes in progress are made of: what a shard's leader can do next.

A kind of change decides which step comes next; `Reconciler` takes it. Each step but `HandOver` says what the change then waits
for, in words for operators.
"""

from collections.abc import Callable
from dataclasses import dataclass

from raftcache.catalog.metadata import Directory
from raftcache.raft.configuration import ConfigurationChange


@dataclass(slots=True, frozen=True)
class Wait:
    """Nothing to do now."""

    waits_for: str


@dataclass(slots=True, frozen=True)
class Reconfigure:
    """Change the members of the group."""

    change: ConfigurationChange
    waits_for: str


@dataclass(slots=True, frozen=True)
class HandOver:
    """This leader is to go: let another voter lead first."""


@dataclass(slots=True, frozen=True)
class Record:
    """Write down in the directory what has become so."""

    transform: Callable[[Directory], Directory]
    waits_for: str


Step = Wait | Reconfigure | HandOver | Record
