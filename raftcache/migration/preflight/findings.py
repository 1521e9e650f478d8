"""What a comparison reports: a difference with its remedy, or that it cannot tell."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class SetupFinding:
    """One difference between Redis and the cluster. Whatever it quotes from Redis is already printable."""

    text: str
    caveats: list[str] = field(default_factory=list)
    """What will still differ after the user has applied `commands` and `node_settings`."""
    commands: list[list[str]] = field(default_factory=list)
    """The arguments of the `raftcache` commands that remove the difference, in order."""
    node_settings: dict[str, str] = field(default_factory=dict)
    """The settings that remove it, which belong in the configuration of the nodes."""


class NotChecked(Exception):
    """Ends a comparison for which a side does not reveal enough. Its text is the reason."""
