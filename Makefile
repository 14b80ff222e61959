# Each target creates .venv if necessary. Unless its description says more, it needs only Python 3.15
# or later and pip.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
LOCK := requirements/dev.txt
INSTALL = $(BIN)/python -m pip install --quiet --constraint $(LOCK) --build-constraint $(LOCK)
MINUTES ?= 60
# Without cached bytecode, every worker would compile all tests again.
unexport PYTHONDONTWRITEBYTECODE
# The locked autobahn, which daphne needs, has no wheel for 3.15. Build it without a C compiler.
export AUTOBAHN_USE_NVX = 0
# A run on virtual time repeats only if sets of strings have the same order.
SEEDED = PYTHONHASHSEED=0 $(BIN)/python
# The tests spend most of their time waiting, so there are more workers than cores.
PYTEST = $(SEEDED) -m pytest --numprocesses $(WORKERS) --dist loadgroup $(ONLY)
WORKERS ?= 6
# Forked workers share one collection of the tests, but forking is safe only on Linux.
FORKED = $(SEEDED) -m pytest --forks=$(WORKERS) $(ONLY)
# These plugins are slow to import. Only tests/interop needs one of them, Schemathesis.
LIGHT = -p no:schemathesis -p no:faker -p no:anyio

.PHONY: help demo demo-cluster demo-apis shop docs images
.PHONY: test test-kubernetes matrix prove bench dist lock format clean
.PHONY: check check-console check-with-pyright check-with-the-others

help:  ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-17s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

$(VENV)/.made:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15) and "Waypost needs Python 3.15 or later. Install it, and run make with PYTHON=python3.15.")'
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --constraint $(LOCK) pip
	@touch $@

$(VENV)/.package: $(VENV)/.made pyproject.toml $(LOCK)
	$(INSTALL) --editable '.[server]'
	@touch $@

$(VENV)/.demo: $(VENV)/.made pyproject.toml $(LOCK)
	$(INSTALL) --editable '.[xds]' --group demo
	@touch $(VENV)/.package $@

$(VENV)/.tests: $(VENV)/.made pyproject.toml $(LOCK)
	$(INSTALL) --no-compile --editable '.[server]' --group test
	@touch $(VENV)/.package $@

$(VENV)/.packaging: $(VENV)/.made pyproject.toml $(LOCK)
	$(INSTALL) --group packaging
	@touch $@

$(VENV)/.docs: $(VENV)/.package
	$(INSTALL) --group docs
	@touch $@

# pip would take a minute to compile these packages, and the tests import only a tenth of them.
$(VENV)/.dev: $(VENV)/.package $(VENV)/.xds-decoder
	$(INSTALL) --no-compile --group dev
	@touch $@

# xds-protos would overwrite files of googleapis-common-protos and opentelemetry-proto. In its own
# directory, and without __init__.py in their namespaces, it only adds the modules that they lack.
DECODER = $(VENV)/lib/xds-decoder
$(VENV)/.xds-decoder: $(VENV)/.made pyproject.toml $(LOCK)
	rm -rf $(DECODER)
	$(INSTALL) --no-compile --no-deps --target $(DECODER) --group xds-decoder
	find $(DECODER)/google $(DECODER)/opentelemetry -name __init__.py -delete
	echo ../../xds-decoder > "$$($(BIN)/python -c 'import site; print(site.getsitepackages()[0])')/xds-decoder.pth"
	@touch $@

# Some packages contain templates that are not valid Python.
$(STAMP): $(VENV)/.dev
	$(BIN)/python -W ignore -m compileall -qq -j 0 $(VENV)/lib || true
	@touch $@

demo: $(VENV)/.package  ## Show a consumer surviving crashes, a rollback, and calls through the proxy
	$(BIN)/waypost demo

demo-cluster: $(VENV)/.package  ## Show a three-node cluster surviving failures, then open the console
	$(BIN)/waypost demo cluster
	@if [ -t 0 ] && [ -t 1 ]; then $(BIN)/waypost demo console; fi

