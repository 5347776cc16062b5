# The packages and programs that other targets need. The Makefile includes this file, so paths start at the root of the clone.

PROMETHEUS := $(or $(shell command -v prometheus),$(CACHE)/debian/usr/bin/prometheus)
ALERTMANAGER := $(or $(shell command -v prometheus-alertmanager),$(CACHE)/debian/usr/bin/prometheus-alertmanager)
NGINX := $(or $(shell command -v nginx),$(CACHE)/debian/usr/sbin/nginx)
REDIS := $(or $(shell command -v redis-server),$(CACHE)/debian/usr/bin/redis-server)
CHROMIUM := $(SHARED)/chromium/chromium
WRK := $(or $(shell command -v wrk),$(CACHE)/debian/usr/bin/wrk)
OTELCOL := $(SHARED)/otelcol/otelcol
# PostgreSQL refuses to run as root, and cannot be moved. The user that root's tests start it as cannot read root's home.
PGVECTOR := $(if $(filter 0,$(shell id -u)),/var/cache/starling,$(SHARED))/pgvector
ACTIONLINT := $(SHARED)/go/actionlint
HELM := $(or $(shell command -v helm),$(SHARED)/kubernetes-helm/bin/helm)
COMPOSE := $(or $(shell command -v docker-compose),$(SHARED)/docker-compose/bin/docker-compose)
KUBERNETES := $(SHARED)/kubernetes
OAUTH2_PROXY_RELEASE := 7.15.1
OAUTH2_PROXY := $(SHARED)/oauth2-proxy-$(OAUTH2_PROXY_RELEASE)/bin/oauth2-proxy

# `packages-NAME` installs the Python packages in PACKAGES_NAME, and links them as .cache/NAME.
PACKAGES_interop := --requirement tests/requirements.txt
# The versions in tests/released/python pin this release.
PACKAGES_stored-mlflow := --no-deps mlflow-skinny==3.18.2 importlib-metadata==8.7.0 zipp==3.23.0
# The last driver that names no types.
PACKAGES_old-adbc := --no-deps adbc-driver-postgresql==1.12.0
# It has no build for Python 3.14. The tests load only its operators, which call no function of Python.
PACKAGES_onnx-extensions := --no-deps --only-binary :all: --python-version 3.13 onnxruntime-extensions==0.15.2
PACKAGES_uv := uv==0.14.1
PACKAGES_outside := --requirement tests/outside/requirements.txt
# The last three are for the generated Python client.
PACKAGES_openapi := openapi-spec-validator==0.9.0 schemathesis==4.32.5 openapi-generator-cli==7.29.0 pydantic==2.14.4 python-dateutil==4.0.0 urllib3==2.8.1
PACKAGES_airflow := --requirement tests/outside/requirements-airflow.txt
PACKAGES_notebook := nbclient==0.11.0 ipykernel==7.4.0
PACKAGES_keras := keras==3.16.0 tensorflow-cpu==2.22.1 tf2onnx==1.18.0 numpy==2.6.0
PACKAGES_feast := feast==0.69.0
PACKAGES_kubernetes := kubernetes-validate==1.37.0 numpy==2.6.0 onnx==1.24.0
PACKAGES_linters := --requirement tools/requirements.txt
PACKAGES_models := --requirement tests/models/digits/requirements.txt
PACKAGES_datafusion := datafusion==56.0.0
PACKAGES_duckdb := duckdb==2.0.1
# The tests have pandas 2, and all that pandas 3 needs.
PACKAGES_pandas3 := --no-deps pandas==3.1.2
PACKAGES_polars := polars==2.2.0
PACKAGES_trees := catboost==1.2.10 lightgbm==4.7.0 onnxmltools==1.16.0 scikit-learn-intelex==2026.2.0 tl2cgen==1.0.0 treelite==4.8.1
PACKAGES_maturin := 'maturin>=1.16,<2' ziglang
# Its dependencies are among those of the tests.
PACKAGES_tokenizers := --no-deps tokenizers==0.23.3
PACKAGES_gpu := 'onnxruntime-gpu[cuda,cudnn]==$(ONNXRUNTIME_VERSION)'
PACKAGES_gpu-wheel := --no-deps onnxruntime-gpu==$(ONNXRUNTIME_VERSION)
# For its licence notices.
PACKAGES_onnxruntime-wheel := --no-deps onnxruntime==$(ONNXRUNTIME_VERSION)
PACKAGES_triton := --no-deps --requirement bench/rival/requirements.txt
# Each rival has a folder of its own, because their dependencies conflict. The model libraries are those of the tests.
# The workers of MLServer die with a uvloop after 0.21.
PACKAGES_mlserver := mlserver==1.7.1 uvloop==0.21.0 httptools==0.9.0 numpy==2.6.0 pandas==2.3.3
PACKAGES_mlserver-runtimes := --no-deps $(foreach name,sklearn xgboost lightgbm catboost mlflow,mlserver-$(name)==1.7.1)
PACKAGES_bentoml := bentoml==1.4.40 uvloop==0.24.0 httptools==0.9.0 numpy==2.6.0
# Its other dependencies are among those of the tests.
PACKAGES_litserve := --no-deps litserve==0.2.19 pyzmq==27.3.0
PACKAGES_redis := redis==8.2.1 hiredis==3.5.0
PACKAGES_onnxmltools := --no-deps onnxmltools==1.16.0

