# Every target installs and builds what it needs. CONTRIBUTING.md describes the three levels of tests.
SHELL := /bin/bash
TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
QUICK := $(TARGET_DIR)/quick/kontiki
RELEASE := $(TARGET_DIR)/release/kontiki
ARM64 := $(TARGET_DIR)/arm64/kontiki
DIST := $(TARGET_DIR:$(CURDIR)/%=%)/dist
ENV := tools/env.sh
STAGES := $(ENV) python3 -B tools/test --release-binary $(RELEASE)
# Profile-guided optimization: see tools/profile.sh.
BUILD_TUNED = flags="$$(tools/profile.sh)" && $(ENV) --tuned env RUSTFLAGS="$$flags $$RUSTFLAGS" KONTIKI_RUSTC_WRAPPER="$$RUSTC_WRAPPER" \
  RUSTC_WRAPPER="$(CURDIR)/tools/profile/rustc.sh" cargo build --release --locked --target-dir $(TARGET_DIR)
# Always select the whole workspace: Cargo recompiles dependencies for each set of packages, because their features differ.
CARGO_TEST := $(ENV) cargo test --locked --workspace --quiet

.PHONY: setup setup-dist setup-check setup-test setup-fuzz setup-vm setup-arm64 setup-arm64-vm setup-ecosystem
setup: ; @tools/setup.sh build
setup-dist setup-check setup-test setup-fuzz setup-vm setup-arm64 setup-arm64-vm setup-ecosystem: ; @tools/setup.sh $(@:setup-%=%)

# Building and running

.PHONY: quick up down build build-arm64 dist dist-native dist-arm64
# With an example among the targets, Cargo resolves features as for the tests, which therefore reuse this build.
quick: setup
	@$(ENV) sh -ec 'cargo build --locked --workspace --bin kontiki --example deployment; \
	  install -C -D "$$CARGO_TARGET_DIR/debug/kontiki" $(QUICK)'

up: quick
	@tools/local-cluster.sh $(QUICK) up $(ARGS)

down:
	@tools/local-cluster.sh $(firstword $(wildcard $(QUICK) $(RELEASE)) kontiki) down $(ARGS)

build: setup
	@$(BUILD_TUNED) -p kontiki

build-arm64: setup-arm64
	tools/arm64-build.sh $(dir $(ARM64))

# An OCI image, a tarball, a Debian package and an RPM package, with checksums. An x86-64 machine builds them for arm64 too.
dist: dist-native $(if $(filter x86_64,$(shell uname -m)),dist-arm64)

dist-native: setup-dist build
	tools/image.sh $(RELEASE) $(DIST)
	tools/dist.sh $(RELEASE) $(DIST)

dist-arm64: setup-dist build-arm64
	tools/image.sh $(ARM64) $(DIST)
	tools/dist.sh $(ARM64) $(DIST)

# Tests. tools/test/stages.py defines these targets. FILTER= selects tests by a regular expression.

CHECKS := check lint lint-python lint-dashboard static-checks unit simulation test-api
CLUSTER_TESTS := test test-more end-to-end test-postgres-quick
RELEASE_TESTS := test-tuned test-containerd test-postgres test-upgrade
.PHONY: $(CHECKS) $(CLUSTER_TESTS) $(RELEASE_TESTS) test-release
$(CHECKS): setup-check
$(CLUSTER_TESTS): setup-test
$(RELEASE_TESTS): setup-test build
test-release: setup-vm build
$(CHECKS) $(CLUSTER_TESTS) $(RELEASE_TESTS) test-release:
	@$(STAGES) $@

.PHONY: simulate fuzz chaos test-vm test-vm-short test-vm-package test-vm-containerd test-vm-wireguard test-vm-anywhere test-arm64 test-install test-ecosystem
# `make simulate SEEDS=5000` runs more seeds than `make test`; `make simulate SEED=17` replays one.
simulate: setup
	@$(CARGO_TEST) --features kontiki-store/simulation --test simulation -- $(if $(SEED),--seed $(SEED) --trace,--seeds $(or $(SEEDS),1000))

# Fuzzes each parser for SECONDS=. TARGET= chooses among those of tools/fuzz/src/lib.rs; INPUT= replays a file.
fuzz: setup-fuzz
	@$(ENV) --tuned tools/fuzz/run.sh $(or $(SECONDS),300) $(TARGET)

# Hours of faults. SCENARIO= chooses one of chaos-tests/src/scenario/list.rs, or `store`; SEED= replays it.
chaos: setup-test build
	@$(STAGES) $@

# The tuned binary in a stock Debian virtual machine. DEBIAN=13 chooses the release; ARGS= passes options to tools/test-vm.sh.
TEST_VM = tools/test-vm.sh --debian $(or $(DEBIAN),12) $(ARGS)

test-vm: setup-vm build
	$(TEST_VM) $(RELEASE)
	$(if $(findstring --shell,$(ARGS)),,$(TEST_VM) --package $(RELEASE))
	$(if $(findstring --shell,$(ARGS)),,$(TEST_VM) --containerd $(RELEASE))
	$(if $(findstring --shell,$(ARGS)),,$(TEST_VM) --wireguard $(RELEASE))

test-vm-short test-vm-package test-vm-containerd test-vm-wireguard test-vm-anywhere: setup-vm build
	$(TEST_VM) --$(@:test-vm-%=%) $(RELEASE)

# The arm64 package on an emulated machine.
test-arm64: setup-dist setup-arm64-vm build-arm64
	tools/test-arm64.sh $(ARM64)

# Builds the last commit from scratch with `cargo install --git` and runs a cluster with it. ARGS= passes options to Cargo.
test-install: setup-test
	tools/test-install.sh $(ARGS)

# Spark, Argo CD and Prometheus in an offline cluster: see docs/ecosystem.md.
test-ecosystem: setup-ecosystem quick
	$(ENV) tools/ecosystem/run.sh $(QUICK)

# Benchmarks

.PHONY: load-generators bench bench-scale bench-chaos bench-failover profile
load-generators: build
	@$(BUILD_TUNED) -p kontiki-load

bench: load-generators
	tools/bench.sh $(RELEASE) $(TARGET_DIR)/release

# A cluster with simulated nodes. NODES=, PODS=, SERVERS=, PEER=kubernetes and ARGS= are described in docs/scaling.md.
bench-scale: load-generators
	tools/bench/scale.sh $(RELEASE) $(TARGET_DIR)/release/scale_load $(ARGS)

# Measures availability during, and memory after, MINUTES= of `kontiki chaos run`.
bench-chaos: build
	tools/bench/chaos.sh $(RELEASE) $(or $(MINUTES),60)

# Measures outages after power cuts. PARTS=, CUTS=, MINUTES= and OUT= are described in docs/chaos.md.
bench-failover: build
	tools/bench/failover.sh $(RELEASE)

# Records the optimization profile that `make build` uses.
profile: setup
	@$(ENV) --tuned cargo build --release --locked --target-dir $(TARGET_DIR) -p kontiki-load
	@$(ENV) --tuned tools/profile/take.sh $(addprefix $(TARGET_DIR)/release/,store_load api_load scale_load)

# Generated files

.PHONY: dashboard docs fmt
# The dashboard's bundle is committed, so that a build needs no Node.js. The lint fails if it is stale.
dashboard: setup-check
	tools/dashboard.sh build

# Regenerates docs/configuration.md from the flag definitions.
docs: setup
	@KONTIKI_UPDATE_DOCS=1 $(CARGO_TEST) --bin kontiki reference

fmt:
	cargo fmt --all
