# Every command that a person or CI runs on this project. `make help-all` lists them; the comment above a target shows its variables.
# Recipes that need more than a few lines of shell are in scripts/.
#
# PYTHON=/path/to/python3.12 make setup     chooses the interpreter (3.11 to 3.14)
# UV= make setup                            installs with pip even if uv is installed
# PYTEST_ARGS="-k vote -x" make test        passes arguments to pytest
# make sim NATIVE=1                         runs the compiled build; so do demo, jepsen and languages
# make bench NATIVE=0                       runs the interpreted build; so do the other benchmarks, redis-suites and redis-sizes

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-builtin-rules --no-print-directory
.PHONY: $(shell grep -oE '^[a-z][a-z-]*:' Makefile | tr -d :)
# Many containers set this. Every test run and every node would then compile the changed modules again.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
UV ?= $(shell command -v uv)
# $(call pip,ENVIRONMENT) is the installer for a virtual environment. The environment contains pip in either case.
pip = $(if $(UV),UV_PYTHON=$1/bin/python "$(UV)" pip,$1/bin/python -m pip --disable-pip-version-check --no-input) --quiet
PIP := $(call pip,$(VENV))
PYTEST := -m pytest -q -n 2 --dist loadgroup
PYTEST_ARGS ?=
# These tests only read the sources and the documents, as a linter does.
CONVENTIONS := tests/project tests/deploy/test_spell_out.py
WITHOUT_CONVENTIONS := $(addprefix --ignore=,$(CONVENTIONS))
NODE_MODULES := clients/nodejs/node_modules
export PATH := $(CURDIR)/build/redis/bin:$(PATH)

# `RUN` is Python in the tree that NATIVE chooses: this one, or the copy with the compiled wheel unpacked over it.
RUN_NATIVE = $(filter-out 0,$(NATIVE))
NATIVE_TREE := build/native$(VENV:.venv%=%)
TREE = $(if $(RUN_NATIVE),$(NATIVE_TREE),.)
RUN = cd $(TREE) && PYTHONPATH=$$PWD $(CURDIR)/$(BIN)/python
FAULT_SUITE = cd $(TREE) && PYTHONPATH=$$PWD/jepsen-style:$$PWD $(CURDIR)/$(BIN)/python -m faults
RUNS := --folder $(CURDIR)/jepsen-style/runs

help:
	@scripts/help.sh demo setup test check format lint types sim jepsen bench native clean
	@printf '\n`make help-all` lists all targets.\n'

help-all:
	@scripts/help.sh

##@ Start here

demo: native-tree ## Start three nodes, kill them under load, and check every acknowledged write.
	$(RUN) examples/demo.py

test: setup $(NODE_MODULES)/.installed ## Run the quick tests, which cover every feature (under five minutes).
	HYPOTHESIS_PROFILE=$${HYPOTHESIS_PROFILE:-quick} $(BIN)/python $(PYTEST) -rfE -m "not slow and not long" $(WITHOUT_CONVENTIONS) $(PYTEST_ARGS)

# The compiler uses only one core for its first minutes, so the second Python and the static checks run beside it. The tests
# that start processes leave a core idle too, so the slow tests of the interpreted build run beside them.
check: setup redis ## Run everything that CI runs (40 minutes on two cores).
	@$(MAKE) --jobs=2 --output-sync=target native other-python lint types contracts conventions proto-drift proto-breaking site
	@$(MAKE) test
	@$(MAKE) --jobs=2 --output-sync=target test-native test-interpreted

setup: $(STAMP) ## Create .venv and install the project. The other targets do this first.
	@:

# Dependencies are locked with hashes, so no other project's release can break the tests. NEWEST=1 and OLDEST=1 ignore the lock.
LOCK := $(if $(NEWEST)$(OLDEST),,requirements/dev.txt)

# This depends only on files, so every other target can depend on it at no cost.
# uv writes bytecode only with --compile. Without it, every process starts slowly where PYTHONDONTWRITEBYTECODE is set.
$(STAMP): pyproject.toml $(LOCK)
	@scripts/create_venv.sh $(VENV)
	@echo "setup: installing with $(if $(UV),uv,pip (the first time takes a minute))"
