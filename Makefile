# `make help` lists the targets. Every target with a name of only letters and dashes is phony.
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

# Programs start twice as fast from bytecode. Some environments forbid to write it next to the sources.
unexport PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX = $(CURDIR)/build/pycache

PYTEST ?= .venv/bin/pytest
SIDE_BY_SIDE = -n 3 --dist loadscope --no-loadscope-reorder --durations=20
FUZZ_SECONDS ?= 60
MINUTES ?= 5
SEED ?= 1
SERVERS ?= 3
AGENTS ?= 3
EXAMPLES ?= 1000

help: ## List the targets; start with demo or test
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-23s%s\n", $$1, $$2 }' Makefile

setup: ## Install missing Debian packages (with sudo) and create .venv
	@scripts/setup.sh

check: setup ## Check format, lint, types and import rules
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/lint-imports

docs: setup ## Build the documentation into build/site; a warning is an error
	NO_MKDOCS_2_WARNING=1 .venv/bin/mkdocs build --strict

reference: setup ## Regenerate docs/reference and the generated tables
	.venv/bin/python scripts/reference.py

audit: setup ## Check the pinned dependencies against published advisories
	.venv/bin/python scripts/audit.py

demo: setup ## Show three servers and four agents over real WireGuard
	@scripts/as-root .venv/bin/python -m wgmap_chaos.demo

test: $(if $(T),setup,check) ## Run the checks and quick tests (8 min); T=PATH runs one file, slow tests included
	$(PYTEST) $(if $(T),$(T),$(SIDE_BY_SIDE) -m "not slow")

test-all: test docs .venv-rollout/.stamp ## Run everything that CI runs (30 min)
	@.venv/bin/python scripts/audit.py --if-reached
	@scripts/browser.sh
	$(PYTEST) $(SIDE_BY_SIDE) -m slow

clean-lab: setup ## End this checkout's test runs and the lab in .lab
	@cd tests && ../scripts/as-root ../.venv/bin/python -m support.contained
	@scripts/as-root .venv/bin/wgmap-chaos lab down

fuzz: setup ## Fuzz parsers, agent, responder and API for FUZZ_SECONDS each; findings stay in .fuzz
	.venv/bin/python -m pip install --quiet 'atheris>=3'
	mkdir -p .fuzz/corpus .fuzz/uapi .fuzz/agent .fuzz/hostile
	PYTHONPATH=tests .venv/bin/python tests/fuzz/fuzz_codec.py -max_total_time=$(FUZZ_SECONDS) \
		-max_len=2048 -artifact_prefix=.fuzz/ .fuzz/corpus tests/fuzz/corpus
	PYTHONPATH=tests .venv/bin/python tests/fuzz/fuzz_uapi.py -max_total_time=$(FUZZ_SECONDS) \
		-max_len=2048 -artifact_prefix=.fuzz/ .fuzz/uapi tests/fuzz/uapi
	PYTHONPATH=tests .venv/bin/python tests/fuzz/fuzz_agent.py -max_total_time=$(FUZZ_SECONDS) \
		-max_len=2048 -len_control=0 -artifact_prefix=.fuzz/ .fuzz/agent
	PYTHONPATH=tests .venv/bin/python tests/fuzz/fuzz_hostile.py -max_total_time=$(FUZZ_SECONDS) \
		-max_len=256 -len_control=0 -artifact_prefix=.fuzz/ .fuzz/hostile tests/fuzz/hostile
	WGMAP_API_SECONDS=$(FUZZ_SECONDS) WGMAP_API_SEED=$$(date +%s) $(PYTEST) tests/integration/test_api.py

test-kernel: setup ## Test the kernel's WireGuard in a virtual machine (5 min)
	tests/kernel/test.sh

test-matrix: setup ## Test tunnel setup under every fault and delay (10 min)
	@scripts/as-root .venv/bin/python -m wgmap_chaos.contacts

format: setup ## Format the code and apply lint fixes
	.venv/bin/ruff check --fix .
	.venv/bin/ruff format .

mutants: setup ## Check that the Raft tests catch their mutants; ONLY=word selects some
	.venv/bin/python scripts/mutants.py log $(ONLY)
test-mutants: setup ## Check that the tests catch the product's mutants (1 h)
	.venv/bin/python scripts/mutants.py tests $(ONLY)
chaos-mutants: setup ## Check that the chaos checkers catch the mutants (30 min)
	@scripts/as-root .venv/bin/python scripts/mutants.py chaos $(ONLY)

test-guarantees: setup ## Test the invariants thousands of times under faults (1 h)
	WGMAP_LONG=1 $(PYTEST) --log-cli-level=INFO --durations=0 tests/e2e/guarantees \
		tests/e2e/interfaces/test_reboot.py tests/e2e/interfaces/test_clock_back.py \
		tests/integration/test_keeping_alive.py \
		tests/e2e/test_silence.py tests/e2e/test_agent_status.py \
		tests/e2e/test_documents.py

chaos-log: setup ## Run Raft alone under random faults: SEED, MINUTES, SERVERS
	@scripts/as-root .venv/bin/wgmap-chaos log --minutes $(MINUTES) --seed $(SEED) --servers $(SERVERS)

chaos: setup ## Run the whole system under random faults: SEED, MINUTES, SERVERS, AGENTS
	@scripts/as-root .venv/bin/wgmap-chaos run --seed $(SEED) --minutes $(MINUTES) \
		--servers $(SERVERS) --agents $(AGENTS)

bench-log: setup ## Measure Raft against the unmodified library, and its recovery (4 min)
	mkdir -p build
	.venv/bin/python bench/log.py --out build
	.venv/bin/python bench/log_recovery.py

