# Everything runs from .venv in this clone; `make run` and `make test` need nothing but Python 3.14 and make.
SHELL := /bin/bash
PYTHON ?= python$(shell cat .python-version)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
# Python compiles a module when it first imports it, and the demo imports few of them.
PIP_INSTALL := $(BIN)/python -m pip install --no-compile -c constraints.txt
# The releases that `make vllm` tests, each in an environment of its own. The other targets use the first.
VLLM := 0.35.0 0.36.0
# What a release needs in an older version than .venv has.
VLLM_PINS_0.35.0 := transformers==5.25.1
VLLM_STAMPS := $(VLLM:%=.venv-vllm-%/.installed)
VLLM_STAMP := $(firstword $(VLLM_STAMPS))
vllm_python = PACELINE_TRY_VLLM=$(1) .venv-vllm-$(1)/bin/python
VLLM_PYTHON := $(call vllm_python,$(firstword $(VLLM)))
SITE_PACKAGES := -c 'import sysconfig; print(sysconfig.get_paths()["purelib"])'
SPECULATORS := speculators==0.9.0 hs-connectors==0.9.0 datasets==5.3.0 pandas==3.1.2 pyarrow==27.0.0 dill==0.4.1 \
  multiprocess==0.70.19 xxhash==4.1.0 loguru==0.8.0 pydantic-settings==2.16.3 python-dateutil==4.0.0 pytz==2026.6
SITE := zensical==0.1.9 zensical-ui==0.0.48 mmdr==0.4.0
TESTERS := $(shell grep -E '^(anthropic|grpcio-tools|hatchling|hypothesis|openai|pytest[a-z-]*|scipy)==' constraints.txt)
# Three processes keep two cores busy: end-to-end tests spend much of their time waiting.
PARALLEL ?= -n 3 --dist loadgroup --no-loadscope-reorder
# Programs that tests of deploy/ use, from conda-forge; copies on the PATH also work.
TOOLS_helm := kubernetes-helm=4.2
TOOLS_fleet := docker-compose
TOOLS_kubernetes := kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 etcd coredns runc valkey-server
TOOLS_buildx := docker-buildx=0.34
TOOLS_grpcurl := grpcurl
TOOLS_jaeger := jaeger-all-in-one=1.31
TOOLS_llama := llama.cpp=9222
TOOLS_node := nodejs=26
# For Aider and AIPerf, which do not install on Python 3.14.
TOOLS_older-python := python=3.12
TOOLS_ollama := "ollama=0.24=cpu*"
# The coding agents among the names that `make clients ONLY=...` accepts.
AGENTS := codex opencode qwen-code aider
ONLY_AGENTS := $(filter $(AGENTS),$(ONLY))
ONLY_LIBRARIES := $(filter-out $(AGENTS),$(ONLY))
# The last release's descriptor image, made by `buf build --exclude-source-info -o`.
RELEASED_PROTOS := tests/compat/surface/c02a330.binpb

# Only the command line overrides these, because some systems export NAME.
NAME := all
ARGS :=
CONTEXT :=
REPORT := --report

