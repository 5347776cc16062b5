# Every target fetches what it needs, or names it. CONTRIBUTING.md explains the daily loop.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

# Downloads are shared by all clones. The clone's own cache links to them, and holds results.
SHARED := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/starling
CACHE := $(CURDIR)/.cache
PROMETHEUS := $(or $(shell command -v prometheus),$(CACHE)/debian/usr/bin/prometheus)
ALERTMANAGER := $(or $(shell command -v prometheus-alertmanager),$(CACHE)/debian/usr/bin/prometheus-alertmanager)
NGINX := $(or $(shell command -v nginx),$(CACHE)/debian/usr/sbin/nginx)
REDIS := $(or $(shell command -v redis-server),$(CACHE)/debian/usr/bin/redis-server)
CHROMIUM := $(or $(shell command -v chromium),$(SHARED)/chromium/chromium)
WRK := $(or $(shell command -v wrk),$(CACHE)/debian/usr/bin/wrk)
OTELCOL := $(SHARED)/otelcol/otelcol
# PostgreSQL refuses to run as root, and cannot be moved. The user that root's tests start it as cannot read root's home.
PGVECTOR := $(if $(filter 0,$(shell id -u)),/var/cache/starling,$(SHARED))/pgvector
ACTIONLINT := $(SHARED)/go/actionlint
HELM := $(or $(shell command -v helm),$(SHARED)/kubernetes-helm/bin/helm)
COMPOSE := $(or $(shell command -v docker-compose),$(SHARED)/docker-compose/bin/docker-compose)
KUBERNETES := $(SHARED)/kubernetes
TEST_ENVIRONMENT := PYTHONPATH=$(CACHE)/interop STARLING_BIN=$(CURDIR)/target/debug/starling STARLING_TEST_SPEEDUP=3 \
    PROMETHEUS=$(PROMETHEUS) ALERTMANAGER=$(ALERTMANAGER) NGINX=$(NGINX) REDIS=$(REDIS) CHROMIUM=$(CHROMIUM)

ONNXRUNTIME_VERSION := 1.32.0
ONNXRUNTIME := $(CACHE)/onnxruntime/$(ONNXRUNTIME_VERSION)/libonnxruntime.so
ORT_DYLIB_PATH ?= $(ONNXRUNTIME)
export ORT_DYLIB_PATH
# Switches off the telemetry of the Python package `onnxruntime`. Starling does that by itself.
export ORT_DISABLE_TELEMETRY ?= 1

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: build
build: $(ORT_DYLIB_PATH) ## Build everything for development
	cargo build --workspace --locked

.PHONY: release
release: $(ORT_DYLIB_PATH) ## Build the optimized binary target/release/starling, with its symbols in starling.debug
	cargo build --locked --release --package starling-node
	@# Backtraces find the symbols while their file lies beside the binary. Cargo's own copy keeps them.
	cd target/release && objcopy --only-keep-debug starling starling.debug \
	    && objcopy --strip-all --add-gnu-debuglink=starling.debug starling starling.new && mv starling.new starling

# starling-chaos and starling-bench, which users do not need.
.PHONY: release-tools
release-tools:
	cargo build --locked --release --package starling-chaos --package starling-bench-harness

# Zig links against an old glibc without a container.
WHEEL_FLAGS ?= --release --zig --compatibility manylinux_2_28

.PHONY: wheel
wheel: packages-maturin ## Build the package for pip: .cache/wheels/starling_serve-….whl
	python3 tools/third_party_notices.py >NOTICE-THIRD-PARTY.txt
	rm -rf $(CACHE)/wheels
	PYTHONPATH=$(CACHE)/maturin PATH=$(CACHE)/maturin/bin:$$PATH maturin build $(WHEEL_FLAGS) --out $(CACHE)/wheels

