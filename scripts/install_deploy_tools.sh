#!/usr/bin/env bash
# Usage: install_deploy_tools.sh FOLDER
#
# Installs the programs of `make test-deploy`: Debian's on the machine, and conda-forge's into FOLDER.
set -euo pipefail

cannot() {
    echo "NOT TESTED: the deployments, because $1" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || cannot "their tests need root"
command -v apt-get >/dev/null || cannot "their tests need Debian or Ubuntu"
command -v micromamba >/dev/null || cannot "micromamba is not installed"

mapfile -t packages <requirements/debian-deploy.txt
if ! dpkg --status "${packages[@]}" >/dev/null 2>&1; then
    # The tests start their own daemons. This policy keeps apt from starting any on the machine (invoke-rc.d(8)).
    if [ ! -e /usr/sbin/policy-rc.d ]; then
        trap 'rm /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' | install -m 755 /dev/stdin /usr/sbin/policy-rc.d
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -o DPkg::Lock::Timeout=600 --no-install-recommends --no-remove \
        "${packages[@]}" >/dev/null
fi

if ! cmp -s requirements/conda-deploy.txt "$1/.installed"; then
    micromamba create --quiet --yes --prefix "$1" --override-channels --channel conda-forge --file requirements/conda-deploy.txt
    cp requirements/conda-deploy.txt "$1/.installed"
fi
