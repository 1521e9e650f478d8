"""The cluster-wide settings. They are stored in the cluster metadata, and `raftcache cluster set` changes them at run
time.

A node may act on an old copy for a while, so nothing may depend on all nodes changing at once. A new setting is a
field of `ClusterSettings`, and public or internal by the rule of `raftcache.config.settings`.
"""

from collections.abc import Container
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from raftcache.config.quantities import (
    GIB,
    MIB,
    TIB,
    UnclearUnit,
    format_duration,
    format_size,
    parse_duration,
    parse_size,
    parse_switch,
)
from raftcache.errors import InvalidRequest
from raftcache.formats.feature_level import BASE

MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
YEAR_MS: Final = 365 * DAY_MS
REPLICA_COUNTS: Final = (1, 3, 5, 7)
"""The allowed values of the setting `replicas`. An even number of voters survives no more failures than one fewer."""
KEYSPACE_EVENTS: Final = "redis.keyspace-events"
EVENT_FLAGS: Final = "g$lshzxetdnKEm"
"""The flags of Redis' `notify-keyspace-events`, in the order of their bits. `A` stands for those before `n`."""
_ALL_EVENTS: Final = EVENT_FLAGS[: EVENT_FLAGS.index("n")]


@dataclass(slots=True, frozen=True)
class _SettingFormat:
    """The unit and range of one cluster setting. It parses and formats the values as operators write them."""

    field: str
    """The name of the field in `ClusterSettings`."""
    unit: str
    """`switch` for on or off, `ms`, `bytes`, `%`, `events` for `EVENT_FLAGS`, or empty for a plain number."""
    minimum: int
    maximum: int
    description: str
    """The explanation of the setting for operators. It is empty for an internal setting."""
    feature_level: int
    """The level from which on the setting may be changed. An older node would drop it from the cluster metadata."""

    @property
    def allowed(self) -> str:
        """The range of values, as operators write them."""
        return "on or off" if self.unit == "switch" else f"{self.format(self.minimum)} to {self.format(self.maximum)}"

    def format(self, value: int) -> str:
        """Returns the value as operators write it, such as `on`, `10m` or `40%`."""
        if self.unit == "switch":
            return "on" if value else "off"
        if self.unit == "events":
            return event_flags_of(value).replace(_ALL_EVENTS, "A")
        if self.unit == "ms":
            return format_duration(value, unit="ms") if value else "0s"
        return format_size(value) if self.unit == "bytes" else f"{value}{self.unit}"

    def to_number(self, text: str) -> int:
        """Parses text in the setting's unit, without checking the range. Raises: `ValueError` if it is malformed."""
        if self.unit == "switch":
            return int(parse_switch(text))
        if self.unit == "events":
            return sum({1 << EVENT_FLAGS.index(flag) for flag in text.replace("A", _ALL_EVENTS)})
        if self.unit == "ms":
            return parse_duration(text, unit="ms", needs_unit=True)
        return parse_size(text) if self.unit == "bytes" else int(text.removesuffix(self.unit))

    def parse(self, name: str, text: str) -> Any:
        """Returns the value to store for the setting `name`: a bool for a switch, otherwise an int.

        Raises: `InvalidRequest` if the text cannot be parsed, is out of range, or is a duration or size without a unit.
        """
        try:
            number = self.to_number(text)
        except UnclearUnit as error:
            raise InvalidRequest(f"{name} {error}", metadata={"field": "value"}) from None
        except ValueError:
            number = None
        if number is not None and self.minimum <= number <= self.maximum:
            return bool(number) if self.unit == "switch" else number
        raise InvalidRequest(f"{name} must be {self.allowed}, not {text!r}", metadata={"field": "value"})


def event_flags_of(bits: int) -> str:
    """Returns those of `EVENT_FLAGS` whose bits are set."""
    return "".join([flag for at, flag in enumerate(EVENT_FLAGS) if bits >> at & 1])


def _declare(
    name: str, unit: str = "switch", minimum: int = 0, maximum: int = 1, *, description: str = "", level: int = BASE
) -> dict[str, Any]:
    """Returns the dataclass field metadata that declares a cluster setting, which operators call `name`."""
    return {"name": name, "format": (unit, minimum, maximum, description, level)}


