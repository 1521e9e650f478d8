"""Rejects empty options, arguments and variables for all commands, before any of them runs.

A shell turns an unset variable into an empty value, which most code would take for "not given". `del --all --namespace
"$NAME"` would then empty the default namespace, and `auth token create "$NAME"` would issue a token for the caller.
So an empty value is an error, unless `MAY_BE_EMPTY` lists it. A new option is safe without further work.

The check reads the words themselves, because click's conversions lose the difference: an empty path becomes `.`, and an
empty variable counts as unset.
"""

import os
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import click

from raftcache.toolkit.target import TARGET_PARAMETERS

_RANGE = ("prefix", "start", "end")
MAY_BE_EMPTY: Mapping[str, tuple[str, ...]] = {
    "put": ("words", "if_value"),  # A value may be empty. `take_key` rejects an empty key.
    "scan": ("words", *_RANGE),
    "watch": _RANGE,
    "lock": ("command",),  # These are the arguments of another program.
    "events": ("search",),
    "cluster set": ("value",),  # The setting's parser decides.
    "node label": ("zone", "rack", "host"),  # This removes the label.
    "serve": ("name", "advertise"),  # These settings are empty by default.
}
"""The names of the parameters for which an empty value has a meaning of its own, by command."""
REMARKS = ("reason", "description")
"""The parameters of any command that only describe something to people, and so may be empty too."""


def reject_empty_values(ctx: click.Context, args: list[str]) -> None:
    """Raises `UsageError` if the command line `args` of the root command, or a variable that stands in for one of its
    options, has an empty value. Other mistakes are left to click.
    """
    path: list[str] = []
    while True:
        command = ctx.command
        try:
            given, rest, _ = command.make_parser(ctx).parse_args(list(args))
        except click.UsageError:
            return
        if (help_option := command.get_help_option(ctx)) and help_option.name in given:
            return
        exempt = (*MAY_BE_EMPTY.get(" ".join(path), ()), *REMARKS)
        for parameter in command.params:
            if parameter.name not in exempt:
                _check_words(ctx, parameter, given.get(parameter.name or ""), args)
                _check_variable(ctx, parameter, given)
        if not (rest and isinstance(command, click.Group) and (child := command.get_command(ctx, rest[0]))):
            return
        name, *args = rest
        path.append(name)
        ctx = click.Context(child, ctx, name, **child.context_settings)


def _check_words(ctx: click.Context, parameter: click.Parameter, value: object, args: list[str]) -> None:
    """Raises `UsageError` if the unconverted `value` of `parameter` is empty, or is the next option in `args`."""
    values = value if isinstance(value, list | tuple) else [value]
    name = parameter.get_error_hint(ctx)
    if "" in values:
        raise click.UsageError(f"{name} is empty. Is a shell variable unset? Give a value, or leave it out.", ctx)
    if isinstance(parameter, click.Option):
        # Without quotes an unset variable vanishes, and `--data-dir $DIR --insecure` names the directory `--insecure`.
        options = {each for other in ctx.command.params for each in other.opts if each.startswith("-")}
        for word, following in pairwise(args):
            if word in parameter.opts and following in values and following.partition("=")[0] in options:
                raise click.UsageError(
                    f"{word} has no value before {following}. Is a shell variable unset? "
                    f"If that is the value, write {word}={following}.",
                    ctx,
                )


def _check_variable(ctx: click.Context, parameter: click.Parameter, given: Mapping[str, Any]) -> None:
    """Raises `UsageError` if the variable of `parameter` is empty, and the options `given` do not override it."""
    variable = parameter.envvar
    if not isinstance(variable, str) or os.environ.get(variable) != "" or parameter.name in (*given, "timeout"):
        return
    if "profile" in given and parameter.name in TARGET_PARAMETERS:
        return
    if "no_key" in given and parameter.name == "key_file":
        return
    raise click.UsageError(f"{variable} is set, but empty. Give it a value, or unset it.", ctx)
