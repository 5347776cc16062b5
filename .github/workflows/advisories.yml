name: Advisories

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.100
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make advisories