# What `make bench` installs before a run, and the interpreter and options that the run needs.
NEEDS_all := bench-extra demo-model
NEEDS_agents := .tools/agents/.installed
NEEDS_clients := clients-environment
NEEDS_families := bench-extra
NEEDS_fleet := demo-model
NEEDS_gguf_families := bench-extra
NEEDS_gpu := gpu-environment
NEEDS_interchange := speculators-environment
NEEDS_kinds := bench-extra
NEEDS_kubernetes := $(if $(CONTEXT),,node-tools)
NEEDS_native_peers := bench-extra
NEEDS_pair := bench-extra
NEEDS_quantised := bench-extra
NEEDS_sdk := .tools/grpcurl .tools/node
NEEDS_start := bench-extra
NEEDS_traces := .tools/jaeger demo-model
NEEDS_vllm_agents := $(VLLM_STAMP) suffix-decoding
NEEDS_vllm_cache := $(VLLM_STAMP)
NEEDS_vllm_pace := $(VLLM_STAMP)
NEEDS_vllm_runner := $(VLLM_STAMP)
NEEDS_wheel := demo-model
# Without its downloaded kernels, FlashInfer compiles them, for which it looks for ninja on PATH.
RUNNER_gpu := PATH="$(CURDIR)/.venv-gpu/bin:$$PATH" python -m bench
RUNNER_interchange := PYTHONPATH=services:clients/python:. .venv-speculators/bin/python -m bench
RUNNER_vllm_pace := $(VLLM_PYTHON) -m tests.vllm.on_cpu
RUNNER_vllm_agents := $(RUNNER_vllm_pace)
RUNNER_vllm_cache := $(RUNNER_vllm_pace)
RUNNER_vllm_runner := $(RUNNER_vllm_pace)
OPTIONS_agent_loop := --models HuggingFaceTB/SmolLM3-3B $(GGUF)
OPTIONS_kubernetes := $(addprefix --context=,$(CONTEXT))
OPTIONS_lookups := $(FOLDER)
OPTIONS_vllm_agents := $(FOLDER)
OPTIONS_vllm_cache := $(FOLDER)
OPTIONS_vocabularies := $(FOLDER)

MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help
# No target with a plain name is a file.
.PHONY: $(shell sed -nE 's/^([a-z0-9-]+):.*/\1/p' Makefile)

help:
	@sed -nE 's/^##@ (.*)/\n\1/p; s/^([a-z0-9-]+):.* ## /  \1\t/p' Makefile | expand -t 15 | tail -n +2

##@ Main targets

# pip uses one core, so the kernels compile beside it, and the model downloads while it installs the largest packages.
run: ## Run the demo model with and without speculation, side by side
	@$(MAKE) --silent --jobs kernels $(VENV)/.server demo-download
	env -u PYTHONDONTWRITEBYTECODE $(BIN)/paceline serve --demo --engine native

test: demo-model .tools/helm ## Test every package, and a failover with a real model (a few minutes)
	$(BIN)/python -m pytest $(PARALLEL) --suite fast

test-all: demo-model .tools/helm ## Run those tests and the slow ones
	$(BIN)/python -m pytest $(PARALLEL)

check: install ## Check lint, types, import layers, protocol compatibility and generated files
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	cd proto && ../$(BIN)/buf lint
	cd proto && ../$(BIN)/buf breaking --against ../$(RELEASED_PROTOS)
	$(BIN)/python -m tools.unasync_client --check
	$(BIN)/python -m tools.stubs --check
	$(BIN)/python -m tools.docs.generated --check

# pip compiles no editable package, and where Python may not write bytecode, every process would compile it anew.
install: $(STAMP) ## Create .venv with all dependencies
	@$(BIN)/python -m compileall -q services clients

docs: pages ## Build the documentation site into site/; fails on a broken link
	test -x .venv-docs/bin/python || $(PYTHON) -m venv .venv-docs
	.venv-docs/bin/python -m pip install --progress-bar off -q $(SITE)
	PYTHONPATH=. .venv-docs/bin/zensical build --clean --strict

bench: install $(NEEDS_$(NAME)) ## Run the benchmark NAME=... (see `python -m bench`) and store its report; all of them take hours
	$(or $(RUNNER_$(NAME)),$(BIN)/python -m bench) $(NAME) --check $(if $(QUICK),--quick,$(REPORT)) $(OPTIONS_$(NAME)) $(ARGS)

compare: demo-model ## Check that the working tree is not slower than the last release (up to 20 minutes)
	$(BIN)/python -m bench compare --check $(ARGS)

gpu: gpu-environment ## Check correctness and measure speed on your GPU
	$(RUNNER_gpu) gpu --check $(GPU_ARGS)

