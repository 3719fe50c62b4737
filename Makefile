# `make up` runs the Redis, `make test` proves it. Works with GNU make 3.81 (macOS) and newer.
RUN := .venv/bin
ARGS ?=
TESTS ?=
ALL ?=
# A group of tests, by default a file, runs in one process; tests/conftest.py orders the groups.
PARALLEL := --dist loadgroup --no-loadscope-reorder
LOCAL := --ignore=tests/cluster --ignore=tests/npm --ignore=tests/site

# Two installs into one .venv would meet.
.NOTPARALLEL:
.PHONY: help up render npm test-npm test test-all test-setup coverage tiers check lint format docs site test-site bench drill-record picture lock clean cluster cluster-env cluster-fail cluster-cut cluster-return cluster-down cluster-build cluster-images test-cluster

help:
	@echo "make up       run the deployment on this machine (ARGS='--port 6380' passes options on)"
	@echo "make render   render apps/sturdis.yaml into apps/infrastructure, for this clone's origin"
	@echo "make test     run the quick tests, and each command's main job (TESTS=path: only those)"
	@echo "make test-all run the slow tests, too (THOROUGH=1: and the exhaustive ones)"
	@echo "make test-setup only install what make test needs"
	@echo "make coverage run the quick tests with branch coverage (ALL=1: the slow tests too)"
	@echo "make tiers    say what this machine lacks for some tests, and how to get it"
	@echo "make check    format check, ruff, mypy on the source, import-linter, then make test"
	@echo "make lint     what make check does before the tests"
	@echo "make format   format the code"
	@echo "make docs     regenerate the reference pages and apps/infrastructure from the code"
	@echo "make site     build the documentation site into dist/site"
	@echo "make test-site build the site, and test its links and its search in Chromium"
	@echo "make bench    measure start-up and overhead against the bare server, in the same run"
	@echo "make drill-record  thousands of faults, an hour; writes docs/drill-record.md"
	@echo "make repair-record   damage folders and count the jobs that repair keeps (docs/drill-record.md)"
	@echo "make picture  draw the pictures in the README and the manual from real runs"
	@echo "make npm      build the npm packages into dist/npm (ARGS=linux-x64: for that platform only)"
	@echo "make test-npm build them for Linux x64, and try them in a root without Python"
	@echo "make lock     renew requirements/*.txt, and say what changed (needs uv)"
	@echo "make clean    remove what make made"
	@echo "A Kubernetes of four nodes on this machine, as root (docs/cluster-tier.md):"
	@echo "make cluster         start it, or what of it does not run (GITOPS=1: build Argo CD, too)"
	@echo "make cluster-env     what a shell is told of it: eval \"\$$(make -s cluster-env)\""
	@echo "make test-cluster    the tests on it, or on the cluster of KUBECONFIG (ONLY=word or path)"
	@echo "make cluster-fail    crash a node (NODE=node1)"
	@echo "make cluster-cut     cut a node off"
	@echo "make cluster-return  undo either"
	@echo "make cluster-down    end it"
	@echo "make cluster-build   only build its binaries"
	@echo "make cluster-images  only make the tests' images, and print their paths"

.venv/runtime.stamp .venv/test.stamp .venv/dev.stamp: .venv/%.stamp: requirements/%.txt requirements/build.txt pyproject.toml
	@scripts/venv $*

%/node_modules/.stamp: %/package-lock.json
	@scripts/node-packages $*

up: .venv/runtime.stamp
	@$(RUN)/python -c '' 2>/dev/null || scripts/venv runtime
	@exec $(RUN)/sturdis up $(ARGS)

render: .venv/runtime.stamp
	@$(RUN)/sturdis render --spec apps/sturdis.yaml $(ARGS)

# Tests write bytecode even where that is turned off, because many of them start another Python.
TEST_PYTHON := PYTHONDONTWRITEBYTECODE= $(RUN)/python
PYTEST := -m pytest $(PARALLEL) -n auto $(LOCAL)

# In a new clone, each test process would otherwise compile every test file.
.venv/compiled.stamp: .venv/test.stamp
	@$(if $(TESTS),,$(TEST_PYTHON) -m tests.precompile; touch $@)

# npm and pip run at the same time. Each needs only one core.
test-setup:
	@$(MAKE) -s examples/bullmq/node_modules/.stamp tests/bullmq/node_modules/.stamp & \
	  $(MAKE) -s .venv/compiled.stamp; status=$$?; wait; exit $$status

# A test that is selected by name runs even if it is slow, and may then need the other tools.
test: $(if $(findstring ::,$(TESTS))$(filter -k,$(ARGS)),.venv/dev.stamp) test-setup
	@$(TEST_PYTHON) $(PYTEST) --quick $(TESTS) $(ARGS)

