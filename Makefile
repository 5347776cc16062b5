# Every target fetches what it needs, or names it. CONTRIBUTING.md explains the daily loop.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

# Downloads are shared by all clones. The clone's own cache links to them, and holds results.
SHARED := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/starling
CACHE := $(CURDIR)/.cache

# For programs that import suites. It is not in TEST_ENVIRONMENT, or models could import code that their push has failed to pack.
SUITE_FOLDERS := tests/support$(subst $() ,,$(addprefix :,$(wildcard tests/e2e/*)))

ONNXRUNTIME_VERSION := 1.32.0
ONNXRUNTIME := $(CACHE)/onnxruntime/$(ONNXRUNTIME_VERSION)/libonnxruntime.so
ORT_DYLIB_PATH ?= $(ONNXRUNTIME)
export ORT_DYLIB_PATH
# `starling` looks for the library in its own folder, so it gets a link in target/$(1). A library that the user has named gets
# none: a GPU build looks for its providers beside the path that it was loaded from.
runtime_in = $(if $(filter $(ONNXRUNTIME),$(ORT_DYLIB_PATH)),target/$(1)/libonnxruntime.so,$(ORT_DYLIB_PATH))
# Switches off the telemetry of the Python package `onnxruntime`. Starling does that by itself.
export ORT_DISABLE_TELEMETRY ?= 1
# See .cargo/config.toml.
HAS_OPENSSL := $(shell pkg-config --atleast-version=3 openssl 2>/dev/null && echo 1 || echo 0)
export OPENSSL_NO_VENDOR ?= $(HAS_OPENSSL)
# Property tests try the same cases in every run. `make stress` and `make test-outside` look for new ones.
export PROPTEST_RNG_SEED ?= 1
# The client of Hugging Face cannot connect if this time limit is over 24 days, as some machines with a proxy set it.
ifdef HF_HUB_ETAG_TIMEOUT
export HF_HUB_ETAG_TIMEOUT := $(shell echo $$(($(HF_HUB_ETAG_TIMEOUT) < 86400 ? $(HF_HUB_ETAG_TIMEOUT) : 86400)))
endif
# uv installs packages without bytecode. With this variable, which many images set, every process would compile them again.
unexport PYTHONDONTWRITEBYTECODE

# First, because make expands the prerequisites of a rule when it reads them.
include tools/downloads.mk

DAILY_TARGETS := build check test-quick test test-long lint fmt demo release install
# Prints the targets of the files $(2) that meet the awk condition $(1), each with its `##` comment.
list_targets = awk -F ':.*\#\# ' '/^[a-z-]+:.*\#\# / && $(1) { printf "  make %-18s %s\n", $$1, $$2 }' $(2)

.PHONY: help
help: ## List the targets
	@echo "Daily work:"
	@$(foreach name,$(DAILY_TARGETS),$(call list_targets,$$1 == "$(name)",Makefile tests/targets.mk);)
	@echo; echo "Other targets:"
	@$(call list_targets,!index(" $(DAILY_TARGETS) ", " " $$1 " "),Makefile tests/targets.mk)
	@echo; echo "Benchmarks:"
	@$(call list_targets,1,bench/targets.mk)

.PHONY: build
build: $(call runtime_in,debug) ## Build everything for development
	cargo build --workspace --locked

.PHONY: release
release: $(call runtime_in,release) ## Build the optimized binary target/release/starling, with its symbols in starling.debug
	cargo build --locked --release --package starling-node
	@# Backtraces find the symbols while their file lies beside the binary. Cargo's own copy keeps them.
	cd target/release && objcopy --only-keep-debug starling starling.debug \
	    && objcopy --strip-all --add-gnu-debuglink=starling.debug starling starling.new && mv starling.new starling

BINDIR ?= $(or $(CARGO_HOME),$(HOME)/.cargo)/bin

# It builds nothing, but waits for a build that the same command names.
.PHONY: install
install: | $(filter release build demo,$(MAKECMDGOALS)) ## Put `starling` on the PATH: a link to the release, development or demo build, in this order (BINDIR=… BINARY=…)
	@tools/install.sh '$(BINDIR)' $(if $(BINARY),'$(BINARY)',$(patsubst %,target/%/starling,release debug demo/debug))

# starling-chaos and starling-bench, which users do not need.
.PHONY: release-tools
release-tools:
	cargo build --locked --release --package starling-chaos --package starling-bench-harness

# Zig links against an old glibc without a container.
WHEEL_FLAGS ?= --profile dist --zig --compatibility manylinux_2_28
# PyPI accepts 100 MB. This limit is a tenth above the measured size, and shows growth long before that.
WHEEL_BYTES_MAX := 91000000

.PHONY: wheel
wheel: packages-maturin ## Build the package for pip: .cache/wheels/starling_serve-….whl
	python3 tools/third_party_notices.py >NOTICE-THIRD-PARTY.txt
	rm -rf $(CACHE)/wheels
	OPENSSL_NO_VENDOR=0 PYTHONPATH=$(CACHE)/maturin PATH=$(CACHE)/maturin/bin:$$PATH maturin build $(WHEEL_FLAGS) --out $(CACHE)/wheels
	@bytes=$$(cat $(CACHE)/wheels/*.whl | wc -c) && [ $$bytes -le $(WHEEL_BYTES_MAX) ] || \
	    { echo "The wheel has $$bytes bytes, which is more than WHEEL_BYTES_MAX ($(WHEEL_BYTES_MAX))." >&2; exit 1; }

.PHONY: dist
dist: wheel $(ONNXRUNTIME) packages-onnxruntime-wheel ## Build a release into dist/: wheel, tarball, licence notices and checksums
	tools/dist.sh $(CACHE)/wheels/*.whl $(ONNXRUNTIME) $(CACHE)/onnxruntime-wheel/onnxruntime

DEMO := target/demo/debug

# The quickest first build: without the crates for tables, which would double it.
# Only the binaries have a folder of their own, so `make test` reuses every crate below `cli`.
.PHONY: build-demo
build-demo: $(call runtime_in,demo/debug)
	STARLING_FEW_CACHES=1 cargo build --locked --package starling-node --package starling-chaos --target-dir target/demo \
	    --no-default-features

.PHONY: demo
demo: build-demo ## Start three nodes, then deploy, kill the leader and restart under traffic (KEEP=1 leaves them running)
	$(DEMO)/starling-chaos demo $(if $(filter-out 0,$(KEEP)),--keep)

.PHONY: demo-rollouts
demo-rollouts: release release-tools ## Run all five rollout strategies under traffic, and kill the leader during each
	target/release/starling-chaos rollouts

.PHONY: demo-alerts
demo-alerts: build-demo $(ALERTMANAGER) ## Fire an alert for a failing model, kill the leader, and list the notifications that were sent
	ALERTMANAGER=$(ALERTMANAGER) $(DEMO)/starling-chaos alerts

.PHONY: demo-jobs
demo-jobs: build packages-interop ## Run batch inference on object storage and a database with three nodes, and kill two of them
	PYTHONPATH=$(CACHE)/interop:tests/support python3 tools/demos/demo_jobs.py

.PHONY: demo-streams
demo-streams: build packages-interop ## Score a Kafka topic with two nodes, and kill one of them and the broker
	PYTHONPATH=$(CACHE)/interop:tests/support python3 tools/demos/demo_streams.py

.PHONY: demo-record
demo-record: build packages-interop ## Query the inference log of two nodes with SQL, and kill one of them
	PYTHONPATH=$(CACHE)/interop:$(SUITE_FOLDERS) python3 tools/demos/demo_record.py

include tests/targets.mk
include bench/targets.mk

.PHONY: picture
picture: release packages-interop $(CHROMIUM) ## Update the README's screenshot of the web UI, with a canary that is rolled back (about 8 minutes)
	PYTHONPATH=$(CACHE)/interop:tests/support STARLING_BIN=$(CURDIR)/target/release/starling CHROMIUM=$(CHROMIUM) \
	    python3 tools/screenshots/picture.py

.PHONY: picture-quality
picture-quality: build packages-interop $(CHROMIUM) ## Update the screenshot in the guide to model quality (2 minutes)
	PYTHONPATH=$(CACHE)/interop CHROMIUM=$(CHROMIUM) python3 tests/support/quality_picture.py

.PHONY: prune-builds
prune-builds:
	@tools/prune-builds.sh

.PHONY: programs
programs:
	@tools/require-programs.sh

.PHONY: build-programs
build-programs:
	@tools/require-programs.sh --build

.PHONY: fmt
fmt: ## Format the code
	cargo fmt --all

.PHONY: lint
lint: lint-sources ## Run every lint of `make test`: rustfmt, clippy, cargo-deny, ruff and mypy
	@python3 tools/testing/run_tests.py --build-only

.PHONY: lint-sources
lint-sources: build-programs deny
	cargo fmt --all --check
	python3 tools/unify_features.py --check
	python3 tools/count_string_errors.py
	tools/lint-python.sh

.PHONY: deny
deny: packages-linters ## Check licences, sources and bans of all dependencies
	$(CACHE)/linters/bin/cargo-deny --locked check bans licenses sources

.PHONY: advisories
advisories: packages-linters ## Check all dependencies against RustSec's advisories, which it fetches from GitHub
	$(CACHE)/linters/bin/cargo-deny --locked check advisories

.PHONY: models
models: packages-models ## Train the committed models again and write the bench's
	PYTHONPATH=$(CACHE)/models python3 tests/models/digits/train.py
	PYTHONPATH=$(CACHE)/models python3 tests/models/digits/make_faulty.py
	PYTHONPATH=$(CACHE)/models python3 tests/models/tiny/make.py
	PYTHONPATH=$(CACHE)/models python3 tests/models/trees/make.py

.PHONY: clean
clean: ## Remove what this clone has built; shared dependencies and downloads stay
	rm -rf target dist $(CACHE) NOTICE-THIRD-PARTY.txt
	tools/prune-builds.sh

.PHONY: clean-shared
clean-shared: clean ## Also remove the dependencies and downloads that all clones share
	cargo clean
	rm -rf $(SHARED) $(PGVECTOR)