bench-first-contact: setup ## Measure first replies against plain WireGuard and, if installed, Nebula (9 min)
	@scripts/as-root .venv/bin/python bench/first_contact.py --out build/first-contact

bench-nat: setup ## Measure tunnel setup behind every pair of NATs, NAT changes and the relay
	@scripts/as-root .venv/bin/python bench/nat.py --out build/nat

bench-join: setup ## Measure invite to first ping, 100 joins at once, and false joins (3 min)
	@scripts/as-root .venv/bin/python bench/join.py --out build

bench-scalability: setup ## Measure lookups with up to a million mappings against C (5 min)
	mkdir -p build
	.venv/bin/python bench/scalability.py --out build

bench-hostile: setup ## Measure lookups while another peer sends its worst (4 min; less with SHORT=--short)
	mkdir -p build
	@scripts/as-root unshare --net .venv/bin/python bench/hostile.py --out build $(SHORT)

bench-control-channel: setup ## Measure a lookup by LISP, gRPC and HTTP (2 min); installs gRPC
	.venv/bin/python -m pip install --quiet grpcio grpcio-tools
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/control_channel.py --out build

bench-data-plane: setup ## Measure throughput against plain WireGuard (2 min); needs iperf3
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/data_plane.py --out build

bench-registrations: setup ## Measure 100,000 peers that renew their registrations (12 min)
	mkdir -p build
	.venv/bin/python bench/registrations.py --out build

bench-committed: setup ## Measure committed registrations (6 min)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/committed.py --out build
	.venv/bin/python bench/applying.py --out build

bench-gaps: setup ## Measure pauses in service when servers are killed (6 min)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/gaps.py --out build

bench-pauses: setup ## Measure pauses of lookups during commits, snapshots and API load (6 min)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/pauses.py --out build
	@scripts/as-root .venv/bin/python bench/elections.py --out build

bench-memory: setup ## Measure a server with a million mappings, and stuck readers (3 min, 3 GB)
	.venv/bin/python bench/memory.py --out build

bench-device-dumps: setup ## Measure dumps of a device with up to 10,000 peers (1 min)
	mkdir -p build
	@scripts/as-root unshare --net .venv/bin/python bench/device_dumps.py --out build

bench-agent-scale: setup ## Measure one agent with up to 5,000 tunnels (10 min)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/agent_scale.py --out build
	@scripts/as-root .venv/bin/python bench/agent_limits.py --out build

bench-repairs: setup ## Measure how soon an agent restores what others remove (9 min)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/repairs.py --out build

bench-server-scale: setup ## Measure one server with up to 10,000 agents (15 min)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/server_scale.py --kernel --out build

bench-scale-model: setup ## Calculate what larger fleets need from bench/results
	mkdir -p build
	.venv/bin/python bench/scale_model.py --out build

bench-moves: setup ## Measure address changes (10 min; less with SHORT=--short)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/moves.py --out build $(SHORT)

bench-failover: setup ## Measure tunnel setup while servers fail (5 min; less with SHORT=--short)
	mkdir -p build
	@scripts/as-root .venv/bin/python bench/failover.py --out build $(SHORT)

bench-storms: setup ## Simulate 1,000 agents that lose and regain a server (3 min)
	PYTHONPATH=tests .venv/bin/python -m support.agent_sim.storm

sim-agent: setup ## Run EXAMPLES random scenarios for simulated agents
	WGMAP_SIM_EXAMPLES=$(EXAMPLES) $(PYTEST) --timeout=0 tests/sim/agent/test_random.py

clean: ## Remove virtual environments, build output and caches
	rm -rf .venv .venv-rollout build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache .fuzz

wheelhouse: ## Build the archive that Ansible installs, into dist
	scripts/wheelhouse.sh dist

packages: setup ## Build wgmap-agent and wgmap-server for this Debian or Ubuntu release into dist
	.venv/bin/python scripts/package.py "$$(scripts/wheelhouse.sh dist | tail -n 1)" dist

# Ansible, its linter and Prometheus have an environment of their own.
.venv-rollout/.stamp: deploy/requirements-rollout.txt scripts/prometheus.sh
	python3 -m venv .venv-rollout
	.venv-rollout/bin/python -m pip install --quiet -r deploy/requirements-rollout.txt
	scripts/prometheus.sh .venv-rollout/bin
	touch $@

build/ansible:
	mkdir -p build/ansible/ansible_collections/wgmap
	ln -sfn ../../../../deploy/ansible build/ansible/ansible_collections/wgmap/rollout

test-rollout: setup .venv-rollout/.stamp build/ansible ## Test playbooks and packages on booted containers
	@scripts/as-root apt-get install -y -qq --no-install-recommends \
		mmdebstrap systemd-container openssh-client >/dev/null
	WGMAP_ROLLOUT=1 $(PYTEST) --log-cli-level=INFO --durations=0 $(or $(T),tests/rollout)

test-alerts: setup .venv-rollout/.stamp ## Cause the fault of each alert, with Prometheus and Alertmanager (root)
	WGMAP_ALERTS=1 $(PYTEST) --log-cli-level=INFO --durations=0 tests/alerts

lint-rollout: .venv-rollout/.stamp build/ansible ## Lint the Ansible collection
	cd deploy/ansible && PATH="$(CURDIR)/.venv-rollout/bin:$$PATH" \
		ANSIBLE_COLLECTIONS_PATH=$(CURDIR)/build/ansible \
		ansible-lint --nocolor --profile production --offline .
