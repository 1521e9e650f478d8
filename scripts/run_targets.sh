#!/usr/bin/env bash
# Usage: run_targets.sh LOG_FOLDER "TARGET [VARIABLE=VALUE...]"...
#
# Makes each target, also after one has failed, and keeps its output in LOG_FOLDER. It ends with a summary, and fails if a target did.
set -euo pipefail
trap 'exit 130' INT
logs=$1
shift
mkdir -p "$logs"

summary=() failed=0
for each in "$@"; do
    read -ra arguments <<<"$each"
    log=$logs/${arguments[0]}.log outcome=passed SECONDS=0
    echo "=== make ${arguments[*]}"
    if ! make "${arguments[@]}" 2>&1 | tee "$log"; then
        outcome=FAILED failed=$((failed + 1))
    fi
    summary+=("$(printf '%s %4d min  make %-36s %s' "$outcome" $((SECONDS / 60)) "${arguments[*]}" "$log")")
done
printf '%s\n' "" "${summary[@]}" "$failed of $# targets failed"
[ "$failed" = 0 ]
