"""The actions that a shard's leader can take next to carry out a membership change.

Each kind of change has a function that chooses the step, and `Reconciler` takes it. A step's `waits_for` tells
operators what the change is waiting for afterwards.
"""

from collections.abc import Callable
from dataclasses import dataclass

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.model.ids import NO_REPLICA, ReplicaId
from raftcache.raft.configuration import ConfigurationChange


@dataclass(slots=True, frozen=True)
class WaitStep:
    """A step of a membership change in which the leader only waits. `waits_for` gives operators the reason."""

    waits_for: str
    replica: ReplicaId = NO_REPLICA
    """The replica that delays the change, or `NO_REPLICA` if no single replica does."""


@dataclass(slots=True, frozen=True)
class ReconfigureStep:
    """A step of a membership change in which the leader proposes a new Raft configuration."""

    change: ConfigurationChange
    waits_for: str


@dataclass(slots=True, frozen=True)
class TransferLeaderStep:
    """A step of a membership change in which the leader transfers its leadership, because it is to be removed."""


@dataclass(slots=True, frozen=True)
class UpdateMetadataStep:
    """A step of a membership change in which the leader applies `transform` to the cluster metadata."""

    transform: Callable[[ClusterMetadata], ClusterMetadata]
    waits_for: str


ChangeStep = WaitStep | ReconfigureStep | TransferLeaderStep | UpdateMetadataStep
