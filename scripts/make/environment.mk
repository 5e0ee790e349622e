# Sets up .venv with the locked requirements, and compiles both packages into it. The stamp files
# are inside .venv, so deleting .venv gives a clean start.
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:
# Several targets install into .venv. Cargo and pytest use all cores by themselves.
.NOTPARALLEL:

# What `make stress`, `make compare` and `make repeat` run. Only the command line sets them,
# because some shells export NAME.
NAME :=
ARGS :=
# Expands to NAME if it is among the given names, and otherwise stops make with a list of them.
chosen = $(if $(filter-out $(1),$(or $(NAME),none)),$(error set NAME to one of: $(1)),$(NAME))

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
# The variables that give a release build its profile. No other build may get them.
GUIDANCE := $(VENV)/.guidance
DOCS := docs/_build

# These make one word for the shell, whatever characters the path has.
quoted = '$(subst ','\'',$(1))'
absolute = $(call quoted,$(abspath $(1)))
# A name or a path with ~ is left to the shell.
BASE_PYTHON := $(if $(shell test -x $(call quoted,$(PYTHON)) && echo path),$(call quoted,$(PYTHON)),$(PYTHON))

# The check unpacks the pinned toolchain into this folder if the machine has another Rust, or none.
# A toolchain that the user has named is left alone.
ifndef RUSTUP_TOOLCHAIN
RUST := $(VENV)/rust
export PATH := $(abspath $(RUST)/bin):$(value PATH)
endif
PREREQUISITES := scripts/prerequisites.sh $(BASE_PYTHON) $(RUST)
# Each pyproject.toml names a wrapper of maturin's backend.
export MATURIN_NO_MISSING_BUILD_BACKEND_WARNING := 1
# maturin refuses to choose between .venv and an active conda environment.
unexport CONDA_PREFIX

# Rust's default linker, lld, takes a % in the output's path for a placeholder. GNU ld does not.
ifneq ($(findstring %,$(CURDIR)),)
export CARGO_BUILD_RUSTFLAGS := -Clink-arg=-fuse-ld=bfd
endif

# These packages have no wheel for a free-threaded Python, and compiling them takes long. So they are
# left out there, and the tests that need them are skipped. GRPCIO=yes adds grpcio to a new .venv.
abi_flags = $(shell $(1) -c 'import sys; print(sys.abiflags)' 2>/dev/null)
ABI_FLAGS := $(call abi_flags,$(or $(wildcard $(BIN)/python),$(BASE_PYTHON)))
FREE_THREADED := $(findstring t,$(ABI_FLAGS))
GRPCIO ?= $(if $(FREE_THREADED),no,yes)
WITHOUT_GRPCIO := $(filter no,$(GRPCIO))
LEFT_OUT := $(strip $(if $(WITHOUT_GRPCIO),^grpcio) $(if $(FREE_THREADED),^gevent== ^py-rattler==))
LOCKED = $(if $(LEFT_OUT),<(awk '/^[^ ]/ { keep = !/$(subst $() ,|,$(LEFT_OUT))/ } keep' $^),$^)

# Cargo shows its progress. pip stays quiet and offline, because the locked packages are installed.
DEVELOP = PIP_QUIET=1 PIP_NO_INDEX=1 VIRTUAL_ENV=$(call absolute,$(VENV)) \
    $(call absolute,$(BIN)/maturin) develop --locked
SUBMAKE = $(MAKE) --silent --no-print-directory --jobs=1
# Each pipe below runs two commands at once. Nothing flows through it: it waits for both sides, and
# lets Ctrl-C reach both. The silent side's work is repeated later, so that its error comes last.
DOWNLOAD = $(SUBMAKE) $(MATURIN_STAMP) >&2 | { cargo fetch --locked &>/dev/null || true; }
COMPILE = { nice -n 5 $(SUBMAKE) $(PACKAGES) $(MEANWHILE) &>/dev/null || true; } | \
    CARGO=$(call absolute,scripts/cargo_both.sh) BUILD_PROFILE=$(1) $(DEVELOP) --skip-install --profile $(1) \
    && $(SUBMAKE) $(PACKAGES)
