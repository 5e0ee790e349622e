# Every target first builds its prerequisites: .venv with the locked requirements, then the extension
# in it. The stamp files are inside .venv, so deleting .venv gives a clean start.
.DEFAULT_GOAL := help
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:
# Several targets install into .venv. Cargo and pytest use all cores by themselves.
.NOTPARALLEL:

PYTHON ?= python3
FUZZ_SECONDS ?= 60
# What `make stress`, `make compare` and `make repeat` run. Only the command line sets them,
# because some shells export NAME.
NAME :=
ARGS :=
BENCH_ARGS ?=
NOTEBOOK_ARGS ?= $(if $(filter 0,$(shell id -u)),--allow-root)
WHEELS_ARGS ?=
EXPLORE_ARGS ?=
PYTEST_ARGS ?=
# Tests wait for sockets and child processes much of the time, so a core serves two workers.
PYTEST_WORKERS ?= $(shell cores=$$(nproc); echo $$((cores < 4 ? 2 * cores : 8)))
CARGO_FUZZ_VERSION := 0.13.2

VENV := .venv
BIN := $(VENV)/bin
VENV_STAMP := $(VENV)/.stamp-requirements
# The part of the requirements that compiling needs.
MATURIN_STAMP := $(VENV)/.stamp-maturin
# The part that `make bench` needs besides.
RUNTIME_STAMP := $(VENV)/.stamp-runtime
# The part that `make test` needs besides.
TEST_STAMP := $(VENV)/.stamp-test
# .venv holds one build. The first stamp marks it as up to date, the second as also optimised.
CURRENT_STAMP := $(VENV)/.stamp-current
BUILD_STAMP := $(VENV)/.stamp-extension
TOOLS := target/tools
DOCS := docs/_build
INTEROP := target/interop
SCANNER := target/scanner
GRPC_CLIENTS := target/grpc-clients
WHEEL_TOOLS := target/wheels-tools
AUDIT_TOOLS := target/audit-tools
CONTENDERS := target/contenders

# These make one word for the shell, whatever characters the path has.
quoted = '$(subst ','\'',$(1))'
absolute = $(call quoted,$(abspath $(1)))
# A name or a path with ~ is left to the shell.
BASE_PYTHON := $(if $(shell test -x $(call quoted,$(PYTHON)) && echo path),$(call quoted,$(PYTHON)),$(PYTHON))

# The check unpacks a toolchain into this folder if the machine has no usable Rust.
RUST := $(VENV)/rust
PREREQUISITES := scripts/prerequisites.sh $(BASE_PYTHON) $(RUST)
export PATH := $(abspath $(RUST)/bin):$(value PATH)
# pyproject.toml names a wrapper of maturin's backend.
export MATURIN_NO_MISSING_BUILD_BACKEND_WARNING := 1
# maturin refuses to choose between .venv and an active conda environment.
unexport CONDA_PREFIX

# Rust's default linker, lld, takes a % in the output's path for a placeholder. GNU ld does not.
ifneq ($(findstring %,$(CURDIR)),)
export CARGO_BUILD_RUSTFLAGS := -Clink-arg=-fuse-ld=bfd
endif

# A free-threaded Python has no wheel of grpcio, and compiling it takes long. So it is left out there
# and the tests that need it are skipped, unless a new .venv is made with GRPCIO=yes.
ABI_FLAGS := $(shell $(or $(wildcard $(BIN)/python),$(BASE_PYTHON)) -c 'import sys; print(sys.abiflags)' 2>/dev/null)
FREE_THREADED := $(findstring t,$(ABI_FLAGS))
GRPCIO ?= $(if $(FREE_THREADED),no,yes)
WITHOUT_GRPCIO := $(filter no,$(GRPCIO))
LOCKED = $(if $(WITHOUT_GRPCIO),<(awk '/^[^ ]/ { keep = !/^grpcio/ } keep' $^),$^)

