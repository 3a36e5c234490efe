# understudy: build, test and show. Every step says what it does and is skipped
# when there is nothing left to do.

SHELL   := /bin/bash
BIN     := $(CURDIR)/bin
VERSION ?= $(file <VERSION)
DIST    ?= $(CURDIR)/dist
FORMATS := deb rpm
GO      := go
PACKAGES ?= ./...
STAMP   := -X github.com/understudy-ha/understudy/node.Version=$(VERSION)
BUILD   := $(GO) build -ldflags '$(STAMP)'
# The package has no debug information, and linking is faster without it.
BUILD_PACKED := $(GO) build -ldflags '-w $(STAMP)'
export PATH := $(BIN):$(PATH)
# The programs, vet and the tests share these settings, so a bare machine compiles each package once.
export CGO_ENABLED := 0
export GOFLAGS := $(sort $(shell $(GO) env GOFLAGS) -trimpath)
# The Debian of the lab's machines: bookworm (12) or trixie (13).
RELEASE ?= bookworm
export UNDERSTUDY_LAB_RELEASE := $(RELEASE)

PROGRAMS := $(patsubst cmd/%/main.go,%,$(wildcard cmd/*/main.go))

.PHONY: help setup build package check test e2e e2e-admin e2e-long e2e-backups e2e-jobs e2e-monitor e2e-ipv6 e2e-upgrade lab vet rigs fuzz sim sim-files sim-mutants demo bench bench-rejoin bench-restore chaos clean

help: ## this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: ## install what is missing: Debian packages, and Consul from its Go module
	@packaging/setup $(PURPOSES)

build: setup ## the binaries, into bin/
	@began=$$SECONDS; $(BUILD) -o $(BIN)/ $(addprefix ./cmd/,$(PROGRAMS)) ./example/notes && \
	echo "built into bin/ ($$((SECONDS-began)) s)"

package: ## a .deb and a .rpm with all that a host needs beside PostgreSQL, Consul included, into dist/; FORMATS=deb for the .deb alone
	@packaging/setup package
	@began=$$SECONDS; rm -rf $(DIST)/bin; $(BUILD_PACKED) -o $(DIST)/bin/ $(addprefix ./cmd/,$(PROGRAMS)) && \
	packaging/package $(DIST) $(VERSION) $(FORMATS) && echo "packed $(VERSION) ($$((SECONDS-began)) s)"

# The packages whose tests are fast and need no server, except for the tests in SLOW.
FAST := api certs checkrunner cli/... cluster/... cmd/... configsync docs drill filesync/folders \
	filesync/ignores filesync/replica filesync/tree filesync/versions internal/logs internal/wait \
	membership monitor/... node/config node/statefile pgrepl/divergence
SLOW := TestDeathOfTheDatabase|TestHosts|TestLoadBalancerIsQuick|TestTour|TestSimulation.*

check: vet ## run before a commit: vet, the fast unit tests, the scenarios, 200 seeds, and a report of long lines
	$(GO) test -skip '^($(SLOW))$$' $(addprefix ./,$(FAST))
	$(GO) test -run '^TestScenarios$$' ./handlerrunner
	@$(MAKE) --no-print-directory sim SEED= SEEDS=200
	@packaging/long-lines

# The nodes of all test clusters would share one disk. When it stalls, their leases end.
check test e2e e2e-admin e2e-long e2e-backups e2e-jobs e2e-monitor e2e-ipv6 e2e-upgrade chaos: export TMPDIR ?= $(shell packaging/tmpdir)

# Continuous integration has no time for these tests of test/e2e, packaging, registry and services. "make e2e-admin" runs them.
export ADMIN_TESTS := TestCertificates|TestNewCA|TestSecrets|TestInterrupts|TestTeardown|TestFailedJoin|TestFailedJoinAfterRemoval|TestFailedJoinAfterTheClone|TestVoterMissesAReplacement|TestSnapshots|TestPackages|TestDocker
ADMIN_TESTS := $(ADMIN_TESTS)|TestRemovalNamesAMemberWithoutConsul|TestFormerLeader.*|TestConsulVotesForAServerThatJoinedInItsAbsence|TestRevertedMajorityDoesNotElectALaterServer
# Nor for these of test/e2e and filesync. "make e2e-long" runs them.
export LONG_TESTS := TestScenarios|TestASparseFileOf10GB|TestRandomFailovers

test: PURPOSES := test
test: build vet ## all tests but the mutants and those of the e2e targets, and 2,000 seeds, half of 3 nodes and half of 5; PACKAGES=./node/... selects packages
	@packaging/setup $(PURPOSES) # after "make build test", the target setup has run without them
	@# What failed is listed again at the end, below the logs of whole clusters.
	packaging/test $(PACKAGES) 2>&1 | tee $(BIN)/test.txt; ended=$${PIPESTATUS[0]}; \
	if [ $$ended != 0 ]; then echo "what failed:"; packaging/failures $(BIN)/test.txt; fi; exit $$ended

# The lab's machines install only the .deb.
e2e e2e-long e2e-jobs e2e-ipv6 e2e-upgrade: FORMATS := deb

e2e: build package ## the life of a cluster on whole machines, from git clone to purge, and the tutorial with Redmine (as root); RELEASE=trixie for Debian 13
	@packaging/setup test
	$(GO) test -v -count=1 -parallel 2 -timeout 35m ./test/hosts -skip '^(TestMajorUpgrade|TestIPv6|TestJobs|TestAccidents)' -package $(DIST)/understudy_*.deb -report $(BIN)/e2e \
	2>&1 | tee $(BIN)/e2e.log; ended=$${PIPESTATUS[0]}; \
	if [ $$ended != 0 ]; then echo "what failed:"; grep -E -A 25 -m 3 '_test\.go:[0-9]+: |^panic: ' $(BIN)/e2e.log | cut -c 1-300; fi; exit $$ended
	@cat $(BIN)/e2e.txt $(BIN)/e2e-redmine.txt

e2e-admin: build ## an administrator's rare tasks: new keys, interrupted joins, teardown, snapshots, packages, Docker; slow tests of Consul's edits (as root)
	@packaging/setup test admin
	$(GO) test -v -count=1 -timeout 20m -p 1 ./test/e2e ./packaging ./registry ./services -run '^($(ADMIN_TESTS))$$'

e2e-long: build package ## accidents on whole machines, the acceptance scenarios, random failovers of file-sync, and a sparse file of 10 GB (as root)
	@packaging/setup test
	$(GO) test -v -count=1 -timeout 20m ./test/hosts -run '^TestAccidents$$' -package $(DIST)/understudy_*.deb
	$(GO) test -v -count=1 -timeout 20m -p 1 ./test/e2e ./filesync -run '^($(LONG_TESTS))$$'

e2e-backups: build ## the package backup; backups through ten failovers, on S3, and with bad input (as root)
	@packaging/setup test
	@packaging/setup s3
	packaging/test ./backup
	$(GO) test -v -count=1 -timeout 20m ./test/e2e -run '^TestBackups'

e2e-jobs: build package ## 10,000 jobs on whole machines that lose power, freeze and are cut off (as root)
	@packaging/setup test
	$(GO) test -v -count=1 -timeout 20m ./test/hosts -run '^TestJobs' -package $(DIST)/understudy_*.deb

e2e-monitor: build ## alerts, hooks, metrics in Prometheus, the dashboard in Chromium, and remote commands (as root)
	@packaging/setup test browser
	$(GO) test -v -count=1 -timeout 20m ./test/e2e -run '^TestMonitor'

e2e-ipv6: build package ## a cluster on whole machines that have only IPv6 addresses (as root)
	@packaging/setup test
	$(GO) test -v -count=1 ./test/hosts -run '^TestIPv6' -package $(DIST)/understudy_*.deb

e2e-upgrade: build package ## upgrade whole machines from Debian 12 to 13, then PostgreSQL from 15 to 17, under a client (as root)
	@packaging/setup test
	$(GO) test -v -count=1 -timeout 45m ./test/hosts -run '^TestMajorUpgrade' -package $(DIST)/understudy_*.deb

lab: $(BIN)/lab.running ## three whole Debian machines with a cluster and a load balancer, to play with until Ctrl-C (as root); RELEASE=trixie for Debian 13

# make does not pass SIGINT on to a recipe, but it deletes the recipe's target. That ends the lab.
$(BIN)/lab.running: build
	@packaging/setup test
	@$(BUILD) -o $(BIN)/lab ./test/lab/play
	@exec $(BIN)/lab -marker $@

FIRST ?= 1
SEEDS ?= 2000
NODES ?= 3
JOBS  ?= $(shell nproc)
sim: ## play SEEDS=n seeds of NODES=n managers, and WITNESS=1, in the simulator, from FIRST=n on; with SEED=n one, with its history
	@$(GO) test -c -o $(BIN)/simulator.test ./handlerrunner
ifdef SEED
	@$(BIN)/simulator.test -test.v -test.run '^TestSimulation$$' -sim.history -sim.nodes $(NODES) -sim.first $(SEED) -sim.seeds 1 $(if $(WITNESS),-sim.witness)
else
	@packaging/simulate $(BIN)/simulator.test $(JOBS) $(FIRST) $(SEEDS) $(NODES) $(if $(WITNESS),-sim.witness)
endif

FILE_SEEDS ?= 100000
sim-files: ## play FILE_SEEDS=n seeds in the simulator for files, from FIRST=n on; a single one prints its history
	$(GO) test -v -count=1 -timeout 12h -run '^TestSimulation' ./filesync/replica -sim.first $(FIRST) -sim.seeds $(FILE_SEEDS)

MUTANT_SEEDS ?= 100000
sim-mutants: ## switch off each safety measure in turn: the simulator must notice; MUTANT_SEEDS=0 for the quick ones alone
	$(GO) test -v -timeout 12h -run '^TestMutants$$' ./handlerrunner -sim.mutants=$(MUTANT_SEEDS)

FUZZTIME ?= 50000x
fuzz: ## run each fuzz test for FUZZTIME=50000x (inputs) or 10m; commit the failing inputs that it saves in testdata/fuzz
	@grep -rEo --include='*_test.go' '^func Fuzz\w+' . | while IFS=': ' read -r file _ name; do \
		echo "$$name"; \
		$(GO) test -run '^$$' -fuzz "^$$name\$$" -fuzztime $(FUZZTIME) -fuzzminimizetime 100x -parallel $(JOBS) $$(dirname $$file) || exit; \
	done

vet: ## gofmt, go vet, and the linters of .golangci.yml
	@packaging/setup lint
	@test -z "$$(gofmt -l $$(git ls-files '*.go'))" || { gofmt -l $$(git ls-files '*.go'); echo 'gofmt is not satisfied'; exit 1; }
	$(GO) vet $(PACKAGES)
	@# The cache holds absolute paths. The exceptions would not match those of another checkout.
	GOLANGCI_LINT_CACHE=$(BIN)/lint-cache$(CURDIR) $(BIN)/golangci-lint run $(PACKAGES)

rigs: build
	@$(BUILD) -o $(BIN)/understudy-test ./test/understudy-test

demo: rigs ## a three-node cluster on this machine, failed over twice, with its timeline; WITNESS=1: two managers and a witness
	@$(BIN)/understudy-test demo $(if $(WITNESS),--witness)

bench: rigs ## outages and overheads, as a table and as JSON; WITNESS=1: the outages of two managers and a witness
	@$(BIN)/understudy-test bench $(if $(WITNESS),--witness)

bench-rejoin: rigs ## how a crashed node comes back to a database of 1 GB and of 10 GB; needs 52 GB of disk
	@$(BIN)/understudy-test bench --only rejoin-1gb,rejoin-10gb

bench-restore: rigs ## back up and restore a database of 10 GB; needs 30 GB of disk
	@$(BIN)/understudy-test bench --only restore-10gb

MINUTES ?= 60
SEED    ?= 1
chaos: rigs ## MINUTES=60 of faults from SEED=1: half of the time on 3 nodes, then on 4 and on 5; then a sixth of it with 10,000 jobs (as root)
	@packaging/setup chaos
	@for n in 3 4 5; do \
		$(BIN)/understudy-test chaos --nodes $$n --minutes $$(( ($(MINUTES) + 3) / 4 * (n == 3 ? 2 : 1) )) --seed $$(( $(SEED) + 1000 * (n - 3) )) || exit; \
	done
	@$(BIN)/understudy-test chaos --jobs 10000 --minutes $$(( ($(MINUTES) + 5) / 6 )) --seed $$(( $(SEED) + 3000 ))

clean: ## remove what was built
	rm -rf $(BIN) $(DIST)
