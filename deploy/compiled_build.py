"""The build hook that compiles the data path with mypyc. hatchling calls it if `HATCH_BUILD_HOOK_ENABLE_CUSTOM=1` is set.

`make native` and the image set it. A plain `pip install .` does not: it needs no compiler, takes seconds, and gives the
interpreted build.

The hook works on a copy of the package, so the sources stay as they are. In the copy, dataclasses are spelled out for the compiler
(`spell_out`) and extension modules lie beside their sources. The whole copy goes into the wheel.
"""

import contextlib
import os
import re
import shutil
import subprocess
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

COMPILER_FLAGS = ("-fno-plt", "-fvisibility=hidden", "-ffp-contract=off")
"""Extra flags for the C compiler. The first saves a jump in each call into the interpreter's library. The second lets
compiled functions call each other directly, and be inlined. The third rounds each product of floats as the interpreter
does, also on processors that can multiply and add in one step.
"""

MODULE_SOURCES = "__native_raftcache*.c"
"""The names of the C files into which mypyc translates the modules. All of them begin with the same two headers."""

_MODULE_BODY = re.compile(r"^(?=char CPyDef_\w+___top_level__\(void\) \{)", re.MULTILINE)
_NOT_OPTIMIZED = '#ifndef __clang__\n__attribute__((optimize("O0")))\n#endif\n'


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
    for source in Path("c").glob(MODULE_SOURCES):
        # The body of a module runs once, at its import. It is a third of the code, and not worth the optimizer's time.
        source.write_text(_MODULE_BODY.sub(_NOT_OPTIMIZED, source.read_text("utf-8")), "utf-8")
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
        header = self._precompile_headers()

        def compiled(extension: Extension, source: str) -> list[str]:
            included = ["-include", str(header)] if Path(source).match(MODULE_SOURCES) else []
            objects: list[str] = self.compiler.compile(
                [source],
                output_dir=self.build_temp,
                include_dirs=extension.include_dirs,
                extra_postargs=[*extension.extra_compile_args, *COMPILER_FLAGS, *included],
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

    def _precompile_headers(self) -> Path:
        """Precompiles the headers that the C files of all modules include, and returns the file to include in their place.
        They declare every compiled function, and parsing them for each module would take a seventh of the build.
        """
        shared = max(self.extensions, key=lambda extension: len(extension.sources))
        first = next(Path(source) for source in shared.sources if Path(source).match(MODULE_SOURCES))
        header = first.with_name("modules.h")
        header.write_text("".join(re.findall(r'^#include "__native.*\n', first.read_text("utf-8"), re.MULTILINE)))
        folders = [f"-I{folder}" for folder in (*shared.include_dirs, *self.compiler.include_dirs)]
        flags = [*folders, *shared.extra_compile_args, *COMPILER_FLAGS]
        subprocess.run(
            [*self.compiler.compiler_so, *flags, "-x", "c-header", header, "-o", f"{header}.gch"], check=True
        )
        return header
