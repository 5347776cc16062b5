name: Test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # Some tests mount small disks and make network namespaces. Others wait for orphaned processes to end.
      options: --privileged --init
    steps:
      - name: Install the programs that the tests need
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends maven procps iproute2 locales-all
      - uses: actions/checkout@v5
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: astral-sh/setup-uv@v7
      - name: Install the Python of .python-version
        run: uv venv --seed /opt/python && echo /opt/python/bin >>"$GITHUB_PATH"
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry
            /usr/local/cargo/build/starling
            ~/.cache/starling
            ~/.cache/kafka-*
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml', '**/requirements.txt') }}
          restore-keys: test-
      - run: .ci/run
        env:
          CI_MINUTES: ""
      - name: Keep only dependencies in the cache
        run: make clean
