# What maintainers run for a release or after a change of dependencies.

WHEELS_ARGS ?=

.PHONY: lint-tools audit lock pgo wheels rustdoc

lint-tools: prerequisites # cargo-deny without advisories, actionlint, and the list of licences
	deny=$$(scripts/tool.sh cargo-deny) && "$$deny" --locked check licenses bans sources
	lint=$$(scripts/tool.sh actionlint) && "$$lint"
	$(BASE_PYTHON) scripts/licences.py --check

audit: lint-tools $(AUDIT_TOOLS)/.installed ## check the dependencies' licences and known vulnerabilities
	deny=$$(scripts/tool.sh cargo-deny) && "$$deny" --locked check advisories
	$(AUDIT_TOOLS)/bin/pip-audit --disable-pip --require-hashes --requirement requirements/dev.txt

lock: $(VENV_STAMP) ## regenerate the locked requirements and the third-party licences
	scripts/lock.sh $(BIN)/python
	$(BIN)/python scripts/licences.py

pgo: prerequisites $(RUNTIME_STAMP) ## record the profile that guides release builds, and build with it
	$(BIN)/python -m scripts.pgo
	@$(SUBMAKE) $(BUILD_STAMP)

wheels: prerequisites $(RUNTIME_STAMP) $(WHEEL_TOOLS)/.installed ## build wheels for x86-64 and ARM and run them; WHEELS_ARGS=--help
	PATH=$(call absolute,$(WHEEL_TOOLS)/bin):"$$PATH" python -m scripts.wheels $(WHEELS_ARGS)

rustdoc: prerequisites # build the documentation of the Rust crates
	RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps --locked --quiet
	@echo "Open target/doc/ztransport_engine/index.html"