# Cargo shows its progress. pip stays quiet and offline, because the locked packages are installed.
DEVELOP = PIP_QUIET=1 PIP_NO_INDEX=1 VIRTUAL_ENV=$(call absolute,$(VENV)) \
    $(call absolute,$(BIN)/maturin) develop --locked
# Compiles both packages while pip installs $(PACKAGES). Nothing flows through the pipe: it waits for
# both sides, and lets Ctrl-C reach both. If pip fails, it runs again, so that its error comes last.
PACKAGES = $(RUNTIME_STAMP)
INSTALL_PACKAGES = $(MAKE) --silent --no-print-directory --jobs=1 $(PACKAGES)
COMPILE = { nice -n 5 $(INSTALL_PACKAGES) &>/dev/null || true; } | \
    CARGO=$(call absolute,scripts/cargo_both.sh) BUILD_PROFILE=$(1) $(DEVELOP) --skip-install --profile $(1) \
    && $(INSTALL_PACKAGES)
# `maturin develop` always installs the dependencies, and grpcio is one of the benchmark's.
DEVELOP_BENCH = cd bench && $(if $(WITHOUT_GRPCIO),$(DEVELOP_ALONE),$(DEVELOP) $(1))
DEVELOP_ALONE = PATH=$(call absolute,$(BIN)):"$$PATH" MATURIN_PEP517_ARGS="--locked --profile $(if $(1),release,dev)" \
    python -m pip install --quiet --no-deps --no-build-isolation --editable .
# Importing grpcio would turn the GIL on. Without bytecode, each process would compile the sources.
PYTEST = PYTHONDONTWRITEBYTECODE= $(if $(FREE_THREADED),PYTHON_GIL=0) $(BIN)/python -m pytest \
    --numprocesses=$(PYTEST_WORKERS)
OWN_TESTS := --dist=worksteal --ignore=tests/bench --ignore=tests/interop --ignore=tests/stress
# The binding has no Rust tests. The other two crates have the simulators and loom, which changes
# a feature of h2's dependencies, so that Cargo would compile much of the extension again.
QUICK_CRATES := --workspace $(addprefix --exclude=ztransport-,py handoff sim)
# Model checkers and simulators are much faster with the code that they explore optimised.
# The load generator is listed for its features, which the crates were compiled with.
SLOW_NAMES := gossip handoff proto sim tls
SLOW_CRATES := $(addprefix --package=ztransport-,$(SLOW_NAMES) load) \
    $(foreach crate,engine gossip handoff proto sim,--config=profile.dev.package.ztransport-$(crate).opt-level=1) \
    --config=profile.dev.package.loom.opt-level=1
OTHER_CRATES := --workspace $(addprefix --exclude=ztransport-,py $(SLOW_NAMES))
# A Rust test has no watchdog of its own.
CARGO_TEST := timeout --foreground --verbose 30m cargo test --locked

RUST_SOURCES := $(shell find rust -path rust/fuzz -prune -o \( -name '*.rs' -o -name '*.c' -o -name Cargo.toml \) -print 2>/dev/null)
BUILD_SOURCES := Cargo.toml Cargo.lock pyproject.toml bench/pyproject.toml $(RUST_SOURCES)
FUZZ_TARGETS = $(patsubst rust/fuzz/fuzz_targets/%.rs,%,$(wildcard rust/fuzz/fuzz_targets/*.rs))

STRESS_TESTS := $(sort $(patsubst tests/stress/%/,%,$(dir $(wildcard tests/stress/*/test_*.py))))
STRESS_NAMES := $(STRESS_TESTS) explorer storm fuzz
COMPARISONS := contenders grpc_calls grpc_servicers grpc_sync_servicers membership sim zeebe