demo-apis: $(VENV)/.demo  ## Show one service through every API, with real clients
	$(BIN)/python -m examples.apis

$(VENV)/.shop: $(VENV)/.package examples/shop/requirements.txt
	$(INSTALL) --requirement examples/shop/requirements.txt
	@touch $@

shop: $(VENV)/.shop  ## Run the example system in examples/shop until Ctrl-C (needs Node.js)
	@rm -rf examples/shop/.run
	@. $(BIN)/activate && exec waypost up examples/shop/services.toml

docs: $(VENV)/.docs  ## Build the documentation site in site/
	$(BIN)/zensical build --clean --strict
	@echo "To read and search it, run 'python3 -m http.server --bind 127.0.0.1 --directory site'."

images: $(STAMP)  ## Update the diagrams and screenshots of the docs (needs Graphviz, Chromium and a Chinese font)
	$(BIN)/python -m docgen.diagrams
	$(BIN)/python -m tests.system.console.screenshots --docs docs/images

test: $(VENV)/.tests  ## Run the quick unit tests, and a few with real processes (about 2 minutes)
	$(if $(filter Linux,$(shell uname)),$(FORKED),$(PYTEST)) $(LIGHT) tests -m quick

test-kubernetes: WORKERS = 4
test-kubernetes: $(STAMP)  ## Test on a disposable cluster (needs TEST_KUBECONFIG, TEST_IMAGE and TEST_GO_IMAGE)
	$(PYTEST) $(LIGHT) tests/kubernetes

matrix: $(VENV)/.dev  ## Run the whole support matrix, and update docs/reference/support.md
	$(BIN)/python -m tests.interop.deploy.matrix --record $(ONLY)

prove: $(STAMP) $(VENV)/.shop  ## Search for rare bugs (MINUTES=60, plus over an hour of long tests)
	$(SEEDED) -m tests.prove --minutes $(MINUTES)

# GNU Make 3.81, which macOS ships, has no --output-sync.
check: $(VENV)/.dev  ## Check formatting, lint, import layers and types
	$(MAKE) --jobs 2 $(if $(filter output-sync,$(.FEATURES)),--output-sync=target) check-with-pyright check-with-the-others

check-with-pyright:  # Runs in parallel, because it takes longer than the other checks together.
	$(BIN)/pyright --pythonpath $(BIN)/python

check-with-the-others:
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports
	$(BIN)/python -m tests.tidy
	$(BIN)/mypy

check-console:  ## Lint the console's JavaScript (needs npm)
	npx --yes --ignore-scripts @biomejs/biome@2.6.13 lint --error-on-warnings src/waypost/_server/api/rest/console

bench: $(STAMP)  ## Run the benchmarks, compared with etcd if it is installed (ONLY=NAME)
	$(BIN)/python -m benchmarks $(ONLY)

dist: $(VENV)/.packaging  ## Build the sdist and the wheel in dist/, and test them
	$(BIN)/python -m tests.dist

# uv resolves for all platforms and Python versions together. The result needs only pip.
# The image's lock is independent, so that no library of the tests holds it back.
COMPILE = $(BIN)/uv pip compile --quiet --universal --python-version 3.15 --no-annotate \
	--custom-compile-command 'make lock' $(UPGRADE) pyproject.toml
lock: $(VENV)/.packaging  ## Update the locked versions after a change of pyproject.toml (UPGRADE=--upgrade)
	$(COMPILE) examples/shop/requirements.txt --all-extras --group dev --group xds-decoder --group docs --group packaging --output-file $(LOCK)
	printf '%s\n' patchelf setuptools | $(COMPILE) - --generate-hashes --output-file requirements/image.txt \
		$(addprefix --extra=,consul etcd kubernetes notify xds zookeeper)

format: $(STAMP)  ## Format in place
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean:  ## Remove all generated files
	rm -rf build dist site .cache
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
