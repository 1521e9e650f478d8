"""Loads a node's settings. The command line overrides the environment, which overrides the file, which overrides the
defaults.

Rules of this file:
- nothing is ignored. An unknown section or key, a wrong type or a value out of range raises a `ConfigError` that names
  the setting, its source, the value and what is allowed. For an unknown name it suggests the nearest known one;
- each source yields `{(section, key): RawSetting}`, so that one function parses the values of all sources. TOML gives
  numbers and booleans, the environment and the command line give text;
- rules that involve several settings are checked once, on the result (`check`);
- no clocks, no network, no name resolution. Certificates are opened where they are used.

Environment variables are named `RAFTCACHE_SECTION__KEY`, with two underscores. The name of a setting with only one is
an error. All other names are ignored, because the client has its own, such as `RAFTCACHE_ENDPOINTS`, and Kubernetes sets
some for a service, such as `RAFTCACHE_PORT`. `STATE_DIRECTORY`, which systemd and the container image set, only
replaces the default of `node.data_dir`, and `OTEL_TRACES_EXPORTER` that of `telemetry.tracing`.
"""

import difflib
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import MISSING, Field, asdict, dataclass, fields
from pathlib import Path
from typing import assert_never

from raftcache.config.ports import ALL_PORTS, OFF, parse_per_port
from raftcache.config.quantities import (
    DURATION_EXAMPLES,
    SIZE_EXAMPLES,
    format_duration,
    format_size,
    parse_duration,
    parse_size,
    parse_switch,
)
from raftcache.config.settings import AUTO, Config, Setting, SettingType, setting_of
from raftcache.config.validation import check
from raftcache.errors import ConfigError
from raftcache.formats.text import read_text
from raftcache.net.addresses import parse_address

ENVIRONMENT_PREFIX = "RAFTCACHE_"

Value = str | int | float | bool


_SEE_CHANGES = "(`raftcache help changelog` lists the settings that were renamed or removed)"
_WHAT_TO_USE = {
    r"tls\.(client|peer|admin)_(cert|key)|tls\.peer_ca": "use tls.cert, tls.key and tls.ca (see `raftcache help tls`)",
    r"tls\.client_ca": 'use tls.ca, with tls.client_auth = "required" (see `raftcache help tls`)',
    r"tls\.\w+_client_auth": 'use tls.client_auth, as in "required, admin=off"',
    r"listen\.advertise_\w+": 'use listen.advertise, as in "n1.example.com" or "peer=n1.example.com:7401"',
    r"redis\.keyspace_events": "use `CONFIG SET notify-keyspace-events` to enable keyspace events",
    r"telemetry\..*": "configure tracing with OpenTelemetry's environment variables (see `raftcache help monitoring`)",
    r"auth\.enabled?|\w+\.(password|requirepass|users?)": (
        "enable access control with `raftcache auth user add` and `raftcache auth enable`, and set auth.required to "
        "enforce it (see `raftcache help access-control`)"
    ),
}
"""Maps patterns of setting names that do not exist (removed, or often guessed) to advice on what to use."""

_NEEDS_VALUE = re.compile(r"(tls|auth)\.\w+|node\.(data_dir|realm)")
"""Matches the settings that a variable or a flag must not empty, because an unset shell variable would then switch off
a protection, or select other data or another cluster.
"""

_CLUSTER_PREFIXES = ("cluster", "replicas", "read-leases", "heal", "balance", "split", "client-cache", "jobs")
"""The first words of the names of cluster settings. They are repeated here because a higher layer declares those
settings. A test checks that none is missing.
"""


@dataclass(frozen=True, slots=True)
class RawSetting:
    """The unparsed value of a setting, and a description of its source for error messages."""

    raw: object
    source: str
    in_file: bool = False


def load(
    *,
    path: Path | None = None,
    environ: Mapping[str, str] | None = None,
    flags: Mapping[str, object] | None = None,
) -> Config:
    """Returns a node's validated settings, merged from the TOML file `path`, the environment and command-line flags.

    `flags` maps `section.key` to a value or its text. `environ` is usually `os.environ`.

    Raises: `ConfigError` for the first problem. Its `metadata["path"]` names the setting, and its `metadata["others"]`
    has one line for each further problem.
    """
    found: dict[tuple[str, str], RawSetting] = {}
    problems: list[ConfigError] = []
    # Later sources win.
    if (state_directories := (environ or {}).get("STATE_DIRECTORY")) is not None:
        found["node", "data_dir"] = RawSetting(
            state_directories.partition(":")[0], "environment variable STATE_DIRECTORY"
        )
    # Other programs read this variable too, so an exporter that nodes lack is no error.
    if (exporter := (environ or {}).get("OTEL_TRACES_EXPORTER")) in ("otlp", "console"):
        found["telemetry", "tracing"] = RawSetting(exporter, "environment variable OTEL_TRACES_EXPORTER")
    if path is not None:
        found.update(_from_file(path, problems))
    found.update(_from_environment(environ or {}, problems))
    found.update(_from_flags(flags or {}, problems))

    values: dict[str, dict[str, Value]] = {}
    for (section, key), item in found.items():
        setting = setting_of(_field(section, key))
        with _collect(problems):
            _reject_empty(f"{section}.{key}", item)
            values.setdefault(section, {})[key] = _parse_value(f"{section}.{key}", setting, item)
    if problems:
        problems[0].metadata["others"] = "\n".join(other.message for other in problems[1:])
        raise problems[0]
    config = Config(
        **{section.name: section_type(section)(**values.get(section.name, {})) for section in fields(Config)}
    )
    check(config)
    return config


