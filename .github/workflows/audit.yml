name: Audit

# Runs daily as well as in CI, because new advisories appear without any change to this repository.
on:
  schedule:
    - cron: "17 4 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    name: cargo-deny, pip-audit and actionlint
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v3
      - run: make audit