packages-%:
	@tools/python-packages.sh $* $(PACKAGES_$*)

# Tests that are started without make look for these two folders in the clone.
$(CACHE)/onnxruntime $(CACHE)/debian:
	@mkdir -p $(CACHE) $(SHARED)/$(@F) && ln -sfn $(SHARED)/$(@F) $@

$(ONNXRUNTIME): | $(CACHE)/onnxruntime
	deploy/fetch-onnxruntime.sh $(CACHE)/onnxruntime

# Always made again, because the library's own time says nothing about the version that an old link leads to.
target/%/libonnxruntime.so: $(ONNXRUNTIME) FORCE
	@mkdir -p $(@D) && ln -sfn $< $@

.PHONY: FORCE

# The package that is named like the program, after those that it needs and a minimal system lacks.
DEBIAN_PACKAGES = $(DEBIAN_NEEDS_$(@F)) $(@F)
DEBIAN_NEEDS_redis-server := libatomic1 libjemalloc2 liblzf1 redis-tools
DEBIAN_NEEDS_wrk := libluajit-5.1-2 libluajit-5.1-common

# Unpacked and not installed: that needs no root, and starts no service.
$(CACHE)/debian/usr/%: | $(CACHE)/debian
	@[ -e $@ ] || { cd $(CACHE)/debian \
	    && { apt-get download $(DEBIAN_PACKAGES) || { apt-get update && apt-get download $(DEBIAN_PACKAGES); }; } >/dev/null \
	    && $(foreach name,$(DEBIAN_PACKAGES),dpkg-deb --extract $(name)_*.deb . && rm $(name)_*.deb &&) ls $@ >/dev/null; } || \
	    { echo "$(@F) cannot be fetched; put it on the PATH: apt-get install $(@F)" >&2; exit 1; }

# Always checked, because it may lead to a browser that has been uninstalled.
$(SHARED)/chromium/chromium: FORCE
	@tests/support/fetch-chromium.sh $(@D)

# Ten minutes on two cores the first time.
$(OTELCOL): tests/outside/services/collector-builder.yaml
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

$(OAUTH2_PROXY):
	@command -v micromamba >/dev/null || { echo "oauth2-proxy is missing: install micromamba to have it fetched"; exit 1; }
	micromamba create --quiet --yes --prefix $(@D:/bin=) --channel conda-forge oauth2-proxy=$(OAUTH2_PROXY_RELEASE)

# Each folder is named after its package on conda-forge.
$(SHARED)/kubernetes-helm/bin/helm $(SHARED)/docker-compose/bin/docker-compose:
	@command -v micromamba >/dev/null || { echo "$(@F) is missing: put it on the PATH, or install micromamba to have it fetched"; exit 1; }
	micromamba create --quiet --yes --prefix $(@D:/bin=) --channel conda-forge $(notdir $(@D:/bin=))