ifdef NEWEST
	@PIP_UPGRADE_STRATEGY=eager $(PIP) install --compile --upgrade -e '.[dev]'
else ifdef OLDEST
	@$(PIP) install 'uv>=0.9,<1'  # pip cannot choose the lowest versions
	@$(BIN)/uv pip install --quiet --python $(BIN)/python --compile --resolution lowest-direct --only-binary :all: \
		--all-extras -r pyproject.toml
	@$(PIP) install --no-deps --no-build-isolation -e .
else
	@$(PIP) install --compile --require-hashes -r $(LOCK)
	@$(PIP) install --no-deps --no-build-isolation -e .
endif
	@$(BIN)/python -m compileall -q raftcache  # pip does not compile an editable install
	@scripts/print_versions.sh $(BIN)/python
	@touch $@

%/node_modules/.installed: %/package-lock.json
	@scripts/install_node_packages.sh $*

##@ Change the code

format: setup ## Format the code, and fix what ruff can fix.
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

lint: setup ## Check style and formatting with ruff.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: setup ## Check types with mypy.
	$(BIN)/mypy --strict raftcache jepsen-style/faults deploy/*.py deploy/helm/*/files/*.py proto/client_methods.py docs/generate.py docs/website tests/framework/client/typed_program.py

contracts: setup ## Check the layers, and that imports form no cycle.
	$(BIN)/lint-imports --no-logo

conventions: setup ## Check the rules of CONTRIBUTING.md, and the names and links in the documents.
	$(BIN)/python -m pytest -q $(CONVENTIONS) $(PYTEST_ARGS)

proto: setup ## Generate the protobuf code and the Python client's methods.
	PYTHON=$(BIN)/python proto/generate.sh
	$(BIN)/python proto/client_methods.py

proto-drift: setup ## Check that the generated code is up to date.
	PYTHON=$(BIN)/python proto/generate.sh --check
	$(BIN)/python proto/client_methods.py --check

# The baselines are files and not tags, so that a shallow clone and a source archive can be checked.
proto-breaking: setup ## Check that the protocol does not break clients of a release.
	$(BIN)/python proto/breaking.py tests/compatibility/releases/*/protocol.binpb

# make baselines FORCE=1    also replaces those of a version that counts as released
baselines: setup redis ## Record the formats and interfaces of this version, for later ones to keep.
	$(BIN)/python -m tests.compatibility $(if $(filter-out 0,$(FORCE)),--force)

docs: setup ## Generate the reference pages and figures in docs/.
	$(BIN)/python docs/generate.py

# make site SERVE=8000      also serves it on that port of this machine, until Ctrl-C
site: .venv-site/.installed ## Build the documentation site in build/site, and check its links.
	.venv-site/bin/python -m docs.website
	$(if $(SERVE),.venv-site/bin/python -m http.server --bind 127.0.0.1 --directory build/site $(SERVE))

# The site's generator and the audit tools have environments of their own, so that they do not need `make setup`.
.venv-site/.installed .venv-audit/.installed: .venv-%/.installed: requirements/%.txt
	@scripts/create_venv.sh $(@D)
	@$(call pip,$(@D)) install --no-compile --require-hashes -r $<
	@touch $@

##@ More tests

redis: ## Install the Redis 7.4 with which the tests compare replies, in build/redis.
	@scripts/install_redis.sh $(CURDIR)/build/redis

redis-sources: redis ## Install the Redis 8 and the Valkey 9 that the long tests of `import --follow` copy from.
	@scripts/install_redis.sh $(CURDIR)/build/redis-8 redis-server=8.8.0
	@scripts/install_redis.sh $(CURDIR)/build/valkey-9 valkey-server=9.1.0

# make check-long CHECKS="zoo sim"    runs only these
# make check-long MINUTES=60          gives sim, jepsen and fuzz an hour each; the default is 20 minutes
# The benchmarks, soak and mutants are left out, because a person must judge their results.
CHECKS := test-long test-upgrade oldest newest test-release wheels redis-suites redis-sizes redis-failover redis-switch zoo sim fuzz jepsen languages flips power-cuts test-deploy
OPTIONS_fuzz = MINUTES=$(or $(MINUTES),20)
OPTIONS_sim = NATIVE=1 $(OPTIONS_fuzz)
OPTIONS_languages = NATIVE=1
OPTIONS_test-upgrade = NATIVE=1
OPTIONS_jepsen = NODES=5 $(OPTIONS_sim)

