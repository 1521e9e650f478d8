#!/usr/bin/env bash
# Usage: copy_tree.sh TARGET
#
# Copies the project's files, committed or not, into TARGET. Files that are newer in TARGET stay.
set -euo pipefail

git ls-files -z --cached --others --exclude-standard | grep -zvxFf <(git ls-files --deleted) | xargs -0 cp -pu --parents -t "$1"