.PHONY: help prerequisites build pgo develop test test-slow test-tools test-oldest test-trios test-all lint lint-tools audit docs rustdoc
.PHONY: bench notebook repeat explore stress compare interop licences scanner grpc-clients wheels lock clean
.PHONY: proxies edge-tools edge-interop simulators stress-all $(STRESS_NAMES:%=stress-%) $(COMPARISONS:%=compare-%)

# `make help` lists the targets marked "##".
help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-10s %s\n", $$1, $$2 }' Makefile
	@printf '\n%s\n' "Names for stress: $(STRESS_NAMES)" "Names for compare: $(COMPARISONS)" | fmt -w 96

prerequisites:
	@$(PREREQUISITES)

$(MATURIN_STAMP): LOCKED = <(awk '/^[^ ]/ { keep = /maturin/ } keep' $^)
$(MATURIN_STAMP): requirements/runtime.txt
$(RUNTIME_STAMP): requirements/runtime.txt | $(MATURIN_STAMP)
$(TEST_STAMP): requirements/test.txt | $(RUNTIME_STAMP)
$(VENV_STAMP): requirements/dev.txt | $(TEST_STAMP)
$(VENV)/.stamp-notebook: requirements/notebook.txt | $(RUNTIME_STAMP)
$(MATURIN_STAMP) $(RUNTIME_STAMP) $(TEST_STAMP) $(VENV_STAMP) $(VENV)/.stamp-notebook:
	@$(PREREQUISITES)
	scripts/install_locked.sh $(BASE_PYTHON) $(VENV) $(LOCKED)
	touch $@

# A build is stamped with the time at which it began, so that files edited meanwhile are newer.
$(BUILD_STAMP): $(BUILD_SOURCES) | $(MATURIN_STAMP)
	@$(PREREQUISITES)
	@echo "Compiling the library and the benchmark: minutes the first time, seconds later"
	@rm -f $(CURRENT_STAMP) && touch $@.begun
	@$(call COMPILE,release)
	$(DEVELOP) --release
	$(call DEVELOP_BENCH,--release)
	@scripts/fix_launchers.sh $(VENV)
	@touch -r $@.begun $(CURRENT_STAMP) && mv $@.begun $@

$(CURRENT_STAMP): $(BUILD_SOURCES) | $(MATURIN_STAMP)
	@$(PREREQUISITES)
	@rm -f $(BUILD_STAMP) && touch $@.begun
	@$(call COMPILE,dev)
	$(DEVELOP)
	$(call DEVELOP_BENCH)
	@scripts/fix_launchers.sh $(VENV)
	@mv $@.begun $@

build develop: PACKAGES = $(VENV_STAMP)
test: PACKAGES = $(TEST_STAMP)
notebook: PACKAGES = $(VENV)/.stamp-notebook

build: $(BUILD_STAMP) $(VENV_STAMP) ## create .venv and install optimised builds of both packages

# It lasts until the next change of the Rust sources.
pgo: $(BUILD_STAMP) $(RUNTIME_STAMP) ## make the library's build profile-guided, which is faster (12 minutes)
	$(BIN)/python -m scripts.pgo
	@scripts/fix_launchers.sh $(VENV)

# Keeps an optimised build that is current. Otherwise it installs the development profile, which
# compiles faster and shares its crates with the Rust tests.
develop: $(CURRENT_STAMP) $(VENV_STAMP)

test: $(CURRENT_STAMP) $(TEST_STAMP) ## run the quick tests of Rust and Python
	$(CARGO_TEST) $(QUICK_CRATES) --tests --quiet
	$(PYTEST) $(OWN_TESTS) -m "not slow and not tools" $(PYTEST_ARGS)
	@echo "The quick tests passed. 'make test-all' adds the slow ones, the model checkers, the"
	@echo "simulators, safe mode, the benchmark's own tests, and Java, Go and Node peers."

repeat: develop ## run tests 50 times beside busy processes: ARGS="FILE -k NAME"
	scripts/under_load.sh env $(PYTEST) --count=50 $(or $(ARGS),$(error name the tests: ARGS="FILE -k NAME"))