check-long: ## Run the checks that CI leaves out, and list those that failed (hours; needs root).
	@env -u MAKEFLAGS -u MINUTES scripts/run_targets.sh build/check-long $(foreach each,$(CHECKS),"$(each) $(OPTIONS_$(each))")

test-native: NATIVE := 1
test-native: native-tree $(NODE_MODULES)/.installed ## Run the quick and slow tests, and a short fault run, on the compiled build.
	@rm -rf $(NATIVE_TREE)/$(NODE_MODULES)  # `make languages` installs its own there
	@[ ! -d $(NODE_MODULES) ] || ln -sfnT $(CURDIR)/$(NODE_MODULES) $(NATIVE_TREE)/$(NODE_MODULES)
	@scripts/compare_traces.sh $(BIN)/python $(NATIVE_TREE)
	$(RUN) $(PYTEST) -m "not long and not interpreted" $(WITHOUT_CONVENTIONS) $(PYTEST_ARGS)
	$(FAULT_SUITE) run $(RUNS) --minutes 1 --seed 1 --workload register,counter,bank --nemesis kill-leader,partition-leader,failpoint

test-interpreted: setup ## Run the slow tests that replace compiled code, at a low priority.
	nice $(BIN)/python $(PYTEST) -m "slow and interpreted and not long" $(PYTEST_ARGS)

test-long: setup redis-sources $(NODE_MODULES)/.installed .venv-site/.installed .venv-redis/.installed .venv-fastapi/.installed examples/redis/express/node_modules/.installed ## Run the tests that take too long for CI.
	@for group in server s3 plots; do $(PIP) install --require-hashes -r requirements/$$group.txt; done
	$(BIN)/python $(PYTEST) -m long --ignore=tests/deploy/test_release.py $(addprefix --ignore=,$(UPGRADE_TESTS)) $(PYTEST_ARGS)

# make test-upgrade FROM=v0.6.0       starts from that commit; the default is the previous release. Both sides run interpreted, in .venv
# make test-upgrade NATIVE=1 OLD=../old/build/native      goes from that compiled tree to the compiled build
UPGRADE_TESTS := tests/compatibility/test_rolling_upgrade.py tests/compatibility/test_large_upgrade.py

test-upgrade: native-tree ## Upgrade real nodes with up to a million keys under load, and roll them back (needs root).
	export UPGRADE_FROM=$(or $(FROM),$(UPGRADE_FROM)) UPGRADE_TREE=$(abspath $(OLD)); $(RUN) -m pytest -q -s $(UPGRADE_TESTS) $(PYTEST_ARGS)

# make test-deploy WHEEL=pure         builds the image from an interpreted wheel, without compiling; WHEEL=FILE takes that wheel
# Each command in these tests has a time limit of its own.
test-deploy: setup redis .venv-redis/.installed ## Build the image, and run each deployment from install to restore (needs root).
	@scripts/install_deploy_tools.sh $(CURDIR)/build/deploy/tools
	@for group in kubernetes s3; do $(PIP) install --require-hashes -r requirements/$$group.txt; done
	WHEEL=$(WHEEL) $(BIN)/python -m pytest -v -s -m deploy --timeout 0 tests/deploy $(PYTEST_ARGS)

# make kubernetes WHEEL=pure          takes WHEEL as test-deploy does
kubernetes: setup ## Open a shell in a temporary Kubernetes, to try the Helm chart (needs root).
	@scripts/install_deploy_tools.sh $(CURDIR)/build/deploy/tools
	@WHEEL=$(WHEEL) $(BIN)/python -m tests.framework.deployments.kubernetes

# These are the layers that rely most on the standard library, and one real cluster.
OTHER_PYTHON_TESTS := tests/statemachine tests/transport tests/gateway/grpc tests/net tests/telemetry tests/config \
	tests/simulation/seeds/test_simulation.py tests/client/caching/test_cache_keys.py tests/cli/dev/test_dev.py

other-python: setup ## Run a part of the quick tests on a second supported Python.
	+@scripts/on_other_python.sh $(BIN)/python test PYTEST_ARGS='$(OTHER_PYTHON_TESTS)'

