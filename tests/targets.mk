# The tests; see README.md in this folder. The Makefile includes this file, so paths start at the root of the clone.

TEST_ENVIRONMENT := PYTHONPATH=$(CACHE)/interop STARLING_BIN=$(CURDIR)/target/debug/starling STARLING_TEST_SPEEDUP=3 \
    STARLING_TEST_DISK_FREE=0.5 PROMETHEUS=$(PROMETHEUS) ALERTMANAGER=$(ALERTMANAGER) NGINX=$(NGINX) REDIS=$(REDIS) CHROMIUM=$(CHROMIUM)
.PHONY: test
test: ## Run the lints and test every feature (RECORD=1 saves the suites' times, and checks their budget)
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py $(if $(filter-out 0,$(RECORD)),--record)

.PHONY: test-long
test-long: test-setup build ## Run the longest stories and sweeps, which `make test` leaves out (RECORD=1 saves their times)
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py --long $(if $(filter-out 0,$(RECORD)),--record) \
	    $(if $(TEST_DEADLINE),--deadline=$(TEST_DEADLINE))

.PHONY: test-quick
test-quick: ## Run the lints and the Rust tests that need no cluster, Java, Kafka or browser
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py --quick

.PHONY: test-runner
test-runner: packages-interop ## Test the Python runner, without a Rust build (T=part_of_a_test_name)
	@$(TEST_ENVIRONMENT) python3 tools/testing/run_tests.py --runner --filter='$(T)'

OUTSIDE_ENVIRONMENT := PYTHONPATH=$(CACHE)/interop:$(CACHE)/outside:$(SUITE_FOLDERS) STARLING_BIN=$(CURDIR)/target/debug/starling \
    OTELCOL=$(OTELCOL) ACTIONLINT=$(ACTIONLINT) PGVECTOR=$(PGVECTOR) NGINX=$(NGINX) REDIS=$(REDIS) CHROMIUM=$(CHROMIUM) OPENAPI_PACKAGES=$(CACHE)/openapi \
    GPU_WHEEL=$(CACHE)/gpu-wheel PANDAS_3=$(CACHE)/pandas3 TRITON_PACKAGES=$(CACHE)/triton AIRFLOW_PACKAGES=$(CACHE)/airflow \
    NOTEBOOK_PACKAGES=$(CACHE)/notebook KERAS_PACKAGES=$(CACHE)/keras OAUTH2_PROXY=$(OAUTH2_PROXY)

OUTSIDE_PARTS := all-cases deploy fuzz matrices networks newest scenarios seeds servers services
# What each part needs besides `make test-setup build`. It takes long to build or to fetch, and stays in the cache.
NEEDS_all-cases := packages-outside
NEEDS_matrices := packages-outside packages-pandas3
NEEDS_networks := packages-outside packages-keras packages-gpu-wheel
NEEDS_servers := packages-outside packages-triton packages-bentoml packages-litserve packages-mlserver packages-mlserver-runtimes
NEEDS_services := packages-outside packages-airflow packages-feast packages-notebook packages-openapi $(OTELCOL) $(ACTIONLINT) \
    $(PGVECTOR)/bin/postgres $(OAUTH2_PROXY)
needs_of = build test-setup $(foreach part,$(1),$(NEEDS_$(part)))

.PHONY: test-outside
test-outside: ## Test with real third-party programs: a Collector, a schema registry, MLflow, Triton, PyTorch (PART=services runs one part)
	$(if $(filter-out $(OUTSIDE_PARTS),$(PART)),$(error there is no part "$(PART)"; the parts are: $(OUTSIDE_PARTS)))
	@failed=; for part in $(or $(PART),$(OUTSIDE_PARTS)); do $(MAKE) outside-$$part || failed+=" $$part"; done; \
	    [ -z "$$failed" ] || { echo "these parts have failed:$$failed" >&2; exit 1; }

.PHONY: test-outside-setup outside-deploy outside-fuzz outside-newest outside-seeds
test-outside-setup: $(call needs_of,$(OUTSIDE_PARTS))

outside-deploy: test-deploy

outside-fuzz:
	$(MAKE) fuzz FUZZ_MINUTES=0

outside-newest: $(ORT_DYLIB_PATH) build test-setup
	$(TEST_ENVIRONMENT) tests/outside/newest.sh

