# Every target makes what it needs first: .venv with the locked requirements, then the extension
# built into it. Stamps lie inside .venv, so deleting .venv is a clean start.
.DEFAULT_GOAL := help
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:

PYTHON ?= python3
FUZZ_SECONDS ?= 60
BENCH_ARGS ?=
CONTENDERS_ARGS ?=
ABUSE_ARGS ?=
HONESTY_ARGS ?=
ROLLING_ARGS ?=
MEMBERSHIP_ARGS ?=
ZEEBE_ARGS ?=
SIM_ARGS ?=
WHEELS_ARGS ?=
STORM_ARGS ?= --minutes=1
CARGO_FUZZ_VERSION := 0.13.2

VENV := .venv
BIN := $(VENV)/bin
VENV_STAMP := $(VENV)/.stamp-requirements
BUILD_STAMP := $(VENV)/.stamp-extension
TOOLS := target/tools
DOCS := docs/_build
INTEROP := target/interop
SCANNER := target/scanner
GRPC_CLIENTS := target/grpc-clients
WHEEL_TOOLS := target/wheels-tools

# Cargo shows what it compiles; pip has nothing to tell, for all packages are there.
DEVELOP = PIP_QUIET=1 VIRTUAL_ENV=$(abspath $(VENV)) $(abspath $(BIN))/maturin develop --release --locked