conformance: setup $(NODE_MODULES)/.installed ## Test both gRPC servers with several client libraries.
	$(BIN)/python -m pytest -q $(PYTEST_ARGS) \
		$(patsubst %,tests/gateway/grpc/server/test_%.py,conformance servers rfc9113 python_client nodejs_stub java_stub)

# make redis-suites SUITES="django rails" KILL=1        runs two suites while leaders are killed (tests/redis_suites/README.md)
redis-suites: NATIVE ?= 1
redis-suites: native-tree .venv-redis/.installed tests/redis_suites/programs/bullmq/node_modules/.installed ## Run the test suites of Redis client libraries against three nodes.
	$(RUN) -m tests.redis_suites $(if $(filter-out 0,$(KILL)),--kill) $(SUITES)

# make redis-sizes SCENARIOS="bullmq rq-due" SCALE=0.1  runs the scenarios whose names begin so, at a tenth of their sizes
redis-sizes: NATIVE ?= 1
redis-sizes: native-tree .venv-redis/.installed $(patsubst %,tests/redis_suites/programs/%/node_modules/.installed,bullmq socketio) ## Run Redis programs at production sizes, and compare with Valkey.
	$(RUN) -m tests.redis_suites.real_sizes $(if $(SCALE),--scale $(SCALE)) $(SCENARIOS)

# make redis-failover FAILOVER_ARGS="--fault hang celery"        one library, while each node hangs
redis-failover: NATIVE ?= 1
redis-failover: native-tree .venv-redis/.installed tests/redis_suites/programs/bullmq/node_modules/.installed ## Kill each node under nine libraries that use Sentinel.
	$(RUN) -m tests.redis_suites.failover $(FAILOVER_ARGS)

# make redis-switch SWITCH_ARGS="--stay celery"         one library, which restarts on Valkey for comparison
redis-switch: NATIVE ?= 1
redis-switch: native-tree redis-sources .venv-redis/.installed tests/redis_suites/programs/bullmq/node_modules/.installed ## Switch Sidekiq, Celery and BullMQ from Valkey to three nodes and back in mid-run.
	$(RUN) -m tests.redis_suites.switch $(SWITCH_ARGS)

# Those libraries get an environment of their own, because their pytest plugins must not meet our tests. So do the release tools,
# and the FastAPI example, whose instrumentation pins another release of OpenTelemetry.
.venv-redis/.installed .venv-fastapi/.installed .venv-release/.installed: .venv-%/.installed: requirements/%.txt | setup
	@$(BIN)/python -m venv --clear $(@D)
	@$(call pip,$(@D)) install --no-compile --require-hashes -r $<
	@touch $@

##@ Inject faults

# make sim MINUTES=60                 runs fresh seeds for an hour; the default is a minute
# make sim SEED=1234 [LANES=1]        replays one seed; FAULTS=3,17 and CALM=name=value,... narrow it as a failure prints them
# make sim DAMAGE=minority            damages disks in every seed; also scattered and beyond (tests/simulation/README.md)
# make sim PLANNER=1                  runs the balancer and operators' jobs in every seed
# make sim SPLITS=1                   splits shards in every seed
# make sim CACHES=1                   runs caching clients in every seed
# make sim SMALL_DISKS=1              fills small disks in every seed
# make sim COVERAGE=1                 shows which branches of raft/ and storage/ the seeds reach, at a third of the speed
SIM = -m tests.simulation $(if $(SEED),$(SEED),--minutes $(or $(MINUTES),1)) $(if $(FIRST),--first $(FIRST)) $(if $(PLANNER),--planner) \
	$(if $(SPLITS),--splits) $(if $(CACHES),--caches) $(if $(SMALL_DISKS),--small-disks) $(if $(DAMAGE),--damage $(DAMAGE)) \
	$(if $(FAULTS),--faults $(FAULTS)) $(if $(CALM),--calm $(CALM)) $(if $(LANES),--lanes --script)

sim: native-tree ## Simulate whole clusters under faults. Every seed can be replayed.
ifdef COVERAGE
	$(BIN)/python -m coverage run --branch --include='raftcache/raft/*,raftcache/storage/*' --data-file=.coverage.sim $(SIM)
	$(BIN)/python -m coverage report --data-file=.coverage.sim --skip-empty
	$(BIN)/python -m coverage html --data-file=.coverage.sim --directory=build/coverage-sim --quiet
