#!/usr/bin/env bash
# Usage: create_venv.sh VENV
#
# Creates the virtual environment, unless it exists and works. It uses $PYTHON if that is set. Otherwise it prefers a Python
# that was built with profile-guided optimization, which runs this project a sixth faster. The Pythons of Linux distributions
# are built that way; those of version managers usually are not.
set -euo pipefail
venv=$1

if [ -x "$venv/bin/python" ] && "$venv/bin/python" -m pip --version >/dev/null 2>&1; then
    exit 0
fi

is_supported() {
    "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
}

is_optimized() {
    "$1" -c 'import ensurepip, sys, sysconfig, venv
sys.exit(sys.base_prefix != "/usr" and "--enable-optimizations" not in (sysconfig.get_config_var("CONFIG_ARGS") or ""))' 2>/dev/null
}

python=""
for candidate in ${PYTHON:+"$PYTHON"} python3 python3.14 python3.13 python3.12 python3.11 /usr/bin/python3; do
    is_supported "$candidate" || continue
    python=${python:-$candidate}
    if [ "$candidate" = "${PYTHON:-}" ] || is_optimized "$candidate"; then
        python=$candidate
        break
    fi
done

if [ -z "$python" ]; then
    echo "setup: no Python 3.11 or newer was found. Debian/Ubuntu: apt install python3 python3-venv; or PYTHON=/path/to/python3 make setup" >&2
    exit 1
fi
if ! "$python" -c 'import venv, ensurepip' 2>/dev/null; then
    echo "setup: $python has no venv module. Debian/Ubuntu: apt install python3-venv" >&2
    exit 1
fi
echo "setup: creating $venv with $("$python" --version)"
"$python" -m venv --clear "$venv"