RUST_SOURCES := $(shell find rust -path rust/fuzz -prune -o \( -name '*.rs' -o -name Cargo.toml \) -print 2>/dev/null)
FUZZ_TARGETS = $(patsubst rust/fuzz/fuzz_targets/%.rs,%,$(wildcard rust/fuzz/fuzz_targets/*.rs))

.PHONY: help prerequisites interop licences scanner grpc-clients build bench contenders zeebe edge honesty rolling abuse sim storm membership test wheels lint docs rustdoc fuzz lock clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' Makefile

prerequisites:
	@scripts/prerequisites.sh $(PYTHON)

$(VENV_STAMP): requirements/dev.txt
	@scripts/prerequisites.sh $(PYTHON)
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@echo "Installing the locked packages into $(VENV)"
	$(BIN)/python -m pip install --disable-pip-version-check --require-hashes -r requirements/dev.txt
	touch $@

$(BUILD_STAMP): $(VENV_STAMP) Cargo.toml Cargo.lock pyproject.toml bench/pyproject.toml $(RUST_SOURCES)
	@scripts/prerequisites.sh $(PYTHON)
	@echo "Compiling the library, then the benchmark: minutes the first time, seconds later"
	@touch $@.begun # what is edited meanwhile is newer
	$(DEVELOP)
	cd bench && $(DEVELOP)
	mv $@.begun $@

build: $(BUILD_STAMP) ## create .venv and build the library and its benchmark into it

bench: build ## measure what encryption costs, in the process and at proxies (5 minutes, 7 on a busy machine)
	$(BIN)/ztransport bench run $(BENCH_ARGS)

contenders: build ## measure ztransport beside what Python users would pick instead
	$(BIN)/python -m ztransport_bench.contenders $(CONTENDERS_ARGS)
	-$(BIN)/python -m ztransport_bench.grpc_calls

zeebe: build interop ## measure ztransport beside a real Zeebe's messaging (4 minutes)
	$(BIN)/python -m ztransport_bench.zeebe $(ZEEBE_ARGS)

edge: build ## let five real clients of Zeebe work through an edge, and print their table
	@$(BIN)/python scripts/grpc_clients.py $(GRPC_CLIENTS) --all
	$(BIN)/python -m tests.edge_sessions

honesty: build ## run the experiments with known answers on the suite itself, and print their table
	$(BIN)/python -m tests.known_answers $(HONESTY_ARGS)

rolling: build ## change a cluster under load, certificates and from plaintext to TLS, and print its table
	$(BIN)/python -m tests.rolling_updates $(ROLLING_ARGS)

abuse: build ## run the wall-clock abuse cases and print their table
	$(BIN)/python -m tests.abuse $(ABUSE_ARGS)

sim: build ## table and curves of the kept simulation record; SIM_ARGS="--run RECORD" measures again
	cargo build --locked --quiet -p ztransport-sim
	cargo build --release --locked --quiet -p ztransport-sim
	$(BIN)/python -m ztransport_bench.sim $(SIM_ARGS)

storm: ## live through simulated storms, after those of the record; STORM_ARGS="--minutes=60" or --help
	cargo build --release --locked --quiet -p ztransport-sim
	@mkdir -p results
	target/release/ztransport-storm --record=results/storm.json $(STORM_ARGS)

membership: build ## the kept comparison with kinship; MEMBERSHIP_ARGS="--run RECORD" measures (10 minutes)
	$(BIN)/python -m ztransport_bench.membership $(MEMBERSHIP_ARGS)

# Without a JDK or a registry it says so, and the tests that need it are skipped.
interop:
	@scripts/interop.sh $(INTEROP)

licences: interop ## list what runs on the side of the real Zeebe in tests, with its licences
	@cat $(INTEROP)/licences.md

# Without PyPI it says so, and the test that needs it is skipped.
scanner: $(VENV_STAMP)
	@scripts/scanner.sh $(SCANNER) $(BIN)/python

# Without a toolchain or a registry it says so, and the tests that need it are skipped.
grpc-clients: $(VENV_STAMP)
	@$(BIN)/python scripts/grpc_clients.py $(GRPC_CLIENTS)

test: build interop scanner grpc-clients ## Rust and Python tests; the first time they fetch a real Zeebe to talk to
	cargo test --workspace --locked --no-run
	cargo test --workspace --locked --quiet
	$(BIN)/python -m pytest

# It has an environment of its own: whoever only builds or tests needs none of its tools.
$(WHEEL_TOOLS)/.installed: requirements/wheels.txt
	$(PYTHON) -m venv $(WHEEL_TOOLS)
	$(WHEEL_TOOLS)/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes -r $<
	touch $@

wheels: prerequisites $(WHEEL_TOOLS)/.installed ## build wheels for x86-64 and ARM and run them; WHEELS_ARGS=--help
	PATH="$(abspath $(WHEEL_TOOLS))/bin:$$PATH" python -m scripts.wheels $(WHEELS_ARGS)

lint: build ## formatting, lints, types, the stub and the rules of the house
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked --quiet -- -D warnings
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --strict python bench/ztransport_bench scripts
	$(BIN)/python -m mypy.stubtest ztransport._ztransport
	$(BIN)/python -m pytest --quiet tests/project

docs: $(VENV_STAMP) ## build the site: the guide, the API reference and how it is built
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going docs $(DOCS)
	@echo "Open $(DOCS)/index.html"

rustdoc: prerequisites ## build the pages of the Rust crates
	RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps --locked --quiet
	@echo "Open target/doc/ztransport_engine/index.html"

$(TOOLS)/bin/cargo-fuzz:
	cargo install --quiet --locked --root $(TOOLS) --version $(CARGO_FUZZ_VERSION) cargo-fuzz

# What fuzzing finds on the way goes below target; the kept corpus only seeds it.
fuzz: prerequisites $(TOOLS)/bin/cargo-fuzz ## fuzz every door for FUZZ_SECONDS (default 60); needs a C++ compiler
	@test -n "$(FUZZ_TARGETS)" || { echo "no fuzz target in rust/fuzz/fuzz_targets" >&2; exit 2; }
	@for target in $(FUZZ_TARGETS); do \
	    echo "fuzzing $$target for $(FUZZ_SECONDS) s"; \
	    mkdir -p target/fuzz/$$target; \
	    RUSTC_BOOTSTRAP=1 PATH="$(abspath $(TOOLS))/bin:$$PATH" cargo fuzz run --fuzz-dir rust/fuzz -s none $$target \
	        target/fuzz/$$target rust/fuzz/corpus/$$target \
	        -- -max_total_time=$(FUZZ_SECONDS) -max_len=65536 -print_final_stats=1; \
	done

lock: $(VENV_STAMP) ## write requirements/dev.txt again from pyproject.toml and requirements/dev.in
	scripts/lock.sh $(BIN)/python

clean: ## remove what make created
	cargo clean --quiet
	rm -rf $(VENV) $(DOCS) results .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find python bench tests -name __pycache__ -prune -exec rm -rf {} +
	rm -f python/ztransport/_ztransport.*.so
