# Two commands do everything on a fresh machine with the Python of .python-version: `make run` and `make test`.
SHELL := /bin/bash
.DEFAULT_GOAL := help

PYTHON_VERSION := $(file < .python-version)
PYTHON ?= python$(PYTHON_VERSION)
NEXT_PYTHON := 3.15
NEXT_PACKAGES := gymnasium cloudpickle grpcio protobuf safetensors psutil threadpoolctl scipy aiohttp prometheus-client cryptography obstore tensorboard nvidia-ml-py
VENV ?= .venv
BIN := $(VENV)/bin
FILE ?= examples/quickstart.yaml
VERSION = $(shell sed -nE 's/^version = "([^"]+)".*/\1/p' pyproject.toml)
# Development and CI pin torch: every machine then tests the same kernels.
TORCH ?= torch==2.16.0
# The generator of common/gala/wire: the oldest with wheels for Python 3.14. Its output sets the minimum versions in pyproject.toml.
PROTOC := grpcio-tools==1.75.1
# The resolver that writes the images' lock files.
UV := uv==0.14.1
# The experiments of the paper's figures, the shortest first.
PAPER := gradient-correlation throughput epsilon-ball curves convergence
# Test files that run in parallel. Fewer than one per core on large machines: a test of a real run starts up to six processes.
TEST_JOBS ?= 2
# Cluster tests that run in parallel, each job on a separate node. A node and its learners use CPU time even while
# their test waits, so three overload two slow cores.
# The cluster that GALA_TEST_KUBECONFIG names cannot be shared, so it gets one job.
CLUSTER_JOBS ?= $(if $(GALA_TEST_KUBECONFIG),1,2)
# Folders named operator/ and worker/ must never shadow a module, whatever the current directory is.
export PYTHONSAFEPATH := 1
# Containers often set it: each process of a run would then compile GALA's modules again, a second of CPU.
unexport PYTHONDONTWRITEBYTECODE

help: ## print this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## */\t/' | expand -t 22

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { echo "GALA needs Python $(PYTHON_VERSION): make PYTHON=/path/to/python$(PYTHON_VERSION)"; exit 2; }
	@$(PYTHON) -m venv $(VENV) || { echo "Python's venv module is missing: apt-get install python$(PYTHON_VERSION)-venv"; exit 2; }

$(VENV)/installed-run: pyproject.toml | $(BIN)/python
	$(BIN)/python -m pip install --quiet "$(TORCH)"
	$(BIN)/python -m pip install --quiet -e '.[worker,report,cluster]'
	@touch $@

# Without pip's cache, which is outside the checkout. pip would compile on one core, and also the folders of which
# little is ever imported. Like pip, this ignores files for other versions of Python.
RARELY_IMPORTED := .*/tests|transformers/models|kubernetes|torch/(testing|_inductor)|mypyc?|debugpy|fontTools|networkx
$(VENV)/installed-dev: pyproject.toml | $(BIN)/python
	$(BIN)/python -m pip install --quiet --no-cache-dir --no-compile "$(TORCH)"
	$(BIN)/python -m pip install --quiet --no-cache-dir --no-compile -e '.[dev]'
	$(BIN)/python -W ignore -m compileall -qq -j 0 -x 'site-packages/($(RARELY_IMPORTED))/' $(VENV)/lib || true
	@touch $@ $(VENV)/installed-run

# Box2D has no wheel for this Python. Its build needs a C++ compiler, and a swig that pip's isolation would hide.
$(VENV)/installed-integrations: $(VENV)/installed-dev
	$(BIN)/python -m pip install --quiet --no-cache-dir swig setuptools
	PATH="$(abspath $(BIN)):$$PATH" $(BIN)/python -m pip install --quiet --no-cache-dir --no-build-isolation box2d-py
	$(BIN)/python -m pip install --quiet --no-cache-dir --no-compile -e '.[dev-integrations]'
	@touch $@

install: $(VENV)/installed-run ## install GALA and its training dependencies into .venv

