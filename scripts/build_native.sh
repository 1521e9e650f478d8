#!/usr/bin/env bash
# Usage: build_native.sh PYTHON TREE
#
# Compiles the wheel into dist/, and unpacks it over a fresh copy of the project in TREE. Tests that run there test what ships.
set -euo pipefail
python=$PWD/$1
tree=$2

headers=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
if ! echo '#include <Python.h>' | ${CC:-gcc} -E "-I$headers" - >/dev/null; then
    echo "native: a C compiler or the headers of this Python are missing. Debian/Ubuntu: apt install gcc python3-dev" >&2
    exit 1
fi

echo "native: compiling takes 7 to 20 minutes of CPU time, on all cores"
rm -rf "$tree"
mkdir -p "$tree" dist
scripts/copy_tree.sh "$tree"
HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 "$python" -m hatchling build -t wheel -d "$tree/dist"
"$python" -m zipfile -e "$tree"/dist/*.whl "$tree"
(cd "$tree" && PYTHONPATH=$PWD "$python" -c 'import raftcache.server.process; from raftcache.version import BUILD; assert BUILD == "compiled", BUILD')
cp "$tree"/dist/*.whl dist/
ls dist/*.whl
