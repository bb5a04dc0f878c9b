# Works on a fresh Debian with python3 (3.11 or newer), python3-venv and gcc. Everything stays in .venv of this folder.
#   make run     a three-node cluster on 127.0.0.1:7001-7003, shown live, with what to try next; Ctrl-C stops it
#   make test    style, types and the whole test suite; TEST_JOBS=1: in one process, not two
#   make lint    style and types only             make sim SEED=7     replay one simulated run of a Raft group
#   make bench   this store beside etcd, ZooKeeper and Redis, where installed: 30 minutes; BENCH_ARGS=--quick: three
#   make scale   how rates and latencies change as keys, shards, nodes and values grow; SCALE_ARGS=--quick: four minutes
#   make load    measure the running cluster (LOAD_ARGS: see kvctl bench --help, docs/benchmarks.md)
#   make docs    the manual as a site, in site/
#   make secret  once, before docker compose up: the secret that its nodes share
#   make compose-test  the containers, attacked and healed (needs a Docker engine and compose; docs/operations.md)
#   make jepsen  500 simulated seeds, and attacks on real processes, judged: six to ten minutes (docs/testing.md); make jepsen-long
#   make bugs    bugs of real systems put back into the store, one by one: the seed that shows each, a few minutes
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
SEED ?= 1
PYTEST_ARGS ?=
TEST_JOBS ?= 2
BENCH_ARGS ?=
SCALE_ARGS ?=
LOAD_ARGS ?=
JEPSEN_ARGS ?=
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Where nothing may be kept, each of the hundreds of processes of the tests compiles all modules anew: half a second.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: run test lint sim bench scale load docs secret compose-test jepsen jepsen-long bugs lock clean
.DEFAULT_GOAL := help
.PHONY: help
help:
	@sed -n '2,12s/^# \{0,1\}//p' Makefile

# The stamps are newer than pyproject.toml exactly when what it asks for is installed.
$(VENV)/installed: pyproject.toml
	$(PYTHON) -c 'import sys; sys.exit("Python 3.11 or newer is needed, this is " + sys.version.split()[0] if sys.version_info < (3, 11) else 0)'
	@echo "installing into $(VENV), once ..."
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --editable .
	@touch $@

$(VENV)/installed-test: $(VENV)/installed
	$(BIN)/python -m pip install --quiet --editable '.[test,docs]'
	@touch $@

$(VENV)/installed-bench: $(VENV)/installed
	$(BIN)/python -m pip install --quiet --editable '.[bench]'
	@touch $@

$(VENV)/installed-docs: $(VENV)/installed
	$(BIN)/python -m pip install --quiet --editable '.[docs]'
	@touch $@

run: $(VENV)/installed
	@exec $(BIN)/kvstore dev

lint: $(VENV)/installed-test
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy raft kvstore jepsen benchmarks

test: lint
	$(BIN)/python -m pytest $(if $(filter-out 1,$(TEST_JOBS)),-n $(TEST_JOBS) --dist loadgroup) $(PYTEST_ARGS)

sim: $(VENV)/installed-test
	$(BIN)/python -m tests.raft.sim --seed $(SEED)

docs: $(VENV)/installed-docs
	@$(BIN)/python -m docs.manual && echo "to read it: python3 -m http.server --directory site 8000"

bench: $(VENV)/installed-bench
	$(BIN)/python -m benchmarks.compare $(BENCH_ARGS)

scale: $(VENV)/installed-bench
	$(BIN)/python -m benchmarks.scale $(SCALE_ARGS)

load: $(VENV)/installed
	$(BIN)/kvctl bench $(LOAD_ARGS)

# Readable for the containers' user, which is not this one; the folder keeps other users of this machine out.
SECRET := deploy/secrets/cluster
secret: $(SECRET)
$(SECRET):
	@mkdir -p -m 700 $(@D)
	@head -c 32 /dev/urandom | base64 > $@.new && chmod 444 $@.new && mv $@.new $@
	@echo "$@ is made; it is never replaced by this command"

compose-test: $(VENV)/installed-test
	KVSTORE_COMPOSE_TEST=1 $(BIN)/python -m pytest tests/compose -rs $(PYTEST_ARGS)

# Each run on processes draws a seed, prints it, and leaves a report in jepsen-runs/. The first one that fails ends it.
# The second run begins with the faults that the first one had no time for: each kind strikes in one of them. In the long
# form those with three faults at once are on real links, where this machine allows it.
JEPSEN_OUT := jepsen-runs/$(shell date +%Y%m%d-%H%M%S)
NETNS := $(shell [ "$$(id -u)" = 0 ] && command -v ip >/dev/null && echo netns || echo proxy)
JEPSEN := $(BIN)/python -m jepsen run --workload all --nemesis all
jepsen: $(VENV)/installed-bench
	$(BIN)/python -m jepsen simulate --seeds 1..500
	$(JEPSEN) --time 60 --nodes 3 --out $(JEPSEN_OUT)-a $(JEPSEN_ARGS)
	$(JEPSEN) --time 60 --nodes 5 --read-mode lease --faults-at-once 3 --after $(JEPSEN_OUT)-a --out $(JEPSEN_OUT)-b $(JEPSEN_ARGS)

jepsen-long: $(VENV)/installed-bench
	for mode in index lease; do for nodes in 3 5; do for faults in 1 2 3; do \
	  [ $$faults = 3 ] && net=$(NETNS) || net=proxy; \
	  $(JEPSEN) --time 300 --nodes $$nodes --read-mode $$mode --faults-at-once $$faults --net $$net $(JEPSEN_ARGS) || exit 1; \
	done; done; done

bugs: $(VENV)/installed-test
	$(BIN)/python -m jepsen bugs --save

# Pins the image's dependencies to the newest versions that pyproject.toml allows.
lock: $(VENV)/installed
	$(BIN)/python -m pip install --quiet --editable '.[dev]'
	$(BIN)/uv pip compile --quiet --upgrade --python-version 3.11 --python-platform linux --custom-compile-command 'make lock' \
	  --output-file deploy/docker/requirements.lock pyproject.toml

clean:
	rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