.PHONY: dist
dist: wheel $(ONNXRUNTIME) packages-onnxruntime-wheel ## Build a release into dist/: wheel, tarball, licence notices and checksums
	tools/dist.sh $(CACHE)/wheels/*.whl $(ONNXRUNTIME) $(CACHE)/onnxruntime-wheel/onnxruntime

.PHONY: test-wheel
test-wheel: dist ## Install the wheel and unpack the tarball; score and serve with them
	python3 -m unittest discover --start-directory tests/wheel

# The quickest first build: without the crates for tables, which would double it, and without optimising Raft.
# `make test` reuses the dependencies.
BUILD_DEMO := STARLING_FEW_CACHES=1 cargo build --locked --package starling-node --package starling-chaos \
    --no-default-features --config profile.dev.package.starling-raft.opt-level=0

.PHONY: demo
demo: $(ORT_DYLIB_PATH) ## Three real nodes and a bad day, in a minute (KEEP=1 leaves them running)
	$(BUILD_DEMO)
	target/debug/starling-chaos demo $(if $(filter-out 0,$(KEEP)),--keep)

.PHONY: demo-rollouts
demo-rollouts: release release-tools ## All five strategies under traffic, the leader killed in the middle of each
	target/release/starling-chaos rollouts

.PHONY: demo-alerts
demo-alerts: $(ORT_DYLIB_PATH) $(ALERTMANAGER) ## A failing model, a killed leader, and the list of what people were told
	$(BUILD_DEMO)
	ALERTMANAGER=$(ALERTMANAGER) target/debug/starling-chaos alerts

.PHONY: demo-jobs
demo-jobs: build packages-interop ## A bucket and a database scored by three nodes of which two die meanwhile
	PYTHONPATH=$(CACHE)/interop:tests/interop python3 tests/interop/demo_jobs.py

.PHONY: demo-streams
demo-streams: build packages-interop ## Messages of a real Kafka broker answered by two nodes while one of them and the broker die
	PYTHONPATH=$(CACHE)/interop:tests/interop python3 tests/interop/demo_streams.py

.PHONY: demo-record
demo-record: build packages-interop ## What two nodes were asked and answered, in SQL, though one of them is killed
	PYTHONPATH=$(CACHE)/interop:tests/interop python3 tests/interop/demo_record.py

.PHONY: bench
bench: release release-tools ## Measure Starling beside a bare echo and a session loop (ONLY=tiny,mlp QUICK=1), or AGAINST=BINARY
	target/release/starling-bench run --json $(CACHE)/bench.json $(if $(AGAINST),--against $(AGAINST)) \
	    $(if $(ONLY),--only $(ONLY)) $(if $(filter-out 0,$(QUICK)),--quick)
	$(if $(ONLY)$(AGAINST),,$(MAKE) bench-tables bench-jobs bench-streams bench-record bench-logging bench-page bench-routing bench-alerts bench-models bench-scaling bench-autoscaling bench-factors bench-json bench-quality bench-lookups bench-ranking bench-remote)

.PHONY: bench-tables
bench-tables: release packages-interop packages-polars ## Measure `starling run` beside scripts and a bare session of ONNX Runtime
	PYTHONPATH=$(CACHE)/interop:$(CACHE)/polars python3 bench/tables/compare.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-jobs
bench-jobs: release packages-interop ## Measure jobs: two nodes beside one, requests beside a job and beside a script
	PYTHONPATH=$(CACHE)/interop python3 bench/tables/jobs.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-streams
bench-streams: release packages-interop $(REDIS) ## Measure a model between two topics of Kafka beside a loop that copies one to the other
	STARLING_BIN=$(CURDIR)/target/release/starling REDIS=$(REDIS) PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/tables/streams.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-record
bench-record: release packages-interop packages-datafusion ## Measure a query over ten million recorded predictions beside PyPI's datafusion
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/datafusion \
	    python3 bench/tables/record.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-quality
bench-quality: release packages-interop packages-duckdb ## Measure `starling quality` on ten million predictions beside the same join and AUC in DuckDB
	PYTHONPATH=$(CACHE)/interop:$(CACHE)/duckdb \
	    python3 bench/tables/quality.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-texts
bench-texts: release packages-interop packages-tokenizers ## Measure vectors of texts beside bare sessions and plain Python (fetches 113 MB)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/tokenizers:tests/interop \
	    python3 bench/tables/texts.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-page
bench-page: release packages-interop $(CHROMIUM) ## Measure the pages of 1,000 models in Chromium, and what people who look cost a node
	CHROMIUM=$(CHROMIUM) PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/page/measure.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-routing
bench-routing: ## Measure what it costs to choose a version: plain, and with arms, rules and shadows
	cargo bench --locked --package starling-serving --bench routing

.PHONY: bench-alerts
bench-alerts: ## Measure a round of 10,000 alerts over 1,000 models
	cargo test --locked --release --package starling-control --lib -- --nocapture ten_thousand_alerts

.PHONY: bench-models
bench-models: release ## Measure idle and registered models, and a cold start (ONLY=idle,registered,cold LOADED=1000 REGISTERED=10000)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=tests/interop \
	    python3 bench/models/measure.py $(if $(filter-out 0,$(QUICK)),--quick) $(if $(ONLY),--only $(ONLY)) \
	    $(if $(LOADED),--loaded $(LOADED)) $(if $(REGISTERED),--registered $(REGISTERED))

.PHONY: bench-scaling
bench-scaling: release packages-interop ## Count failed requests while a cluster grows from 3 to 9 nodes and back (ROUNDS=10)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/scale_in/measure.py --rounds $(or $(ROUNDS),$(if $(filter-out 0,$(QUICK)),1,10))

.PHONY: bench-autoscaling
bench-autoscaling: release packages-interop ## Follow nodesWanted with real nodes through a load spike and back (9 minutes)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/autoscaling/measure.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-factors
bench-factors: release packages-interop ## Measure what it costs to explain an answer of 100 trees, and what other requests feel of it
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/factors/measure.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-json
bench-json: release packages-interop ## Measure the request rate of one row as plain JSON beside the same row in the protocol's JSON
	PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/plain_json/measure.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-lookups
bench-lookups: release $(REDIS) ## Measure the latency that a Redis lookup adds to a prediction, relative to a bare HMGET
	REDIS=$(REDIS) PYTHONPATH=tests/interop python3 bench/lookups/measure.py target/release/starling \
	    $(if $(AGAINST),--against $(AGAINST)) $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-ranking
bench-ranking: release packages-interop packages-redis $(REDIS) $(WRK) ## Measure a ranker of 200 candidates with features from Redis beside FastAPI
	STARLING_BIN=$(CURDIR)/target/release/starling REDIS=$(REDIS) WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:$(CACHE)/redis:$(CURDIR)/tests/interop \
	    python3 bench/servers/ranking.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-remote
bench-remote: release ## Measure the request rate of a service of 50 ms through Starling, relative to calling it directly
	PYTHONPATH=tests/interop python3 bench/remote/compare.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-python
bench-python: release packages-interop packages-triton ## Measure Python models beside plain Python, Triton's Python backend and KServe's server
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/python/compare.py target/release/starling $(CACHE)/triton $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-servers
bench-servers: release packages-interop packages-mlserver packages-bentoml packages-onnxmltools $(WRK) ## Measure three models beside FastAPI, MLServer, BentoML and MLflow's server (10 minutes; ONLY=pandas,fastapi BUSY=1)
	STARLING_BIN=$(CURDIR)/target/release/starling WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:$(CACHE)/onnxmltools:$(CURDIR)/tests/interop \
	    python3 bench/servers/compare.py $(CACHE)/server-models $(if $(filter-out 0,$(QUICK)),--quick) \
	    $(if $(ONLY),--only $(ONLY)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(filter-out 0,$(BUSY)),--busy)

.PHONY: bench-logging
bench-logging: release packages-interop $(WRK) ## Measure the cost of inference logging for 23 columns, with the move into Parquet
	STARLING_BIN=$(CURDIR)/target/release/starling WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:tests/interop \
	    python3 bench/servers/logging_cost.py $(CACHE)/server-models $(if $(filter-out 0,$(QUICK)),--quick)

# oneDAL installs its modules and libraries below lib/.
.PHONY: bench-trees
bench-trees: release packages-interop packages-trees ## Measure the tree engine beside ONNX Runtime, XGBoost, LightGBM, oneDAL and TL2cgen
	cargo build --locked --release --package starling-trees --example time_kernel
	OMP_NUM_THREADS=1 LD_LIBRARY_PATH=$(CACHE)/trees/lib PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:$$(echo $(CACHE)/trees/lib/python*/site-packages) \
	    python3 bench/trees/kernels.py target/release/examples/time_kernel $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:tests/interop \
	    python3 bench/trees/end_to_end.py $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:tests/interop \
	    python3 bench/trees/saved_models.py $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:tests/interop \
	    python3 bench/trees/other_kinds.py $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-failover
