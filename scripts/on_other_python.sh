#!/usr/bin/env bash
# Usage: on_other_python.sh PYTHON MAKE_ARGUMENT...
#
# Runs make in a separate environment, with the first supported Python whose version differs from PYTHON's.
set -euo pipefail
own=$("$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
shift

mapfile -t pythons < <(scripts/list_pythons.sh)
for each in "${pythons[@]}"; do
    read -r version python <<<"$each"
    if [ "$version" != "$own" ]; then
        PYTHON=$python exec make --no-print-directory "VENV=.venv-$version" "$@"
    fi
done
echo "NOT TESTED on a second Python: this machine has none of 3.11 to 3.14 but $own"