install-dev: $(VENV)/installed-dev ## also install the test dependencies

install-integrations: $(VENV)/installed-integrations ## also install the large packages that the slow and cluster tests use

# Without ale-py, which has no wheel for it.
install-next-python: ## install GALA under the next Python into .venv/next, for the tests of stored runs
	@test -e .venv/next/installed || { PYENV_VERSION=$(NEXT_PYTHON) python$(NEXT_PYTHON) -m venv .venv/next && \
	.venv/next/bin/python -m pip install --quiet --no-cache-dir --no-compile "$(TORCH)" -e '.[export]' $(NEXT_PACKAGES) && touch .venv/next/installed; }

install-browser: ## install Chromium for the dashboard's tests, if there is none (Debian, root)
	tests/support/install_chromium.sh

install-slurm: ## install Slurm and the network tools for tests/hosts (Debian, root)
	tests/support/install_slurm.sh

run: $(VENV)/installed-run ## train: a ring of actor-learners learns FILE (default examples/quickstart.yaml)
	$(BIN)/gala run $(FILE)
	@echo 'for the commands above in this shell:  source $(VENV)/bin/activate'

PYTEST = $(BIN)/python -m pytest --no-loadscope-reorder $(PYTEST_OPTIONS)
LOCAL_TESTS = $(PYTEST) --numprocesses $(TEST_JOBS) --dist loadfile --ignore tests/cluster
# Libraries keep caches and settings in the home directory, so `make test` gives them one inside the checkout.
TEST_HOME := $(abspath $(VENV)/home)
IN_TEST_HOME := env $(foreach kind,CACHE CONFIG DATA STATE,-u XDG_$(kind)_HOME) -u MPLCONFIGDIR -u HF_HOME HOME="$(TEST_HOME)"

test: $(VENV)/installed-dev ## install, and run check beside test-quick; needs neither root nor conda
	@$(MAKE) --no-print-directory --jobs 2 --keep-going check test-quick

test-quick: $(VENV)/installed-dev ## run the quick tests and the smoke tests
	@mkdir -p "$(TEST_HOME)"
	$(IN_TEST_HOME) $(LOCAL_TESTS) --part=quick

test-slow: $(VENV)/installed-integrations ## run the other tests that need no Kubernetes node, except the long ones
	$(LOCAL_TESTS) --part=slow

LONG_TESTS = $(BIN)/python tests/support/long_tests.py --jobs $(TEST_JOBS) --cluster-jobs $(CLUSTER_JOBS) $(LONG)

test-long: $(VENV)/installed-integrations ## run the tests of studies, benchmarks, long recipes and costly variations; LONG names groups of tests/long-tests.toml
	$(LONG_TESTS)

test-changed: $(VENV)/installed-integrations ## run the long tests whose subject has changed since they passed
	$(LONG_TESTS) --changed

test-rest: ## run all tests that test leaves out: test-slow, test-cluster and test-long
	-@$(MAKE) --no-print-directory install-browser install-slurm
	@$(MAKE) --no-print-directory --jobs 1 --keep-going test-slow test-cluster test-long

test-all: test ## run test and then test-rest
	$(MAKE) test-rest

test-local: $(VENV)/installed-integrations ## run all tests that need no Kubernetes node
	$(LOCAL_TESTS)

paper: $(VENV)/installed-run ## repeat the paper's figures at full size, on GPUs; PAPER_OPTIONS=--cluster uses a cluster
	$(foreach name,$(PAPER),$(BIN)/gala experiment benchmarks/paper/$(name).yaml $(PAPER_OPTIONS) &&) true

test-gpu: $(VENV)/installed-run ## train short rings on this machine's GPU, and print a block for a bug report; after install-dev, run the GPU tests too
	$(BIN)/python -m gala_worker.gpu_check
	$(if $(wildcard $(BIN)/pytest),$(BIN)/pytest -m gpu)

benchmark-gpu: $(VENV)/installed-run ## time GALA and its installed peers on this machine's GPU; BENCHMARK_OPTIONS=--help lists the options
	$(BIN)/python benchmarks/gpu/gpu_table.py $(BENCHMARK_OPTIONS)

