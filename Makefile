.PHONY: help demo lab-down ansible setup check format quick test test-all test-long chaos bench figures docs packages clean

# Programs start twice as fast from bytecode. It must lie next to the sources, because sudo and a
# tenant's sandbox pass no variable on.
unexport PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX
# Debian leaves nft and dnsmasq out of a user's PATH.
export PATH := $(PATH):/usr/sbin
# Under `sudo make`, this shell leaves no file of root in the checkout.
ifeq ($(shell id -u),0)
SHELL = scripts/as-root
.SHELLFLAGS = bash -c
endif
PYTEST = .venv/bin/pytest -n auto --dist=loadgroup --repeat-failed --durations=20 --junitxml=build/tests.xml

help: ## List the targets; start with demo or test
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-12s%s\n", $$1, $$2 }' Makefile
demo: ## Show three servers and four agents over real WireGuard; KEEP=1 leaves a lab, ENGINE=etcd uses etcd
	@scripts/setup.sh demo $(filter etcd,$(ENGINE))
	@scripts/as-root .venv/bin/python -P -m wgmap_chaos.demo $(ENGINE:%=--engine %) $(if $(filter-out 0,$(KEEP)),--keep)
lab-down: ## End the lab that `make demo KEEP=1` has left
	@scripts/as-root .venv/bin/wgmap-chaos lab down
ansible: ## Prepare a deployment: packages, Ansible, ansible.cfg, inventory.yml and .wgmap/backup.key; SUITES
	@scripts/ansible.sh $(SUITES)
setup: ## Install missing Debian packages (with sudo) and the development tools into .venv
	@scripts/setup.sh dev
check: setup ## Check format, lint, types and import rules
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/lint-imports
	@scripts/setup.sh eslint
	.venv/eslint/node_modules/.bin/eslint --config .venv/eslint/eslint.config.mjs cluster tests
format: setup ## Format the code, apply lint fixes and regenerate the reference pages
	.venv/bin/ruff check --fix .
	.venv/bin/ruff format .
	.venv/bin/python scripts/reference.py
quick: check ## Run the checks, and the tests that are nearest to your changes (1 min); BASE=COMMIT
	@.venv/bin/python scripts/quick.py $(BASE)
test: $(if $(T),setup,check) ## Run the checks and the quick tests (3 to 6 min); T=PATH runs all tests of a file
	$(if $(T),.venv/bin/pytest $(T),$(PYTEST) -m "not slow and not drill") $(ARGS)
test-all: check docs ## Run everything that CI runs (30 to 60 min); SHARD=1/3 runs a third of the tests
	@scripts/setup.sh bird browser firewalls resolved rollout
	$(if $(filter-out 1/%,$(SHARD)),,.venv/bin/pytest -m alone)
	$(PYTEST) -m "not drill and not alone" $(SHARD:%=--shard=%) $(ARGS)
test-long: setup ## Run a suite that is too long for CI; without SUITE=NAME, list the suites
	@scripts/test-long.sh $(SUITE) $(ARGS)
chaos: setup ## Kill, freeze and cut off servers under load (5 min): SCENARIO, ENGINE, SEED, ROUNDS, MINUTES, SERVERS, RESPONDERS, AGENTS, HOSTS, TENANTS
	@scripts/as-root .venv/bin/wgmap-chaos run $(SCENARIO:%=--scenario %) $(SEED:%=--seed %) $(ROUNDS:%=--rounds %) \
		$(ENGINE:%=--engine %) $(MINUTES:%=--minutes %) $(SERVERS:%=--servers %) $(RESPONDERS:%=--responders %) $(AGENTS:%=--agents %) \
		$(HOSTS:%=--hosts %) $(TENANTS:%=--tenants %)
bench: setup ## Run a benchmark, with ARGS=--short briefly; without NAME=NAME, list the benchmarks
	@scripts/setup.sh bench
	@scripts/as-root .venv/bin/python -m bench $(NAME) $(ARGS)
figures: setup ## Measure every benchmark on an idle machine, and update the documents (about 5 h)
	@scripts/setup.sh bench
	@scripts/as-root .venv/bin/python -m bench all --publish; \
		code=$$?; .venv/bin/python scripts/reference.py && exit $$code
docs: setup ## Build the documentation into build/site; a warning is an error
	NO_MKDOCS_2_WARNING=1 .venv/bin/mkdocs build --strict
packages: ## Build the packages and a signed apt repository, into dist: SUITES, SIGNING_KEY
	@scripts/packages.sh dist $(SUITES)
clean: ## End this checkout's test runs and lab; remove environments, build output and caches
	@scripts/clean.sh