bench-failover: release release-tools ## Measure the time from a killed leader to the next acknowledged write, over 30 kills
	target/release/starling-chaos failover --kills $(if $(filter-out 0,$(QUICK)),3,30)

.PHONY: bench-report
bench-report: ## Print the figures of the last `make bench` as Markdown
	@target/release/starling-bench report $(CACHE)/bench.json

.PHONY: bench-triton
bench-triton: release release-tools packages-triton ## Measure a Triton from PyPI (its Python backend) beside Starling
	STARLING_BENCH_TRITON=$(CACHE)/triton target/release/starling-bench run --only rival \
	    --json $(CACHE)/bench-triton.json $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: test
test: ## Run every lint and test, and show where the time went (RECORD=1 saves the times that order the queue)
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py $(if $(filter-out 0,$(RECORD)),--record)

.PHONY: test-quick
test-quick: ## Run the lints and the Rust tests that need no cluster, Java, Kafka or browser
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py --quick

.PHONY: check
check: $(ORT_DYLIB_PATH) ## Test one crate or Python suite: P=serving or P=test_streams, and T=part_of_a_test_name
	$(if $(P),,$(error name a crate or a Python suite, such as `make check P=serving T=batch`))
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py --part='$(P)' --filter='$(T)'

.PHONY: test-setup
test-setup: programs test-quick-setup $(PROMETHEUS) $(ALERTMANAGER) $(NGINX) $(REDIS) $(CHROMIUM)
	@tests/interop/kafka.sh fetch

