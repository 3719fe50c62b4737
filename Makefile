# Run `make help` to list the targets. Works with GNU make 3.81 (macOS) and newer.
RUN := .venv/bin
ARGS ?=
TESTS ?=
ALL ?=
# A group of tests, by default a file, runs in one process; tests/conftest.py orders the groups.
PARALLEL := --dist loadgroup --no-loadscope-reorder
LOCAL := --ignore=tests/cluster --ignore=tests/npm --ignore=tests/site

# Parallel installs into one .venv would conflict.
.NOTPARALLEL:
.PHONY: help up render npm test-npm test test-all test-setup coverage tiers check lint format docs site test-site bench drill-record repair-record picture lock clean cluster cluster-env cluster-fail cluster-cut cluster-return cluster-down cluster-build cluster-images test-cluster

help:
	@echo "Run Sturdis:"
	@echo "  make up              start a local Redis (pass options with ARGS='--port 6380')"
	@echo "  make render          render apps/sturdis.yaml into apps/infrastructure for your Git remote"
	@echo "  Both install the sturdis command as .venv/bin/sturdis."
	@echo
	@echo "Contribute:"
	@echo "  make test            run the quick tests (TESTS=path selects a file or directory)"
	@echo "  make test-all        also run the slow tests (THOROUGH=1 adds the exhaustive tests)"
	@echo "  make lint            check formatting, and run ruff, vulture, mypy and import-linter"
	@echo "  make check           run make lint and make test"
	@echo "  make format          format the code"
	@echo "  make coverage        run the quick tests with branch coverage (ALL=1 adds the slow tests)"
	@echo "  make bench           run the benchmarks (ARGS=startup selects one)"
	@echo "  make test-setup      install the test dependencies without running tests"
	@echo "  make tiers           list missing optional test tools, and how to install them"
	@echo "  make clean           remove .venv, node_modules, build output and caches"
	@echo
	@echo "Edit the documentation:"
	@echo "  make docs            regenerate the reference pages and apps/infrastructure"
	@echo "  make site            build the documentation site into dist/site"
	@echo "  make test-site       build the site, and test its links and search in Chromium"
	@echo "  make picture         regenerate the screenshots from real runs"
	@echo
	@echo "Maintain and release:"
	@echo "  make lock            upgrade requirements/*.txt, and print the changes (needs uv)"
	@echo "  make npm             build the npm packages into dist/npm (ARGS=linux-x64 builds one)"
	@echo "  make test-npm        build the Linux x64 npm package, and test it without Python"
	@echo "  make drill-record    inject thousands of faults, and update docs/drill-record.md (an hour)"
	@echo "  make repair-record   corrupt test data, and count the jobs that repair recovers"
	@echo
	@echo "Test on a local four-node Kubernetes cluster (needs root; see docs/cluster-tier.md):"
	@echo "  make cluster         start or resume the cluster (GITOPS=1 also builds Argo CD)"
	@echo "  make cluster-env     print its environment variables: eval \"\$$(make -s cluster-env)\""
	@echo "  make test-cluster    run the tests on it, or on KUBECONFIG's cluster (ONLY=keyword or path)"
	@echo "  make cluster-fail    crash a node (NODE=node1)"
	@echo "  make cluster-cut     disconnect a node from the network (NODE=node1)"
	@echo "  make cluster-return  bring back a crashed or disconnected node (NODE=node1)"
	@echo "  make cluster-down    stop the cluster"
	@echo "  make cluster-build   only build the cluster's binaries"
	@echo "  make cluster-images  only build the test images, and print their paths"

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

# A four-node Kubernetes cluster, built from Go modules; see docs/cluster-tier.md.
MACHINE := $(RUN)/python -m tests.cluster.machine
NODE ?= node1
ONLY ?=
PART ?=
# Set GITOPS=1 to also build Argo CD and the Prometheus Operator, which some tests need.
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

# ONLY is a path, or a keyword in test names. Most tests spend their time waiting, so many run in parallel.
# Sentinel tests use most of a core each, and run afterwards. PART=single or PART=sentinels runs one kind.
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
	@$(RUN)/vulture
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

# Resumes an interrupted run. ARGS="kill-9 --server redis-7.0 --fresh" repeats one row.
drill-record: .venv/dev.stamp examples/bullmq/node_modules/.stamp
	@$(RUN)/python -m bench.durability $(ARGS)

# Skips the cases that are already in docs/repair-record.jsonl.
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
