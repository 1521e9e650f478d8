# The front door: every command that a person or CI runs on this project.
#
#   make            what there is
#   make setup      create .venv and install everything (quick when nothing changed)
#   make test       set up, then run the tests
#   make check      everything that must pass before a change is merged; .ci/run calls it
#
# PYTHON=/path/to/python3.12 make setup     picks the interpreter (3.11 to 3.13); else it is the fastest kind found
# PYTEST_ARGS="-k vote -x" make test        passes arguments on

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-builtin-rules

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
PYTEST_ARGS ?=
EXAMPLES_NODE := $(patsubst %/package.json,%/node_modules/.installed,$(wildcard examples/*/package.json))

.PHONY: help setup versions upgrade newest other-python native native-tree wheels test test-native test-long conformance redis-suites check lint format types contracts proto proto-drift docs demo bench bench-sizes soak sim zoo mutants jepsen jepsen-doctor flips power-cuts fuzz clean

help:
	@echo "make setup        create $(VENV) and install what the project needs"
	@echo "make test         the quick tests, which touch every feature: five minutes at most (sets up first)"
	@echo "make test-native  all tests but the long ones, and a short fault run, on the compiled build"
	@echo "make test-long    the tests that take too long for CI"
	@echo "make newest       the same with the newest versions allowed; make upgrade moves the lock to them"
	@echo "make other-python a part of make test on a second supported Python"
	@echo "make native       compile the data path (a wheel in dist/); make wheels does it for every supported Python"
	@echo "make conformance  the tests of the gRPC servers by clients of several makes, a part of make test"
	@echo "make redis-suites the tests that Redis' clients ship, against three nodes (KILL=1: while leaders are killed)"
	@echo "make check        what CI runs: lint, types, contracts, generated code, make test, and the rest of the tests"
	@echo "make lint         ruff check, ruff format --check"
	@echo "make format       let ruff fix and format what it can"
	@echo "make types        mypy --strict"
	@echo "make contracts    which layer may import which (import-linter)"
	@echo "make proto        generate the protobuf code and the client's methods; make proto-drift checks that they are up to date"
	@echo "make docs         generate the references and figures of the documents; the tests check that they are up to date"
	@echo "make demo         a cluster on this machine, a killed leader, no lost write"
	@echo "make bench        benchmarks of the compiled build (NATIVE=0: interpreted)"
	@echo "make bench-sizes  throughput and latency as the data grows: a quarter of an hour"
	@echo "make soak         half an hour of mixed load: do memory and latency stay flat?"
	@echo "make sim          the deterministic simulation: whole clusters, thousands of faults, replayable"
	@echo "make zoo          is each deliberate bug caught, by what, and how soon?"
	@echo "make mutants      200 small changes of raft/, kv/ and storage/: does a test or the simulator notice?"
	@echo "make jepsen       faults on real nodes, and what the clients may conclude (make jepsen-doctor: which faults)"
	@echo "make flips        damage to the files of real nodes: is it found and repaired, is nothing lost?"
	@echo "make power-cuts   the same for power cuts on loop mounts (as root)"
	@echo "make fuzz         coverage-guided fuzzing of the HTTP/2 server and the Redis parser"
	@echo "make clean        remove caches and $(VENV)"

# --- Set-up -------------------------------------------------------------------------------------------------------

setup: $(STAMP)
	@:

# Of the Pythons that will do, the first that was built with profile-guided optimization: it runs this project a sixth faster.
# Distributions' own are; those of version managers are if they were told to.
BUILT_WELL := 'import ensurepip, sys, sysconfig, venv; \
	sys.exit(sys.base_prefix != "/usr" and "--enable-optimizations" not in (sysconfig.get_config_var("CONFIG_ARGS") or ""))'

# What this machine may have, for targets that run on several. Not each of them works: version managers leave names without a Python.
PYTHONS := python3.14 python3.13 python3.12 python3.11 $(foreach minor,14 13 12 11,$(wildcard $(HOME)/.pyenv/versions/3.$(minor)*/bin/python3))
VERSION_OF_PYTHON := 'import ensurepip, sys, venv; print("%d.%d" % sys.version_info[:2])'

# What is installed is locked, with hashes: nobody else's release can turn the tests red. NEWEST=1 takes what pyproject.toml allows.
LOCK := $(if $(NEWEST),,requirements/dev.txt)
PIP := $(BIN)/python -m pip --quiet --disable-pip-version-check --no-input