else
	$(RUN) $(SIM)
endif

# make jepsen MINUTES=10                     runs all workloads and faults that fit into the time
# make jepsen EVERY=1                        runs every nemesis at least once, and fails unless all are covered (needs root)
# make jepsen MINUTES=1 WORKLOAD=register NEMESIS=kill-leader SEED=1234 NODES=5 GRPC_SERVER=http2
# make jepsen MINUTES=1 BUG=no_dedup         adds a deliberate bug (tests/simulation/zoo.py), which must be found
# make jepsen SPLITS=1                       splits shards beside every fault that allows it
# make jepsen KEYS=1000000 NATIVE=1          preloads each run with a million keys, and checks them at the end
# WORKLOAD and NEMESIS may be lists with commas. Each run leaves a report in jepsen-style/runs/ (jepsen-style/README.md).
NODES ?= 3

jepsen: native-tree ## Inject faults into real nodes, and check what the clients saw.
	$(FAULT_SUITE) run $(RUNS) $(if $(filter-out 0,$(EVERY)),--every --minutes $(or $(MINUTES),0),--minutes $(or $(MINUTES),10)) \
		--nodes $(NODES) $(if $(WORKLOAD),--workload $(WORKLOAD)) $(if $(SPLITS),--splits) $(if $(KEYS),--keys $(KEYS)) \
		$(if $(NEMESIS),--nemesis $(NEMESIS)) $(if $(SEED),--seed $(SEED)) $(if $(GRPC_SERVER),--grpc-server $(GRPC_SERVER)) $(if $(BUG),--bug $(BUG))

jepsen-doctor: native-tree ## List the faults that this machine can inject.
	$(FAULT_SUITE) doctor --nodes $(NODES)

# make languages CLIENTS=python,ruby         runs only these; also SEED= and GRPC_SERVER=. A missing toolchain fails the run
languages: native-tree ## Run the Python, Node.js and Go clients and a Ruby stub under faults.
	$(FAULT_SUITE) languages $(RUNS) $(if $(CLIENTS),--clients $(CLIENTS)) $(if $(SEED),--seed $(SEED)) $(if $(GRPC_SERVER),--grpc-server $(GRPC_SERVER))

# make flips N=100                           flips 100 bits, and does a fifth as much other damage; also SEED=, BUG= and KEYS=
# make flips N=1000 PUBLISH=1                keeps the results in jepsen-style/results/
CAMPAIGN = $(BIN)/python -m compileall -q raftcache jepsen-style/faults && $(FAULT_SUITE) $@ $(RUNS) $(if $(N),--count $(N)) \
	$(if $(SEED),--seed $(SEED)) $(if $(BUG),--bug $(BUG)) $(if $(KEYS),--keys $(KEYS)) $(if $(PUBLISH),--publish $(CURDIR)/jepsen-style/results)

flips: native-tree ## Damage the files of real nodes, and check that they are repaired.
	$(CAMPAIGN)

power-cuts: native-tree ## Cut the power of real nodes' disks (needs root).
	$(CAMPAIGN)

# make fuzz MINUTES=60 TARGET="frames peer"    fuzzes only these targets (tests/fuzz/targets.py); the default is all, for a minute
# make fuzz COVERAGE=1                         shows which branches of the gRPC server the corpora reach, and fuzzes nothing
fuzz: setup ## Fuzz the HTTP/2 server, the parsers and the private formats.
ifdef COVERAGE
	$(BIN)/python -m coverage run --branch --include='raftcache/gateway/grpc/server/*,raftcache/net/http2/*' --data-file=.coverage.fuzz \
		-m tests.fuzz replay $(TARGET)
	$(BIN)/python -m coverage report --data-file=.coverage.fuzz
else
	$(PIP) install --require-hashes -r requirements/fuzz.txt
	$(BIN)/python -m tests.fuzz run --minutes $(or $(MINUTES),1) $(TARGET)
endif

##@ Test the tests

