"""Changes settings by their names alone, so that a test need not know their sections."""

from dataclasses import fields, is_dataclass, replace
from typing import Any, TypeVar

from raftcache.config.settings import Config, RaftSection
from raftcache.model.ids import ReplicaId
from raftcache.raft.core import RaftConfig
from raftcache.shard.settings import EngineSettings
from raftcache.transport.local_node import PeerSettings

Settings = TypeVar("Settings", Config, EngineSettings, PeerSettings, RaftConfig)


def with_settings(settings: Settings, /, **changes: Any) -> Settings:
    """Returns a copy of `settings` with `changes` to its own fields or to those of its sections. No range is checked."""
    for item in fields(settings):
        section: Any = getattr(settings, item.name)
        names = [each.name for each in fields(section)] if is_dataclass(section) else []
        if changed := {name: changes.pop(name) for name in names if name in changes}:
            changes[item.name] = replace(getattr(settings, item.name), **changed)
    return replace(settings, **changes)


def raft_config(replica: ReplicaId, **changes: Any) -> RaftConfig:
    """Returns the settings of a replica in the tests of the Raft core, whose leaders send a heartbeat in every tick."""
    return with_settings(RaftConfig(replica, RaftSection(heartbeat_ticks=1, reads_pending_max=65_536)), **changes)