.PHONY: test-quick-setup
test-quick-setup: build-programs $(ORT_DYLIB_PATH) packages-interop packages-uv
	@tools/prune-builds.sh

.PHONY: programs
programs:
	@tools/require-programs.sh

.PHONY: build-programs
build-programs:
	@tools/require-programs.sh --build

# The newest commit that counts as released.
RELEASED := 1904d7e
RELEASED_BIN := $(SHARED)/released/$(RELEASED)-with-tables/starling

.PHONY: test-upgrade
test-upgrade: build packages-interop $(RELEASED_BIN) ## Roll three nodes of the last release to this build, under requests, a job and a stream (builds the release first)
	target/debug/starling-chaos upgrade --from $(RELEASED_BIN)
	tests/interop/kafka.sh fetch
	PYTHONPATH=$(CACHE)/interop:tests/interop STARLING_BIN=$(CURDIR)/target/debug/starling RELEASED_BIN=$(RELEASED_BIN) \
	    python3 -m unittest discover --start-directory tests/upgrade

# Only the binary is kept.
$(RELEASED_BIN):
	mkdir -p $(@D)/source && git archive $(RELEASED) | tar --extract --directory $(@D)/source
	cd $(@D)/source && CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
	    cargo build --locked --package starling-node
	mv $(@D)/source/target/debug/starling $@ && rm -rf $(@D)/source

SEEDS ?= 1-30
# Four clusters saturate two cores, and nodes that wait for a core lose their leader.
PARALLEL ?= 2
FOR ?= 2m

.PHONY: prove
prove: build ## Run random faults against five nodes and check the histories: SEEDS=1-30 PARALLEL=2 FOR=2m
	target/debug/starling-chaos prove --seeds $(SEEDS) --parallel $(PARALLEL) --for $(FOR) --report target/prove

MINUTES ?= 20

.PHONY: soak
soak: build packages-interop $(REDIS) ## Check that memory, threads, files and journals level off under a steady load (MINUTES=20)
	$(TEST_ENVIRONMENT) python3 tests/interop/soak.py --minutes $(MINUTES)

.PHONY: life
life: build packages-interop $(REDIS) ## Check every answer through seeded releases, restarts and erasures (SEEDS=1-10 EVENTS=2,5 SHRINK=1)
	@tests/interop/kafka.sh fetch
	cd tests/interop && $(TEST_ENVIRONMENT) python3 -m life --seeds $(if $(filter file,$(origin SEEDS)),1-10,$(SEEDS)) $(if $(EVENTS),--events $(EVENTS)) \
	    $(if $(filter-out 0,$(SHRINK)),--shrink)

.PHONY: interop
interop: ## Run only the Python suites: official clients, browsers, brokers, bad input
	@$(MAKE) check P='test_*'

# Not part of `make test`: what it needs takes long to build or to fetch, and stays in the cache.
.PHONY: test-outside
test-outside: build test-deploy packages-interop packages-outside packages-feast packages-openapi packages-gpu-wheel packages-pandas3 packages-triton $(OTELCOL) $(ACTIONLINT) $(REDIS) $(PGVECTOR)/bin/postgres ## Test beside real programs of others: a Collector, a schema registry, MLflow, Triton, Cohere's client, PyTorch
	PYTHONPATH=$(CACHE)/interop:$(CACHE)/outside:tests/interop STARLING_BIN=$(CURDIR)/target/debug/starling OTELCOL=$(OTELCOL) \
	    ACTIONLINT=$(ACTIONLINT) PGVECTOR=$(PGVECTOR) OPENAPI_PACKAGES=$(CACHE)/openapi GPU_WHEEL=$(CACHE)/gpu-wheel REDIS=$(REDIS) \
	    PANDAS_3=$(CACHE)/pandas3 TRITON_PACKAGES=$(CACHE)/triton python3 -m unittest discover --start-directory tests/outside

