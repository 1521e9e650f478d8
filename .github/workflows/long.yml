# Runs the checks that CI leaves out (CONTRIBUTING.md). They are spread over several jobs, because a job may take six hours at most.
name: Long checks

on:
  schedule:
    - cron: "17 2 * * 6" # every Saturday
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash # Naming the shell switches pipefail on.

jobs:
  check-long:
    strategy:
      fail-fast: false
      matrix:
        checks:
          - test-long redis-suites redis-failover
          - redis-sizes redis-switch test-upgrade
          - oldest newest test-release wheels
          - zoo sim fuzz
          - jepsen languages flips power-cuts
          - test-deploy
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # `make test-upgrade` starts from an earlier commit.
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          # The last one is the default, and `make wheels` finds the others.
          python-version: |
            3.14
            3.13
            3.12
            3.11
      - name: Install the system packages
        # The runner has Chromium and its driver, which Ubuntu packages only as a snap.
        run: |
          sudo apt-get update
          grep -hv '^chromium' requirements/debian{,-check,-redis}.txt | xargs sudo apt-get install --yes --no-install-recommends
          sudo systemctl stop haproxy prometheus prometheus-redis-exporter
          conda create --quiet --yes --prefix "$RUNNER_TEMP/conda" --override-channels --channel conda-forge grpcurl micromamba valkey-server=9
          sudo ln -s "$RUNNER_TEMP/conda/bin/"{grpcurl,micromamba,valkey-server} /usr/local/bin/
      - name: Prepare for Ubuntu's Docker and for Debian trees
        if: matrix.checks == 'test-deploy'
        run: |
          sudo apt-get remove --yes containerd.io docker-ce docker-ce-cli
          sudo apt-get install --yes debian-archive-keyring
      - name: Run the checks as root
        env:
          CHECKS: ${{ matrix.checks }}
        run: sudo env "PATH=$PATH" make check-long "CHECKS=$CHECKS"
      - name: Make the reports readable
        if: failure()
        run: sudo chown --recursive "$USER" .
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: failure()
        with:
          name: reports of ${{ matrix.checks }}
          path: |
            build/check-long
            build/redis-suites/*.tsv
            build/redis-sizes
            build/redis-switch/*/*.log
            build/screenshots
            jepsen-style/runs
