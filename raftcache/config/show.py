"""Prints settings as TOML that `load` reads back to the same settings.

`effective` prints the public ones, `diff` those that differ from the defaults, and `sample` the commented file in
`deploy/`. An internal setting is printed only if somebody has changed it.
"""

import json
import textwrap

from raftcache.config.load import format_value, public_fields, section_fields, section_names
from raftcache.config.settings import Config, Setting, SettingType, setting_of

_WIDTH = 120


def effective(config: Config) -> str:
    """Returns the settings of `config` as TOML."""
    return _dump(config, only_changed=False)


def default() -> str:
    """Returns the defaults of the public settings as TOML."""
    return effective(Config())


def diff(config: Config) -> str:
    """Returns the settings that differ from the defaults as TOML, or "" if none does."""
    return _dump(config, only_changed=True)


def _dump(config: Config, *, only_changed: bool) -> str:
    """Returns `config` as TOML. With `only_changed`, settings at their default are left out."""
    blocks = []
    for section in section_names():
        lines = []
        for key, item in section_fields(section).items():
            setting, value = setting_of(item), getattr(getattr(config, section), key)
            if value != item.default or (setting.description and not only_changed):
                lines.append(f"{key} = {toml_value(setting, value)}")
        if lines:
            blocks.append("\n".join([f"[{section}]", *lines]))
    return "\n\n".join(blocks) + "\n" if blocks else ""


def sample() -> str:
    """Returns the sample configuration file: every public setting, commented out, with its default, range and description."""
    parts = [
        "# This file lists every setting of a raftcache node with its default value. To change a setting, uncomment it.\n"
        "# Command-line options override environment variables (RAFTCACHE_SECTION__KEY), and both override this file.\n"
        '# Sizes require a unit, as in "64MiB". Durations accept a unit, as in "150ms", and otherwise use the unit in the\n'
        "# setting's name. Run `raftcache config check` to validate this file before you start the server.\n"
    ]
    for section, items in public_fields().items():
        parts.append(f"\n[{section}]\n")
        for key, item in items.items():
            setting = setting_of(item)
            parts.append(f"\n{_comment(setting.description + allowed_values(setting))}\n")
            parts.append(f"#{key} = {toml_value(setting, item.default)}\n")
    return "".join(parts)


def _comment(text: str) -> str:
    """Returns `text` as lines of a TOML comment, wrapped to the width of the sample file."""
    return textwrap.fill(" ".join(text.split()), _WIDTH, initial_indent="# ", subsequent_indent="# ")


def allowed_values(setting: Setting) -> str:
    """Returns a sentence such as " Values: a, b." with a setting's allowed values, or "" if any text is allowed. The
    sentence has a leading space.
    """
    if setting.choices:
        return f" Values: {', '.join(setting.choices)}."
    if setting.hi:
        return f" Range: {format_value(setting, setting.lo)} to {format_value(setting, setting.hi)}."
    return ""


def toml_value(setting: Setting, value: object) -> str:
    """Formats the value of a setting as a TOML literal. Sizes and durations become strings with a unit."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        text = format_value(setting, value)
        return text if setting.kind is SettingType.COUNT else _quote(text)
    if isinstance(value, float):
        return repr(value)
    assert isinstance(value, str), value
    return _quote(value)


def _quote(text: str) -> str:
    """Returns `text` as a TOML string literal, in double quotes and with special characters escaped."""
    # A TOML basic string has JSON's escapes; what JSON leaves alone and TOML forbids is DEL.
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