test-all: test test-slow test-tools ## also run the slow tests, simulators, and tests with other programs

test-slow: develop # the rest of the tests that need only Python and Rust
	$(CARGO_TEST) $(OTHER_CRATES) --doc --quiet
	$(CARGO_TEST) $(OTHER_CRATES) --tests --quiet -- --ignored
	$(CARGO_TEST) $(SLOW_CRATES) --doc --quiet
	$(CARGO_TEST) $(SLOW_CRATES) --tests --quiet -- --include-ignored
	$(PYTEST) $(OWN_TESTS) -m "slow and not tools" $(PYTEST_ARGS)
	ZTRANSPORT_SAFE_MODE=1 $(PYTEST) --dist=worksteal -m "not tools" tests/core $(PYTEST_ARGS)

# A toolchain that is not installed skips its tests; one that is installed and fails is an error.
test-tools: develop interop scanner grpc-clients # the tests of the benchmark, and with other programs
	@$(BIN)/python scripts/proxies.py
	$(PYTEST) --dist=loadfile -m tools $(PYTEST_ARGS)

test-oldest: develop grpc-clients # test with every dependency at its lower bound; needs Python 3.11
	scripts/test_oldest.sh $(VENV) target/oldest --numprocesses=$(PYTEST_WORKERS) $(PYTEST_ARGS)

test-trios: develop # test each release of Trio whose tasks the extension writes to
	scripts/test_trios.sh $(BIN)/python target/trios $(PYTEST_ARGS)

lint: develop ## check formatting, lints, types and import layers
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked --quiet -- -D warnings
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-logo --no-cache
	$(BIN)/mypy --strict python bench/ztransport_bench scripts
	$(BIN)/python -m mypy.stubtest ztransport._ztransport

lint-tools: prerequisites # cargo-deny without advisories, actionlint, and the list of licences
	deny=$$(scripts/tool.sh cargo-deny) && "$$deny" --locked check licenses bans sources
	lint=$$(scripts/tool.sh actionlint) && "$$lint"
	$(BASE_PYTHON) scripts/licences.py --check

audit: lint-tools $(AUDIT_TOOLS)/.installed ## check the dependencies' licences and known vulnerabilities
	deny=$$(scripts/tool.sh cargo-deny) && "$$deny" --locked check advisories
	$(AUDIT_TOOLS)/bin/pip-audit --disable-pip --require-hashes --requirement requirements/dev.txt

# Any other option may choose a profile, or a workload or variant that the profile `brief` lacks.
BRIEF_OPTIONS := --blocks --cipher --csv --directory --hosts --label --p99 --place --port --remote-python \
    --rtt --scheduler --seconds --seed --tls-ca-file --tls-cert --tls-key --verbose --without
BENCH_PROFILE = $(if $(filter-out $(BRIEF_OPTIONS),$(filter --%,$(subst =, ,$(BENCH_ARGS)))),,--profile brief)

# A run starts over a hundred servers. Without bytecode, as under PYTHONDONTWRITEBYTECODE, each
# would compile the sources again.
bench: $(BUILD_STAMP) $(RUNTIME_STAMP) ## measure what encryption costs, in the process and at a proxy (2 minutes)
	@$(BIN)/python -m compileall -q python bench/ztransport_bench
	@$(BIN)/python scripts/proxies.py
	$(BIN)/ztransport bench run $(BENCH_PROFILE) $(BENCH_ARGS)

notebook: $(BUILD_STAMP) $(VENV)/.stamp-notebook ## open the latest run in JupyterLab
	$(BIN)/jupyter lab $(NOTEBOOK_ARGS) notebooks/tls_or_proxy.ipynb

explore: develop # disturb a seeded sample of scenarios; EXPLORE_ARGS="--minutes 20" or --help
	$(BIN)/python -m tests.explorer $(EXPLORE_ARGS)

