# Each target installs what it needs into .venv, starting from Python alone.

# Nodes cannot use a later one until rocksdict has wheels for it.
VERSION := $(file < .python-version)
IS_SUPPORTED := -c 'import sys; sys.exit("%d.%d" % sys.version_info[:2] != "$(VERSION)")' 2>/dev/null
HAS_VENV := -c 'import ensurepip, venv' 2>/dev/null
PYTHON ?= python$(VERSION)
BIN := .venv/bin
LOCK := requirements/dev.lock
# The subset that the demo needs.
DEMO_LOCK := requirements/demo.lock
# Separate, because the fuzzer is built only for x86-64 Linux.
FUZZ_LOCK := requirements/fuzz.lock

# Stamp files are named by a hash of the install's inputs, so any change reinstalls. The list of source files is
# an input because a strict editable install links file by file (in exchange, type checkers see the package).
stamp = .venv/.locked-$(shell cat $(1) | sha256sum | cut -c1-16)
TREE_HASH := $(shell { cat pyproject.toml $(LOCK); \
	find chaos cli client common console integrations node proto raft tools -name '*.py' -o -name '*.pyi' | LC_ALL=C sort; } \
	| sha256sum | cut -c1-16)
# The small lock serves if the demo or the shop is the only goal and the full one is not installed.
NEEDED_LOCK := $(if $(filter-out demo shop setup-demo,$(MAKECMDGOALS))$(wildcard $(call stamp,$(LOCK))),$(LOCK),$(DEMO_LOCK))
LOCKED := $(call stamp,$(NEEDED_LOCK))
INSTALLED := .venv/.installed-$(TREE_HASH)

.DEFAULT_GOAL := help
.PHONY: help setup setup-demo demo shop test test-slow test-long test-oldest test-newest lint lint-ci sim sim-long search outages fuzz fuzz-quick hostile chaos chaos-long planted judge convict mutants deploy-check docs proto bench compare compare-docs growth lock release

# For `make sim` and `make outages`. Without FIRST, a random first seed is used and printed.
SEEDS ?= 200
FIRST ?=
# For `make chaos` and `make fuzz`. Without it, the fuzzer draws a seed and prints it.
SEED ?=
# For `make fuzz`. If unset, all targets are fuzzed.
TARGETS ?=
# For `make chaos-long`: total runs, and parallel runs. `make convict` uses AT_ONCE too.
RUNS ?= 100
AT_ONCE ?= 1
# For `make sim-long` and `make mutants`: run only part SHARD of SHARDS.
SHARD ?= 1
SHARDS ?= 1
SIM := $(BIN)/python -m quorumlog.chaos.sim

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/make \1\t\2/p' Makefile

# Precompile, as a normal install does. Where Python may not write bytecode, as in many containers, each of the
# processes that tests start would compile the package anew.
setup: ## create .venv from the lock file
setup-demo: ## the same with only what the demo runs
setup setup-demo: $(INSTALLED)
	@$(BIN)/python -m compileall -q -j 0 build/__editable__.*

# $(call require,COMMAND,MESSAGE) stops make with one line if the command fails.
require = $(if $(shell $(1) && echo yes),,$(error $(strip $(2))))

$(BIN)/pip:
	$(call require,$(PYTHON) $(IS_SUPPORTED),$(PYTHON) is missing or is not Python $(VERSION). \
		Install that and run: make $(MAKECMDGOALS) PYTHON=/path/to/python)
	$(call require,$(PYTHON) $(HAS_VENV),$(PYTHON) lacks the venv module. On Debian or Ubuntu run: \
		sudo apt install python$(VERSION)-venv)
	$(PYTHON) -m venv .venv

# setuptools comes first and builds pysyncobj, which has no wheel: an isolated build is slower, and ignores the lock.
# Little of setuptools is used, so it is compiled on import.
INSTALL := PYTHONDONTWRITEBYTECODE= $(BIN)/pip install --disable-pip-version-check --use-pep517 --no-build-isolation
# UV=/path/to/uv installs the same files faster.
INSTALL_LOCK := $(if $(UV),$(UV) pip install --quiet --python $(BIN)/python --no-build-isolation,$(INSTALL))
$(LOCKED): | $(BIN)/pip
	$(call require,$(BIN)/python $(IS_SUPPORTED),.venv does not have Python $(VERSION). \
		Run: rm -r .venv && make $(MAKECMDGOALS))
	@echo "Installing $$(grep -c '^[a-z]' $(NEEDED_LOCK)) packages from $(NEEDED_LOCK)"
	@rm -f .venv/.locked-*
	@sed -n '/^setuptools==/,/[^\\]$$/p' $(NEEDED_LOCK) > .venv/setuptools.lock
	@$(INSTALL_LOCK) --no-compile --require-hashes --requirement .venv/setuptools.lock
	@$(INSTALL_LOCK) --require-hashes --requirement $(NEEDED_LOCK)
	@touch $@

