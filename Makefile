# `make run` and `make test` need nothing but Python 3.11 or newer, git and make.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# The applications have their own environment, because some of them need an older redis-py.
APPS := $(VENV)/apps

# make soak SEED=7 SECONDS=3600
SEED ?= $(shell date +%s)
SECONDS ?= 600

# make run UP_ARGS="--nodes 5 --port 7101"
UP_ARGS ?=
PYTEST_ARGS ?=
# make test WORKERS=0: one after the other, in one process
WORKERS ?= $(shell $(PYTHON) -c 'import os; print(len(os.sched_getaffinity(0)) + 1)')

# `make ops` runs these too, so that `make test` stays within five minutes on two cores.
SLOW_TESTS := tests/integration/http tests/simulation/test_library.py tests/integration/library/test_pytest_plugin.py tests/integration/storage/test_installs.py \
	tests/integration/benchmarks tests/integration/cli/test_main.py tests/integration/cli/up tests/integration/offline tests/robustness/hostile tests/robustness/mix \
	tests/robustness/chaos/test_names.py tests/robustness/chaos/test_full_disks.py tests/integration/test_resources.py \
	tests/robustness/consistency/test_checker.py tests/compat/differential/test_sequences.py tests/robustness/transactions/test_run.py tests/robustness/power \
	tests/simulation/raft/test_simulator.py tests/robustness/chaos/test_chaos.py tests/unit/server/executor/test_collections.py tests/robustness/test_client_limits.py \
	tests/integration/test_faults.py tests/integration/test_clients.py \
	$(addprefix tests/integration/,test_backup.py test_busy.py test_cluster_secret.py test_large_work.py \
	test_member_commands.py test_members.py test_old_copies.py test_operation.py test_recover.py \
	test_redis_tools.py test_tls.py test_up.py test_upgrading.py test_wrong_clocks.py)

# make bench BENCH_ARGS=--quick
BENCH_ARGS ?=

.PHONY: help run test ops docs apps apps-pauses static check fix soak bench clean

help:
	@echo "make run     a three-node cluster on this machine"
	@echo "make test    the tests"
	@echo "make ops     the slower tests: TLS, HTTP, the console in Chromium, alerts, upgrades, packages, the library"
	@echo "make docs    the documentation as a web site, in site/"
	@echo "make apps    real applications with backlogs and faults; needs npm, Sidekiq and HAProxy"
	@echo "make apps-pauses  how long clients of Sentinel pause, beside real Redis; needs redis-server too"
	@echo "make check   format, lint, types and tests; changes nothing"
	@echo "make fix     rewrites what format and lint can"
	@echo "make soak    simulator twice, consistency, transactions, power loss, hostile clients, mix, library four times, chaos: SECONDS=$(SECONDS) each, from SEED"
	@echo "make bench   the benchmarks, about 40 minutes; BENCH_ARGS=--quick for about 8"

run: $(VENV)/.installed
	@exec $(BIN)/raftkv up $(UP_ARGS)

# Tests often wait for elections and disks, so there is one process more than there are cores.
# With PYTHONDONTWRITEBYTECODE, each of the hundreds of nodes would compile the code again.
test: $(VENV)/.installed-dev
	env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest -n $(WORKERS) --dist worksteal \
		$(addprefix --ignore=,$(SLOW_TESTS)) $(PYTEST_ARGS)

ops: $(VENV)/.installed-ops
	env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest -n $(WORKERS) --dist worksteal tests/packaging $(SLOW_TESTS) $(PYTEST_ARGS)

docs: $(VENV)/.installed-docs
	$(BIN)/zensical build --clean --strict

# The second run uses the newest redis-py.
apps: $(VENV)/.installed-dev $(APPS)/.installed tests/compat/apps/node_modules/.installed
	env -u PYTHONDONTWRITEBYTECODE $(APPS)/bin/python -m pytest -n $(WORKERS) --dist worksteal tests/compat/apps $(PYTEST_ARGS)
	$(BIN)/python -m pytest tests/compat/apps/test_redis_py.py -k cache

apps-pauses: $(APPS)/.installed tests/compat/apps/node_modules/.installed
	$(APPS)/bin/python -m tests.compat.apps.failover

static: $(VENV)/.installed-dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy

check: static test

fix: $(VENV)/.installed-dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

soak: $(VENV)/.installed-dev
	$(BIN)/python -m tests.simulation.raft --seed $(SEED) --seeds 2000 --seconds $(SECONDS)
	$(BIN)/python -m tests.simulation.raft --seed $(SEED) --seconds $(SECONDS) --profile churn
	$(BIN)/python -m tests.robustness.consistency --seed $(SEED) --seconds $(SECONDS)
	SEEDS=1 $(BIN)/python -m pytest tests/robustness/consistency/test_run.py -k dropped
	$(BIN)/python -m tests.robustness.transactions --seed $(SEED) --seconds $(SECONDS)
	$(BIN)/python -m tests.robustness.power --seed $(SEED) --seconds $(SECONDS) || test $$? -eq 77  # 77: not on this machine
	$(BIN)/python -m tests.robustness.hostile --seed $(SEED) --seconds $(SECONDS)
	$(BIN)/python -m tests.robustness.mix --seed $(SEED) --seconds $(SECONDS) || test $$? -eq 77
	for storage in rocksdb sqlite; do for network in tcp grpc; do \
		$(BIN)/python -m tests.robustness.library --seed $(SEED) --seconds $(SECONDS) --storage $$storage --network $$network || exit; \
	done; done
	$(BIN)/python -m tests.robustness.chaos --seed $(SEED) --seconds $(SECONDS) || test $$? -eq 77

bench: $(VENV)/.installed-dev
	@$(BIN)/python -m benchmarks $(BENCH_ARGS)

clean:
	rm -rf $(VENV) tests/compat/apps/node_modules build dist site .cache .tools *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis

# The stamps are written last, so that an interrupted step is repeated.
$(VENV)/.made:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
		echo "raftkv needs Python 3.11 or newer; name one with: make $(MAKECMDGOALS) PYTHON=python3.11" >&2; \
		exit 1; }
	$(PYTHON) -m venv --clear $(VENV)
	@touch $@

$(VENV)/.installed: $(VENV)/.made pyproject.toml
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable .
	@touch $@

$(VENV)/.installed-dev: $(VENV)/.made pyproject.toml
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[dev]'
	@touch $@ $(VENV)/.installed

$(VENV)/.installed-ops: $(VENV)/.installed-dev
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[ops,docs]'
	@touch $@ $(VENV)/.installed-docs

$(VENV)/.installed-docs: $(VENV)/.made pyproject.toml
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[docs]'
	@touch $@

# arq asks for redis-py 5, and Celery for 6.4 or newer. arq works with the newer one.
$(APPS)/.installed: $(VENV)/.made pyproject.toml
	$(PYTHON) -m venv $(APPS)
	$(APPS)/bin/python -m pip install --quiet --disable-pip-version-check --editable '.[apps]'
	$(APPS)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps 'arq>=0.26'
	@touch $@

tests/compat/apps/node_modules/.installed: tests/compat/apps/package.json
	cd tests/compat/apps && npm install --no-package-lock --no-audit --no-fund --ignore-scripts
	@touch $@
