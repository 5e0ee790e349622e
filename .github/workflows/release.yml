name: Release

# Checks a tagged commit and builds its wheels. Publishing is manual: docs/internals/releasing.md.
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  wheels:
    needs: checks
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, processor: x86_64 }
          - { runner: ubuntu-24.04-arm, processor: aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      - run: make wheels WHEELS_ARGS="--processor ${{ matrix.processor }}"
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.processor }}
          path: target/wheels/*.whl
          if-no-files-found: error