outside-seeds:
	$(MAKE) test-quick PROPTEST_RNG_SEED=$(shell echo $$RANDOM$$RANDOM)
	STARLING_TEST_ALL_CASES=1 $(MAKE) check P=statistics T=simulations_power

outside-%:
	@$(MAKE) check P=outside/$*

# P names a suite of tests/outside with the prefix `outside/`, or without it if no other folder has such a suite.
CHECKED := $(patsubst outside/%,%,$(P:.py=))
CHECKED_FILE := $(filter test_%,$(CHECKED)).py
CHECKED_OUTSIDE := $(wildcard tests/outside/*/$(CHECKED_FILE))
IS_OUTSIDE := $(or $(filter outside/%,$(P)),$(if $(wildcard tests/*/$(CHECKED_FILE) tests/e2e/*/$(CHECKED_FILE)),,$(CHECKED_OUTSIDE)))
# With the prefix, a suite or folder of the other tiers belongs to the part all-cases.
CHECKED_PARTS := $(or $(filter $(OUTSIDE_PARTS),$(subst /, ,$(CHECKED) $(CHECKED_OUTSIDE))),all-cases)

.PHONY: check
check: $(ORT_DYLIB_PATH) $(if $(IS_OUTSIDE),$(call needs_of,$(CHECKED_PARTS))) ## Test one crate, Python suite or folder: P=serving, P=test_streams, P=e2e/batch or P=outside/test_feast, and T=part_of_a_test_name
	$(if $(P),,$(error name a crate or a Python suite, such as `make check P=serving T=batch`))
	@$(if $(IS_OUTSIDE),$(OUTSIDE_ENVIRONMENT),$(TEST_ENVIRONMENT)) python3 tools/testing/run_tests.py \
	    $(if $(IS_OUTSIDE),--outside) --part='$(P)' --filter='$(T)' $(CHECK_FLAGS)

.PHONY: stress
stress: ## Run `make check P=… T=…` ten times on a busy machine, with new seeds, until the first failure
	@$(MAKE) check CHECK_FLAGS=--stress

.PHONY: test-setup
test-setup: programs test-quick-setup packages-stored-mlflow packages-old-adbc packages-onnx-extensions $(PROMETHEUS) $(ALERTMANAGER) $(NGINX) $(REDIS) $(CHROMIUM)
	@tests/support/kafka.sh fetch
	@printf 'export %s\n' $(TEST_ENVIRONMENT) ORT_DYLIB_PATH=$(ORT_DYLIB_PATH) ORT_DISABLE_TELEMETRY=$(ORT_DISABLE_TELEMETRY) >$(CACHE)/test.env

.PHONY: test-quick-setup
test-quick-setup: build-programs $(call runtime_in,debug) packages-interop packages-uv

.PHONY: test-readme
test-readme: build-demo packages-interop ## Run the README's commands with the demo's binary, and without environment variables
	env -u ORT_DYLIB_PATH PYTHONPATH=$(CACHE)/interop:tests/support STARLING_BIN=$(CURDIR)/$(DEMO)/starling \
	    python3 -m unittest discover --start-directory tests/readme

.PHONY: test-wheel
test-wheel: dist packages-interop ## Install the wheel and unpack the tarball; score and serve with them
	tests/support/kafka.sh fetch
	python3 -m unittest discover --start-directory tests/wheel

# The newest commit that counts as released.
RELEASED := 88d54233a
RELEASED_BIN := $(SHARED)/released/$(RELEASED)-with-tables/starling

.PHONY: test-upgrade
test-upgrade: build packages-interop $(RELEASED_BIN) ## Roll three nodes of the last release to this build, under requests, a job and a stream (builds the release first)
	target/debug/starling-chaos upgrade --from $(RELEASED_BIN)
	tests/support/kafka.sh fetch
	PYTHONPATH=$(CACHE)/interop:tests/support STARLING_BIN=$(CURDIR)/target/debug/starling RELEASED_BIN=$(RELEASED_BIN) \
	    python3 -m unittest discover --start-directory tests/upgrade

# Only the binary is kept.
$(RELEASED_BIN):
	mkdir -p $(@D)/source && git archive $(RELEASED) | tar --extract --directory $(@D)/source
	cd $(@D)/source && CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
	    cargo build --locked --package starling-node
	mv $(@D)/source/target/debug/starling $@ && rm -rf $(@D)/source

FUZZ_MINUTES ?= 10

.PHONY: fuzz
fuzz: build packages-interop ## Fuzz our own parsers: ONLY=json,bundle FUZZ_MINUTES=10 (0 runs only the seeds), or INPUT=FILE to repeat a finding
	@$(TEST_ENVIRONMENT) PYTHONPATH=$(CACHE)/interop:tests/support:tools/testing python3 fuzz/run.py --only='$(ONLY)' \
	    --minutes=$(FUZZ_MINUTES) $(if $(INPUT),--input='$(INPUT)')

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
	$(TEST_ENVIRONMENT) PYTHONPATH=$(CACHE)/interop:tests/support python3 tests/e2e/simulations/soak.py --minutes $(MINUTES)

.PHONY: life
life: build packages-interop $(REDIS) ## Check every answer through seeded releases, erasures and changes of machines (SEEDS=1-10 EVENTS=2,5 SHRINK=1)
	@tests/support/kafka.sh fetch
	$(TEST_ENVIRONMENT) PYTHONPATH=$(CACHE)/interop:tests/support:tests/e2e/simulations \
	    python3 -m life --seeds $(if $(filter file,$(origin SEEDS)),1-10,$(SEEDS)) $(if $(EVENTS),--events $(EVENTS)) \
	    $(if $(filter-out 0,$(SHRINK)),--shrink)

.PHONY: ageing
ageing: build ## Run a cluster through three simulated years, with a join and a restore after every month (SEED=1 DAYS=1096)
	PYTHONPATH=tests/support:tests/e2e/simulations STARLING_BIN=$(CURDIR)/target/debug/starling \
	    python3 -m ageing $(if $(SEED),--seed $(SEED)) $(if $(DAYS),--days $(DAYS))

.PHONY: interop
interop: ## Run only the Python suites: official clients, browsers, brokers, bad input
	@$(MAKE) check P='test_*'

DEVICE := $(if $(TENSORRT),tensorrt,cuda):0
ON_GPU := $(filter-out cpu,$(DEVICE))
GPU_ENVIRONMENT := DEVICE=$(DEVICE) STARLING_BIN=$(CURDIR)/target/release/starling \
    PYTHONPATH=$(if $(ON_GPU),$(CACHE)/gpu:)$(CACHE)/interop:$(SUITE_FOLDERS):tests/gpu \
    $(if $(ON_GPU),ORT_DYLIB_PATH=$(CACHE)/gpu/onnxruntime/capi/libonnxruntime.so.$(ONNXRUNTIME_VERSION))

.PHONY: test-gpu
test-gpu: ## Test and measure this machine's first NVIDIA GPU. TENSORRT=1 uses TensorRT, which must be installed, and DEVICE=cpu no GPU
	$(if $(ON_GPU),nvidia-smi --list-gpus)
	$(MAKE) release packages-interop $(if $(ON_GPU),packages-gpu)
	$(GPU_ENVIRONMENT) python3 -m unittest discover --start-directory tests/gpu
	$(GPU_ENVIRONMENT) python3 bench/gpu/measure.py

.PHONY: test-deploy
test-deploy: build packages-kubernetes packages-interop $(HELM) $(COMPOSE) $(KUBERNETES)/bin/kube-apiserver ## Build and run the images, and check the Helm chart with a Kubernetes API server, and the Compose file (needs root, buildah and debootstrap)
	PYTHONPATH=$(CACHE)/kubernetes:$(CACHE)/interop:tests/support STARLING_BIN=$(CURDIR)/target/debug/starling HELM=$(HELM) COMPOSE=$(COMPOSE) \
	    KUBERNETES=$(KUBERNETES) IMAGE_STORE=$(SHARED)/images \
	    python3 -m unittest discover --start-directory tests/outside/deploy

.PHONY: test-kubernetes
test-kubernetes: ## Count failed requests through upgrades, scaling and lost volumes on a cluster of yours (KUBECONFIG=… IMAGE=REPOSITORY:TAG)
	$(if $(and $(KUBECONFIG),$(IMAGE)),,$(error set KUBECONFIG to a test cluster, and IMAGE to an image that it can run; see tests/README.md))
	python3 -m unittest discover --start-directory tests/kubernetes --failfast
