# `up`, `check`, `test` and `dist` install what they need first: see .ci/prepare.
.PHONY: up check test fix dist

up: ## Builds Kontiki quickly, and starts a highly available cluster on this machine
	@.ci/prepare up
	@echo "[3/4] Compiling Kontiki: about 8 minutes on two cores the first time" >&2
	@cargo build --locked --release --config .cargo/quick.toml
	@echo "[4/4] Starting the cluster" >&2
	@exec $${CARGO_TARGET_DIR:-target}/release/kontiki up $(ARGS)

check: ## Runs rustfmt, clippy and the quick tests
	@.ci/prepare check
	cargo verify check

test: ## Runs rustfmt, clippy, all tests and two chaos plans
	@.ci/prepare test
	cargo verify

fix: ## Formats the code and applies clippy's suggestions
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

dist: ## Builds the fully optimized static binary and its packages
	@.ci/prepare dist
	.ci/dist $(PROFILE)
