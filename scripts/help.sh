#!/usr/bin/env bash
# Prints the targets of the Makefile that end in "## description". With arguments it prints only those targets, in that
# order. Without, it prints all, under the headings that begin with "##@".
set -euo pipefail

all=$(awk '
    /^##@ / { printf "%s%s\n", (headings++ ? "\n" : ""), substr($0, 5) }
    /^[a-z][a-z-]*:.* ## / { printf "  make %-14s %s\n", substr($1, 1, length($1) - 1), substr($0, index($0, " ## ") + 4) }
' Makefile)

[ $# -gt 0 ] || echo "$all"
for target in "$@"; do
    grep "^  make $target " <<<"$all"
done