.PHONY: test-gpu
test-gpu: ## Test on this machine's first NVIDIA GPU; fails if there is none. TENSORRT=1 tests TensorRT, which must be installed
	nvidia-smi --list-gpus
	$(MAKE) build packages-interop packages-gpu
	PYTHONPATH=$(CACHE)/interop:tests/interop STARLING_BIN=$(CURDIR)/target/debug/starling \
	    ORT_DYLIB_PATH=$(CACHE)/gpu/onnxruntime/capi/libonnxruntime.so.$(ONNXRUNTIME_VERSION) \
	    DEVICE=$(if $(TENSORRT),tensorrt,cuda):0 python3 -m unittest discover --start-directory tests/gpu

.PHONY: test-deploy
test-deploy: build packages-kubernetes $(HELM) $(COMPOSE) $(KUBERNETES)/bin/kube-apiserver ## Build and run the images, and check the Helm chart with a Kubernetes API server, and the Compose file (needs root, buildah and debootstrap)
	PYTHONPATH=$(CACHE)/kubernetes:tests/interop STARLING_BIN=$(CURDIR)/target/debug/starling HELM=$(HELM) COMPOSE=$(COMPOSE) \
	    KUBERNETES=$(KUBERNETES) IMAGE_STORE=$(SHARED)/images \
	    python3 -m unittest discover --start-directory tests/outside/deploy

.PHONY: picture
picture: release packages-interop $(CHROMIUM) ## Take the picture in README anew, of three nodes under traffic (8 minutes)
	PYTHONPATH=$(CACHE)/interop STARLING_BIN=$(CURDIR)/target/release/starling CHROMIUM=$(CHROMIUM) python3 tests/interop/picture.py

.PHONY: picture-quality
picture-quality: build packages-interop $(CHROMIUM) ## Take the screenshot in the guide to model quality anew (2 minutes)
	PYTHONPATH=$(CACHE)/interop CHROMIUM=$(CHROMIUM) python3 tests/interop/quality_picture.py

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
	tools/lint-python.sh

.PHONY: deny
deny: packages-linters ## Check licences, sources and bans of all dependencies
	$(CACHE)/linters/bin/cargo-deny --locked check bans licenses sources

.PHONY: models
models: packages-models ## Train the committed models again and write the bench's
	PYTHONPATH=$(CACHE)/models python3 models/digits/train.py
	PYTHONPATH=$(CACHE)/models python3 models/digits/make_faulty.py
	PYTHONPATH=$(CACHE)/models python3 models/tiny/make.py
	PYTHONPATH=$(CACHE)/models python3 models/trees/make.py

.PHONY: clean
clean: ## Remove what this clone has built; shared dependencies and downloads stay
	rm -rf target dist $(CACHE) NOTICE-THIRD-PARTY.txt
	tools/prune-builds.sh

.PHONY: clean-shared
clean-shared: clean ## Also remove the dependencies and downloads that all clones share
	cargo clean
	rm -rf $(SHARED) $(PGVECTOR)

