"""The steps that changes in progress are made of: what a shard's leader can do next.

A kind of change decides which step comes next; `Reconciler` takes it. Each step but `TransferLeaderStep` says what the change then waits
for, in words for operators.
"""

from collections.abc import Callable
from dataclasses import dataclass

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.raft.configuration import ConfigurationChange


@dataclass(slots=True, frozen=True)
class WaitStep:
    """Nothing to do now."""

    waits_for: str


@dataclass(slots=True, frozen=True)
class ReconfigureStep:
    """Change the members of the group."""

    change: ConfigurationChange
    waits_for: str


@dataclass(slots=True, frozen=True)
class TransferLeaderStep:
    """This leader is to go: let another voter lead first."""


@dataclass(slots=True, frozen=True)
class UpdateMetadataStep:
    """Write down in the directory what has become so."""

    transform: Callable[[ClusterMetadata], ClusterMetadata]
    waits_for: str


ChangeStep = WaitStep | ReconfigureStep | TransferLeaderStep | UpdateMetadataStep