clean: ## Remove the virtual environments, wheels and caches
	rm -rf .tools $(VENV) .venv-lowest .venv-speculators .venv-docs .venv-clients .venv-vllm* .venv-gpu \
	  site dist .mypy_cache .ruff_cache .pytest_cache .hypothesis

##@ Running and building

run-large: install ## Run the demo with a 1.7B target and a 135M draft model (downloads 3.7 GB)
	$(BIN)/paceline serve --demo --engine native --model HuggingFaceTB/SmolLM2-1.7B-Instruct \
	  --draft-model HuggingFaceTB/SmolLM2-135M-Instruct

proto: install ## Regenerate the protobuf stubs
	$(BIN)/python -m tools.stubs

pages: install ## Regenerate the reference pages and the Helm values
	$(BIN)/python -m tools.docs.generated

wheel: install ## Build a wheel with the kernels of all processors into dist/
	PACELINE_ALL_KERNELS=1 $(BIN)/python -m hatchling build -t wheel

##@ More tests

test-slow: demo-model .tools/helm ## Run only the tests that `make test` leaves out
	$(BIN)/python -m pytest $(PARALLEL) --suite slow

unit: install ## Run the tests that need neither Ray nor the demo model; some start subprocesses
	$(BIN)/python -m pytest $(PARALLEL) -m 'not e2e and not chaos and not model'

e2e: demo-model ## Run the end-to-end tests, with real clusters, Redis servers and a browser
	$(BIN)/python -m pytest -m 'e2e or chaos'

real-models: bench-extra .tools/ollama ## Compare Gemma 3 270M, OLMo 2 1B, SmolVLM and Ollama's conversions with llama.cpp and transformers (needs cmake)
	$(BIN)/python -m pytest --real-models tests/real_models

sim: install ## Simulate 2,000 clusters with random faults
	$(BIN)/python -m pytest -q -n auto tests/sim --seeds 2000

lowest: ## Run the unit tests with the oldest dependency versions that pyproject.toml allows
	test -x .venv-lowest/bin/python || $(PYTHON) -m venv .venv-lowest
	.venv-lowest/bin/python -m tools.lowest_versions > .venv-lowest/floors.txt
	.venv-lowest/bin/python -m pip install --progress-bar off -q -c .venv-lowest/floors.txt -e '.[all,eval]' $(TESTERS)
	.venv-lowest/bin/python -m pytest $(PARALLEL) -m 'not e2e and not chaos and not model' tests/unit tests/sim tests/losslessness
	.venv-lowest/bin/python -m pytest tests/unit/router/test_host_process.py