@dataclass(slots=True, frozen=True)
class ClusterSettings:
    """The settings that apply to the whole cluster and can be changed while it runs."""

    replicas: int = field(
        default=3,
        metadata=_declare(
            "replicas",
            "",
            REPLICA_COUNTS[0],
            REPLICA_COUNTS[-1],
            description="The number of replicas of each shard, including the catalog, which stores the cluster "
            "metadata. It must be 1, 3, 5 or 7. Shards have fewer replicas if there are not enough hosts or zones.",
        ),
    )
    read_leases: bool = field(
        default=False,
        metadata=_declare(
            "read-leases",
            description="Whether a leader may serve linearizable reads without contacting other nodes while it holds "
            "a read lease (Raft thesis, section 6.4.1). This makes individual reads on the leader several times "
            "faster, but can return stale values if a node's clock stops, for example in a paused virtual machine.",
        ),
    )
    heal: bool = field(
        default=True,
        metadata=_declare(
            "heal", description="Whether the cluster automatically rebuilds the replicas of a dead node on other nodes."
        ),
    )
    heal_after_ms: int = field(
        default=10 * MINUTE_MS,
        metadata=_declare(
            "heal.after",
            "ms",
            1_000,
            YEAR_MS,
            description="How long a node must be unreachable before the cluster considers it dead and rebuilds its "
            "replicas on other nodes. The default is long enough for a host to reboot.",
        ),
    )
    heal_limit_percent: int = field(
        default=40,
        metadata=_declare(
            "heal.limit",
            "%",
            0,
            100,
            description="If more than this percentage of the nodes is unreachable, the cluster does not move any "
            "replicas automatically. The default still allows the cluster to recover from the loss of one of three "
            "zones, or two of five nodes.",
        ),
    )
    balance: bool = field(
        default=True,
        metadata=_declare(
            "balance",
            description="Whether the cluster automatically moves replicas to spread them across zones, racks and "
            "hosts, and to distribute them evenly among the nodes.",
        ),
    )
    balance_leaders: bool = field(
        default=True,
        metadata=_declare(
            "balance.leaders",
            description="Whether the cluster automatically chooses which node should lead each shard. It distributes "
            "leaders evenly among the nodes, moves them away from nodes that lag, and prefers the node from which "
            "most of a shard's requests come.",
        ),
    )
    balance_after_ms: int = field(default=MINUTE_MS, metadata=_declare("balance.after", "ms", 1_000, DAY_MS))
    """How long balancing waits after a node has joined or an operator has changed the cluster. Request rates are
    averaged over the same time.
    """
    balance_pin_ms: int = field(default=DAY_MS, metadata=_declare("balance.pin", "ms", 0, YEAR_MS))
    """How long balancing leaves a shard's replicas alone after an operator has placed one of them."""
    split: bool = field(
        default=True,
        metadata=_declare(
            "split",
            description="Whether the cluster automatically splits a shard when the shard is too large or too busy, or "
            "when more shards are needed to give every node a replica.",
        ),
    )
    split_size_bytes: int = field(
        default=2 * GIB,
        metadata=_declare(
            "split.size",
            "bytes",
            MIB,
            TIB,
            description="The size above which a shard is split automatically. This limits how much data must be "
            "copied to move or rebuild one replica.",
        ),
    )
    split_retention_ms: int = field(default=10 * MINUTE_MS, metadata=_declare("split.retention", "ms", 1_000, DAY_MS))
    """How long a shard that was split is kept. It tells clients whether their last writes to it took effect, and has
    the changes that slow watchers still need. Its data takes disk space for as long.
    """
    client_cache: bool = field(
        default=True,
        metadata=_declare(
            "client-cache",
            description="Whether clients may cache keys in their own memory. A write to a cached key must wait until "
            "the clients have dropped their copies.",
        ),
    )
    client_cache_delegation_ms: int = field(
        default=2_000, metadata=_declare("client-cache.delegation", "ms", 500, 3_000)
    )
    """The longest time for which a write waits for a caching client that does not respond. A write must outlast an
    election and one delegation within the default timeout of 5 s.
    """
    client_cache_copies_max: int = field(
        default=200_000, metadata=_declare("client-cache.copies-max", "", 0, 2_000_000)
    )
    """The most copies of keys that the leaders of one node give to clients. One client gets at most a quarter."""
    client_cache_clients_max: int = field(default=1_024, metadata=_declare("client-cache.clients-max", "", 0, 16_384))
    """The most caching clients of one node."""
    jobs_moves_max: int = field(
        default=8,
        metadata=_declare(
            "jobs.moves-max",
            "",
            0,
            256,
            description="The maximum number of replica moves that can run concurrently in the cluster. With 0, no new "
            "moves are started.",
        ),
    )
    jobs_bytes_per_second: int = field(
        default=0,
        metadata=_declare(
            "jobs.bytes-per-second",
            "bytes",
            0,
            TIB,
            description="The maximum combined rate at which replica moves and shard splits copy data. With 0, only "
            "each node's own rate limit applies. A copy exceeds this rate if client writes would otherwise have to "
            "be slowed down.",
        ),
    )
    keyspace_events: int = field(
        default=0, metadata=_declare(KEYSPACE_EVENTS, "events", 0, (1 << len(EVENT_FLAGS)) - 1)
    )
    """The keyspace events that Redis clients get, as bits. Redis' CONFIG SET changes it."""