check: $(VENV)/installed-dev ## formatting, lint, types, layering
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(VENV)/installed-dev ## build the manual's site in build/site; a warning is an error
	$(BIN)/mkdocs build --strict

format: $(VENV)/installed-dev ## rewrite the code in the project's format
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# In a separate environment: in the tests' it would pin an older protobuf than users get.
proto: | $(BIN)/python ## generate the modules in common/gala/wire from its .proto files
	$(BIN)/python -m venv $(VENV)/protoc
	$(VENV)/protoc/bin/python -m pip install --quiet "$(PROTOC)"
	$(VENV)/protoc/bin/python -m grpc_tools.protoc -I common --python_out=common --pyi_out=common common/gala/wire/*.proto

lock: | $(BIN)/python ## write the images' lock files in locks/; LOCK_OPTIONS=--upgrade takes the newest versions
	$(BIN)/python -m venv $(VENV)/uv
	$(VENV)/uv/bin/python -m pip install --quiet "$(UV)"
	PATH="$(abspath $(VENV)/uv/bin):$$PATH" TORCH="$(TORCH)" locks/update.sh $(LOCK_OPTIONS)

# In a separate environment: it needs NumPy 1, Gymnasium 0.29 and an EnvPool that has no wheel for a later Python.
sample-factory: | $(BIN)/python ## install Sample Factory for benchmarks/speed/throughput.py and benchmark-gpu; needs python3.11
	python3.11 -m venv $(VENV)/sample-factory
	$(VENV)/sample-factory/bin/python -m pip install --quiet sample-factory==2.1.1 envpool==0.8.4 'shimmy<2'

manifests: $(VENV)/installed-dev ## generate crds/galarun.yaml, the chart's copy and the generated reference; copy the version into the chart
	$(BIN)/gala crd > crds/galarun.yaml
	cp crds/galarun.yaml charts/gala-operator/files/crds/galarun.yaml
	$(BIN)/gala crd --reference > docs/reference/galarun.md
	$(BIN)/python docs/_site/commands.py > docs/reference/commands.md
	sed -i -E 's/^(version|appVersion): .*/\1: $(VERSION)/' charts/gala-operator/Chart.yaml

# A Kubernetes on this machine (Debian bookworm, root): tests/cluster/node/README.md. `make deploy` uses KUBECONFIG if it
# is set, and that cluster otherwise; `eval "$$(tests/cluster/node/env.sh)"` gives the same to your shell.
NODE := tests/cluster/node
cluster-up cluster-down images deploy: export GALA_PYTHON = $(abspath $(BIN)/python)

cluster-up: | $(BIN)/python ## install Kubernetes and start a node on this machine (first time: about a minute)
	@$(NODE)/up.sh --check
	@$(NODE)/install.sh
	@$(NODE)/up.sh
	@echo 'for kubectl and helm in this shell:  eval "$$($(NODE)/env.sh)"'

cluster-down: ## stop that node and remove its files, except for the cache in ~/.cache/galacluster
	@$(NODE)/down.sh --all

images: | $(BIN)/python ## build both images and load them into that node, if it is up
	@$(NODE)/images/gala.sh --load

deploy: ## install the operator's chart with these images
	@$(NODE)/deploy.sh

test-cluster: $(VENV)/installed-integrations ## run the tests on real Kubernetes nodes, which are installed and started for them, except the long ones
	GALA_CLUSTER_TESTS=1 $(PYTEST) --numprocesses $(CLUSTER_JOBS) --dist loadgroup --part=slow tests/cluster

clean: ## remove the virtual environment and caches (runs/ stays)
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache

.PHONY: help install install-dev install-integrations install-browser install-slurm run paper test test-quick test-slow test-long test-changed test-rest test-all test-local test-gpu benchmark-gpu check docs format proto lock sample-factory manifests cluster-up cluster-down images deploy test-cluster clean