page: ## Check the types and formatting of the web page (needs npx)
	npx --yes --package typescript@7 tsc --project jsconfig.json
	npx --yes prettier@3 --check --print-width 120 services/paceline/router/http/page/files/*.{js,css,html}

chaos: ## Check that no response is lost while processes are killed, also under overload (up to 20 minutes)
	$(MAKE) bench NAME=chaos

soak: ## Check 100,000 responses under random faults, overload and a rolling upgrade, and look for leaks
	$(MAKE) bench NAME=soak

##@ Tests with other software

vllm: $(VLLM_STAMPS) .tools/helm demo-model ## Test the vLLM engine, interpreted on the CPU (x86-64 Linux); VLLM=RELEASE tries another release
	for release in $(VLLM); do \
	  for tests in tests/vllm/test_internals.py tests/vllm; do $(call vllm_python,$$release) -m pytest $$tests || exit; done; \
	done

vllm-quick: $(VLLM_STAMP) demo-model ## Run the part of those tests that CI runs
	$(VLLM_PYTHON) -m pytest tests/vllm -m quick

clients: $(if $(ONLY),$(if $(ONLY_LIBRARIES),client-libraries) $(if $(ONLY_AGENTS),agents),client-libraries agents) ## Test third-party libraries and coding agents (needs nginx; MODEL=fake: is faster; ONLY=name selects one)

sdk: ## Test the SDK's installation and version ranges, and the grpcurl and Node examples (needs micromamba)
	$(MAKE) bench NAME=sdk

client-libraries: install clients-environment
	$(BIN)/python -m bench clients $(if $(MODEL)$(ONLY),,--report) $(if $(MODEL),--model $(MODEL)) $(addprefix --only ,$(ONLY_LIBRARIES))

agents: install .tools/agents/.installed ## Test only the coding agents, in a separate network namespace (needs micromamba)
	$(BIN)/python -m bench agents $(if $(ONLY),,--report) $(addprefix --only ,$(ONLY_AGENTS))

traces: ## Read traces in a real Jaeger with a browser, and measure their cost (needs micromamba and Chromium)
	$(MAKE) bench NAME=traces

parsers: $(VLLM_STAMP) .tools/helm .tools/llama ## Run Helm's, llama.cpp's and vLLM's parsers on the output of `advise --emit`
	$(BIN)/python -m pytest tests/deploy/test_advised_settings.py
	$(VLLM_PYTHON) -m pytest tests/vllm/test_advised_command.py

##@ Deployment

fleet: demo-model .tools/helm .tools/fleet .tools/buildx ## Test the chart's schemas (CRDS=FOLDER adds custom ones), Compose, three Ray nodes, mixed releases and a changing fleet
	$(BIN)/python -m pytest --fleet $(addprefix --crds=,$(CRDS)) tests/deploy --ignore tests/deploy/test_kubernetes.py
	$(BIN)/python -m pytest --fleet tests/compat/test_mixed_fleet.py
	$(BIN)/python -m bench fleet --check --report

kubernetes: install ## Check the chart on a real node (needs root), or on the cluster CONTEXT=...; QUICK=1 only installs it
ifeq ($(ARGS)$(CONTEXT)$(QUICK),)
	$(MAKE) bench NAME=kubernetes QUICK=1 ARGS=--ipv6
	$(BIN)/python -m pytest --fleet tests/deploy/test_kubernetes.py
	$(MAKE) bench NAME=kubernetes
else
	$(MAKE) bench NAME=kubernetes REPORT=
endif

images: install ## Lint the Dockerfile (needs npx), measure the images' packages and write their SBOMs to dist/
	npx --yes dockerfile-utils@0.16.3 lint deploy/docker/Dockerfile
	$(BIN)/python -m bench images --report --sbom dist

images-test: ## Build the images with buildah, and serve a request from the single container
	$(MAKE) bench NAME=images_test

tools: node-tools .tools/fleet .tools/buildx ## Install Helm, Kubernetes, containerd, Compose and Buildx into .tools (needs micromamba and apt)

# Prerequisites of the targets above.

node-tools: .tools/helm .tools/kubernetes .tools/containerd .tools/jaeger

$(VENV)/.cli: pyproject.toml constraints.txt | python
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install -c constraints.txt --upgrade pip
	$(PIP_INSTALL) -e '.[cli]'
	touch $@

$(VENV)/.server: $(VENV)/.cli
	$(PIP_INSTALL) -e '.[all]'
	touch $@

# Tests start hundreds of processes, which may not be allowed to write bytecode. Some packages include invalid files.
$(STAMP): $(VENV)/.server
	$(PIP_INSTALL) -e '.[dev]'
	$(BIN)/python -m compileall -qq -j 0 "$$($(BIN)/python $(SITE_PACKAGES))" || true
	touch $@

python:
	@$(PYTHON) -c '' || { echo "Paceline needs Python $$(cat .python-version). Install it, or set PYTHON to its path."; exit 1; }

kernels: python
	PYTHONPATH=services nice $(PYTHON) -m paceline.engine.backends.cpu.compilation

# Not through the `paceline` script, which pip may be replacing.
demo-download: $(VENV)/.cli
	PYTHONPATH=services:clients/python $(BIN)/python -m paceline.cli.main models fetch demo

demo-model: install
	$(BIN)/paceline models fetch demo

bench-extra: install
	$(BIN)/python -m pip install --progress-bar off -q -c constraints.txt -e '.[bench]'

# In .venv, because vLLM's environments have too old a setuptools to read that package.
suffix-decoding: install
	$(BIN)/python -c 'from bench.lib.suffix_decoding import suffix_cache; suffix_cache(1)'

clients-environment: | .tools/node .tools/older-python
	test -x .venv-clients/bin/python || $(PYTHON) -m venv .venv-clients
	.venv-clients/bin/python -m pip install --progress-bar off -q -r tests/acceptance/clients/requirements.txt
	test -x .venv-clients/aiperf/bin/python || .tools/older-python/bin/python -m venv .venv-clients/aiperf
	.venv-clients/aiperf/bin/python -m pip install --progress-bar off -q -r tests/acceptance/clients/requirements-aiperf.txt
	ln -sf ../aiperf/bin/aiperf .venv-clients/bin/aiperf
	cp tests/acceptance/clients/package.json .venv-clients
	PATH="$(CURDIR)/.tools/node/bin:$$PATH" npm install --prefix .venv-clients --ignore-scripts --no-audit --no-fund

speculators-environment: install
	test -x .venv-speculators/bin/python || $(PYTHON) -m venv .venv-speculators
	$(BIN)/python $(SITE_PACKAGES) > "$$(.venv-speculators/bin/python $(SITE_PACKAGES))/beside.pth"
	.venv-speculators/bin/python -m pip install --progress-bar off -q --no-deps $(SPECULATORS)

gpu-environment:
	test -x .venv-gpu/bin/python || $(PYTHON) -m venv .venv-gpu
	PYTHONPATH=services .venv-gpu/bin/python -c 'from bench.vllm_engine.gpu.preflight import require_gpu; require_gpu()'
	.venv-gpu/bin/python -m pip install --progress-bar off -q -e '.[all,vllm]' scipy
	.venv-gpu/bin/vllm download-kernels || echo "warning: no prebuilt FlashInfer kernels; see the backends below"

# These environments also see the packages of .venv, torch's CUDA libraries among them, but their own come first.
$(VLLM_STAMPS): .venv-vllm-%/.installed: $(STAMP) tests/vllm/requirements.txt tests/vllm/standins/pyproject.toml
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --progress-bar off -q --no-deps --no-compile \
	  vllm==$* $(VLLM_PINS_$*) -r tests/vllm/requirements.txt -e . -e tests/vllm/standins
	$(BIN)/python $(SITE_PACKAGES) > "$$($(@D)/bin/python $(SITE_PACKAGES))/beside.pth"
	touch $@

.tools/%:
	@command -v micromamba > /dev/null && micromamba create -q -y -p $(CURDIR)/$@ -c conda-forge $(TOOLS_$*) \
	  || { rm -rf $@; echo "Could not install $(TOOLS_$*) with micromamba; tests that need it will be skipped"; }

# Unpacked, because installing containerd would start a service, and replace Docker's.
.tools/containerd:
	rm -rf $@.partial && mkdir -p $@.partial
	cd $@.partial && apt-get -qq -o APT::Sandbox::User=root download containerd containernetworking-plugins catatonit \
	  && for package in *.deb; do dpkg --extract $$package . && rm $$package || exit; done
	ln -s usr/bin $@.partial/bin && mv $@.partial $@

# Install scripts are off because they would start an agent outside the test's network namespace.
.tools/agents/.installed: tests/acceptance/agents/package.json tests/acceptance/agents/requirements.txt | .tools/node .tools/older-python
	mkdir -p $(@D)
	cp tests/acceptance/agents/package.json $(@D)
	PATH="$(CURDIR)/.tools/node/bin:$$PATH" npm install --prefix $(@D) --ignore-scripts --no-audit --no-fund
	test -x $(@D)/aider/bin/python || .tools/older-python/bin/python -m venv $(@D)/aider
	$(@D)/aider/bin/python -m pip install --progress-bar off -q -r tests/acceptance/agents/requirements.txt
	touch $@