# Depends on files alone, so that every other target can depend on it at no cost.
$(STAMP): pyproject.toml $(LOCK)
	@if [ ! -x $(BIN)/python ] || ! $(BIN)/python -m pip --version >/dev/null 2>&1; then \
		python=""; \
		for candidate in "$${PYTHON:-}" python3 python3.14 python3.13 python3.12 python3.11 /usr/bin/python3; do \
			[ -n "$$candidate" ] || continue; \
			if ! "$$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then continue; fi; \
			python="$${python:-$$candidate}"; \
			if [ "$$candidate" = "$${PYTHON:-}" ]; then break; fi; \
			if "$$candidate" -c $(BUILT_WELL) 2>/dev/null; then python="$$candidate"; break; fi; \
		done; \
		if [ -z "$$python" ]; then \
			echo "setup: no Python 3.11 or newer found. Debian/Ubuntu: apt install python3 python3-venv; or PYTHON=/path/to/python3 make setup" >&2; exit 1; \
		fi; \
		if ! "$$python" -c 'import venv, ensurepip' 2>/dev/null; then \
			echo "setup: $$python has no venv module. Debian/Ubuntu: apt install python3-venv" >&2; exit 1; \
		fi; \
		echo "setup: creating $(VENV) with $$("$$python" --version)"; \
		"$$python" -m venv --clear $(VENV); \
	fi
	@echo "setup: installing (the first time takes a minute)"
ifdef NEWEST
	@$(PIP) install --upgrade --upgrade-strategy eager -e '.[dev]'
else
	@$(PIP) install --require-hashes -r $(LOCK)
	@$(PIP) install --no-deps --no-build-isolation -e .
endif
	@$(BIN)/python -m compileall -q raftcache  # pip does it for what it copies, and not for what it links to
	@$(MAKE) --no-print-directory versions
	@touch $@

versions:
	@$(BIN)/python -c 'import importlib.metadata as m, platform; \
	names = "pip grpcio protobuf lmdb crc32c structlog uvloop pytest hypothesis mypy ruff import-linter".split(); \
	print("setup: python " + platform.python_version(), *(f"{name} {m.version(name)}" for name in names), sep=", ")'

# make upgrade                        moves every lock to the newest versions that pyproject.toml allows; `make newest` tests them
UV := .venv-lock/bin/uv
COMPILE = $(UV) pip compile --quiet --upgrade --universal --python-version 3.11 --generate-hashes --no-annotate \
	--no-emit-index-url --no-emit-find-links --custom-compile-command "make upgrade"
$(UV): | setup
	@$(BIN)/python -m venv .venv-lock && .venv-lock/bin/python -m pip install --quiet --disable-pip-version-check 'uv>=0.9,<1'
upgrade: $(UV)
	@$(COMPILE) --extra dev pyproject.toml -o requirements/dev.txt
	@$(COMPILE) --extra server --extra lua --extra otlp --extra redis pyproject.toml -c requirements/dev.txt -o requirements/server.txt
	@for group in s3 kubernetes redis mutants plots; do $(COMPILE) --group $$group -c requirements/dev.txt -o requirements/$$group.txt; done
	@for group in fuzz proto; do $(COMPILE) --group $$group -o requirements/$$group.txt; done
	@for each in nodejs redis/express; do (cd examples/$$each && npm install --package-lock-only --silent --no-audit --no-fund); done
	@git diff --stat -- requirements examples

# --- The compiled build -------------------------------------------------------------------------------------------

# make native                         a wheel for this machine's Python, in dist/: a few minutes (MYPYC_OPT_LEVEL=1: a quarter less)
# make test-native                    the tests, run against that wheel
# make wheels                         a tested wheel for each supported Python of this machine
# make sim NATIVE=1                   runs it compiled; so do demo and jepsen. NATIVE=0 runs bench, bench-sizes or soak interpreted
#
# What is tested is what is shipped: the wheel, unpacked in a copy of the tree. What the simulator runs of it (all but sockets, front
# and gateway) is compared with the interpreted code: the same seeds must give the same trace hashes, event by event.
bench bench-sizes soak: NATIVE ?= 1
RUN_NATIVE = $(filter-out 0,$(NATIVE))
NATIVE_TREE := build/native$(VENV:.venv%=%)
TREE = $(if $(RUN_NATIVE),$(NATIVE_TREE),.)
RUN = cd $(TREE) && PYTHONPATH=$$PWD $(CURDIR)/$(BIN)/python
COPY_TREE := git ls-files -z --cached --others --exclude-standard | grep -zvxFf <(git ls-files --deleted) | xargs -0 cp -pu --parents -t $(NATIVE_TREE)
NATIVE_SEEDS := --hashes 12 --first 20260101