# make zoo BUGS="no_fsync no_dedup"            tries only these; the default is every bug, five times
# make zoo JOBS=2                              uses two processes; the default is one per core
zoo: setup ## Check that the simulator catches each deliberate bug.
	$(BIN)/python -m tests.simulation.zoo_run $(if $(JOBS),--jobs $(JOBS)) $(BUGS)

# make mutants MUTANTS="raftcache.raft.quorum.*"    tries only these; all take hours, and an interrupted run goes on where it was
mutants: setup ## Check that the tests notice small changes of the code (mutmut).
	@$(PIP) install --require-hashes -r requirements/mutants.txt
	$(BIN)/mutmut run $(patsubst %,'%',$(MUTANTS))
	@$(BIN)/mutmut results | grep -v ': not checked$$' || true

##@ Measure

# Results go to this tree, because the compiled copy is replaced by the next build.
WITH_PLOTS = $(PIP) install --require-hashes -r requirements/plots.txt &&
RESULTS := $(CURDIR)/benchmarks/results
DETAILS = $(WITH_PLOTS) $(RUN) -m benchmarks.run \
	--output $(RESULTS)/$$(date +%FT%H%M)$(if $(RUN_NATIVE),,-interpreted).json $(BENCH_ARGS)
bench bench-collections bench-details bench-cold bench-recovery bench-repair bench-many-keys bench-large bench-neighbours bench-pairs soak: NATIVE ?= 1

# make bench BENCH_ARGS="--only grpc set-50"           repeats a part and a workload; the other results stay
# make bench BENCH_ARGS="--only set-50 --profile"      shows where the CPU time of a workload goes
bench: native-tree ## Measure the compiled build beside etcd and Valkey (25 minutes).
	$(WITH_PLOTS) $(RUN) -m benchmarks.overview --output $(RESULTS)/latest.json $(BENCH_ARGS)

# make bench-collections BENCH_ARGS="--only hot-key jobs"      repeats two parts; the others are pinning, large and kills
bench-collections: native-tree .venv-redis/.installed ## Measure hashes, lists, sorted sets, Celery and RQ (45 minutes).
	$(RUN) -m benchmarks.overview --collections --output $(RESULTS)/latest.json $(BENCH_ARGS)

bench-publish: setup ## Write the figures of the last runs of these two into the documents.
	$(WITH_PLOTS) $(BIN)/python -m benchmarks.report.published

# make bench-pairs OLD=../old/build/native BENCH_ARGS="--only hget-50 celery --slow-pairs 0"
bench-pairs: native-tree .venv-redis/.installed tests/redis_suites/programs/bullmq/node_modules/.installed ## Compare CPU times and p99 with the compiled tree OLD.
	$(RUN) -m benchmarks.cpu.pairs --old $(abspath $(OLD)) $(BENCH_ARGS)

# make bench-details BENCH_ARGS="--runs 5 --only batches"
bench-details: native-tree ## Measure batches, transactions, many shards, latency under load and more.
	$(DETAILS)

# make bench-cold BENCH_ARGS="--only strings kvrocks"      runs two parts; `--tree DIR` measures another tree
bench-cold: native-tree ## Measure data larger than memory beside Kvrocks (needs root).
	$(RUN) -m benchmarks.cold.comparison --output $(RESULTS)/cold-$$(date +%FT%H%M) $(BENCH_ARGS)

# make bench-recovery BENCH_ARGS="--megabytes 200"         takes a smaller database
# make bench-recovery BENCH_ARGS="--megabytes 1130 --value-bytes 100"      takes ten million small keys
bench-recovery: native-tree ## Take 4 GB through crashes, a lost disk and a backup (needs root).
	$(RUN) -m benchmarks.cold.recovery --output $(RESULTS)/recovery-$$(date +%FT%H%M) $(BENCH_ARGS)

# make bench-repair BENCH_ARGS="--only flip damage"        runs two parts; RESTORE_ARGS are the options of the second program
bench-repair: native-tree ## Measure what repairs, backups and restores cost (needs root).
	$(RUN) -m benchmarks.cold.repair_cost --output $(RESULTS)/repair-$$(date +%FT%H%M) $(BENCH_ARGS)
	$(RUN) -m benchmarks.cold.restore_cost --output $(RESULTS)/restore-$$(date +%FT%H%M) $(RESTORE_ARGS)

