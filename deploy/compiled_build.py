"""The build hook that compiles the data path with mypyc. hatchling calls it if `HATCH_BUILD_HOOK_ENABLE_CUSTOM=1` is set.

`make native` and the image set it. A plain `pip install .` does not: it needs no compiler, takes seconds, and gives the
interpreted build.

The hook works on a copy of the package, so the sources stay as they are. In the copy, dataclasses are spelled out for the compiler
(`spell_out`) and extension modules lie beside their sources. The whole copy goes into the wheel.
"""

import contextlib
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.builders.wheel import WheelBuilderConfig
from mypyc.build import mypycify
from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext

sys.path.insert(0, str(Path(__file__).parent))  # hatchling loads this file by its path

import spell_out

COMPILER_FLAGS = ("-fno-plt",)
"""Extra flags for the C compiler. Compiled code consists mostly of calls into the interpreter's library, and this saves
a jump in each.
"""


class CompiledBuild(BuildHookInterface[WheelBuilderConfig]):
    """The hatchling build hook that puts a mypyc-compiled copy of the package into the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Copies and compiles the package in a temporary directory, and adds its files to the wheel. hatchling calls
        this before it writes the wheel.
        """
        root = Path(self.root)
        # Outside the tree: only from there does a file replace one of the sources in the wheel.
        self._directory = TemporaryDirectory(prefix="raftcache-")
        copy = Path(self._directory.name)
        shutil.copytree(root / "raftcache", copy / "raftcache", ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        files = [path.relative_to(root) for path in spell_out.compiled_files(root)]
        # Relative paths, so that ccache (`CC="ccache gcc"`) recognizes the files.
        with contextlib.chdir(copy):
            spell_out.spell_out_files(files)
            compile_files(files)
        packed = [*copy.glob("*.so"), *(path for path in copy.glob("raftcache/**/*") if path.is_file())]
        build_data["force_include"].update({str(path): str(path.relative_to(copy)) for path in packed})
        build_data.update(pure_python=False, infer_tag=True)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Deletes the temporary directory, after the wheel is written."""
        self._directory.cleanup()


def compile_files(files: list[Path]) -> None:
    """Compiles the files with mypyc. It puts a small extension module beside each file, and one with the code of all in
    the working directory.
    """
    # The strict checks are those of `make types`.
    checks = ["--config-file=", "--ignore-missing-imports"]
    names = [str(path) for path in files]
    # Level 1 builds faster and runs 3 to 5 % slower, so it is for development only.
    level = os.environ.get("MYPYC_OPT_LEVEL", "2")
    extensions = mypycify([*checks, *names], opt_level=level, debug_level="0", multi_file=True, target_dir="c")
    build = BuildExtensions(Distribution({"ext_modules": extensions}))
    build.build_lib, build.build_temp = ".", "objects"
    build.ensure_finalized()
    build.run()


class BuildExtensions(build_ext):  # type: ignore[misc] # setuptools has no types
    """A `build_ext` that compiles on all cores. setuptools compiles the C files of one extension in sequence, and
    nearly all belong to one.
    """

    def build_extensions(self) -> None:
        """Compiles all C files in parallel, and leaves only the linking to setuptools."""

        def compiled(extension: Extension, source: str) -> list[str]:
            objects: list[str] = self.compiler.compile(
                [source],
                output_dir=self.build_temp,
                include_dirs=extension.include_dirs,
                extra_postargs=[*extension.extra_compile_args, *COMPILER_FLAGS],
            )
            return objects

        with ThreadPoolExecutor(os.cpu_count()) as pool:
            running = [
                (each, [pool.submit(compiled, each, source) for source in each.sources]) for each in self.extensions
            ]
        for extension, compilations in running:
            extension.extra_objects = [name for compilation in compilations for name in compilation.result()]
            extension.sources = []
        super().build_extensions()
