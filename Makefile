# The commands of this project. `make help` lists them.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
BUILD_VENV := build/venv
LAB ?= lab
export HAMAIL_LAB := $(LAB)
ON_STORAGE = $(if $(STORAGE),--storage $(STORAGE))
IN_SITES = $(if $(SITES),--sites $(SITES))
HARNESS = exec $(BIN)/python -m tests.harness $@ $(if $(KEEP),--keep) $(if $(PLAN),--plan) $(if $(COMMIT),--commit $(COMMIT)) $(TESTS)

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: screens manual schemas diagrams help venv packages check test test-without-root test-all ci-test unit-test model cluster-test profiles nights machines bench-migration bench-features histories bench-backup backups-under-load demo bench simulate mutants random-faults soak fuzz coverage lab exec cut lab-down lab-status reference pictures deb wheel install lock audit clean proof

help: ## this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 20

venv: $(VENV)/stamp ## Python environment with all that development needs

# The dev tools and the dependencies; again whenever their list changes.
$(VENV)/stamp: pyproject.toml requirements/dev.txt
	@tools/setup.sh venv "$(PYTHON)" "$(VENV)"
	@touch $@

packages: ## Debian packages that the lab needs, where they are missing
	@tools/setup.sh packages lab $(if $(STORAGE)$(filter 2,$(SITES)),drbd)

