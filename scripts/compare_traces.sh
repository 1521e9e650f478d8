#!/usr/bin/env bash
# Usage: compare_traces.sh PYTHON TREE
#
# Runs the same seeds of the simulator here and in TREE, and fails unless their traces are equal, event by event. It shows that
# the compiled build behaves like the interpreted one, or that a refactoring has changed nothing.
set -euo pipefail
python=$PWD/$1

# Together these seeds have nearly every workload, as well as splits, caching clients and lost disk writes.
traces() {
    (cd "$1" && PYTHONPATH=$PWD "$python" -m tests.simulation --hashes 12 --first 1798569024)
}

echo "compare-traces: the same seeds must give the same traces here and in $2"
mkdir -p build
traces . >build/traces &
there=$(traces "$2")
wait $!
diff build/traces <(echo "$there")