test-all: .venv/dev.stamp test-setup examples/testing/node_modules/.stamp
	@$(TEST_PYTHON) $(PYTEST) $(TESTS) $(ARGS)

# The report is printed even if a test fails.
coverage: .venv/dev.stamp test-setup $(if $(ALL),examples/testing/node_modules/.stamp)
	@rm -rf dist/coverage
	@$(TEST_PYTHON) -m coverage run $(PYTEST) $(if $(ALL),,--quick) $(TESTS) $(ARGS); status=$$?; \
	  $(RUN)/coverage combine --quiet && $(RUN)/coverage report && exit $$status

tiers: .venv/test.stamp
	@$(RUN)/python -m tests.tiers

# A cluster of four nodes from Go modules; docs/cluster-tier.md.
MACHINE := $(RUN)/python -m tests.cluster.machine
NODE ?= node1
ONLY ?=
PART ?=
# Not empty: Argo CD and Prometheus' operator are built too, for the tests that start them.
GITOPS ?=
cluster: .venv/dev.stamp examples/bullmq/node_modules/.stamp tests/bullmq/node_modules/.stamp
	@scripts/trixie-packages
	@$(if $(GITOPS),$(MACHINE) build gitops)
	@$(MACHINE) up

cluster-build cluster-images: .venv/dev.stamp examples/bullmq/node_modules/.stamp tests/bullmq/node_modules/.stamp
	@$(MACHINE) $(@:cluster-%=%)
	@$(if $(GITOPS),$(if $(findstring build,$@),$(MACHINE) build gitops))

cluster-down cluster-env:
	@$(MACHINE) $(@:cluster-%=%)

cluster-fail cluster-return cluster-cut:
	@$(MACHINE) $(@:cluster-%=%) $(NODE)

# ONLY is a path, or a word of the tests' names. Most tests wait for the cluster, hence the many processes;
# those with sentinels take most of a core each, and run afterwards. PART=single or PART=sentinels runs one kind.
single := -m "not sentinels" -n 7
sentinels := -m sentinels -n 2
test-cluster: .venv/dev.stamp examples/bullmq/node_modules/.stamp
ifeq ($(ONLY)$(PART),)
	@$(MAKE) --no-print-directory test-cluster PART=single
	@$(MAKE) --no-print-directory test-cluster PART=sentinels
else
	@STURDIS_TEST_CLUSTER=1 PYTHONDONTWRITEBYTECODE= $(RUN)/python -m pytest $(PARALLEL) $(or $($(PART)),-n 4) \
	  --figures -o cache_dir=.pytest_cache/cluster $(if $(findstring /,$(ONLY)),$(ONLY),tests/cluster $(if $(ONLY),-k "$(ONLY)")) $(ARGS)
endif

lint: .venv/dev.stamp
	@$(RUN)/ruff format --check --quiet .
	@$(RUN)/ruff check --quiet .
	@$(RUN)/mypy
	@$(RUN)/lint-imports --no-cache

check: lint test

format: .venv/dev.stamp
	@$(RUN)/ruff format .
	@$(RUN)/ruff check --fix-only .

docs: .venv/dev.stamp
	@$(RUN)/python scripts/reference.py

site:
	@venv=$$(scripts/tool-venv site) && "$$venv/bin/python" scripts/build_site.py

test-site: .venv/dev.stamp site
	@$(RUN)/python -m pytest -o cache_dir=.pytest_cache/site tests/site $(ARGS)

bench: .venv/dev.stamp
	@$(RUN)/python -m bench $(ARGS)

# Goes on where it was ended; ARGS="kill-9 --server redis-7.0 --fresh" takes one row again.
drill-record: .venv/dev.stamp examples/bullmq/node_modules/.stamp
	@$(RUN)/python -m record $(ARGS)

# Lines that docs/repair-record.jsonl has already are not made again.
repair-record: .venv/dev.stamp examples/bullmq/node_modules/.stamp
	@$(RUN)/python -m tests.data.repair.record $(ARGS)

picture: .venv/dev.stamp tests/bullmq/node_modules/.stamp
	@$(RUN)/python scripts/picture.py docs
	@BOARD_PICTURE=$(CURDIR)/docs/board.png $(RUN)/python -m pytest -q tests/queues/test_board.py -k picture
	@WATCH_PICTURE=$(CURDIR)/docs/watch.png $(RUN)/python -m pytest -q tests/health/watch/test_page.py -k picture

npm: .venv/dev.stamp
	@$(RUN)/python npm/build.py $(ARGS)

test-npm: .venv/dev.stamp examples/testing/node_modules/.stamp
	@$(RUN)/python npm/build.py linux-x64
	@$(RUN)/python -m pytest -o cache_dir=.pytest_cache/npm tests/npm $(ARGS)

lock:
	@scripts/lock

clean:
	rm -rf .venv dist examples/*/node_modules tests/bullmq/node_modules .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis
