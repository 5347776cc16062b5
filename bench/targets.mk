# The benchmarks. The Makefile includes this file, so paths start at the root of the clone.

.PHONY: bench
bench: release release-tools ## Measure Starling beside a bare echo and a session loop (ONLY=tiny,mlp QUICK=1), or AGAINST=BINARY
	target/release/starling-bench run --json $(CACHE)/bench.json $(if $(AGAINST),--against $(AGAINST)) \
	    $(if $(ONLY),--only $(ONLY)) $(if $(filter-out 0,$(QUICK)),--quick)
	$(if $(ONLY)$(AGAINST),,$(MAKE) bench-tables bench-jobs bench-streams bench-record bench-forwarding bench-logging bench-page bench-routing bench-alerts bench-models bench-scaling bench-autoscaling bench-factors bench-json bench-wide bench-quality bench-lookups bench-upstream bench-ranking bench-remote bench-features)

.PHONY: bench-tables
bench-tables: release packages-interop packages-polars ## Measure `starling run` beside scripts and a bare session of ONNX Runtime
	PYTHONPATH=$(CACHE)/interop:$(CACHE)/polars python3 bench/tables/compare.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-jobs
bench-jobs: release packages-interop ## Measure jobs: two nodes beside one, requests beside a job and beside a script
	PYTHONPATH=$(CACHE)/interop python3 bench/tables/jobs.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-streams
bench-streams: release packages-interop $(REDIS) ## Measure a model between two topics of Kafka beside a loop that copies one to the other
	STARLING_BIN=$(CURDIR)/target/release/starling REDIS=$(REDIS) PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/tables/streams.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick) \
	    $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY))

.PHONY: bench-record
bench-record: release packages-interop packages-datafusion ## Measure a query over ten million logged predictions beside PyPI's datafusion
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/datafusion \
	    python3 bench/tables/record.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-quality
bench-quality: release packages-interop packages-duckdb ## Measure `starling quality` on ten million predictions beside the same join and AUC in DuckDB, and the export of a training set
	PYTHONPATH=$(CACHE)/interop:$(CACHE)/duckdb \
	    python3 bench/tables/quality.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-texts
bench-texts: release packages-interop packages-tokenizers ## Measure text embeddings beside bare sessions and plain Python (fetches 113 MB)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/tokenizers:tests/support \
	    python3 bench/tables/texts.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-steps
bench-steps: release packages-interop packages-outside ## Measure an embedder with a classifier, and a preprocessor with a network, beside a model.py
	export STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/outside:tests/support; \
	    python3 bench/trees/chain.py $(if $(filter-out 0,$(QUICK)),--quick) && \
	    python3 bench/tables/text_chain.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-page
bench-page: release packages-interop $(CHROMIUM) ## Measure the web UI with 1,000 models in Chromium, and the load that its users put on a node
	CHROMIUM=$(CHROMIUM) PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/page/measure.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-routing
bench-routing: ## Measure what it costs to choose a version: plain, and with arms, rules and shadows
	cargo bench --locked --package starling-serving --bench routing

.PHONY: bench-alerts
bench-alerts: ## Measure a round of 10,000 alerts over 1,000 models
	cargo test --locked --release --package starling-monitoring --lib -- --nocapture ten_thousand_alerts

.PHONY: bench-rollouts
bench-rollouts: ## Measure the time that the leader takes to evaluate 1,000 rollouts
	cargo run --locked --release --package starling-rollouts --example thousand_rollouts

.PHONY: bench-models
bench-models: release ## Measure idle and registered models, and a cold start (ONLY=idle,registered,cold LOADED=1000 REGISTERED=10000)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=tests/support \
	    python3 bench/models/measure.py $(if $(filter-out 0,$(QUICK)),--quick) $(if $(ONLY),--only $(ONLY)) \
	    $(if $(LOADED),--loaded $(LOADED)) $(if $(REGISTERED),--registered $(REGISTERED))

.PHONY: bench-cluster
bench-cluster: release ## Measure 20 nodes with 1,000 models, and questions about one model (ONLY=nodes,questions,releases NODES=20 MODELS=1000)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=bench:tests/support \
	    python3 bench/cluster/measure.py $(if $(filter-out 0,$(QUICK)),--quick) $(if $(ONLY),--only $(ONLY)) \
	    $(if $(NODES),--nodes $(NODES)) $(if $(MODELS),--models $(MODELS))

.PHONY: bench-age
bench-age: release ## Measure a join, a restart and `explain` with three years of history beside one week (needs 4 GB of disk)
	cargo build --locked --release --package starling-raft --example aged_backup
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=tests/support \
	    python3 bench/age/measure.py target/release/examples/aged_backup $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-scaling
bench-scaling: release packages-interop ## Count failed requests while a cluster grows from 3 to 9 nodes and back (ROUNDS=10)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/scale_in/measure.py --rounds $(or $(ROUNDS),$(if $(filter-out 0,$(QUICK)),1,10))

.PHONY: bench-autoscaling
bench-autoscaling: release packages-interop ## Follow nodesWanted with real nodes through a load spike and back (9 minutes)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/autoscaling/measure.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-factors
bench-factors: release packages-interop ## Measure the cost of SHAP values for 100 trees, and their effect on other requests
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/factors/measure.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-json
bench-json: release packages-interop ## Measure the request rate of one row as plain JSON beside the same row in the protocol's JSON
	PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/plain_json/measure.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-wide
bench-wide: release ## Measure the CPU time of `SELECT inputs.*` and of drift for 500 and 5,000 columns
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=tests/support \
	    python3 bench/wide/measure.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-features
bench-features: release packages-interop packages-duckdb ## Measure seven features at two sizes, by each interface, beside a rival (ONLY=files,sample,csv,findings,release,log,stacked SEED=1 WIDTH=20 ROUNDS=5)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/duckdb:bench:tests/support:clients/python \
	    python3 bench/features/measure.py $(if $(filter-out 0,$(QUICK)),--quick) $(if $(ONLY),--only $(ONLY)) \
	    $(if $(SEED),--seed $(SEED)) $(if $(WIDTH),--width $(WIDTH)) $(if $(ROUNDS),--rounds $(ROUNDS))

.PHONY: bench-upstream
bench-upstream: release packages-interop ## Measure a request to a model with upstream models, relative to two calls
	PYTHONPATH=tests/support:$(CACHE)/interop STARLING_PYTHON_ENV=PYTHONPATH python3 bench/lookups/upstream.py target/release/starling \
	    $(if $(AGAINST),--against $(AGAINST)) $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-lookups
bench-lookups: release $(REDIS) ## Measure the latency that a Redis lookup adds to a prediction, relative to a bare HMGET
	REDIS=$(REDIS) PYTHONPATH=tests/support python3 bench/lookups/measure.py target/release/starling \
	    $(if $(AGAINST),--against $(AGAINST)) $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-ranking
bench-ranking: release packages-interop packages-redis $(REDIS) $(WRK) ## Measure a ranker of 200 candidates with features from Redis beside FastAPI
	STARLING_BIN=$(CURDIR)/target/release/starling REDIS=$(REDIS) WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:$(CACHE)/redis:$(CURDIR)/tests/support \
	    python3 bench/servers/ranking.py $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-remote
bench-remote: release ## Measure the request rate of a service of 50 ms through Starling, relative to calling it directly
	PYTHONPATH=tests/support python3 bench/remote/compare.py target/release/starling $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-python
bench-python: release packages-interop packages-triton ## Measure Python models beside plain Python, Triton's Python backend and KServe's server
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/python/compare.py target/release/starling $(CACHE)/triton $(if $(filter-out 0,$(QUICK)),--quick)

.PHONY: bench-servers
bench-servers: release packages-interop packages-mlserver packages-bentoml packages-onnxmltools $(WRK) ## Measure five models beside FastAPI, MLServer, BentoML and MLflow's server (18 minutes; ONLY=pandas,fastapi BUSY=1 CHART=1 AGAINST=BINARY)
	STARLING_BIN=$(CURDIR)/target/release/starling WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:$(CACHE)/onnxmltools:$(CURDIR)/tests/support \
	    python3 bench/servers/compare.py $(CACHE)/server-models $(if $(filter-out 0,$(QUICK)),--quick) \
	    $(if $(ONLY),--only $(ONLY)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(filter-out 0,$(BUSY)),--busy) \
	    $(if $(filter-out 0,$(CHART)),--chart) $(if $(AGAINST),--against $(AGAINST))

.PHONY: bench-forwarding
bench-forwarding: release packages-interop $(WRK) ## Measure forwarded requests beside local ones, with and without a cluster secret (ROUNDS=11 AGAINST=BINARY)
	STARLING_BIN=$(CURDIR)/target/release/starling WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/servers/forwarding.py $(CACHE)/server-models $(if $(filter-out 0,$(QUICK)),--quick) \
	    $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(AGAINST),--against $(AGAINST))

.PHONY: bench-logging
bench-logging: release packages-interop $(WRK) ## Measure the cost of inference logging for 23 columns, with the journal only and with the move into Parquet (25 minutes; ONLY=rate, latency or copy, LATENCY_SECONDS=120 LATENCY_ROUNDS=3)
	STARLING_BIN=$(CURDIR)/target/release/starling WRK=$(WRK) PYTHONPATH=$(CACHE)/interop:tests/support \
	    python3 bench/servers/logging_cost.py $(CACHE)/server-models $(if $(filter-out 0,$(QUICK)),--quick) \
	    $(if $(ONLY),--only $(ONLY)) $(if $(LATENCY_SECONDS),--latency-seconds $(LATENCY_SECONDS)) \
	    $(if $(LATENCY_ROUNDS),--latency-rounds $(LATENCY_ROUNDS))

# oneDAL installs its modules and libraries below lib/.
.PHONY: bench-trees
bench-trees: release packages-interop packages-trees ## Measure the tree engine beside ONNX Runtime, XGBoost, LightGBM, oneDAL and TL2cgen
	cargo build --locked --release --package starling-trees --example time_kernel
	OMP_NUM_THREADS=1 LD_LIBRARY_PATH=$(CACHE)/trees/lib PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:$$(echo $(CACHE)/trees/lib/python*/site-packages) \
	    python3 bench/trees/kernels.py target/release/examples/time_kernel $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:tests/support \
	    python3 bench/trees/end_to_end.py $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:tests/support \
	    python3 bench/trees/saved_models.py $(CACHE)/tree-models $(if $(filter-out 0,$(QUICK)),--quick)
	STARLING_BIN=$(CURDIR)/target/release/starling PYTHONPATH=$(CACHE)/interop:$(CACHE)/trees:tests/support \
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
