name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

# A new push cancels the run of the one before it. A release has a group of its own.
concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

permissions:
  contents: read

# Otherwise make would download the pinned Rust, and nothing would test the newest.
env:
  RUSTUP_TOOLCHAIN: stable

jobs:
  # Warnings are errors here, and each Rust release adds some, so the toolchain is pinned.
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      RUSTUP_TOOLCHAIN: "1.95.0"
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
      - run: make lint check-fuzzers docs rustdoc

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.88 --profile minimal
      - run: cargo +1.88 check --workspace --locked

  oldest-dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: Swatinem/rust-cache@v2
      - run: make test-oldest test-trios

  # Rust's tests do not depend on Python, so they run once for each processor.
  rust:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      - run: make quick-rust slow-rust

  python:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.11", "3.12", "3.13", "3.14", "3.14t", "3.15"]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: Swatinem/rust-cache@v2
      - run: make quick-python slow-python small-stress explore

  # grpcio has no wheel for 3.14t, so the job above skips its tests there. This one compiles it, and
  # pip's cache keeps the result until the locked requirements change.
  grpcio-without-the-gil:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14t"
          cache: pip
          cache-dependency-path: requirements/dev.txt
      - uses: Swatinem/rust-cache@v2
      - run: make quick-python slow-python GRPCIO=yes

  interoperability:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the test of mixed versions builds the last release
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
      - uses: mamba-org/setup-micromamba@v3 # installs Traefik, whose tests would be skipped
      - uses: Swatinem/rust-cache@v2
      - name: Install the programs whose tests would be skipped
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends nghttp2-client openssh-server stunnel4
          make target/contenders/bin/nats-server
      - run: make test-tools

  audit:
    uses: ./.github/workflows/audit.yml
