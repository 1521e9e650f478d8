#!/usr/bin/env bash
# Usage: install_node_packages.sh FOLDER
#
# Installs the locked packages of a Node.js program. Without npm it only says so, and the program is not tested.
set -euo pipefail

if ! command -v npm >/dev/null; then
    echo "setup: npm is missing, so the Node.js program in $1 is not tested"
    exit 0
fi
cd "$1"
npm ci --silent --no-audit --no-fund
touch node_modules/.installed