def as_environment(config: Config) -> dict[str, str]:
    """Returns environment variables from which `load` would read exactly these settings."""
    return {
        _variable_name(section, key): (
            format_size(value) if setting_of(_field(section, key)).kind is SettingType.SIZE else str(value)
        )
        for section, values in asdict(config).items()
        for key, value in values.items()
        if value != "" or not _NEEDS_VALUE.fullmatch(f"{section}.{key}")
    }


def _variable_name(section: str, key: str) -> str:
    return f"{ENVIRONMENT_PREFIX}{section}__{key}".upper()


def parse_assignment(text: str) -> tuple[str, str]:
    """Splits `section.key=value`, an argument of `--set`, at its equals sign. Raises: `ConfigError`."""
    path, equals, value = text.partition("=")
    _refuse_cluster_setting(path, where="command line")
    if equals and (hint := _suggest_section(path)):
        raise ConfigError(f"{text!r} does not specify a section{hint}", metadata={"path": path})
    if not equals or path.count(".") != 1:
        raise ConfigError(f"{text!r} is not an assignment; write section.key=value", metadata={"path": path})
    return path.strip(), value.strip()


# --- Introspection of the settings ------------------------------------------------------------------------------------


def section_type(section: "Field[object]") -> type:
    factory = section.default_factory
    assert factory is not MISSING, section.name
    assert isinstance(factory, type), section.name
    return factory


def section_names() -> list[str]:
    """Returns the names of all sections of the configuration file, in the order of the sample file."""
    return [section.name for section in fields(Config)]


def section_fields(section: str) -> "dict[str, Field[object]]":
    """Returns the dataclass fields of a section's settings by name, in the order of the sample file."""
    by_name = {item.name: item for item in fields(Config)}
    return {item.name: item for item in fields(section_type(by_name[section]))}


def public_fields() -> "dict[str, dict[str, Field[object]]]":
    """Returns the fields of the public settings by section and name, without the sections that have none."""
    found = {
        section: {key: item for key, item in section_fields(section).items() if setting_of(item).description}
        for section in section_names()
    }
    return {section: items for section, items in found.items() if items}


def _field(section: str, key: str) -> "Field[object]":
    return section_fields(section)[key]


# --- The sources --------------------------------------------------------------------------------------------------


@contextmanager
def _collect(problems: list[ConfigError]) -> Iterator[None]:
    """Appends a `ConfigError` of the block to `problems` instead of raising it."""
    try:
        yield
    except ConfigError as error:
        problems.append(error)


def _from_file(path: Path, problems: list[ConfigError]) -> dict[tuple[str, str], RawSetting]:
    """Returns the known settings in a TOML file, by `(section, key)`. Raises: `ConfigError` if it is unreadable."""
    try:
        document = tomllib.loads(read_text(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}", metadata={"file": str(path)}) from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: is not valid TOML: {error}", metadata={"file": str(path)}) from error

    found = {}
    for section, table in document.items():
        with _collect(problems):
            _require_section(section, where=str(path))
            if not isinstance(table, dict):
                raise _error(section, str(path), f"{table!r} is not a section; write [{section}] on a line of its own")
            for key, raw in table.items():
                with _collect(problems):
                    _require_key(section, key, where=str(path))
                    found[section, key] = RawSetting(raw, str(path), in_file=True)
    return found


def _from_environment(environ: Mapping[str, str], problems: list[ConfigError]) -> dict[tuple[str, str], RawSetting]:
    """Returns the known settings in the environment, by `(section, key)`."""
    found = {}
    misspelled = {f"{section}_{key}": (section, key) for section in section_names() for key in section_fields(section)}
    for name, raw in sorted(environ.items()):
        if not name.startswith(ENVIRONMENT_PREFIX):
            continue
        words, where = name.removeprefix(ENVIRONMENT_PREFIX).lower(), f"environment variable {name}"
        if meant := misspelled.get(words):
            problem = f"needs two underscores after the section; write {_variable_name(*meant)}"
            problems.append(_error(".".join(meant), where, problem))
        if "__" not in words:
            continue
        section, _, key = words.partition("__")
        with _collect(problems):
            _require_key(section, key, where=where)
            found[section, key] = RawSetting(raw, where)
    return found


