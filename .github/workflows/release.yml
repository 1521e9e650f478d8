# Builds and tests the files of a release, and keeps them as the artifact `release`. It publishes nothing (RELEASING.md).
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash # Naming the shell switches pipefail on.

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  audit:
    uses: ./.github/workflows/audit.yml

  source:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.12"
      - run: make dist sbom
      - name: Read the version
        id: version
        run: |
          version=$(.venv/bin/hatchling version)
          echo "version=$version" >>"$GITHUB_OUTPUT"
      - name: Check that the tag and the baselines belong to this version
        if: github.ref_type == 'tag'
        env:
          VERSION: ${{ steps.version.outputs.version }}
        run: |
          diff <(echo "v$VERSION") <(echo "$GITHUB_REF_NAME")
          .venv/bin/python -m pytest tests/compatibility -m "not long"
      - name: Test the pure wheel, and that every dependency has wheels
        run: .venv/bin/python -m pytest tests/deploy/test_release.py -k "not test_compiled_wheel"
      - name: Add the chart and the locked dependencies
        run: |
          helm package deploy/helm/raftcache --destination dist
          cp requirements/server.txt dist/
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: source
          path: dist
          if-no-files-found: error

  wheel:
    strategy:
      fail-fast: false
      matrix:
        python: [cp311, cp312, cp313, cp314]
        arch: [x86_64, aarch64]
    runs-on: ${{ matrix.arch == 'aarch64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.12"
      - run: pip install --require-hashes -r requirements/release.txt
      - name: Compile and test the wheel
        env:
          IDENTIFIER: ${{ matrix.python }}-manylinux_${{ matrix.arch }}
        run: cibuildwheel --only "$IDENTIFIER" --output-dir dist
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: wheel-${{ matrix.python }}-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  image:
    needs: [source, wheel]
    strategy:
      fail-fast: false
      matrix:
        arch: [x86_64, aarch64]
    runs-on: ${{ matrix.arch == 'aarch64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 20
    env:
      VERSION: ${{ needs.source.outputs.version }}
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: wheel-*-${{ matrix.arch }}
          merge-multiple: true
          path: dist
      - name: Build the image from the tested wheel
        run: >-
          docker build --file deploy/Dockerfile --build-arg WHEEL_FROM=dist --tag "raftcache:$VERSION"
          --label "org.opencontainers.image.version=$VERSION"
          --label "org.opencontainers.image.revision=$GITHUB_SHA"
          --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
      - name: Test the image
        run: docker run --rm --interactive --entrypoint python "raftcache:$VERSION" - compiled <deploy/smoke_test.py
      - name: Save the image
        run: docker save "raftcache:$VERSION" | gzip >"dist/image-raftcache-$VERSION-$ARCH.tar.gz"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: image-${{ matrix.arch }}
          path: dist/image-*
          if-no-files-found: error

  collect:
    needs: [ci, audit, source, wheel, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: "{source,wheel-*,image-*}"
          merge-multiple: true
          path: dist
      - name: Write the checksums
        working-directory: dist
        run: sha256sum -- * >SHA256SUMS
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: release
          path: dist
          if-no-files-found: error
