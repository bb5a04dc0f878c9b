# Needs Python 3.15 or newer, and gcc for the tests. Everything is installed into .venv.
## make run           start a three-node cluster on 127.0.0.1:7001-7003; Ctrl-C stops it
## make test          lint and the quick tests (3 to 4 minutes on two slow cores, after lint)
## make test-medium   only the tests marked medium (about 5 minutes)
## make test-slow     only the tests marked slow (over an hour); the upgrade tests need the full git history
## make test-all      lint and all tests; TEST_JOBS=1 uses one process, PYTEST_ARGS goes to pytest
## make lint          check style and types
## make sim SEED=7    replay one simulation of a Raft group
## make jepsen        500 simulation seeds, then fault injection on real processes (6 to 10 minutes)
## make jepsen-long   an hour of fault injection on real processes
## make damage        damage the files of real clusters 1,000 times; DAMAGE_ARGS='--count 50' is shorter
## make copies        roll back, copy and empty directories: 500 simulated seeds (SEEDS=A..B), 200 real rounds
## make sites         switch and fail over between two real clusters 40 times, under faults
## make calm          an hour without faults, in which the verdict must raise no alarm
## make saga          10,000 order sagas while workers and nodes fail; SAGA_ARGS='--runs 1000' is shorter
## make bugs          plant known bugs one at a time, and find a seed that exposes each
## make compose-test  inject faults into the containers (needs Docker with compose)
## make bench         the benchmarks (80 minutes, needs h2load); BENCH_ARGS takes subjects, --quick or --publish
## make cost          count the bytecodes of each operation, and compare them with the budget
## make scale         measure more shards, nodes and clients (2 minutes)
## make load          benchmark the running cluster; LOAD_ARGS goes to kvctl bench
## make docs          build the manual into site/
## make manifest      generate deploy/kubernetes/kvstore.yaml from the Helm chart (needs helm)
## make credentials   create the secrets and certificates for deploy/compose.secure.yml and Kubernetes
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# The command that installs packages. CI sets it to `uv pip install`, which is faster but ignores pip's settings.
INSTALL ?= $(BIN)/python -m pip install
INSTALL_HERE := VIRTUAL_ENV=$(VENV) $(INSTALL) --quiet --editable
SEED ?= 1
PYTEST_ARGS ?=
# Many tests mostly wait, so four workers suit two cores. At most 8: each worker has its own port range.
TEST_JOBS ?= 4
PYTEST := $(BIN)/python -m pytest --durations 20 $(if $(filter-out 1,$(TEST_JOBS)),-n $(TEST_JOBS) --dist loadgroup --no-loadscope-reorder)
QUICK := not slow and not medium
BENCH_ARGS ?=
COST_ARGS ?=
SCALE_ARGS ?=
LOAD_ARGS ?=
JEPSEN_ARGS ?=
DAMAGE_ARGS ?=
SAGA_ARGS ?=
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# The tests start hundreds of processes. Without cached bytecode, each would recompile every module.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: bytecode run test test-medium test-slow test-all lint sim bench cost scale load docs manifest credentials compose-test jepsen jepsen-long damage copies sites calm saga bugs lock clean
.DEFAULT_GOAL := help
.PHONY: help
help:
	@sed -n 's/^## //p' Makefile

# Stamp files: dependencies are reinstalled when pyproject.toml changes. An environment of an older Python is replaced.
CHECK_VERSION := -c 'import sys; sys.exit("Python 3.15 or newer is needed, this is " + sys.version.split()[0] if sys.version_info < (3, 15) else 0)'
$(VENV)/installed: pyproject.toml
	@$(PYTHON) $(CHECK_VERSION)
	@echo "installing into $(VENV) ..."
	@$(BIN)/python $(CHECK_VERSION) 2>/dev/null && test -x $(BIN)/pip || $(PYTHON) -m venv --clear $(VENV)
	$(INSTALL_HERE) '.[etcd]'
	@touch $@

$(VENV)/installed-test: $(VENV)/installed
	$(INSTALL_HERE) '.[test,docs]'
	@touch $@

$(VENV)/installed-bench: $(VENV)/installed
	$(INSTALL_HERE) '.[bench]'
	@touch $@

$(VENV)/installed-docs: $(VENV)/installed
	$(INSTALL_HERE) '.[docs]'
	@touch $@

run: $(VENV)/installed
	@exec $(BIN)/kvstore dev

lint: $(VENV)/installed-test
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy raft kvstore jepsen benchmarks

# Caches the bytecode once, on the core that mypy leaves idle. Otherwise each worker would compile everything.
bytecode: $(VENV)/compiled ;
$(VENV)/compiled: $(VENV)/installed-test
	@$(BIN)/python -m compileall -q raft kvstore jepsen
	@$(BIN)/python -m pytest --collect-only -m 'not slow' >/dev/null || true
	@touch $@

