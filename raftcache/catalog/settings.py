"""Settings of the whole cluster: they stand in the directory, and `raftcache cluster set` changes them while it runs.

A node may act by an old copy for a while, so nothing may depend on all nodes changing at once. A new setting is a field and a row.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from raftcache.config.quantities import TIB, format_duration, format_size, parse_duration, parse_size
from raftcache.errors import InvalidRequest

MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
YEAR_MS: Final = 365 * DAY_MS


@dataclass(slots=True, frozen=True)
class ClusterSettings:
    """What operators decide for the whole cluster."""

    read_leases: bool = False
    """Whether leaders answer linearizable reads by their lease, without asking other nodes."""
    heal: bool = True
    """Whether replicas of dead nodes are rebuilt elsewhere."""
    heal_after_ms: int = 10 * MINUTE_MS
    """A node that is silent for this long is dead. Longer than a reboot."""
    heal_limit_percent: int = 40
    """Nothing moves while more nodes are silent. One zone of three is healed, and so are two nodes of five."""
    balance: bool = True
    """Whether replicas are spread over failure domains and levelled."""
    balance_leaders: bool = True
    """Whether preferred leaders are levelled, and taken from nodes that lag."""
    balance_after_ms: int = MINUTE_MS
    """Balancing waits this long after a node came or an operator acted. Load is averaged over the same time."""
    balance_pin_ms: int = DAY_MS
    """Balancing leaves a shard's replicas alone for this long after an operator placed one."""
    ops_moves_max: int = 8
    """Changes of replicas that run at once. 0 pauses the queue."""
    ops_bytes_per_second: int = 0
    """What their snapshots may send. 0: no limit but each node's own."""


@dataclass(slots=True, frozen=True)
class _SettingFormat:
    """How operators write a field of `ClusterSettings`."""

    field: str
    unit: str = "switch"
    """`switch`, `ms`, `bytes`, `%`, or empty for a number."""
    minimum: int = 0
    maximum: int = 1

    def format(self, value: int) -> str:
        if self.unit == "switch":
            return "on" if value else "off"
        if self.unit == "ms":
            return format_duration(value, unit="ms") if value else "0s"
        return format_size(value) if self.unit == "bytes" else f"{value}{self.unit}"

    def to_number(self, text: str) -> int:
        """Raises: `ValueError`."""
        if self.unit == "switch":
            return ["off", "on"].index(text)
        if self.unit == "ms":
            # A bare 3600 would be taken for milliseconds.
            return parse_duration(f"{text}s" if text.isdigit() else text, unit="ms")
        return parse_size(text) if self.unit == "bytes" else int(text.removesuffix(self.unit))

    def parse(self, name: str, text: str) -> Any:
        with suppress(ValueError):
            number = self.to_number(text)
            if self.minimum <= number <= self.maximum:
                # Compiled, one expression for both would turn the bool into an int.
                if self.unit == "switch":
                    return text == "on"
                return number
        allowed = (
            "on or off" if self.unit == "switch" else f"{self.format(self.minimum)} to {self.format(self.maximum)}"
        )
        raise InvalidRequest(f"{name} is {allowed}, not {text!r}", metadata={"field": "value"})


SETTINGS: Final = {
    "read-leases": _SettingFormat("read_leases"),
    "heal": _SettingFormat("heal"),
    "heal.after": _SettingFormat("heal_after_ms", "ms", 1_000, YEAR_MS),
    "heal.limit": _SettingFormat("heal_limit_percent", "%", 0, 100),
    "balance": _SettingFormat("balance"),
    "balance.leaders": _SettingFormat("balance_leaders"),
    "balance.after": _SettingFormat("balance_after_ms", "ms", 1_000, DAY_MS),
    "balance.pin": _SettingFormat("balance_pin_ms", "ms", 0, YEAR_MS),
    "ops.moves-max": _SettingFormat("ops_moves_max", "", 0, 256),
    "ops.bytes-per-second": _SettingFormat("ops_bytes_per_second", "bytes", 0, TIB),
}
DEFAULTS: Final = ClusterSettings()


def with_changed_setting(settings: ClusterSettings, *, name: str, value: str) -> ClusterSettings:
    """Returns a copy of `settings` with one setting changed. `name` and `value` are as operators write them, such as
    `heal.after` and `10m`.

    Raises: `InvalidRequest` for an unknown setting or an invalid value.
    """
    setting = SETTINGS.get(name)
    if setting is None:
        raise InvalidRequest(
            f"there is no setting {name!r}; there are: {', '.join(SETTINGS)}", metadata={"field": "name"}
        )
    parsed = setting.parse(name, value)
    return replace(settings, **{setting.field: parsed})


def value_as_text(name: str, value: str) -> str:
    """A valid value with the unit in which it is understood: `20` becomes `20s`."""
    setting = SETTINGS[name]
    return setting.format(setting.to_number(value))


def encode_settings(settings: ClusterSettings) -> dict[str, Any]:
    """As the directory keeps them."""
    return {setting.field: getattr(settings, setting.field) for setting in _non_default(settings).values()}


def settings_as_text(settings: ClusterSettings) -> dict[str, str]:
    """As operators write them."""
    return {name: setting.format(getattr(settings, setting.field)) for name, setting in _non_default(settings).items()}


def _non_default(settings: ClusterSettings) -> dict[str, _SettingFormat]:
    """Returns the definitions, by name, of the settings whose values differ from their defaults."""
    return {
        name: setting
        for name, setting in SETTINGS.items()
        if getattr(settings, setting.field) != getattr(DEFAULTS, setting.field)
    }
