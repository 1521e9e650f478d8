"""Names modules and classes the same way in every process, for the keys of `@cached`.

A module's `__name__` depends on how it was loaded: `shop/prices.py` is `__main__` as a script, `__mp_main__` in a worker of
`multiprocessing`, and `prices` or `shop.prices` when imported. So the name is taken from the file, without the directory in which
the program is installed, which may differ between hosts and releases.
"""

import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

_MAIN_MODULES = ("__main__", "__mp_main__")


def module_name(module_globals: Mapping[str, Any]) -> str:
    """Returns the dotted name of the module with these globals, or its import name if it has no file."""
    name, file = module_globals.get("__name__", ""), module_globals.get("__file__")
    is_main = name in _MAIN_MODULES
    if file and (by_file := _name_of_file(file, is_main=is_main)):
        return by_file
    spec = module_globals.get("__spec__")
    return str(spec.name if spec else "__main__" if is_main else name)


def class_name(cls: type) -> str:
    module = sys.modules.get(cls.__module__)
    return f"{module_name(vars(module)) if module else cls.__module__}.{cls.__qualname__}"


@cache
def _name_of_file(file: str, *, is_main: bool) -> str:
    """Returns the dotted module name of `file`, or "" if there is no such file."""
    # A script is often started through a symbolic link with another name.
    path = Path(file).resolve() if is_main else Path(file).absolute()
    if not path.is_file():
        return ""
    names = [] if path.stem == "__init__" else [path.stem]
    for directory in path.parents:
        if not (directory / "__init__.py").is_file():
            break
        names.append(directory.name)
    return ".".join(reversed(names))
