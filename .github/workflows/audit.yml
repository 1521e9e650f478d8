# Looks up the locked dependencies in the databases of known vulnerabilities (RELEASING.md).
# It is not a part of CI, because a new advisory would then fail changes that have nothing to do with it.
name: Audit

on:
  schedule:
    - cron: "43 4 * * *" # every day
  pull_request:
    paths: [requirements/server.txt, requirements/audit.txt, clients/nodejs/package-lock.json]
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - run: make audit
