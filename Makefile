# Every target but `fix` installs what it needs first: see .ci/prepare.
.PHONY: up check test fix dist release

up: ## Builds Kontiki quickly, and starts a highly available cluster on this machine
	@.ci/prepare up
	@echo "[3/4] Compiling Kontiki: about 10 minutes on two cores the first time" >&2
	@cargo build --locked --release --config .cargo/quick.toml
	@echo "[4/4] Starting the cluster" >&2
	@exec $${CARGO_TARGET_DIR:-target}/release/kontiki up $(ARGS)

check: ## Runs rustfmt, clippy and the quick tests
	@.ci/prepare check
	cargo verify check $(STEPS)

test: ## Runs rustfmt, clippy, the tests and two chaos plans
	@.ci/prepare test
	cargo verify test $(STEPS)

fix: ## Formats the code and applies clippy's suggestions
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

dist: ## Builds the fully optimized static binary and its packages. Takes PROFILE, ARCH and SIGNING_KEY
	@.ci/prepare dist
	.ci/dist "$(PROFILE)" "$(ARCH)"

release: ## Runs every slow check, builds all artifacts, and signs them with SIGNING_KEY. Resumes where it stopped
	@.ci/prepare release
	cargo verify release $(STEPS)