# `packages-NAME` installs the Python packages in PACKAGES_NAME, and links them as .cache/NAME.
PACKAGES_interop := --requirement tests/interop/requirements.txt
PACKAGES_uv := uv==0.13.8
PACKAGES_outside := --requirement tests/outside/requirements.txt
# The last three are for the generated Python client.
PACKAGES_openapi := openapi-spec-validator==0.9.0 schemathesis==4.32.5 openapi-generator-cli==7.26.0 pydantic==2.14.4 python-dateutil==4.0.0 urllib3==2.8.1
PACKAGES_feast := feast==0.68.0
PACKAGES_kubernetes := kubernetes-validate==1.37.0
PACKAGES_linters := --requirement tools/requirements.txt
PACKAGES_models := --requirement models/digits/requirements.txt
PACKAGES_datafusion := datafusion==55.0.0
PACKAGES_duckdb := duckdb==2.0.1
# The tests have pandas 2, and all that pandas 3 needs.
PACKAGES_pandas3 := --no-deps pandas==3.1.2
PACKAGES_polars := polars==2.2.0
PACKAGES_trees := catboost==1.2.10 lightgbm==4.7.0 onnxmltools==1.16.0 scikit-learn-intelex==2026.2.0 tl2cgen==1.0.0 treelite==4.8.1
PACKAGES_maturin := 'maturin>=1.16,<2' ziglang
# Its dependencies are among those of the tests.
PACKAGES_tokenizers := --no-deps tokenizers==0.23.3
# For its licence notices.
PACKAGES_gpu := 'onnxruntime-gpu[cuda,cudnn]==$(ONNXRUNTIME_VERSION)'
PACKAGES_gpu-wheel := --no-deps onnxruntime-gpu==$(ONNXRUNTIME_VERSION)
PACKAGES_onnxruntime-wheel := --no-deps onnxruntime==$(ONNXRUNTIME_VERSION)
PACKAGES_triton := --no-deps --requirement bench/rival/requirements.txt
# Each rival has a folder of its own, because their dependencies conflict. The model libraries are those of the tests.
# The workers of MLServer die with a uvloop after 0.21.
PACKAGES_mlserver := mlserver==1.7.1 uvloop==0.21.0 httptools==0.9.0 numpy==2.4.6 pandas==2.3.3
PACKAGES_bentoml := bentoml==1.4.40 uvloop==0.24.0 httptools==0.9.0 numpy==2.4.6
PACKAGES_redis := redis==8.1.0 hiredis==3.5.0
PACKAGES_onnxmltools := --no-deps onnxmltools==1.16.0

packages-%:
	@tools/python-packages.sh $* $(PACKAGES_$*)

# Tests that are started without make look for these two folders in the clone.
$(CACHE)/onnxruntime $(CACHE)/debian:
	@mkdir -p $(CACHE) $(SHARED)/$(@F) && ln -sfn $(SHARED)/$(@F) $@

$(ONNXRUNTIME): | $(CACHE)/onnxruntime
	deploy/fetch-onnxruntime.sh $(CACHE)/onnxruntime

# The package that is named like the program, after those that it needs and a minimal system lacks.
DEBIAN_PACKAGES = $(DEBIAN_NEEDS_$(@F)) $(@F)
DEBIAN_NEEDS_redis-server := libatomic1 libjemalloc2 liblzf1 redis-tools
DEBIAN_NEEDS_wrk := libluajit-5.1-2 libluajit-5.1-common

# Unpacked and not installed: that needs no root, and starts no service.
$(CACHE)/debian/usr/%: | $(CACHE)/debian
	@[ -e $@ ] || { cd $(CACHE)/debian \
	    && { apt-get download $(DEBIAN_PACKAGES) || { apt-get update && apt-get download $(DEBIAN_PACKAGES); }; } >/dev/null 2>&1 \
	    && $(foreach name,$(DEBIAN_PACKAGES),dpkg-deb --extract $(name)_*.deb . && rm $(name)_*.deb &&) true; } || \
	    { echo "$(@F) cannot be fetched; put it on the PATH: apt-get install $(@F)"; exit 1; }

$(SHARED)/chromium/chromium:
	@tests/interop/fetch-chromium.sh $(@D) 2>/dev/null || \
	    { echo "chromium cannot be fetched; put it on the PATH: apt-get install chromium"; exit 1; }

# Ten minutes on two cores the first time.
$(OTELCOL): tests/outside/collector-builder.yaml
	GOBIN=$(SHARED)/go go install go.opentelemetry.io/collector/cmd/builder@v0.165.0
	cd $(SHARED) && go/builder --config $(CURDIR)/$<

$(ACTIONLINT):
	GOBIN=$(@D) go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12

$(PGVECTOR)/bin/postgres:
	@command -v micromamba >/dev/null || { echo "PostgreSQL with pgvector is missing: install micromamba to have it fetched"; exit 1; }
	micromamba create --quiet --yes --prefix $(PGVECTOR) --channel conda-forge postgresql pgvector

$(KUBERNETES)/bin/kube-apiserver:
	@command -v micromamba >/dev/null || { echo "Kubernetes is missing: install micromamba to have it fetched"; exit 1; }
	micromamba create --quiet --yes --prefix $(KUBERNETES) --channel conda-forge etcd kubernetes-server kubernetes-client

# Each folder is named after its package on conda-forge.
$(SHARED)/kubernetes-helm/bin/helm $(SHARED)/docker-compose/bin/docker-compose:
	@command -v micromamba >/dev/null || { echo "$(@F) is missing: put it on the PATH, or install micromamba to have it fetched"; exit 1; }
	micromamba create --quiet --yes --prefix $(@D:/bin=) --channel conda-forge $(notdir $(@D:/bin=))