def _from_flags(flags: Mapping[str, object], problems: list[ConfigError]) -> dict[tuple[str, str], RawSetting]:
    """Returns the known settings on the command line, by `(section, key)`."""
    found = {}
    for path, raw in flags.items():
        section, _, key = path.partition(".")
        with _collect(problems):
            _require_key(section, key, where="command line")
            found[section, key] = RawSetting(raw, "command line")
    return found


def _refuse_cluster_setting(path: str, *, where: str) -> None:
    """Raises a `ConfigError` that names the command to use, if `path` belongs to the settings of the cluster."""
    if path.partition(".")[0].replace("_", "-") in _CLUSTER_PREFIXES:
        raise _error(path, where, "this is a cluster-wide setting, not a node setting; use `raftcache cluster set`")


def _require_section(section: str, *, where: str) -> None:
    """Raises a `ConfigError` with a suggestion if there is no section of this name. `where` describes the source."""
    _refuse_cluster_setting(section, where=where)
    if section not in section_names():
        names = list(public_fields())
        hint = _suggest_similar(section, names)
        if not hint:
            # Somebody wrote `tick_ms = 100` above the first section, or in the wrong one.
            hint = _suggest_section(section) or f"; the valid names are {', '.join(names)}"
        raise _error(section, where, f"there is no such section{hint} {_SEE_CHANGES}")


def _require_key(section: str, key: str, *, where: str) -> None:
    """Raises a `ConfigError` with a suggestion if there is no such setting. `where` describes the source."""
    _require_section(section, where=where)
    if key in section_fields(section):
        return
    path = f"{section}.{key}"
    for pattern, advice in _WHAT_TO_USE.items():
        if re.fullmatch(pattern, path):
            raise _error(path, where, f"there is no such setting; {advice}")
    known = list(public_fields().get(section, {}))
    # Many settings share an ending such as `_bytes_max`, so only a very similar name is likely to be the intended one.
    similar = _suggest_similar(key, known, similarity_min=0.8)
    hint = _suggest_section(key) or similar or f"; the valid names are {', '.join(known)}"
    raise _error(path, where, f"there is no such setting{hint} {_SEE_CHANGES}")


def _suggest_section(key: str) -> str:
    """Returns the hint "; did you mean section.key?" if some section has a setting named `key`, and otherwise ""."""
    owners = [name for name, items in public_fields().items() if key in items]
    return f"; did you mean {owners[0]}.{key}?" if owners else ""


def _suggest_similar(word: str, known: Iterable[str], *, similarity_min: float = 0.6) -> str:
    """Returns "; did you mean ...?" for the closest `known` name, or "" if none reaches `similarity_min` (0 to 1)."""
    matches = difflib.get_close_matches(word, list(known), n=1, cutoff=similarity_min)
    return f"; did you mean {matches[0]}?" if matches else ""


def _error(path: str, where: str, problem: str) -> ConfigError:
    """Returns the error for a `problem` with the setting `path`. `where` describes the source."""
    return ConfigError(f"{path} ({where}): {problem}", metadata={"path": path, "where": where})


# --- Reading one value --------------------------------------------------------------------------------------------


def _reject_empty(path: str, found: RawSetting) -> None:
    """Raises `ConfigError` if the setting `path` is empty and must not be. A file may repeat an empty default."""
    if not (isinstance(found.raw, str) and not found.raw.strip() and _NEEDS_VALUE.fullmatch(path)):
        return
    if not found.in_file or path == "node.data_dir":
        off = f", or {OFF}" if path in ("tls.cert", "tls.key", "tls.ca") else ""
        raise _error(path, found.source, f"is empty; write a value{off}, or do not set it")


def _parse_value(path: str, setting: Setting, found: RawSetting) -> Value:
    """Converts a raw value to the type of the setting named `path`, and checks its range. Raises: `ConfigError`."""
    raw = found.raw
    try:
        match setting.kind:
            case SettingType.TEXT:
                return _parse_text(raw)
            case SettingType.ADDRESS:
                text = _parse_text(raw)
                if text:
                    parse_address(text)
                return text
            case SettingType.SIZE | SettingType.DURATION_MS | SettingType.DURATION_US | SettingType.COUNT:
                return _check_range(setting, _parse_integer(setting, raw))
            case SettingType.COUNT_OR_AUTO:
                return (
                    AUTO
                    if str(raw).strip().lower() == AUTO
                    else str(_check_range(setting, _parse_integer(setting, raw)))
                )
            case SettingType.RATIO:
                return _parse_ratio(setting, raw)
            case SettingType.FLAG:
                return _parse_flag(raw)
            case SettingType.CHOICE:
                return _check_choice(setting, _parse_text(raw).strip().lower())
            case SettingType.PER_PORT:
                return _check_per_port(setting, _parse_text(raw))
            case _:
                assert_never(setting.kind)
    except ValueError as error:
        raise _error(path, found.source, f"{_quote(raw)} {error}") from error