# make bench-many-keys OLD=../old/build/native             also compares the speed with that compiled tree
# make bench-many-keys BENCH_ARGS="--only restart"         runs one part; loaded data is kept in build/many-keys
bench-many-keys: native-tree ## Measure restarts, memory and speed with ten million keys (needs root).
	$(RUN) -m benchmarks.cold.many_keys --output $(RESULTS)/many-keys-$$(date +%FT%H%M) --keep $(CURDIR)/build/many-keys \
		$(if $(OLD),--old $(abspath $(OLD))) $(BENCH_ARGS)

# make bench-large BENCH_ARGS="keys store --scale 0.1"     runs the calls with these words in their names, at a tenth of their size
bench-large: native-tree ## Time calls with 16 MiB values, 200,000 keys and more beside Valkey.
	$(RUN) -m benchmarks.heavy.large_calls --output $(RESULTS)/large-$$(date +%FT%H%M).json $(BENCH_ARGS)

# make bench-neighbours BENCH_ARGS="large-jobs idle"        runs the clients with these words in their names
bench-neighbours: native-tree ## Measure a quiet user beside heavy and hostile clients of the same shard.
	$(RUN) -m benchmarks.heavy.neighbours --output $(RESULTS)/neighbours-$$(date +%FT%H%M).json $(BENCH_ARGS)

# make soak MINUTES=30
soak: native-tree ## Check that memory and latency stay flat under a long load (30 minutes).
	$(DETAILS) --only soak --minutes $(or $(MINUTES),30)

##@ Build and maintain

# MYPYC_OPT_LEVEL=1 make native       builds a quarter faster, and the result runs a little slower
native: $(NATIVE_TREE)/.built ## Compile the data path into a wheel in dist/ (ten minutes on two cores).
	@:

$(NATIVE_TREE)/.built: $(STAMP) $(wildcard deploy/*.py) $(shell find raftcache -name '*.py')
	@scripts/build_native.sh $(BIN)/python $(@D)
	@touch $@

native-tree: setup
	@$(if $(RUN_NATIVE),$(MAKE) native && scripts/copy_tree.sh $(NATIVE_TREE))

wheels: ## Build and test a wheel for each supported Python of this machine.
	@scripts/on_all_pythons.sh test-native

dist: .venv-release/.installed ## Build the sdist, and the pure wheel from it, into dist/.
	.venv-release/bin/python -m build --no-isolation

sbom: .venv-audit/.installed ## List a node's locked dependencies as a CycloneDX SBOM in dist/.
	@scripts/write_sbom.sh .venv-audit/bin

# make audit AUDIT_ARGS="--ignore-vuln ID"      passes arguments to pip-audit
audit: .venv-audit/.installed ## Look for known vulnerabilities in the dependencies of a node and of the Node.js client.
	.venv-audit/bin/pip-audit --strict --disable-pip --require-hashes --requirement requirements/server.txt $(AUDIT_ARGS)
	cd clients/nodejs && npm audit --package-lock-only --omit=dev

test-release: dist sbom native lint-workflows ## Check that the wheels install without a compiler, and serve.
	$(BIN)/python -m pytest -q tests/deploy/test_release.py $(PYTEST_ARGS)

lint-workflows: ## Check the GitHub workflows with actionlint.
	@scripts/lint_workflows.sh

newest: ## Run the quick tests with the newest dependencies that pyproject.toml allows.
	@rm -f .venv-newest/.installed
	@$(MAKE) VENV=.venv-newest NEWEST=1 test

# Only Python 3.11 has wheels of all the oldest versions. A later Python gets the oldest ones that have wheels for it.
oldest: ## Run the quick tests with the oldest dependencies that pyproject.toml allows.
	@[ .venv-oldest/.installed -nt pyproject.toml ] || rm -rf .venv-oldest
	@PYTHON=$${PYTHON:-python3.11} $(MAKE) VENV=.venv-oldest OLDEST=1 test

upgrade: setup ## Move the lock files to the newest versions.
	@scripts/upgrade_locks.sh $(BIN)/python

clean: ## Remove .venv, builds and caches.
	rm -rf $(VENV) .venv-* .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .coverage.sim .coverage.fuzz build dist
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