$(INSTALLED): | $(LOCKED)
	@echo "Installing quorumlog"
	@rm -rf build .venv/.installed-*
	@$(INSTALL) --quiet --no-deps --editable . --config-settings editable_mode=strict
	@touch $@

demo: setup-demo ## three nodes, real data, a leader killed; under a minute
	$(BIN)/python -m quorumlog.cli.demo

shop: setup-demo ## the example application, on SQLite and a temporary cluster; ARGS="--port N"
	$(BIN)/python examples/shop $(ARGS)

# CI starts the simulated part earlier, and names the others here.
PARTS := --jobs 2 --output-sync test-simulated test-in-real-time
test: SELECT := --quick -m 'main_path or not slow'
test-slow: SELECT := --quick -m 'slow and not main_path'
test: ## unit tests and the main paths
test-slow: ## the other tests, which CI runs too
test-long: ## both, with all seeds of the randomized tests
test test-slow test-long: setup
	$(MAKE) --assume-old=setup $(PARTS) SELECT="$(SELECT)"

# The parts of a suite: see tests/harness/parts.py. By default, files with few tests would start last,
# and some of those take longest.
.PHONY: test-simulated test-in-real-time test-units test-processes test-alone
# If pytest finds our plugin by itself, it rewrites the assertions of the whole package, which is slow.
PLUGINS := --disable-plugin-autoload -p hypothesispytest -p timeout -p xdist -p quorumlog.testing.plugin
# Without bytecode, each worker would compile all tests again.
PYTEST = PYTHONDONTWRITEBYTECODE= $(BIN)/pytest $(PLUGINS) --dist loadfile --no-loadscope-reorder --costs 30 $(SELECT)
# Captures in memory, so that a worker that waits for a core holds no lock of the file system.
test-simulated: setup
	$(PYTEST) -n 2 --part simulated --capture=sys -o faulthandler_timeout=0
test-units: setup
	$(PYTEST) -n 2 --part units
# These often wait, so three fill two cores.
test-processes: setup
	$(PYTEST) -n 3 --part processes
test-alone: setup
	$(PYTEST) --part alone || test $$? = 5 # none is selected
test-in-real-time: setup
	$(MAKE) --assume-old=setup --output-sync=none test-units
	$(MAKE) --assume-old=setup --output-sync=none test-processes
	$(MAKE) --assume-old=setup --output-sync=none test-alone

# The short tests for other versions of Python and of our dependencies.
CLIENT_TESTS := $(patsubst %,tests/proto/test_%.py,batch columns errors items rows) \
	$(patsubst %,tests/client/test_%.py,asking codecs consuming detached encoding lost_answers producing) \
	tests/packaging/test_versions.py::test_the_client_works_with_a_real_node \
	tests/tidy/test_private_names.py::test_the_library_has_the_name
EXTRAS_TESTS := $(patsubst %,tests/client/test_%.py,arrow cron schema_writers) tests/proto/test_compression.py \
	tests/cli/test_top.py tests/tools/mirror/test_wire.py \
	tests/node/security/test_tokens.py tests/console/test_schemas.py::test_each_format_is_read_everywhere \
	tests/cli/test_schema_tools.py::test_confluents_deserializers_read_what_the_codec_writes \
	$(patsubst %,tests/tools/registry/formats/test_%.py,avro json_schema protobuf) \
	tests/packaging/test_versions.py::test_every_module_finds_the_names_that_it_imports \
	$(addprefix tests/node/telemetry/test_telemetry.py::test_,records_calls_and_errors_are_counted \
		a_failure_is_logged_with_the_trace_that_plain_rows_have_named)

test-oldest: setup ## the demo, and short tests of the client and the extras at the lowest versions that they allow
	DEMO=1 .ci/test-python $(CURDIR)/$(BIN)/python .ci/oldest.lock $(CLIENT_TESTS) $(EXTRAS_TESTS)