def _quote(raw: object) -> str:
    """Formats an invalid value for an error message as its author would write it, cut to 80 characters."""
    text = f'"{raw}"' if isinstance(raw, str) else str(raw).lower() if isinstance(raw, bool) else str(raw)
    # The environment may hold bytes that are not UTF-8; the message must stay printable.
    text = text.encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= 80 else f"{text[:77]}..."


def _parse_text(raw: object) -> str:
    """Returns the raw value of a text setting. Raises: `ValueError` if it is not a string."""
    if not isinstance(raw, str):
        raise ValueError("is not text; write it in quotes")
    return raw


def _check_choice(setting: Setting, text: str) -> str:
    """Returns `text` if it is one of the setting's choices. Raises: `ValueError` otherwise."""
    if text not in setting.choices:
        raise ValueError(f"is not one of {', '.join(setting.choices)}{_suggest_similar(text, setting.choices)}")
    return text


def _check_per_port(setting: Setting, text: str) -> str:
    """Returns `text` if it names only the setting's ports and choices. Choices become lower case.

    Raises: `ValueError` otherwise.
    """
    text = text.lower() if setting.choices else text
    values = parse_per_port(text)
    for port in values:
        if port not in (ALL_PORTS, *setting.ports):
            raise ValueError(f"does not apply to the port {port}; the valid ports are {', '.join(setting.ports)}")
    if setting.choices:
        for choice in [value or OFF for value in values.values()] or [text]:
            _check_choice(setting, choice)
        # Exceptions alone read as if the other ports kept the file's value, which a flag or a variable replaces.
        if ALL_PORTS not in values:
            raise ValueError(f"must begin with the value for the other ports: {', '.join(setting.choices)}")
    return text


def _parse_integer(setting: Setting, raw: object) -> int:
    """Parses a size, duration or count into an integer in the setting's unit. Raises: `ValueError`."""
    # TOML's true is Python's 1.
    if isinstance(raw, int) and not isinstance(raw, bool):
        if raw and setting.kind is SettingType.SIZE:
            raise ValueError(f'needs a unit and quotes: write "{raw}B" for bytes, or use KiB, MiB, GiB or TiB')
        return raw
    counts = {SettingType.COUNT: "1000", SettingType.COUNT_OR_AUTO: f"4 or {AUTO}"}
    examples = {SettingType.SIZE: SIZE_EXAMPLES, **counts}.get(setting.kind, DURATION_EXAMPLES)
    if not isinstance(raw, str):
        raise ValueError(f"is not a number; write {examples}")
    if setting.kind is SettingType.SIZE:
        return parse_size(raw)
    if setting.kind in counts:
        if not re.fullmatch(r"[0-9]{1,15}", raw.strip()):
            raise ValueError(f"is not a whole number; write {examples}")
        return int(raw)
    return parse_duration(raw, unit=setting.kind.value)


def format_value(setting: Setting, number: int) -> str:
    """Formats a number in the setting's unit as a person writes it, such as `64MiB` or `2s`, without quotes."""
    if setting.kind is SettingType.SIZE:
        return format_size(number)
    if setting.kind in (SettingType.COUNT, SettingType.COUNT_OR_AUTO):
        return str(number)
    return format_duration(number, unit=setting.kind.value)


def _check_range(setting: Setting, number: int) -> int:
    """Returns `number` if the setting allows it. Raises: `ValueError` otherwise."""
    if not setting.lo <= number <= setting.hi:
        lo, hi = format_value(setting, setting.lo), format_value(setting, setting.hi)
        raise ValueError(f"is out of range; the range is {lo} to {hi}")
    return number


def _parse_ratio(setting: Setting, raw: object) -> float:
    """Parses a number or its text into a float. Raises: `ValueError` if it is no number or out of range."""
    if isinstance(raw, bool) or not isinstance(raw, int | float | str):
        raise ValueError("is not a number; write 0.01")
    try:
        number = float(raw)
    except ValueError:
        raise ValueError("is not a number; write 0.01") from None
    # Also refuses NaN, which compares false with everything.
    if not setting.lo <= number <= setting.hi:
        raise ValueError(f"is out of range; the range is {setting.lo:g} to {setting.hi:g}")
    return number


def _parse_flag(raw: object) -> bool:
    """Parses a boolean, or a word such as `on`. Raises: `ValueError`."""
    return raw if isinstance(raw, bool) else parse_switch(raw if isinstance(raw, str) else "")