# A shared disk can stall fsync for longer than a client's timeout, so the quick and medium tests use memory if 8 GiB
# are free. The slow tests use the disk.
MEMORY_TMP = $(shell df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 && $$4 > 8388608 { print "TMPDIR=/dev/shm" }')
TEST_TMP = $(if $(shell grep -s ' /dev/shm .*noexec' /proc/mounts),,$(MEMORY_TMP))
test: $(VENV)/installed-test
	@$(MAKE) --no-print-directory -j2 lint bytecode
	$(TEST_TMP) $(PYTEST) -m '$(QUICK)' $(PYTEST_ARGS)

test-medium: $(VENV)/installed-test
	$(TEST_TMP) $(PYTEST) -m 'medium and not slow' $(PYTEST_ARGS)

test-slow: $(VENV)/installed-test
	$(PYTEST) -m slow $(PYTEST_ARGS)

test-all: lint
	$(PYTEST) $(PYTEST_ARGS)

sim: $(VENV)/installed-test
	$(BIN)/python -m tests.raft.sim --seed $(SEED)

docs: $(VENV)/installed-docs
	@$(BIN)/python -m docs.manual && echo "to read it: python3 -m http.server --directory site 8000"

bench: $(VENV)/installed-bench
	$(BIN)/python -m benchmarks $(BENCH_ARGS)

cost: $(VENV)/installed-test
	$(BIN)/python -m benchmarks.cost $(COST_ARGS)

scale: $(VENV)/installed-bench
	$(BIN)/python -m benchmarks scale $(SCALE_ARGS)

load: $(VENV)/installed
	$(BIN)/kvctl bench $(LOAD_ARGS)

# The secret, certificates and root token for deploy/compose.secure.yml and Kubernetes. The CA key is never mounted.
# Files are world-readable because the containers run as another user. The directory's mode keeps local users out.
HOSTS ?= n1,n2,n3,n4,n5,localhost,127.0.0.1
KVCTL ?= $(BIN)/kvctl
SECRETS := deploy/secrets
$(BIN)/kvctl: | $(VENV)/installed ;
credentials: $(SECRETS)/cluster $(SECRETS)/node/root-token
$(SECRETS)/cluster:
	mkdir -p -m 700 $(@D)
	head -c 32 /dev/urandom | base64 > $@.new && chmod 444 $@.new && mv $@.new $@
$(SECRETS)/node/root-token: | $(SECRETS)/cluster $(KVCTL)
	test -e $(SECRETS)/ca.key || $(KVCTL) certs ca --dir $(SECRETS)
	$(KVCTL) certs node node --host '$(HOSTS)' --dir $(SECRETS) --force
	install -d -m 755 $(SECRETS)/node $(SECRETS)/monitor
	install -m 644 $(SECRETS)/ca.crt $(SECRETS)/node.crt $(SECRETS)/node.key $(SECRETS)/node
	install -m 644 $(SECRETS)/ca.crt $(SECRETS)/monitor
	install -m 644 /dev/null $(SECRETS)/monitor/token
	umask 022; head -c 32 /dev/urandom | base64 > $@

# Without zones: they need labelled Nodes, and a role binding that names the namespace.
MANIFEST ?= deploy/kubernetes/kvstore.yaml
manifest:
	helm template kvstore deploy/helm/kvstore --kubeconfig /dev/null --no-hooks --set zones.source=none > $(MANIFEST).new
	{ echo '# Generated by `make manifest` from deploy/helm/kvstore, without zones. See docs/kubernetes.md.'; \
	  sed '/^ *$$/d' $(MANIFEST).new; } > $(MANIFEST) && rm $(MANIFEST).new

compose-test: $(VENV)/installed-test
	KVSTORE_COMPOSE_TEST=1 $(BIN)/python -m pytest tests/compose -rs $(PYTEST_ARGS)

# Each run on real processes prints its random seed and writes a report to jepsen-runs/. The first failure stops make.
# The second run starts with the faults that the first did not reach, so every kind is injected at least once.
# jepsen-long uses network namespaces, if available, for the runs with three concurrent faults.
JEPSEN_OUT := jepsen-runs/$(shell date +%Y%m%d-%H%M%S)
NETNS := $(shell [ "$$(id -u)" = 0 ] && command -v ip >/dev/null && echo netns || echo proxy)
JEPSEN := $(BIN)/python -m jepsen run --workload all --nemesis all
jepsen: $(VENV)/installed-bench
	$(BIN)/python -m jepsen simulate --seeds 1..500
	$(JEPSEN) --time 60 --nodes 3 --secure --out $(JEPSEN_OUT)-a $(JEPSEN_ARGS)
	$(JEPSEN) --time 60 --nodes 5 --read-mode lease --faults-at-once 3 --after $(JEPSEN_OUT)-a --out $(JEPSEN_OUT)-b $(JEPSEN_ARGS)

jepsen-long: $(VENV)/installed-bench
	for mode in index lease; do for nodes in 3 5; do for faults in 1 2 3; do \
	  [ $$faults = 3 ] && net=$(NETNS) || net=proxy; \
	  $(JEPSEN) --time 300 --nodes $$nodes --read-mode $$mode --faults-at-once $$faults --net $$net $(JEPSEN_ARGS) || exit 1; \
	done; done; done

damage: $(VENV)/installed
	$(MEMORY_TMP) $(BIN)/python -m jepsen damage --count 1000 $(DAMAGE_ARGS)

copies: $(VENV)/installed
	$(BIN)/python -m jepsen simulate --seeds $(or $(SEEDS),1..500) --nemesis all,copies
	$(MEMORY_TMP) $(BIN)/python -m jepsen damage --count 200 --fault copies $(DAMAGE_ARGS)

calm: $(VENV)/installed
	$(BIN)/python -m jepsen run --nemesis none --time 3600 --workload register,txn-bank,watch,lease --rate 10 $(JEPSEN_ARGS)

sites: $(VENV)/installed
	$(BIN)/python -m jepsen sites --rounds 40

saga: $(VENV)/installed
	$(BIN)/python -m jepsen.saga examples/saga.py $(SAGA_ARGS)

bugs: $(VENV)/installed-test
	$(BIN)/python -m jepsen bugs --save

# Pins the image's dependencies to the newest versions that pyproject.toml allows.
lock: $(VENV)/installed
	$(INSTALL_HERE) '.[dev]'
	$(BIN)/uv pip compile --quiet --upgrade --python-version 3.15 --python-platform linux --custom-compile-command 'make lock' \
	  --extra etcd --extra s3 --output-file deploy/docker/requirements.lock pyproject.toml

clean:
	rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