# Expands to NAME if it is among the given names, and otherwise stops make with a list of them.
chosen = $(if $(filter-out $(1),$(or $(NAME),none)),$(error set NAME to one of: $(1)),$(NAME))

# The tests run one after another, also under `make -j`, because they measure times.
stress: ## run all long tests, or one: NAME=abuse ARGS=--help
	@$(MAKE) --no-print-directory --jobs=1 --keep-going \
	    $(addprefix stress-,$(if $(NAME)$(ARGS),$(call chosen,$(STRESS_NAMES)),$(STRESS_NAMES)))

$(STRESS_TESTS:%=stress-%) stress-all: stress-%: build
	$(BIN)/python -m tests.stress $* $(ARGS) $(args.$*) $(STRESS_ARGS)

stress-edge_sessions: edge-tools
stress-edge_upstream: edge-tools $(if $(ARGS)$(EDGE_ARGS),,edge-interop)
stress-group_load: $(CONTENDERS)/bin/nats-server
stress-known_answers: proxies
stress-zeebe_members: interop
args.group_load = --contenders $(CONTENDERS)

# With all tools built, these files run the cases that `make test-all` skips.
edge-interop: build edge-tools
	$(BIN)/python -m pytest tests/interop/test_grpc_client.py tests/interop/test_edge_upstreams.py

stress-explorer: build
	$(BIN)/python -m tests.explorer $(or $(ARGS),$(EXPLORE_ARGS),--minutes 20)

stress-storm:
	cargo build --release --locked --quiet -p ztransport-sim
	@mkdir -p results
	target/release/ztransport-storm --record=results/storm.json $(or $(ARGS),$(STORM_ARGS),--minutes=1)

compare: ## compare ztransport with other systems: NAME=contenders ARGS=--help
	@$(MAKE) --no-print-directory --jobs=1 $(addprefix compare-,$(call chosen,$(COMPARISONS)))

$(COMPARISONS:%=compare-%): compare-%: build
	$(if $(filter $(MAY_FAIL),$*),-)$(BIN)/python -m ztransport_bench.comparisons.$* $(ARGS) $(args.$*)

compare-contenders: $(CONTENDERS)/bin/nats-server
compare-sim: simulators
compare-zeebe: interop

# The gossip simulation must give the same trace in both profiles.
simulators:
	cargo build --locked --quiet -p ztransport-sim
	cargo build --release --locked --quiet -p ztransport-sim

proxies: develop
	@$(BIN)/python scripts/proxies.py

edge-tools: proxies
	@$(BIN)/python scripts/grpc_clients.py $(GRPC_CLIENTS) --all

interop:
	@scripts/interop.sh $(INTEROP)

licences: interop # list the Java code that the tests run as Zeebe, with its licences
	@cat $(INTEROP)/licences.md

grpc-clients: $(VENV_STAMP)
	@$(BIN)/python scripts/grpc_clients.py $(GRPC_CLIENTS)

scanner: $(SCANNER)/.installed

# Tools with environments of their own: their requirements conflict with ours or are rarely needed.
$(SCANNER)/.installed: requirements/scanner.txt
$(WHEEL_TOOLS)/.installed: requirements/wheels.txt
$(AUDIT_TOOLS)/.installed: requirements/audit.txt
$(CONTENDERS)/.installed: requirements/contenders.txt
$(SCANNER)/.installed $(WHEEL_TOOLS)/.installed $(AUDIT_TOOLS)/.installed $(CONTENDERS)/.installed:
	scripts/install_locked.sh $(BASE_PYTHON) $(@D) $^
	touch $@

# Links the installed nats-server, or else unpacks the distribution's. Without either, NATS is skipped.
$(CONTENDERS)/bin/nats-server: | $(CONTENDERS)/.installed
	-if found=$$(command -v nats-server); then ln -sf "$$found" $@; else \
	    scripts/unpack_debian.sh $(CONTENDERS)/nats nats-server && ln -sf ../nats/usr/sbin/nats-server $@; fi