native: $(NATIVE_TREE)/.built
	@:

native-tree: setup
	@$(if $(RUN_NATIVE),$(MAKE) --no-print-directory native)
	@$(if $(RUN_NATIVE),$(COPY_TREE))

$(NATIVE_TREE)/.built: $(STAMP) $(wildcard deploy/*.py) $(shell find raftcache -name "*.py")
	@echo '#include <Python.h>' | $${CC:-gcc} -E $$($(BIN)/python -c 'import sysconfig; print("-I" + sysconfig.get_path("include"))') - >/dev/null || \
		{ echo "native: no C compiler, or no headers of this Python. Debian/Ubuntu: apt install gcc python3-dev" >&2; exit 1; }
	@echo "native: compiling takes about five minutes of CPU time, on all cores"
	@rm -rf $(@D) && mkdir -p $(@D) && $(COPY_TREE)
	@HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 $(BIN)/python -m hatchling build -t wheel -d $(@D)/dist
	@$(BIN)/python -m zipfile -e $(@D)/dist/*.whl $(@D)
	@cd $(@D) && PYTHONPATH=$$PWD $(CURDIR)/$(BIN)/python -c \
		'from raftcache.version import BUILD; assert BUILD == "compiled", BUILD'
	@mkdir -p dist && cp $(@D)/dist/*.whl dist/ && ls dist/*.whl
	@touch $@

wheels: setup
	@made=" "; for python in $(PYTHONS); do \
		version=$$("$$python" -c $(VERSION_OF_PYTHON) 2>/dev/null) || continue; \
		case "$$made" in *" $$version "*) continue;; esac; \
		PYTHON=$$python $(MAKE) --no-print-directory VENV=.venv-$$version test-native; \
		made="$$made$$version "; \
	done

# Examples in Node.js are tested where there is a node; the tests say so where there is none.
examples/%/node_modules/.installed: examples/%/package-lock.json
	@if command -v npm >/dev/null; then \
		cd examples/$*; npm ci --silent --no-audit --no-fund; touch node_modules/.installed; \
	else echo "setup: no npm; the Node.js example is not tested"; fi

# --- Checks -------------------------------------------------------------------------------------------------------

PYTEST := -m pytest -q -n 2 --dist loadgroup
# These read the sources and the documents, which are the same for both builds.
TESTS_OF_SOURCES := tests/project/test_rules.py tests/project/test_docs.py tests/deploy/test_spell_out.py tests/mutants

test: setup $(EXAMPLES_NODE)
	HYPOTHESIS_PROFILE=$${HYPOTHESIS_PROFILE:-quick} $(BIN)/python $(PYTEST) -m "not slow and not long" $(PYTEST_ARGS)

test-native: NATIVE := 1
test-native: native-tree $(EXAMPLES_NODE)
	@for each in $(EXAMPLES_NODE:/.installed=); do [ ! -d $$each ] || ln -sfnT $(CURDIR)/$$each $(NATIVE_TREE)/$$each; done
	@echo "test-native: the same seeds must give the same traces as the interpreted build"
	@$(BIN)/python -m tests.simulation $(NATIVE_SEEDS) >build/traces & compiled=$$($(RUN) -m tests.simulation $(NATIVE_SEEDS)); \
		wait $$!; diff build/traces <(echo "$$compiled")
	$(RUN) $(PYTEST) -m "not long and not interpreted" $(addprefix --ignore=,$(TESTS_OF_SOURCES)) $(PYTEST_ARGS)
	$(JEPSEN) run $(RUNS) --minutes 1 --seed 1 --workload register,counter,bank --nemesis kill-leader,partition-leader,failpoint

test-long: setup $(EXAMPLES_NODE) .venv-redis/.installed examples/redis/express/node_modules/.installed
	@$(PIP) install --require-hashes -r requirements/kubernetes.txt
	@$(PIP) install --require-hashes -r requirements/s3.txt
	$(BIN)/python $(PYTEST) -m long $(PYTEST_ARGS)

# In an environment of its own, the newest of everything that pyproject.toml allows: what the next `make upgrade` would bring.
newest:
	@rm -f .venv-newest/.installed
	@$(MAKE) --no-print-directory VENV=.venv-newest NEWEST=1 test

# On another supported Python than `make test`, if this machine has one: the layers that lean most on the standard library, and a real cluster.
other-python: setup
	@mine=$$($(BIN)/python -c 'import sys; print("%d.%d" % sys.version_info[:2])'); \
	for python in $(PYTHONS); do \
		version=$$("$$python" -c $(VERSION_OF_PYTHON) 2>/dev/null) || continue; \
		if [ "$$version" != "$$mine" ]; then \
			PYTHON=$$python exec $(MAKE) --no-print-directory VENV=.venv-$$version test PYTEST_ARGS='$(OTHER_PYTHON_TESTS)'; \
		fi; \
	done; \
	echo "NOT TESTED on a second Python: this machine has none of 3.11 to 3.14 but $$mine"
OTHER_PYTHON_TESTS := tests/statemachine tests/transport tests/gateway/grpc tests/net tests/telemetry tests/config \
	tests/simulation/seeds/test_simulation.py tests/client/caching/test_cache_keys.py tests/cli/dev/test_dev.py

conformance: setup $(EXAMPLES_NODE)
	$(BIN)/python -m pytest -q tests/gateway/grpc/server/test_conformance.py tests/gateway/grpc/server/test_servers.py tests/gateway/grpc/server/test_rfc9113.py \
		tests/gateway/grpc/server/test_python_client.py tests/gateway/grpc/server/test_nodejs_example.py $(PYTEST_ARGS)

# Users of Redis have an environment of their own: their tests bring plugins of pytest that ours must not meet.
.venv-redis/.installed: requirements/redis.txt | setup
	@$(BIN)/python -m venv --clear $(@D)
	@$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --require-hashes -r $<
	@touch $@

# make redis-suites SUITES="django rails" KILL=1        tests/redis_suites/README.md
redis-suites: .venv-redis/.installed
	$(BIN)/python -m tests.redis_suites $(if $(filter-out 0,$(KILL)),--kill) $(SUITES)

# The compiler uses only one core for its first minutes, so the static checks run beside it.
check: setup
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target native lint types contracts proto-drift
	@$(MAKE) --no-print-directory test
	@$(MAKE) --no-print-directory test-native
	$(BIN)/python $(PYTEST) -m "slow and interpreted and not long"
	@$(MAKE) --no-print-directory other-python

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

format: setup
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

types: setup
	$(BIN)/mypy --strict raftcache jepsen-style/faults deploy/*.py proto/client_methods.py docs/generate.py tests/framework/client/typed_program.py

contracts: setup
	$(BIN)/lint-imports --no-logo

# --- Generated code -----------------------------------------------------------------------------------------------

proto: setup
	PYTHON=$(BIN)/python proto/generate.sh
	$(BIN)/python proto/client_methods.py

proto-drift: setup
	PYTHON=$(BIN)/python proto/generate.sh --check
	$(BIN)/python proto/client_methods.py --check

docs: setup
	$(BIN)/python docs/generate.py

# --- To look at ---------------------------------------------------------------------------------------------------

demo: native-tree
	$(RUN) examples/demo.py

# Of this tree in either case: the copy that is compiled is thrown away with the next one. BENCH_ARGS passes arguments on.
BENCH = $(RUN) -m benchmarks.run --output $(CURDIR)/benchmarks/results/$$(date +%FT%H%M)$(if $(RUN_NATIVE),,-interpreted).json $(BENCH_ARGS)

# make bench                          all parts but the long ones, three runs; BENCH_ARGS="--runs 5 --only one-key"
bench: native-tree
	$(BENCH)

bench-sizes: native-tree
	$(BENCH) --only sizes

# make soak MINUTES=30
soak: native-tree
	$(BENCH) --only soak --minutes $(or $(MINUTES),30)

# make sim                            one minute of fresh seeds;  make sim MINUTES=60  for long runs
# make sim SEED=1234 [LANES=1]        replays one seed; FAULTS=3,17 and CALM=name=value,... as a failure prints them
# make sim DAMAGE=minority            every seed damages disks; also scattered, beyond (docs/proof/simulator.md)
# make sim PLANNER=1                  every seed runs the planner and operators' jobs, and most lose a node
# make sim COVERAGE=1                 what of raft/ and storage/ the seeds reach, branch by branch (and at a third of the speed)
SIM = -m tests.simulation $(if $(SEED),$(SEED),--minutes $(or $(MINUTES),1)) $(if $(FIRST),--first $(FIRST)) $(if $(PLANNER),--planner) \
	$(if $(DAMAGE),--damage $(DAMAGE)) $(if $(FAULTS),--faults $(FAULTS)) $(if $(CALM),--calm $(CALM)) $(if $(LANES),--lanes --script)
sim: native-tree
ifdef COVERAGE
	$(BIN)/python -m coverage run --branch --include='raftcache/raft/*,raftcache/storage/*' --data-file=.coverage.sim $(SIM)
	$(BIN)/python -m coverage report --data-file=.coverage.sim --skip-empty
	$(BIN)/python -m coverage html --data-file=.coverage.sim --directory=build/coverage-sim --quiet
else
	$(RUN) $(SIM)
endif

# make zoo                            all bugs, five trials of fresh seeds each;  make zoo BUGS="no_fsync no_dedup"
# Before them the table of the mutants, as tests/mutants/README.md keeps it: `make mutants` prints it anew, which takes an hour.
zoo: setup
	@$(BIN)/python -m tests.mutants stored
	$(BIN)/python -m tests.simulation.zoo_run $(BUGS)

# make mutants                        all of them; what earlier runs found is kept in build/mutants and not asked again
# make mutants MINUTES=2              a part of it; run it again to go on
# make mutants AGAIN=1                asks the tests again about what they let through, because there are new tests
mutants: setup
	$(BIN)/python -m tests.mutants run --minutes $(or $(MINUTES),120) $(if $(AGAIN),--again)

# make jepsen MINUTES=10                     all workloads and faults that fit into the time
# make jepsen MINUTES=1 WORKLOAD=register NEMESIS=kill-leader SEED=1234 NODES=5 GRPC_SERVER=http2
# make jepsen MINUTES=1 BUG=no_dedup         a deliberate bug (tests/simulation/zoo.py), which must be found
# Both may be lists, by commas. Everything of a run is in jepsen-style/runs/; jepsen-style/README.md says how to read it.
NODES ?= 3
JEPSEN = cd $(TREE) && PYTHONPATH=$$PWD/jepsen-style:$$PWD $(CURDIR)/$(BIN)/python -m faults
RUNS := --folder $(CURDIR)/jepsen-style/runs
jepsen: native-tree
	$(JEPSEN) run $(RUNS) --minutes $(or $(MINUTES),10) --nodes $(NODES) $(if $(WORKLOAD),--workload $(WORKLOAD)) \
		$(if $(NEMESIS),--nemesis $(NEMESIS)) $(if $(SEED),--seed $(SEED)) $(if $(GRPC_SERVER),--grpc-server $(GRPC_SERVER)) $(if $(BUG),--bug $(BUG))

jepsen-doctor: native-tree
	$(JEPSEN) doctor --nodes $(NODES)

# make flips N=100                           so many flipped bits, and a fifth as much other damage; also SEED= and BUG=
# make power-cuts N=100
# make flips N=1000 PUBLISH=1                keeps the results, from which `make docs` writes the table of faults
CAMPAIGN = $(BIN)/python -m compileall -q raftcache jepsen-style/faults && $(JEPSEN) $@ $(RUNS) $(if $(N),--count $(N)) \
	$(if $(SEED),--seed $(SEED)) $(if $(BUG),--bug $(BUG)) $(if $(PUBLISH),--publish)
flips: native-tree
	$(CAMPAIGN)

power-cuts: native-tree
	$(CAMPAIGN)

# make fuzz                            a minute of coverage-guided fuzzing, shared between all targets
# make fuzz MINUTES=60 TARGET="frames peer"    for long runs, and of these targets alone (tests/fuzz/targets.py has them)
# make fuzz COVERAGE=1                   what of edge/ and wire/ the corpora reach, branch by branch; fuzzes nothing
fuzz: setup
ifdef COVERAGE
	$(BIN)/python -m coverage run --branch --include='raftcache/gateway/grpc/server/*,raftcache/net/http2/*' --data-file=.coverage.fuzz -m tests.fuzz replay $(TARGET)
	$(BIN)/python -m coverage report --data-file=.coverage.fuzz
else
	$(PIP) install --require-hashes -r requirements/fuzz.txt
	$(BIN)/python -m tests.fuzz run --minutes $(or $(MINUTES),1) $(TARGET)
endif

clean:
	rm -rf $(VENV) .venv-* .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .coverage.sim .coverage.fuzz build dist
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
