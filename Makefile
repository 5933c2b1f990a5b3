# `make up` and `make test` install and build everything that they need.
SHELL := /bin/bash
CACHE := $(or $(KONTIKI_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/kontiki)
export PATH := $(CACHE)/tools/bin:$(PATH)
# RocksDB is compiled once, not for every profile; looked up in the shell because setup may have to build it first.
WITH_ROCKSDB = ROCKSDB_LIB_DIR="$$(tools/rocksdb.sh)" && export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
TARGET := $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
# The shim is embedded in the binary. Building it here shares it between all Cargo profiles.
SHIM := $(TARGET)/shim/kontiki-shim
WITH_SHIM = cargo build --quiet --locked -p kontiki-shim --profile shim && export KONTIKI_SHIM="$(SHIM)"
# Profile-guided optimization: see tools/profile.sh.
WITH_PROFILE = flags="$$(tools/profile.sh)" && export RUSTFLAGS="$$flags $$RUSTFLAGS" \
  KONTIKI_RUSTC_WRAPPER="$$RUSTC_WRAPPER" RUSTC_WRAPPER="$(CURDIR)/tools/profile/rustc.sh"
# Always select the whole workspace: Cargo recompiles dependencies for each different set of packages, because their features
# differ. Tests that take minutes have names that begin with long_.
TESTS = cargo test --locked --workspace
CLUSTERS = $(WITH_ROCKSDB) && $(WITH_SHIM) && files="$$(tools/test-files.sh)" && KONTIKI_TEST_FILES="$$files" KONTIKI_BINARY=$(TARGET)/release/kontiki

.PHONY: setup setup-test setup-vm setup-dist build dist up down test static-checks unit simulation simulate end-to-end test-vm test-vm-short test-vm-package test-vm-containerd test-install bench profile bench-chaos chaos lint lint-python fmt docs

setup: ; @tools/setup.sh build
setup-test: ; @tools/setup.sh test
setup-vm: ; @tools/setup.sh vm
setup-dist: ; @tools/setup.sh dist

build: setup
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && $(WITH_PROFILE) && cargo build --release --locked -p kontiki

# A tarball and a Debian package of the release binary, with checksums.
dist: setup-dist build
	tools/dist.sh $(TARGET)/release/kontiki $(TARGET:$(CURDIR)/%=%)/dist

up: build
	$(TARGET)/release/kontiki up $(ARGS)

down:
	$(TARGET)/release/kontiki down $(ARGS)

# The release build leaves a core idle for minutes, so the checks that do not depend on timing run beside it.
test: setup-test
	@$(WITH_ROCKSDB) && $(WITH_SHIM)
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target build static-checks
	@$(MAKE) --no-print-directory unit end-to-end test-vm-short

static-checks: setup-test
	@MAKEFLAGS= $(MAKE) --no-print-directory lint simulation
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && $(TESTS) --no-run --lib --bins --test '[!l]*'

# Tests that need root are ignored unless root runs them.
unit: setup
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && $(TESTS) --lib --bins --test '[!l]*' -- $(if $(filter 0,$(shell id -u)),--include-ignored)

# Deterministic simulation of the store under faults. `make simulate SEEDS=5000` for more, `make simulate SEED=17` for one.
SIMULATION = @$(WITH_ROCKSDB) && $(TESTS) --quiet --features kontiki-store/simulation --test long_simulation --

# --mutations injects bugs, each of which the checker that it names must detect.
simulation: setup
	$(SIMULATION) --seeds 200
	$(SIMULATION) --leases
	$(SIMULATION) --members
	$(SIMULATION) --known
	$(SIMULATION) --mutations

simulate: setup
	$(SIMULATION) $(if $(SEED),--seed $(SEED) --trace,--seeds $(or $(SEEDS),1000))

end-to-end: build
	@tools/client-tools.sh >/dev/null
	@tools/container-tools.sh >/dev/null
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && cargo build --locked --workspace --examples --bin scale_load
	@KONTIKI_TEST_SEAWEEDFS="$$(tools/seaweedfs.sh)" && export KONTIKI_TEST_SEAWEEDFS && \
	  $(CLUSTERS) $(TESTS) --test long_end_to_end --test long_local_cluster --test long_machines --test long_grpc --test long_chaos

# The node and network tests on Debian's containerd. `make end-to-end` runs a short selection.
.PHONY: test-containerd
test-containerd: setup-test build
	@tools="$$(tools/container-tools.sh)" && export PATH="$$tools/usr/bin:$$PATH" CNI_PATH="$$tools/usr/lib/cni" KONTIKI_RUNTIME=containerd && \
	  $(CLUSTERS) $(TESTS) --test long_end_to_end -- --skip c_an_api_server --skip c_b_a_member && \
	  for module in cluster_dns containerd egress; do $(CLUSTERS) $(TESTS) --test long_local_cluster -- $$module:: || exit; done

# Upgrades from the last release, which the first run builds from git history.
.PHONY: test-upgrade
test-upgrade: setup-test build
	@released="$$(tools/released-build.sh)" && $(CLUSTERS) KONTIKI_RELEASED_BINARY="$$released" $(TESTS) --test long_upgrade

# The release binary in a stock Debian virtual machine. DEBIAN=13 chooses the release; ARGS= passes options to tools/test-vm.sh.
TEST_VM = tools/test-vm.sh --debian $(or $(DEBIAN),12) $(ARGS)

test-vm: setup-vm build
	$(TEST_VM) $(TARGET)/release/kontiki
	$(if $(findstring --shell,$(ARGS)),,$(TEST_VM) --package $(TARGET)/release/kontiki)
	$(if $(findstring --shell,$(ARGS)),,$(TEST_VM) --containerd $(TARGET)/release/kontiki)

test-vm-package: setup-vm build
	$(TEST_VM) --package $(TARGET)/release/kontiki

test-vm-containerd: setup-vm build
	$(TEST_VM) --containerd $(TARGET)/release/kontiki

test-vm-short: setup-vm build
	$(TEST_VM) --short $(TARGET)/release/kontiki

# Builds the last commit from scratch with `cargo install --git` and runs a cluster with it. ARGS= passes options to Cargo.
test-install: setup
	tools/test-install.sh $(ARGS)

bench: build
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && $(WITH_PROFILE) && cargo build --release --locked -p kontiki-load
	tools/bench.sh $(TARGET)/release/kontiki $(TARGET)/release

# A cluster with simulated nodes. NODES=, PODS=, SERVERS=, PEER=kubernetes and ARGS= are described in docs/scaling.md.
.PHONY: bench-scale
bench-scale: build
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && $(WITH_PROFILE) && cargo build --release --locked -p kontiki-load
	tools/bench/scale.sh $(addprefix $(TARGET)/release/,kontiki scale_load) $(ARGS)

# Records the optimization profile that `make build` uses.
profile: setup
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && cargo build --release --locked -p kontiki-load && \
	  tools/profile/take.sh $(addprefix $(TARGET)/release/,store_load api_load)

# Measures availability during, and memory after, MINUTES= of `kontiki chaos run`.
bench-chaos: build
	tools/bench/chaos.sh $(TARGET)/release/kontiki $(or $(MINUTES),60)

# Hours of faults; SCENARIO= chooses one, SEED= replays it (chaos-tests/src/scenario/list.rs has the list; and `store`).
chaos: build
	@$(CLUSTERS) KONTIKI_CHAOS=1 SEED=$(SEED) SCENARIO=$(SCENARIO) $(TESTS) --test long_chaos -- --nocapture

lint: setup-test lint-python lint-dashboard
	cargo fmt --all --check
	shellcheck --external-sources tools/setup.sh tools/profile/rustc.sh tools/seaweedfs.sh tools/test-vm.sh tools/vm/*.sh
	shellcheck --external-sources tools/bench/scale.sh tools/bench/kubernetes.sh tools/bench/bind.sh tools/bench/node.sh tools/bench/peers.sh examples/autoscaling/*.sh
	shellcheck tools/client-tools.sh tools/container-tools.sh tools/conda-forge.sh tools/released-build.sh tools/dist.sh tools/deb/* tools/test-install.sh tools/dashboard.sh
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && cargo clippy --locked --workspace --all-targets -- -D warnings
	@$(WITH_ROCKSDB) && cargo clippy --locked --workspace --features kontiki-store/simulation --test long_simulation -- -D warnings
	cargo deny --locked check bans licenses sources
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && $(TESTS) --quiet --test repository

lint-python: setup-test
	tools="$$(tools/client-tools.sh)" && export PYTHONPATH="$$tools" && cd clients/python && python3 hatch_build.py && \
	  "$$tools/bin/ruff" check --no-cache && "$$tools/bin/ruff" format --no-cache --check && \
	  python3 -m mypy --cache-dir="$(TARGET)/mypy"

# The dashboard's bundle is committed, so that a build needs no Node.js. `dashboard` rebuilds it; the lint fails if it is stale.
.PHONY: dashboard lint-dashboard
dashboard:
	tools/dashboard.sh build

lint-dashboard: setup-test
	tools/dashboard.sh lint

# Regenerates docs/configuration.md from the flag definitions.
docs: setup
	@$(WITH_ROCKSDB) && $(WITH_SHIM) && KONTIKI_UPDATE_DOCS=1 $(TESTS) --quiet --bin kontiki reference

fmt:
	cargo fmt --all
