name: Daily

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stress:
    name: Stress tests, simulation and fuzzers
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "21"
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: "22"
      - uses: Swatinem/rust-cache@v2
      - run: make stress
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: stress-results
          path: |
            results/*.json
            rust/fuzz/artifacts

  # The first job skips the trial, which needs root for its network namespaces.
  trial:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: Swatinem/rust-cache@v2
      - run: sudo apt-get update -qq && sudo apt-get install -qq iproute2 nftables
      - run: make build
      - run: sudo unshare --net --mount true # fails where the trial would skip itself
      - run: sudo .venv/bin/python -m tests.stress trial

  # Elsewhere the tests raise the requests' default timeout, which can hide a stalled call.
  default-timeout:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: Swatinem/rust-cache@v2
      - run: make test PYTEST_WORKERS=2 PYTEST_ARGS="-p no:tests.support.timeouts"

  # The Trio backend relies on Trio's internals, so the locked version is not enough to test with.
  newest-trio:
    strategy:
      fail-fast: false
      matrix:
        trio: [trio, "trio @ git+https://github.com/python-trio/trio"]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - uses: Swatinem/rust-cache@v2
      - run: make develop
      - run: .venv/bin/python -m pip install --upgrade "${{ matrix.trio }}"
      - run: .venv/bin/python -m pytest --numprocesses=auto -m "not tools" tests/{core,backends,metrics,tracing,zeebe} --ignore tests/backends/test_trio_internals.py
      - name: Fail if the newest release of Trio is untested
        if: ${{ !cancelled() && matrix.trio == 'trio' }}
        run: .venv/bin/python -m pytest tests/backends/test_trio_internals.py

  # No published record is from ARM. bench/records/README.md says how to add this one.
  benchmark-on-arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: Swatinem/rust-cache@v2
      - run: make bench BENCH_ARGS="--blocks 12 --directory results/arm"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: arm-record
          path: results/arm
          if-no-files-found: error

  container:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: docker build -t ztransport -f Containerfile .
      - run: docker run --init ztransport make test