# What runs beside the compiler: pip for these packages, and then any other target.
PACKAGES = $(RUNTIME_STAMP)
MEANWHILE =
# `maturin develop` always installs the dependencies, and grpcio is one of the benchmark's.
DEVELOP_BENCH = cd bench && $(if $(WITHOUT_GRPCIO),$(DEVELOP_ALONE),$(DEVELOP) $(1))
DEVELOP_ALONE = PATH=$(call absolute,$(BIN)):"$$PATH" MATURIN_PEP517_ARGS="--locked --profile $(if $(1),release,dev)" \
    python -m pip install --quiet --no-deps --no-build-isolation --editable .

RUST_SOURCES := $(shell find rust -path rust/fuzz -prune -o \( -name '*.rs' -o -name '*.c' -o -name Cargo.toml \) -print 2>/dev/null)
BUILD_SOURCES := Cargo.toml Cargo.lock pyproject.toml bench/pyproject.toml $(RUST_SOURCES)

.PHONY: prerequisites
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
	@echo "Installing $(if $(filter $(MATURIN_STAMP),$@),maturin,$^) into $(VENV)"
	@scripts/install_locked.sh $(BASE_PYTHON) $(VENV) $(LOCKED)
	@touch $@

# A build is stamped with the time at which it began, so that files edited meanwhile are newer.
$(BUILD_STAMP): $(BUILD_SOURCES) $(wildcard rust/profile/*)
	@$(PREREQUISITES)
	@echo "Building with optimisation. On two cores, the first build takes 5 to 10 minutes."
	@$(DOWNLOAD)
	@rm -f $(CURRENT_STAMP) && touch $@.begun
	@$(BASE_PYTHON) scripts/guidance.py >$(GUIDANCE)
	@source $(GUIDANCE); $(call COMPILE,release)
	@source $(GUIDANCE); $(DEVELOP) --release
	@source $(GUIDANCE); $(call DEVELOP_BENCH,--release)
	@scripts/fix_launchers.sh $(VENV)
	@touch -r $@.begun $(CURRENT_STAMP) && mv $@.begun $@

$(CURRENT_STAMP): $(BUILD_SOURCES)
	@$(PREREQUISITES)
	@echo "Building for development. On two cores, the first build takes 2 to 3 minutes."
	@$(DOWNLOAD)
	@rm -f $(BUILD_STAMP) && touch $@.begun
	@$(call COMPILE,dev)
	@$(DEVELOP)
	@$(call DEVELOP_BENCH)
	@scripts/fix_launchers.sh $(VENV)
	@mv $@.begun $@

bench: MEANWHILE = bench-setup
build develop: PACKAGES = $(VENV_STAMP)
test: PACKAGES = $(TEST_STAMP)
notebook: PACKAGES = $(VENV)/.stamp-notebook

# Tools with environments of their own: their requirements conflict with ours or are rarely needed.
SCANNER := target/scanner
WHEEL_TOOLS := target/wheels-tools
AUDIT_TOOLS := target/audit-tools
CONTENDERS := target/contenders
$(SCANNER)/.installed: requirements/scanner.txt
$(WHEEL_TOOLS)/.installed: requirements/wheels.txt
$(AUDIT_TOOLS)/.installed: requirements/audit.txt
$(CONTENDERS)/.installed: requirements/contenders.txt
$(SCANNER)/.installed $(WHEEL_TOOLS)/.installed $(AUDIT_TOOLS)/.installed $(CONTENDERS)/.installed:
	@echo "Installing $^ into $(@D)"
	@scripts/install_locked.sh $(BASE_PYTHON) $(@D) $^
	@touch $@

# Links the installed nats-server, or else unpacks the distribution's. Without either, NATS is skipped.
$(CONTENDERS)/bin/nats-server: | $(CONTENDERS)/.installed
	-@if found=$$(command -v nats-server); then ln -sf "$$found" $@; else \
	    scripts/unpack_debian.sh $(CONTENDERS)/nats nats-server && ln -sf ../nats/usr/sbin/nats-server $@; fi
