#!/usr/bin/env bash
# Prints "VERSION COMMAND" once for each minor version of Python from 3.11 to 3.14 that works on this machine, newest first.
# Every candidate is tried, because version managers leave commands on the path that have no Python behind them.
set -euo pipefail

seen=" "
for python in python3.{14,13,12,11} "$HOME"/.pyenv/versions/3.{14,13,12,11}*/bin/python3; do
    version=$("$python" -c 'import ensurepip, sys, venv; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || continue
    if [[ $seen != *" $version "* ]]; then
        echo "$version $python"
        seen+="$version "
    fi
done
