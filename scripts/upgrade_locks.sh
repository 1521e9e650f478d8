#!/usr/bin/env bash
# Usage: upgrade_locks.sh PYTHON
#
# Moves every lock file to the newest versions that pyproject.toml and each package.json allow.
set -euo pipefail

if [ ! -x .venv-lock/bin/uv ]; then
    "$1" -m venv .venv-lock
    .venv-lock/bin/python -m pip install --quiet --disable-pip-version-check 'uv>=0.9,<1'
fi

compile() {
    .venv-lock/bin/uv pip compile --quiet --upgrade --universal --python-version 3.11 --generate-hashes --no-annotate \
        --no-emit-index-url --no-emit-find-links --custom-compile-command "make upgrade" "$@"
}

compile --extra dev pyproject.toml -o requirements/dev.txt
for group in s3 kubernetes redis mutants; do
    compile --group "$group" -c requirements/dev.txt -o "requirements/$group.txt"
done
compile --extra server --extra otlp --extra redis --extra s3 pyproject.toml \
    -c requirements/dev.txt -c requirements/s3.txt -o requirements/server.txt
# `make test-long` installs these two groups into one environment.
compile --group plots -c requirements/dev.txt -c requirements/s3.txt -o requirements/plots.txt
compile --group fastapi pyproject.toml -o requirements/fastapi.txt
for group in audit fuzz proto site; do
    compile --group "$group" -o "requirements/$group.txt"
done
compile --group release -c requirements/dev.txt -o requirements/release.txt
for folder in clients/nodejs examples/redis/express tests/redis_suites/programs/{bullmq,socketio}; do
    (cd "$folder" && npm install --package-lock-only --ignore-scripts --silent --no-audit --no-fund)
done
git diff --stat -- requirements examples tests/redis_suites