wheels: prerequisites $(RUNTIME_STAMP) $(WHEEL_TOOLS)/.installed ## build wheels for x86-64 and ARM and run them; WHEELS_ARGS=--help
	PATH=$(call absolute,$(WHEEL_TOOLS)/bin):"$$PATH" python -m scripts.wheels $(WHEELS_ARGS)

docs: $(VENV_STAMP) ## build the documentation
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going docs $(DOCS)
	@echo "Open $(DOCS)/index.html"

rustdoc: prerequisites # build the documentation of the Rust crates
	RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps --locked --quiet
	@echo "Open target/doc/ztransport_engine/index.html"

$(TOOLS)/bin/cargo-fuzz:
	cargo install --quiet --locked --root $(TOOLS) --version $(CARGO_FUZZ_VERSION) cargo-fuzz

# New inputs are saved in target/fuzz; the stored corpus only seeds the fuzzer.
stress-fuzz: prerequisites $(TOOLS)/bin/cargo-fuzz
	@test -n "$(FUZZ_TARGETS)" || { echo "no fuzz target in rust/fuzz/fuzz_targets" >&2; exit 2; }
	@for target in $(FUZZ_TARGETS); do \
	    echo "fuzzing $$target for $(FUZZ_SECONDS) s"; \
	    mkdir -p target/fuzz/$$target; \
	    RUSTC_BOOTSTRAP=1 PATH=$(call absolute,$(TOOLS)/bin):"$$PATH" cargo fuzz run --fuzz-dir rust/fuzz -s none $$target \
	        target/fuzz/$$target rust/fuzz/corpus/$$target \
	        -- -max_total_time=$(FUZZ_SECONDS) -max_len=65536 -print_final_stats=1; \
	done

lock: $(VENV_STAMP) ## regenerate the locked requirements and the third-party licences
	scripts/lock.sh $(BIN)/python
	$(BIN)/python scripts/licences.py

# Only Cargo knows where it builds, but the machine may have no usable Cargo.
clean: ## remove what make created
	cargo clean --quiet 2>/dev/null || true
	rm -rf target $(VENV) $(DOCS) results .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find python bench tests -name __pycache__ -prune -exec rm -rf {} +
	rm -f python/ztransport/_ztransport.*.so

# The targets of earlier releases, what each runs now, and where their variables go.
former.abuse = $(if $(filter --fuzz,$(ABUSE_ARGS)),stress-fuzz) stress-abuse
former.contenders = compare-contenders compare-grpc_calls compare-grpc_servicers MAY_FAIL=grpc_%
former.edge = edge-interop stress-edge_sessions stress-edge_upstream
former.endurance = stress-endurance
former.fuzz = stress-fuzz
former.honesty = stress-known_answers
former.membership = compare-membership
former.other-stress = interop stress-all
former.replicas = stress-group_load
former.rolling = stress-rolling_updates
former.sim = compare-sim
former.storm = stress-storm
former.zeebe = compare-zeebe
args.abuse = $(filter-out --fuzz,$(ABUSE_ARGS))
args.all = $(addprefix --ignore=tests/stress/,abuse edge_sessions edge_upstream endurance group_load known_answers rolling_updates trial)
args.contenders = $(CONTENDERS_ARGS)
args.edge_upstream = $(EDGE_ARGS)
args.endurance = $(ENDURANCE_ARGS)
args.known_answers = $(HONESTY_ARGS)
args.membership = $(MEMBERSHIP_ARGS)
args.rolling_updates = $(ROLLING_ARGS)
args.sim = $(SIM_ARGS)
args.zeebe = $(ZEEBE_ARGS)

FORMER := $(patsubst former.%,%,$(filter former.%,$(.VARIABLES)))
.PHONY: $(FORMER)
$(FORMER):
	@$(MAKE) --no-print-directory --jobs=1 $(former.$@)
