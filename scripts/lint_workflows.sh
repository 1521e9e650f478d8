#!/usr/bin/env bash
# Checks the GitHub workflows with actionlint, which gives their shell commands to shellcheck.
# Unless both programs are installed, it takes them from conda-forge.
set -euo pipefail
tools=$PWD/build/actionlint
PATH=$PATH:$tools/bin

if ! command -v actionlint >/dev/null || ! command -v shellcheck >/dev/null; then
    if ! installer=$(command -v micromamba || command -v conda); then
        echo "lint-workflows: install actionlint and shellcheck, or micromamba, which fetches them" >&2
        exit 1
    fi
    "$installer" create --quiet --yes --prefix "$tools" --override-channels --channel conda-forge actionlint=1.7.12 shellcheck=0.11.0
fi
actionlint .github/workflows/*.yml
