#!/usr/bin/env bash
# Usage: install_redis.sh FOLDER [PROGRAM=VERSION]
#
# Installs the Redis with which the tests compare raftcache, or another server, from conda-forge, and links its programs into FOLDER/bin.
# Without an installer it only warns, except in CI.
set -euo pipefail
package=${2:-redis-server=7.4.7}
program=${package%=*} version=${package#*=}

if [[ $("${2:+$1/bin/}$program" --version 2>/dev/null) == *" v=${version%.*}."* ]]; then
    exit 0
fi
if ! installer=$(command -v micromamba || command -v conda); then
    echo "NOT COMPARED WITH REDIS: install $program ${version%.*}, or micromamba, which fetches it" >&2
    [ "${CI:-}" != true ]
    exit
fi
"$installer" create --quiet --yes --prefix "$1/conda" --override-channels --channel conda-forge "$package"
# The environment also has an `openssl`, which must not hide that of the machine.
mkdir -p "$1/bin"
ln -sfr "$1"/conda/bin/"${program%-server}"-* "$1/bin"