check: venv ## style, types, import contracts, sizes, wording quoted in tests
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy --scripts-are-modules $(filter-out %__pycache__,$(wildcard agents/*)) hamail simulator
	$(BIN)/lint-imports --no-cache
	$(BIN)/python tools/ratchet.py
	$(BIN)/python tools/quotes.py

# On a fresh machine, Debian's packages are installed while the Python environment is made.
test: ## the quick tests, and failover, fencing and reboot on real nodes if this machine can host them
	@tools/setup.sh require_python "$(PYTHON)"
	@{ [ "$$(id -u)" != 0 ] || tools/setup.sh packages tests lab; } & \
	$(MAKE) --silent --no-print-directory venv; status=$$?; wait $$! && exit $$status
	@$(HARNESS)

test-without-root: ## make test as a new, ordinary user, in a copy of this checkout; needs root
	@tools/test_without_root.sh '$(subst ','\'',$(TESTS))'

unit-test: venv ## only the quick tests that need no lab
	@$(HARNESS)

ci-test: venv ## the long tests that have their turn in CI for this commit (COMMIT=hash: for that commit; PLAN=1: only list them)
	@$(HARNESS)

proof: venv ## the proof of a release: one clean commit, from the start, within 90 minutes (PLAN=1: only list its tests)
	@$(HARNESS)

cluster-test: venv ## every test on real nodes; can be resumed like test-all
	@$(HARNESS)

test-all: venv ## every test; run it again to resume after an interruption (KEEP=1: after a fix, keep what has passed)
	@$(HARNESS)

model: venv ## the model of the lease protocol, every variant, as a table; needs spin and gcc
	@tools/setup.sh packages slow
	@$(BIN)/python -m tests.model.check

manual: packages venv ## type the manual's commands on real nodes and write their output into it (PAGES='a b'; CHECK=1: only compare)
	@tools/setup.sh packages drbd
	@PAGES="$(PAGES)" HAMAIL_REWRITE_MANUAL=$(if $(CHECK),,1) $(BIN)/python -m pytest -qs --tb=short tests/cluster/operation/test_manual.py

profiles: packages venv ## ordinary mail servers become pairs and go back (PROFILES='a b' SUITES=trixie JOBS=2; MINUTES=20: stay healthy under load instead)
	@$(BIN)/python -m tests.profiles --jobs $(or $(JOBS),2) $(if $(PROFILES),--profiles $(PROFILES)) $(if $(SUITES),--suites $(SUITES)) $(if $(MINUTES),--steady $(MINUTES))

nights: packages venv ## bad nights and ordinary days from public reports, on real nodes (CASES='nights days idle' or names; LAB=name SHARE=1/2 KEEP=1; PROVE=1: test the cases themselves)
	@$(BIN)/python -m tests.nights $(CASES) --lab $(if $(filter file,$(origin LAB)),nights,$(LAB)) $(if $(SHARE),--share $(SHARE)) $(if $(KEEP),--keep) $(if $(PROVE),--prove)

machines: packages venv ## the guide for rented servers on three whole machines under QEMU, with reboots and power cuts; run it alone (KEEP=1 FROM=step UNTIL=step)
	@tools/setup.sh packages drbd machines
	@exec $(BIN)/python -m tests.machines $(if $(KEEP),--keep) $(if $(FROM),--from $(FROM)) $(if $(UNTIL),--until $(UNTIL))

bench-migration: packages venv ## time and outage while a running server becomes a pair (GB=10 LUN_GB=15.5)
	@$(BIN)/python -m tests.profiles.bench --gb $(or $(GB),10) $(if $(LUN_GB),--lun-gb $(LUN_GB))

bench-features: packages venv ## each command beside the tool that does its bare work, at two sizes (PROFILE=tls-only SCALES="1 10")
	@$(BIN)/python -m tests.profiles.bench_features $(if $(PROFILE),--profile $(PROFILE)) $(if $(SCALES),--scales $(SCALES))

histories: venv ## random histories of users, damage and restores, checked by a ledger (COUNT=100 FIRST=0 JOBS=2; FAULT=name: without that safeguard)
	@tools/setup.sh packages tests lab
	@$(BIN)/python -m tests.histories $(if $(COUNT),--count $(COUNT)) $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS)) $(if $(FAULT),--fault $(FAULT))

bench-backup: packages venv ## the cost of an hourly backup (MAILS="50000 500000")
	@$(BIN)/python -m tests.unit.disaster_recovery.backup.bench $(or $(MAILS),50000)

backups-under-load: packages venv ## restores and reads backups that were made while users were busy (RUNS=100)
	@$(BIN)/python -m tests.unit.disaster_recovery.backup.load --apart --backups $(or $(RUNS),100) maildir mdbox sdbox mbox

demo: packages venv ## a mail service survives the loss of its active server (STORAGE=drbd: without a shared disk; SITES=2: of a data centre)
	@$(BIN)/python -m tests.lab.demo $(ON_STORAGE) $(IN_SITES)

bench: venv ## outages and costs beside the last release and the peers (PARTS=goals, setups or idle,peers RELEASE=none PEERS=keepalived-tuned SETTINGS=default SCENARIOS=power_cut RUNS=5 IDLE=60)
	@tools/setup.sh packages lab $(if $(findstring setups,$(PARTS))$(findstring rented,$(PARTS))$(findstring sites,$(PARTS)),drbd)
	@$(BIN)/python -m tests.lab.bench $(if $(PARTS),--parts $(PARTS)) $(if $(SETTINGS),--settings $(SETTINGS)) $(if $(SCENARIOS),--scenarios $(SCENARIOS)) $(if $(RUNS),--runs $(RUNS)) $(if $(IDLE),--idle $(IDLE)) $(if $(PEERS),--peers $(PEERS)) $(if $(RELEASE),--release $(RELEASE))

simulate: venv ## whole clusters under faults, simulated (SEEDS=n HOURS=h FAILOVERS=n FROM=seed JOBS=2 COPIES=1 REQUIRES=copies NODES=1 GATEWAY=1 SECOND=1 CLIENTS=1 NIGHTS=n)
	@$(BIN)/python -m simulator $(if $(COPIES),--copies) $(if $(REQUIRES),--requires $(REQUIRES)) $(if $(NODES),--nodes) $(if $(GATEWAY),--gateway) $(if $(SECOND),--second-addresses) $(if $(CLIENTS),--clients) $(if $(NIGHTS),--nights $(NIGHTS)) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(HOURS),--hours $(HOURS)) $(if $(FAILOVERS),--failovers $(FAILOVERS)) --from $(or $(FROM),1) --jobs $(or $(JOBS),2)

mutants: venv ## every planted bug must be found (NAMES='a b' JOBS=2)
	@$(BIN)/python -m tests.simulation.mutants --jobs $(or $(JOBS),2) $(NAMES)

random-faults: venv ## which share of random one-line faults in HEAD the tests catch; needs root (SEED=1 COUNT=150)
	@$(BIN)/python tools/random_faults.py --seed $(or $(SEED),1) --count $(or $(COUNT),150)

fuzz: venv ## any bytes to every reader (SECONDS=30 each, or INPUTS=n each; TARGET=a,b JOBS=2 SEED=1 ENGINE=plain)
	@$(BIN)/python -m tests.fuzz $(if $(INPUTS),--inputs $(INPUTS),--seconds $(or $(SECONDS),30)) $(if $(TARGET),--target $(TARGET)) --jobs $(or $(JOBS),2) --seed $(or $(SEED),1) --engine $(or $(ENGINE),atheris)

coverage: venv ## branch coverage of core, consensus and executor; fails below 95 %
	@tools/coverage.sh

soak: packages venv ## failovers on real nodes under random faults (FAILOVERS=n SEED=s LABS=k MINUTES=m KINDS=a,b PLANT=bug STORAGE=drbd)
	@$(BIN)/python -m tests.soak $(ON_STORAGE) $(if $(FAILOVERS),--failovers $(FAILOVERS)) $(if $(SEED),--seed $(SEED)) $(if $(LABS),--labs $(LABS)) $(if $(MINUTES),--minutes $(MINUTES)) $(if $(KINDS),--kinds $(KINDS)) $(if $(PLANT),--plant $(PLANT))

lab: packages venv ## a running cluster of three real nodes, with backups (LAB=name for another one, STORAGE=drbd, SITES=2)
	@$(BIN)/python -m tests.lab up $(or $(strip $(ON_STORAGE) $(IN_SITES) $(UP)),--tour)

exec: venv ## make exec NODE=n1 CMD='hamailctl status'
	@$(BIN)/python -m tests.lab exec $(or $(NODE),n1) $(if $(CMD),'$(subst ','\'',$(CMD))')

cut: venv ## pulls the plug of a node in the lab (NODE=n1)
	@$(BIN)/python -m tests.lab cut $(or $(NODE),n1)

lab-status: venv ## what is on, and whether the cluster is healthy
	@$(BIN)/python -m tests.lab status

lab-down: venv ## remove every trace of the lab
	@$(BIN)/python -m tests.lab down

pictures: packages venv ## the screens of the documentation, from a real lab; needs chromium for the drill
	@tools/setup.sh packages slow
	@$(BIN)/python -m tests.lab.pictures

screens: venv ## regenerates the screens that tests compare and the output in tests/scenario (TESTS='tests/unit/cli': only those)
	@files=$$($(BIN)/python -m pytest --collect-only -q -m 'syrupy_snapshot and not lab' $(TESTS) | sed -n 's/^\(tests.*\.py\): [0-9]*$$/\1/p'); \
	files="$$files $(if $(filter tests tests/scenario%,$(or $(TESTS),tests)),tests/scenario/test_scenarios.py)"; \
	[ "$$files" != " " ] || { echo "No test there compares a screen."; exit 1; }; \
	HAMAIL_REWRITE_SCREENS=1 $(BIN)/python -m pytest -m 'not lab' $$files

schemas: venv ## generates docs/schemas: what every command prints with --json
	@$(BIN)/python -m tools.schemas

diagrams: venv ## generates docs/diagrams from the code's own tables
	@$(BIN)/python tools/diagrams.py

reference: venv ## generates docs/reference and the table of packages in ARCHITECTURE.md
	@$(BIN)/python -m tools.reference
	@$(BIN)/python tools/layers.py

$(BUILD_VENV)/stamp: requirements/build.txt requirements/run.txt
	@tools/setup.sh build_venv "$(PYTHON)" "$(BUILD_VENV)"
	@touch $@

deb: $(BUILD_VENV)/stamp ## Debian package: dist/hamail_VERSION+RELEASE_ARCH.deb (TARGET_PYTHON=3.13 for Debian 13)
	@PYTHON="$(BUILD_VENV)/bin/python" TARGET_PYTHON="$(TARGET_PYTHON)" TARGET_ARCH="$(TARGET_ARCH)" tools/deb.sh dist

wheel: $(BUILD_VENV)/stamp ## Python wheel, with agents, units and samples as data: dist/hamail-VERSION-py3-none-any.whl
	@PYTHON="$(BUILD_VENV)/bin/python" tools/wheel.sh dist

install: ## installs or upgrades this checkout on this machine, as root: pip with the locked versions, then hamailctl install
	@set -e; umask 022; [ "$$(id -u)" = 0 ] || { echo "make install must run as root" >&2; exit 1; }; \
	env=$$(mktemp -d /usr/lib/hamail-build.XXXXXX); trap 'rm -rf "$$env"' EXIT; chmod 0755 "$$env"; \
	$(if $(filter file,$(origin PYTHON)),/usr/bin/python3,"$(PYTHON)") -m venv "$$env"; \
	"$$env/bin/pip" install -qq --require-hashes -r requirements/build.txt; \
	"$$env/bin/pip" install -qq --no-build-isolation --require-hashes -r requirements/run.txt; \
	wheel=$$(PYTHON="$$env/bin/python" tools/wheel.sh "$$env"); \
	"$$env/bin/pip" install -qq --no-index "$$wheel"; \
	"$$env/bin/hamailctl" install

lock: ## generates requirements/*.txt from pyproject.toml (UPGRADE=1: with the newest versions)
	@UPGRADE="$(UPGRADE)" tools/lock.sh "$(PYTHON)"

audit: ## known vulnerabilities in the dependencies, unsafe constructs in our code; ends with 3 where advisories cannot be reached
	@[ -x build/audit/bin/pip-audit ] || "$(PYTHON)" -m venv build/audit
	@build/audit/bin/pip install -qq --no-deps --require-hashes -r requirements/audit.txt
	@tools/audit.sh build/audit/bin

clean: ## what builds and tests leave in the tree
	rm -rf build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -not -path './$(VENV)/*' -prune -exec rm -rf {} +