SETTINGS: Final[dict[str, _SettingFormat]] = {
    item.metadata["name"]: _SettingFormat(item.name, *item.metadata["format"]) for item in fields(ClusterSettings)
}
"""The format of every cluster setting, by the name that operators use."""
PUBLIC_SETTINGS: Final = {name: setting for name, setting in SETTINGS.items() if setting.description}
DEFAULTS: Final = ClusterSettings()


def with_changed_setting(settings: ClusterSettings, *, name: str, value: str) -> ClusterSettings:
    """Returns `settings` with one changed. `name` and `value` are as operators write them: `heal.after`, `10m`.

    Raises: `InvalidRequest` for an unknown setting or an invalid value.
    """
    setting = SETTINGS.get(name)
    if setting is None:
        raise InvalidRequest(
            f"there is no setting {name!r}; the valid names are {', '.join(PUBLIC_SETTINGS)} (`raftcache help "
            "changelog` lists the settings that were renamed)",
            metadata={"field": "name"},
        )
    parsed: Any = parse_replica_count(value) if name == "replicas" else setting.parse(name, value)
    return replace(settings, **{setting.field: parsed})


def parse_replica_count(text: str) -> int:
    """Returns the replica count that an operator wrote as `text`. Raises: `InvalidRequest` unless it is 1, 3, 5 or 7."""
    if text in map(str, REPLICA_COUNTS):
        return int(text)
    why = f": {text} replicas survive no more failures than {int(text) - 1}" if text in ("2", "4", "6") else ""
    raise InvalidRequest(f"replicas must be 1, 3, 5 or 7, not {text!r}{why}", metadata={"field": "value"})


def value_as_text(name: str, value: str) -> str:
    """Returns a valid value of the setting `name` in its normal form, such as `2m` for `120s`."""
    setting = SETTINGS[name]
    return setting.format(setting.to_number(value))


def non_default_values(settings: ClusterSettings) -> dict[str, bool | int]:
    """Returns the values that differ from their defaults, by field name. Only these are stored in the cluster metadata."""
    return {setting.field: getattr(settings, setting.field) for setting in _non_default(settings).values()}


def settings_as_text(settings: ClusterSettings) -> dict[str, str]:
    """Returns the settings that differ from their defaults, with names and values as operators write them."""
    return {name: setting.format(getattr(settings, setting.field)) for name, setting in _non_default(settings).items()}


def defaults_as_text(changed: Container[str] = ()) -> dict[str, str]:
    """Returns the defaults of the public settings and of those named in `changed`, as operators write them."""
    return {
        name: setting.format(getattr(DEFAULTS, setting.field))
        for name, setting in SETTINGS.items()
        if setting.description or name in changed
    }


def _non_default(settings: ClusterSettings) -> dict[str, _SettingFormat]:
    """Returns the definitions, by name, of the settings whose values differ from their defaults."""
    return {
        name: setting
        for name, setting in SETTINGS.items()
        if getattr(settings, setting.field) != getattr(DEFAULTS, setting.field)
    }