# Each folder is named after its package and version in conda-forge.
NEWEST := .tools/python-3.15.1
ACTIONLINT := .tools/actionlint-1.7.12
BUF := .tools/buf-1.66.0
.PHONY: ci-tools
ci-tools: $(NEWEST)/.installed $(ACTIONLINT)/.installed $(BUF)/.installed
.tools/%/.installed:
	rm -rf $(@D)
	micromamba create -q -y -p $(CURDIR)/$(@D) -c conda-forge $(subst -,=,$*)
	touch $@

PROVIDER := .tools/oidc-provider
.PHONY: oidc-provider
oidc-provider: ## install the identity provider for the slow tests of single sign-on; needs Node.js 26
	mkdir -p $(PROVIDER)
	cp tests/node/security/provider/package*.json $(PROVIDER)
	cd $(PROVIDER) && npm ci --ignore-scripts --no-audit --no-fund

test-newest: setup $(NEWEST)/.installed ## short tests of the client on Python 3.15; needs micromamba
	.ci/test-python $(CURDIR)/$(NEWEST)/bin/python .ci/newest.lock $(CLIENT_TESTS) \
		$(patsubst %,tests/client/test_%.py,exit_hooks lifetime portal) tests/cli/test_arguments.py

lint-ci: $(ACTIONLINT)/.installed $(BUF)/.installed ## check the GitHub workflows and messaging.proto; needs micromamba
	$(ACTIONLINT)/bin/actionlint .github/workflows/*.yml
	$(BUF)/bin/buf lint proto

lint: setup ## ruff and mypy
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy -p quorumlog
	$(BIN)/mypy deploy integrations/celery_plugin dev/bench/compare dev/bench/company dev/bench/growth.py dev/bench/growth_disks.py

sim: setup ## SEEDS=n FIRST=k: whole clusters under virtual time and faults; a seed is two simulated minutes, unless ARGS=--seconds=n
	$(SIM) --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST)) --keep-going $(ARGS)

sim-long: setup ## 10,000 seeds; resumable, since seeds that passed on the same code are skipped
	seeds=$$(((9999 + $(SHARDS)) / $(SHARDS))); \
		$(SIM) --seeds $$seeds --first $$((($(SHARD) - 1) * seeds + 1)) --record chaos-runs/long-run.txt --keep-going

# The first run does not get beyond elections; each other one fails unless it reaches its --reach goals.
search: setup ## exhaustive model check of two or three replicas, to a bounded depth; a few minutes
	$(SIM).search --depth 10
	$(SIM).search --nodes 2 --depth 15 --reach commit
	$(SIM).search --synced --timeouts 2 --requests 1 --failures 0 --depth 14 --reach commit successor
	$(SIM).search --start elected --timeouts 2 --requests 1 --depth 9 --reach commit successor
	$(SIM).search --start lagging --timeouts 2 --requests 1 --depth 9 --reach commit successor snapshot
	$(SIM).search --start elected --synced --change --compact --timeouts 2 --requests 0 --failures 0 --depth 11 \
		--reach commit successor change
	QUORUMLOG_RAFT_GRAPHS=5 $(BIN)/pytest tests/raft/test_partial_partitions.py

outages: setup ## SEEDS=n FIRST=k: whole servers and clients under virtual time, and one fault that lasts
	$(BIN)/python -m quorumlog.chaos.outages --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST))

fuzz: FUZZ := --seconds 600 --keep
fuzz-quick: FUZZ := --seconds 60
fuzz-quick: FUZZ_ENV := FUZZ_UNREACHED="$$($(BIN)/python -m dev.fuzz.unreached)"
fuzz: ## coverage-guided fuzzing of every decoder for ten CPU-minutes; keeps new inputs
fuzz-quick: ## the same for a minute, and keeps nothing
fuzz fuzz-quick: setup
	$(BIN)/pip install --quiet --require-hashes --requirement $(FUZZ_LOCK)
	PYTHONHASHSEED=0 $(FUZZ_ENV) $(BIN)/python -m dev.fuzz $(FUZZ) $(if $(SEED),--seed $(SEED)) $(TARGETS)

hostile: setup ## a node with 512 MiB, alone and as one of three, under each attack and under all at once; ten minutes
	QUORUMLOG_HOSTILE_LONG=1 $(BIN)/pytest -s -o faulthandler_timeout=0 tests/node/net/test_hostile.py

# The schedules are fixed, because a real run that fails cannot be repeated by its seed. `make chaos-long` draws new ones.
# `mixed` runs apart: the topics that `metadata` deletes would slow its backups down.
CHAOS := $(BIN)/quorumlog chaos run --faults all
chaos: SEED := $(or $(SEED),1)
chaos: setup ## two runs of real processes under a mix of all faults, kept in chaos-runs/; SEED=k takes other schedules
	rm -rf chaos-runs/log chaos-runs/mixed
	$(CHAOS) --directory chaos-runs/log --seed $$(($(SEED) + 3)) --seconds 40 --workloads log,groups,metadata,pipeline
	$(CHAOS) --directory chaos-runs/mixed --seed $(SEED) --seconds 100 --workloads mixed

chaos-long: setup ## RUNS=n AT_ONCE=k: runs of two minutes, each fault alone and in pairs; resumable
	$(BIN)/python -m quorumlog.chaos.long --runs $(RUNS) --at-once $(AT_ONCE)

planted: setup ## ROWS=names AT_ONCE=k: check that `chaos run` finds bugs planted in programs; 15 minutes a row
	$(BIN)/python -m dev.planted --at-once $(AT_ONCE) $(ROWS)

judge: setup ## check that the chaos checkers raise no alarm on 10,000 legal histories
	QUORUMLOG_HISTORIES=10000 $(BIN)/pytest -n 2 tests/chaos/test_judge.py

convict: setup ## check that chaos runs detect seeded bugs; more than an hour
	$(BIN)/python -m dev.mutants.convicting --at-once $(AT_ONCE)

mutants: setup ## check that the tests detect each seeded bug
	$(BIN)/python -m dev.mutants --shard $(SHARD) $(SHARDS)

deploy-check: setup ## run or lint each file of deploy/, and say which; needs root, and fetches its tools into .tools/
	$(BIN)/python -m tests.deploy

docs: setup ## generate docs/reference from the code, and build the site in build/site
	$(BIN)/python -m dev.docs
	$(BIN)/python -m mkdocs build --strict

proto: setup ## generate the Python code of proto/*.proto
	PYTHON=$(CURDIR)/$(BIN)/python proto/generate

bench: setup ## throughput, latency, and the cost of a record and of every feature, for three nodes on this machine
	$(BIN)/quorumlog bench produce --output json
	$(BIN)/quorumlog bench latency --output json
	$(BIN)/python -m dev.bench.costs
	$(BIN)/python -m dev.bench.features

compare: setup ## measure beside Kafka, RabbitMQ and NATS; takes 22 minutes; ARGS=--help lists the options
	$(BIN)/python -m dev.bench.compare $(ARGS)

compare-docs: setup ## write the results of `make compare` into the performance page and the README's chart
	$(BIN)/python -m dev.bench.compare.publish $(ARGS)

growth: setup ## cost with 10 GB stored, freeing disks, 1,000 partitions, six nodes, idle nodes, and a company's cluster; ARGS=--help lists the options
	$(BIN)/python -m dev.bench.growth $(ARGS)

release: setup ## check, build and try the last commit; TAG=vX.Y.Z also requires a dated changelog; publishes nothing
	$(BIN)/python -m dev.release

COMPILE := uv pip compile --quiet --generate-hashes --python-version $(VERSION) --no-header --no-annotate
EXTRAS = $(addprefix --extra ,$(filter-out dev,$(shell sed -n '/^.project.optional/,/^.dependency-groups/s/ = .$$//p' pyproject.toml)))
lock: ## update the lock files (needs uv); UPGRADE=--upgrade also moves to the newest versions
	$(COMPILE) $(UPGRADE) --extra dev --extra node --output-file $(LOCK) pyproject.toml
	$(COMPILE) --constraint $(LOCK) --extra node --group demo --output-file $(DEMO_LOCK) pyproject.toml
	$(COMPILE) --constraint $(LOCK) $(addprefix --extra ,node otel top console mirror s3 arrow iceberg schemas zmq) --group image-build \
		--output-file requirements/image.lock pyproject.toml
	sed -n 's/^\([a-z0-9-]*==[^ ]*\).*/\1/p' requirements/image.lock > node/setup/tested-versions.txt
	$(COMPILE) $(UPGRADE) $(EXTRAS) --group oldest-tests --resolution lowest-direct --output-file .ci/oldest.lock pyproject.toml
	$(subst $(VERSION),3.15,$(COMPILE)) $(UPGRADE) --group version-tests --output-file .ci/newest.lock pyproject.toml
	grep -o '^grpcio-tools==[^ ]*' .ci/oldest.lock | $(COMPILE) --no-deps --output-file requirements/proto.lock -
	echo atheris | $(COMPILE) $(UPGRADE) --output-file $(FUZZ_LOCK) -
