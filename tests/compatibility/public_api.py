"""The baselines of the Python API, the settings and the commands."""

import dis
import inspect
import re
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import click

import raftcache
from raftcache.catalog.settings import DEFAULTS, SETTINGS
from raftcache.client.caching.decorator import CachedFunction, CacheInfo
from raftcache.config.load import public_fields
from raftcache.config.settings import setting_of
from raftcache.node.admin.findings import NOTICES, PROBLEMS
from raftcache.toolkit.exits import ExitCode
from tests.compatibility.baselines import Baseline
from tests.framework.cli.command_tree import ALL

_PROTOCOLS = re.compile(r"__(init|call|bool|len|a?(enter|exit|iter|next))__")
"""The special methods that programs use."""
_CREATED_BY_PROGRAMS = ("Client", "AsyncClient", "Cache", "Codec", "Guard", "Tls")
"""The classes whose constructors are public. The client creates the others, so a result may gain a field."""
_INTERNAL = re.compile(
    r".*(_flow|\.(beyond|case|check_not_reentered|sent_by_node)|\.Operation\.(kind|message|parse_result|size))"
)
"""Members without an underscore that only the client itself uses."""
_PLAIN = (str, bytes, int, float, tuple, type(None))
"""The types of defaults whose `repr` is the same in every process."""


def python_api(thing: Any = raftcache, name: str = "raftcache") -> Baseline:
    """Describes what a module exports, down to the parameters of each method. Type annotations are left out."""
    found: Baseline = {name: {}}
    members: list[str] = []
    if inspect.ismodule(thing):
        members = thing.__all__
    elif inspect.isclass(thing):
        package = thing.__module__.partition(".")[0]
        own = [base for base in thing.__mro__ if base.__module__.startswith(package)]
        public = [base.__name__ for base in thing.__mro__[1:] if base not in own or base.__name__ in raftcache.__all__]
        # An exported base class has its own lines.
        declaring = [base for base in own if base.__name__ not in public]
        members = [
            each for base in declaring for each in vars(base) if not each.startswith("_") or _PROTOCOLS.match(each)
        ]
        members += [each.name for each in fields(thing) if not each.name.startswith("_")] if is_dataclass(thing) else []
        for base in declaring:
            if inspect.isfunction(constructor := vars(base).get("__init__")):
                stored = [each.argval for each in dis.get_instructions(constructor) if each.opname == "STORE_ATTR"]
                members += [each for each in stored if not each.startswith("_")]
        found[name] = {"bases": public} | ({"exactly": list(thing._fields)} if issubclass(thing, tuple) else {})
        if thing.__name__ not in _CREATED_BY_PROGRAMS:
            members = [each for each in members if each != "__init__"]
    elif inspect.isfunction(thing) or inspect.ismethod(thing):
        found[name] = _signature(thing)
    if thing is raftcache.cached:
        found |= python_api(CachedFunction, f"{name}()") | python_api(CacheInfo, f"{name}().cache_info()")
    for member in members:
        if not _INTERNAL.fullmatch(f"{name}.{member}"):
            found |= python_api(getattr(thing, member, None), f"{name}.{member}")
    return found


def _signature(function: Any) -> dict[str, object]:
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    return {
        "async": inspect.iscoroutinefunction(function),
        "order": [each.name for each in parameters if each.kind < each.KEYWORD_ONLY],
        "accepts": [each.name for each in parameters if each.kind is not each.POSITIONAL_ONLY],
        "requires": [each.name for each in named if each.default is each.empty],
        **{f"{each.name}=": repr(each.default) for each in named if isinstance(each.default, _PLAIN)},
    }


def settings() -> Baseline:
    """Describes the public settings of a node, and all of the cluster, because its metadata and backups hold those."""
    found: Baseline = {}
    for section, items in public_fields().items():
        for key, item in items.items():
            setting = setting_of(item)
            facts = found[f"{section}.{key}"] = {"type": setting.kind.name, "default": item.default}
            facts |= {"lowest": setting.lo, "highest": setting.hi} if setting.hi else {}
            facts |= {"accepts": [*setting.choices, *setting.ports]} if setting.choices else {}
    for name, each in SETTINGS.items():
        found[f"cluster {name}"] = {
            "stored as": each.field,
            "type": each.unit,
            "default": getattr(DEFAULTS, each.field),
            "lowest": each.minimum,
            "highest": each.maximum,
        }
    return found


def commands(tree: Mapping[tuple[str, ...], click.Command] = ALL) -> Baseline:
    """Describes the arguments and options of each command but those under `debug`, and the codes that scripts read."""
    found: Baseline = {
        "exit codes": {code.name: code.value for code in ExitCode},
        "codes of findings": {"accepts": sorted(PROBLEMS | NOTICES)},
    }
    for path, command in tree.items():
        if path[0] == "debug":
            continue
        name = " ".join(path)
        arguments = [each for each in command.params if isinstance(each, click.Argument)]
        options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
        found[name] = {
            "order": [each.nargs for each in arguments],
            "requires": [at for at, each in enumerate(arguments) if each.required]
            + [each.opts[0] for each in options if each.required],
            "accepts": [spelling for each in options for spelling in _spellings(each)],
            **{
                each.opts[0]: repr(each.default)
                for each in options
                if isinstance(each.default, _PLAIN) and each.default
            },
        }
    return found


def _spellings(option: click.Option) -> list[str]:
    """Returns the ways to give an option, such as `--yes`, `--ttl=`, `-o=json`, and `--set...` if it may be repeated."""
    endings = [""] if option.is_flag else [f"={choice}" for choice in getattr(option.type, "choices", [""])]
    endings += ["..."] if option.multiple else []
    variables = [f"${option.envvar}"] if option.envvar else []
    return [name + ending for name in option.opts + option.secondary_opts for ending in endings] + variables
