#!/usr/bin/env bash
# Prints the targets of the Makefile that end in "## description", under the headings that begin with "##@".
set -euo pipefail

awk '
    /^##@ / { printf "%s%s\n", (headings++ ? "\n" : ""), substr($0, 5) }
    /^[a-z][a-z-]*:.* ## / { printf "  make %-14s %s\n", substr($1, 1, length($1) - 1), substr($0, index($0, " ## ") + 4) }
' Makefile
