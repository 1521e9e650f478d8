#!/usr/bin/env bash
# Usage: on_all_pythons.sh MAKE_ARGUMENT...
#
# Runs make once for each supported Python of this machine, each in an environment of its own.
set -euo pipefail

mapfile -t pythons < <(scripts/list_pythons.sh)
for each in "${pythons[@]}"; do
    read -r version python <<<"$each"
    PYTHON=$python make --no-print-directory "VENV=.venv-$version" "$@"
done
