#!/usr/bin/env bash
# Usage: write_sbom.sh PROGRAMS
#
# Writes the locked dependencies of a node into dist/ as a CycloneDX SBOM. The folder PROGRAMS has cyclonedx-py.
set -euo pipefail

version=$(sed -n 's/^VERSION = "\(.*\)"$/\1/p' raftcache/version.py)
mkdir -p dist
# The lock does not say which package needs which, so the SBOM is a flat list. The library warns of that.
export PYTHONWARNINGS="ignore:The Component this BOM is describing"
# cyclonedx-py cannot read a dynamic version. It checks its output against the schema of CycloneDX.
"$1/cyclonedx-py" requirements requirements/server.txt --output-reproducible --output-file "dist/raftcache-$version.cdx.json" \
    --pyproject <(sed "s/^dynamic = \[\"version\"\]/version = \"$version\"/" pyproject.toml)
echo "wrote dist/raftcache-$version.cdx.json"
