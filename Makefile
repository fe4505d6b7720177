# `make help` lists the targets. `make build` and `make test` need only Go. The other
# targets install what they need (as root, on Debian and Ubuntu), or say what is missing.

SHELL       := bash
.SHELLFLAGS := -euo pipefail -c
.NOTPARALLEL:

VERSION  := $(shell cmd/packaging/version.sh)
BUILD    := -ldflags '-X main.version=$(VERSION)'

# Binaries carry no libc, so that one build runs on every distribution.
export CGO_ENABLED := 0
# Tests skip vet, because lint includes its checks. Skipping DWARF shortens every compile:
# stack traces and profiles don't need it, and a debugger builds its own binary.
export GOFLAGS = -trimpath -buildvcs=false -vet=off -gcflags=all=-dwarf=false $(DEV_GOFLAGS) $(TOOLEXEC)
# The control plane takes longer to compile than to test, so development builds skip inlining, and for the largest
# packages also the optimizer. build, run and the tests use the same flags, so that each package is compiled once.
# mesh-proxy's packages are always optimized, and so is everything in make package, in benchmarks and with FULL=1.
NO_INLINING  := $(addprefix github.com/meshd/meshd/,agent/ cmd/meshctl/ cmd/meshd/ terraform/ tests/) github.com/hashicorp/terraform go.etcd.io/
NO_OPTIMIZER := $(addprefix github.com/meshd/meshd/,server/ tests/compat/) github.com/envoyproxy/ github.com/cncf/
QUICK_COMPILE := $(foreach p,$(NO_INLINING),'-gcflags=$(p)...=-l -dwarf=false') $(foreach p,$(NO_OPTIMIZER),'-gcflags=$(p)...=-N -l -dwarf=false')
race ci lint-go docs: export DEV_GOFLAGS := $(QUICK_COMPILE)
build test: export DEV_GOFLAGS := $(if $(FULL),,$(QUICK_COMPILE))
test-%: export DEV_GOFLAGS := $(if $(FULL),,$(QUICK_COMPILE))
# For commands that only compile or analyze: trade memory for time.
FAST := GOGC=400 GOMEMLIMIT=4GiB
# For code that is compiled only to be checked, and never runs: skip the optimizer.
UNOPTIMIZED := GOFLAGS="-trimpath -buildvcs=false '-gcflags=all=-N -l -dwarf=false' $(TOOLEXEC)"

GOLANGCI_LINT      := v2.16.0
GOVULNCHECK        := v1.11.0
PROTOC_GEN_GO      := v1.36.12
PROTOC_GEN_GO_GRPC := v1.6.2
NFPM               := v2.48.0
CYCLONEDX_GOMOD    := v1.10.0
ACTIONLINT         := v1.7.12
GALAXY_IMPORTER    := 0.4.45
TFPLUGINDOCS       := v0.25.0
RUFF               := 0.17.9
MYPY               := 2.5.0
ANSIBLE_CORE       := 2.22.1
ANSIBLE_LINT       := 27.1.0
ZENSICAL           := 0.1.9
MERMAID            := 12.4.0
KUBERNETES_VERSION := 1.34.3
TOOLS := bin/tools
# The Python of the development tools. Their folder carries its version, so that a new version reinstalls them.
PYTHON   := python$(shell cat .python-version)
PY_TOOLS := $(TOOLS)/$(PYTHON)
# A current Ansible. Distributions have older ones.
ANSIBLE := $(PY_TOOLS)/ansible-$(ANSIBLE_CORE)-$(ANSIBLE_LINT)
# The tools and libraries of the web UI. Only its checks need them.
NODE_MODULES := server/ui/node_modules/.package-lock.json

# Flags of `make bench`, such as '-only http1 -peers base -base HEAD~1'; see bin/bench -help.
BENCH ?= -write docs/benchmarks.md

# Flags of `make bench-load`; see bin/bench load -help.
BENCH_LOAD ?= -write docs/benchmarks.md

# Flags of `make bench-server`, such as -quick or '-only writes'; see
# bin/bench-server -help.
BENCH_SERVER ?= -write docs/benchmarks.md

# Flags of `make bench-scale`, such as '-only heartbeat' or -release; see bin/bench-scale -help.
BENCH_SCALE ?=

# Flags of `make bench-guard`, such as '-base COMMIT' or '-plant 5'; see bin/bench guard -help.
GUARD ?=

# The branch or tag that `make site` links to for files outside the manual.
SITE_REF ?= main

# What `make cross` builds for.
CROSS ?= windows_amd64 darwin_arm64

# How long each fuzz target runs in `make fuzz`.
FUZZTIME ?= 20s
# How long `make soak` runs.
SOAKTIME ?= 30m
# How often `make fault` runs each row, each time with another seed; how long a row
# goes on breaking things (as short as it can be); and which rows those are.
FAULTRUNS ?= 1
FAULTTIME ?=
FAULT     ?= .
# The first seed of `make sim`, and how many it runs.
SEED  ?= 1
SEEDS ?= 50
# What `make test`, `make race` and `make lint` look at.
PKGS ?= ./...
ALL_PKGS = $(filter ./...,$(PKGS))

# Most tests wait more than they compute, so run more of them at once than there are CPUs.
JOBS ?= $(shell echo $$((2 * $$(getconf _NPROCESSORS_ONLN))))
# go test's cache doesn't know the programs that a suite runs, hence -count=1.
SUITE := go test -tags integration -count=1 -timeout $(if $(FULL),170m,60m)
# FULL=1 enforces timing targets, so the suites that have them then run one test at a time.
SERIAL := $(if $(FULL),-p 1 -parallel 1)
# The table of `make suite` and the nightly workflow.
SUITES := tests/suites.txt
# The directories in tests/ that are integration suites with targets of their own, as a pattern for grep -P.
SUITE_DIRS := tests/(repo/docs|e2e(?!/loopback)|fault(?!/stores)|compat/skew|interop|deploy/(adoption|ansible|fleet|terraform|packages|images|vm))
# The packages of the fault suite.
FAULT_PKGS := ./tests/fault $(addprefix ./tests/fault/,cluster disk faultfs history planted) ./tests/compat/skew
# The packages of the full consul suite.
CONSUL_PKGS := $(addprefix ./tests/interop/,consultest consul sidecars)
# The store's tests on the real Consul 1.8.7, which needs the smaller transactions of the fault tag.
CONSUL_STORE_SUITE := $(SUITE) -tags integration,fault -parallel 8 ./tests/fault/stores -run RealConsul

# The lanes of `make ci`: a niceness, then targets that run in order. Two lanes of tests
# keep two CPUs busy, and linters and cross-compilers get whatever time they leave.
# e2e and fault each start dozens of processes, so they share a lane. The shorter suites,
# longest first, go to whichever lane is free, including the linters' once they are done.
SHORT := $(addprefix test-,race terraform tagged motion datacenters nomad databases packages conformance ui day churn reach hybrid differential images traffic consultest)
LANES = \
	'0 test-e2e test-fault $(SHORT)' \
	'0 test test-docs test-ansible $(SHORT)' \
	'10 gen-check $(LINTS) site cross-check 0 $(SHORT)'

.PHONY: help
help: ## list the main targets; ALL=1 lists the others too
	@awk -F ':.*#[#:] ' '/^[a-z0-9-]+:.*#[#$(if $(ALL),:)] / { printf "  %-22s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: run
run: build ## run the whole mesh on this machine, with a demo shop
	exec bin/meshd dev --demo

.PHONY: build
build: ## build the programs into bin/; FULL=1 optimizes all of them, to install or measure
	$(FAST) go build $(BUILD) -o bin/ ./cmd/...
	@rm -f bin/consul # left by older builds; with bin/ on the PATH, it would hide a real consul
	@mkdir -p bin/nomad && ln -sf ../meshd-consul-shim bin/nomad/consul

.PHONY: cross
cross: #: build for Windows and macOS into bin/SYSTEM_ARCH; CROSS names others, such as darwin_amd64
	for target in $(CROSS); do \
		programs=./cmd/meshctl; [[ $$target != windows_* ]] || programs+=' ./cmd/meshd ./cmd/mesh-proxy'; \
		GOOS=$${target%_*} GOARCH=$${target#*_} $(FAST) go build $(BUILD) -o bin/$$target/ $$programs; \
	done

# Shares its compiled packages with lint-windows.
.PHONY: cross-check
cross-check: #: check that Windows and macOS still compile
	GOOS=windows GOARCH=amd64 $(FAST) $(UNOPTIMIZED) go build ./cmd/meshctl ./cmd/meshd ./cmd/mesh-proxy
	GOOS=darwin GOARCH=arm64 $(FAST) $(UNOPTIMIZED) go build -o /dev/null ./cmd/meshctl

# go test starts packages in the order given. Following the layers gives steady results while it
# compiles. Within a layer, the longest packages go first, and the rest fill their waits.
ORDER := ./ca/spiffe ./internal/... ./intentions/... ./proxy/dataplane ./proxy/... ./server/store/... ./server/state ./server/rpc ./server/alert \
	./server/api ./server ./tests/model/... ./cmd/meshctl ./tests/e2e/loopback ./tests/e2e/remedies ./tests/... ./agent ./cmd/... ./server/...

# The tests of one run check only once that the programs are up to date; see tests/testutil/programs.
test ci: export MESHTEST_RUN := $(or $(MESHTEST_RUN),$(shell date +%s)-$(shell echo $$$$))

# How many packages make test runs at once. In CI, the other lanes fill the waits, and more would starve their processes.
TEST_PACKAGES ?= $(shell echo $$((2 * $(JOBS))))
ci: export TEST_PACKAGES := $(JOBS)

# With the default GOGC, the tests spend much of their time collecting small heaps. The packages already
# fill the CPUs, so more threads per process only add scheduling. LONG=1 keeps them, to find more races.
.PHONY: test
test: ## run the tests that need only Go; LONG=1 runs the exhaustive and stress tests at full size
	@echo 'Compiling and running the tests. The first run also compiles every dependency.'
	@GOGC=400 $(if $(LONG),,$(if $(ALL_PKGS),GOMAXPROCS=1)) go run -p $(JOBS) ./tests/testutil/progress -p $(TEST_PACKAGES) -parallel $(JOBS) -timeout 30m \
		$(if $(LONG),,-short) $(if $(ALL_PKGS),$(ORDER)) $(PKGS)

.PHONY: exhaustive
exhaustive: #: the tests of make test at their largest sizes, with their timing targets (idle machine)
	FULL=1 go test -count=1 -p 1 -timeout 170m $(PKGS)

.PHONY: suite
suite: ## run the integration suite NAME, at full size with FULL=1; without NAME, list the suites (root)
	@target=$$(awk -v name='$(NAME)' '$$1 == name { print $(if $(FULL),$$3,$$2) }' $(SUITES)); \
	if [[ -n $$target && $$target != - ]]; then exec $(MAKE) --no-print-directory "$$target"; fi; \
	if [[ -n $$target ]]; then echo 'make suite: $(NAME) has only a full size: add FULL=1' >&2; exit 2; fi; \
	awk '/^[a-z]/ { name = $$1; full = $$2 == "-" ? " (FULL=1 only)" : ""; $$1 = $$2 = $$3 = $$4 = ""; printf "  %-15s%s%s\n", name, $$0, full }' $(SUITES); \
	[[ -z '$(NAME)' ]] || { echo 'make suite: unknown suite $(NAME): choose one of the above' >&2; exit 2; }

.PHONY: nightly-matrix
nightly-matrix: #: print the make arguments of each nightly suite, as a JSON array
	@awk 'BEGIN { printf "[" } /^[a-z]/ && $$4 ~ /.=/ { printf "%s\"%s %s\"", n++ ? "," : "", $$3, $$4 } END { print "]" }' $(SUITES)

.PHONY: ci
# CI keeps every CPU busy, and a single-threaded compiler needs a sixth less CPU time.
# -toolexec also reaches the builds that tests start, but not the programs under test.
ci: export TOOLEXEC := '-toolexec=env GOMAXPROCS=1 GOGC=400'
ci: ## what CI runs: lint, gen-check, test, test-race and the integration suites, side by side (root)
	@[[ $$(id -u) == 0 ]] || { echo "make ci: the integration suites need root; make test and make lint don't" >&2; exit 1; }
	@tests/testutil/setup/lanes.sh '0 setup-ci' '0 prebuild'
	@LONG=1 INSTALLED_SETS='$(CI_SETS)' tests/testutil/setup/lanes.sh $(LANES)

.PHONY: check
check: ci race bench-guard ## everything that a change must pass: ci, race and bench-guard (root)

.PHONY: setup setup-fleet setup-nomad setup-stores setup-ci
setup: #: install the programs that the integration suites run (root)
	@tests/testutil/setup/tools.sh test
setup-fleet:
	@tests/testutil/setup/tools.sh test fleet
setup-nomad:
	@tests/testutil/setup/tools.sh test fleet nomad
setup-stores:
	@tests/testutil/setup/tools.sh test stores
# Lanes must not install the same thing at once, so this installs all that they share.
CI_SETS := test fleet sign nomad stores patroni node lint gen
setup-ci:
	@tests/testutil/setup/tools.sh $(CI_SETS)
	@$(MAKE) --no-print-directory $(ANSIBLE) $(NODE_MODULES)

# Compiles what several lanes need, so that they don't all compile it at once.
.PHONY: prebuild prebuild-tests programs
prebuild: build
	@tests/testutil/setup/lanes.sh '0 programs' '0 prebuild-tests'
prebuild-tests:
	$(FAST) go list -tags integration -test -export -f '' ./... >/dev/null
# Some suites have no network, so they can't download the modules of the latest release and of pebble.
programs:
	$(FAST) go run ./tests/testutil/programs/prebuild
	$(FAST) go -C tests/interop/pebble tool -n pebble >/dev/null

# Packages outside the suites keep tests that need root or other programs in files with the tag.
TAGGED = $(shell grep -r -l --include='*_test.go' --exclude-dir={bin,node_modules} '^//go:build.*integration' . | grep -v -P '^./$(SUITE_DIRS)/')
TAGGED_TESTS = $(shell grep -h -o -P '^func \KTest\w+(?=\Wt )' $(TAGGED) | paste -sd'|')
.PHONY: test-tagged
test-tagged: setup #: the integration tests next to the code: real etcd, Envoy, OpenSSL, nftables (root)
	@$(SUITE) -parallel $(JOBS) $(SERIAL) -run '^($(TAGGED_TESTS))$$' $(sort $(dir $(TAGGED)))

.PHONY: e2e
e2e: test-conformance test-e2e #: test-conformance and test-e2e (root)

.PHONY: conformance test-conformance
conformance: setup #: h2spec, gRPC's interoperability suite, and invalid requests, with details
	$(SUITE) $(SERIAL) -v ./tests/e2e/conformance/...
test-conformance: setup
	$(SUITE) ./tests/e2e/conformance/...

# TestReal* need step-ca, Traefik or Kubernetes, so they run in the suites that install those.
.PHONY: test-e2e
test-e2e: setup #: the real programs with real clients, in network namespaces (root)
	$(SUITE) -p 1 -parallel $(JOBS) $(SERIAL) -skip '^TestReal' ./tests/e2e ./tests/e2e/connect ./tests/e2e/sites

.PHONY: test-hybrid
test-hybrid: setup-nomad #: VMs, containers and Nomad allocations in one mesh (root)
	$(SUITE) -skip '^Test(Day|Fleet|JobFiles|Reach)' ./tests/e2e/hybrid/...

# make test runs the history package.
.PHONY: test-fault
test-fault: setup-stores programs #: servers, networks and disks fail while clients use them (root)
	$(SUITE) -p 1 -parallel 3 $(filter-out %/history,$(FAULT_PKGS))
	$(CONSUL_STORE_SUITE) -skip 'Migrates|/bounded_journal'

.PHONY: verdicts
verdicts: setup #: break calls in many ways; no command may report them as working (root, idle machine)
	$(SUITE) ./tests/fault/verdicts

.PHONY: test-churn
test-churn: setup-nomad #: containers and allocations come and go under load (root)
	$(SUITE) -v -run '^TestFleet' ./tests/e2e/hybrid

.PHONY: test-reach
test-reach: setup-nomad #: try every socket and route of docs/reference/threat-model.md without authorization (root)
	$(SUITE) -v -run '^TestReach$$' ./tests/e2e/hybrid

.PHONY: test-day
test-day: setup-nomad programs #: two sites with every feature on, under load, then all of it undone (root)
	$(SUITE) -v -run '^TestDay$$' ./tests/e2e/hybrid

.PHONY: test-nomad
test-nomad: setup-nomad #: unchanged Connect jobs on a real Nomad (root)
	$(SUITE) -skip '^Test(Full|Bench)' ./tests/interop/nomad

.PHONY: nomad-corpus
nomad-corpus: setup-nomad #: run the Connect jobs in the directories CORPUS, and check the importer's verdicts (root)
	@tests/testutil/setup/tools.sh consul
	CORPUS='$(abspath $(CORPUS))' $(SUITE) -v ./tests/interop/nomad/corpus

.PHONY: interop-nomad
interop-nomad: setup-nomad #: the long tests on a real Nomad, with Consul, Traefik, Prometheus and Patroni (root)
	@tests/testutil/setup/tools.sh consul prometheus patroni reboot
	$(SUITE) -v -parallel 1 -run '^TestFull' ./tests/interop/nomad
	$(SUITE) -v ./tests/interop/traefik
	$(SUITE) -v -run '^TestRealTraefik$$' ./tests/e2e
	$(SUITE) -v -run '^TestJobFiles$$' ./tests/e2e/hybrid
	$(SUITE) -v ./tests/interop/nomad/corpus

.PHONY: versions
versions: setup-nomad #: the oldest and newest supported Nomad, Docker, nftables and systemd; ROWS=PATTERN (root, Debian 12)
	@tests/testutil/setup/tools.sh versions
	tests/testutil/setup/versions.sh '$(ROWS)'

.PHONY: fault
fault: setup-stores #: break servers, networks and disks; FAULTRUNS=20, FAULTTIME=10m, FAULT=TestName (root)
	@mkdir -p bin/fault
	FAULTRUNS='$(FAULTRUNS)' FAULTTIME='$(FAULTTIME)' $(SUITE) -p 1 $(SERIAL) -timeout 0 -v -artifacts -outputdir "$$PWD/bin/fault" -run '$(FAULT)' $(FAULT_PKGS)

.PHONY: bench-fault
bench-fault: setup-stores #: the fault tests at full size, with their timing targets; for a quiet machine (root)
	FULL=1 FAULTRUNS='$(FAULTRUNS)' FAULTTIME='$(FAULTTIME)' $(SUITE) -parallel 1 -timeout 0 -v -run '$(FAULT)' ./tests/fault

.PHONY: bench-restore
bench-restore: setup-stores #: how long one and three servers need to recover from an etcd restore; for a quiet machine
	FULL=1 $(SUITE) -v -run TestRestoreTime ./tests/fault/stores

.PHONY: interop
interop: #: clients and servers in Rust, Java and Python, built from their registries (idle machine)
	@tests/testutil/setup/tools.sh languages
	$(SUITE) -v ./tests/interop

.PHONY: interop-identity
interop-identity: $(TOOLS)/step-ca #: step-ca, Vault, TLS stacks, OIDC and SPIFFE clients (root)
	@tests/testutil/setup/tools.sh test languages node identity
	$(SUITE) -v -p 1 ./tests/interop/ca ./tests/interop/workload
	$(SUITE) -v -run '^TestRealStepCA$$' ./tests/e2e

STEP_CA_MODULE := tests/interop/ca/step-ca
$(TOOLS)/step-ca: $(addprefix $(STEP_CA_MODULE)/,go.mod go.sum main.go)
	go -C $(STEP_CA_MODULE) build -tags nomysql,nopgx,nobadger,nobadgerv1,nobadgerv2 -o $(CURDIR)/$@ .

.PHONY: interop-otel
interop-otel: #: the OpenTelemetry Collector, Python's SDK and HAProxy 3 (root)
	@tests/testutil/setup/tools.sh test otel
	$(SUITE) -v ./tests/interop/otel

.PHONY: interop-consul
interop-consul: setup #: the import and the API next to a real Consul, with Envoy, Traefik, Prometheus and consul-template; FULL=1 imports 500 generated clusters
	@tests/testutil/setup/tools.sh consul prometheus
	$(SUITE) -v -p 1 $(CONSUL_PKGS)

.PHONY: interop-consul-recent
interop-consul-recent: setup #: the same and the store on Consul 1.18 or later, whose absolute path is CONSUL
	@[[ -x '$(CONSUL)' ]] || { echo 'make $@: set CONSUL to the absolute path of Consul 1.18 or later' >&2; exit 2; }
	@tests/testutil/setup/tools.sh consul prometheus
	$(SUITE) -tags integration,recentconsul -v -p 1 $(CONSUL_PKGS)
	$(SUITE) -tags integration,recentconsul -v -run RealConsul ./tests/fault/stores

.PHONY: interop-consul-health
interop-consul-health: #: the same health scenarios on meshd and on a real Consul
	@tests/testutil/setup/tools.sh consul
	FULL=1 $(SUITE) -v -run HealthRules ./tests/interop/consultest

.PHONY: test-datacenters
test-datacenters: setup setup-stores #: move two federated Consul datacenters under load, and cut the link between them (root)
	$(SUITE) $(SERIAL) -v ./tests/interop/datacenters

.PHONY: interop-consul-kv
interop-consul-kv: setup-nomad #: keys and locks with only Consul's servers: Nomad, Patroni, Traefik and the Go SDK (root)
	@tests/testutil/setup/tools.sh consul patroni
	$(SUITE) -v ./tests/interop/kv

.PHONY: interop-kubernetes
interop-kubernetes: export KUBERNETES ?= $(abspath $(TOOLS)/kubernetes-$(KUBERNETES_VERSION)/bin)
interop-kubernetes: setup #: pods and the bridge on a real API server; KUBERNETES=FOLDER with its programs, or micromamba (root)
	[[ $$(id -u) == 0 ]] || { echo "network namespaces need root" >&2; exit 1; }
	[[ -x $$KUBERNETES/kube-apiserver ]] || micromamba create -y -q -p $(TOOLS)/kubernetes-$(KUBERNETES_VERSION) -c conda-forge {kubernetes-server,kubernetes-client}=$(KUBERNETES_VERSION)
	$(SUITE) -v -run '^TestRealKubernetes$$' ./tests/e2e

.PHONY: interop-windows
interop-windows: #: agent, proxy and meshctl for Windows in Wine, next to a Linux host (root)
	@tests/testutil/setup/tools.sh windows
	$(SUITE) -v ./tests/interop/windows

.PHONY: interop-stores
interop-stores: export ETCD := $(abspath $(TOOLS)/etcd)
interop-stores: setup-stores $(TOOLS)/etcd #: three members of a current etcd fail, and a large state moves there and back (root)
	STOREMEMBERS=3 $(SUITE) ./tests/fault/stores
	STOREMEMBERS=3 $(CONSUL_STORE_SUITE)
	FULL=1 $(SUITE) -parallel 1 -v ./tests/fault -run 'ExternalStore|Migration'

.PHONY: soak
soak: setup #: mixed load with a plan change each second, for SOAKTIME (30m); nothing may grow (root)
	SOAKTIME='$(SOAKTIME)' $(SUITE) -timeout 0 -v -run '^TestSoak$$' ./tests/e2e
	@$(MAKE) --no-print-directory soak-edges

.PHONY: soak-edges
soak-edges: setup #: the tests of capture, DNS, gateways and peers at their full sizes; for a quiet machine (root)
	FULL=1 $(SUITE) -timeout 0 -parallel 1 -v -run '^Test(Capture|DNSMany|ACMERenewal|Peering)' ./tests/e2e
	FULL=1 $(SUITE) -v -run '^TestGatewayNeighbours$$' ./tests/e2e/conformance

.PHONY: test-docs
test-docs: setup #: parse or run every snippet of the documentation
	$(SUITE) ./tests/repo/docs/...

# The programs that tests run are built without cgo and GOEXPERIMENT, so they come from the cache.
# The detector crashes if two threads fire timers of one synctest bubble at once (golang/go#78156),
# hence -cpu 1. It looks for missing synchronization, so it doesn't need parallel execution.
# The standard library's curve and lattice arithmetic isn't instrumented: it works on local values and
# immutable keys, and instrumenting it more than doubles the time of every TLS handshake.
# Uninstrumented code would call the size-specialized allocators, which don't notify the detector. It would then report
# races between a new object and the previous one at that address, hence GOEXPERIMENT.
NO_RACE := $(foreach p,bigmod edwards25519 mlkem nistec,'-gcflags=crypto/internal/fips140/$(p)/...=-race=false -d=checkptr=0 -dwarf=false')
RACE := CGO_ENABLED=1 GOEXPERIMENT=nosizespecializedmalloc go test -race $(NO_RACE) -cpu 1 -parallel 2 -p $(JOBS) \
	-exec 'env -u GOEXPERIMENT CGO_ENABLED=0' -timeout 30m
# Instrumented code can't meet timing targets, so this ignores FULL=1.
.PHONY: race
race: setup programs ## every package but the suites under the race detector (root)
	packages=$$(go list -tags integration $(PKGS) | grep -v -P '/($(SUITE_DIRS)|tests/(bench(?!/ceilings)|repo/arch))(/|$$)'); \
	FULL= $(RACE) -tags integration $$packages

# The proxy's concurrent packages. The codecs have no goroutines, dataplane's tests use the
# balancer concurrently, and xds runs in the agent and takes minutes to compile.
# The simulation's random failures cover the servers and the agent. `make race` adds its scenarios.
RACE_IN_CI = $$(go list ./proxy/... | grep -v -E '/proxy/(hpack|http1|balance|xds)$$')
.PHONY: test-race
test-race: #: the proxy and the simulation's random failures under the race detector (needs gcc)
	GOGC=400 $(RACE) -short $(RACE_IN_CI)
	GOGC=400 $(RACE) -short -run '^TestSeeds$$' ./tests/model/sim

.PHONY: sim
sim: #: random failures and operations in a simulated mesh; SEEDS=50, from SEED=1
	@mkdir -p bin/sim
	GOGC=400 go test -count=1 -timeout 0 -v -artifacts -outputdir "$$PWD/bin/sim" -run '^TestSeeds$$' ./tests/model/sim -seed $(SEED) -seeds $(SEEDS) -rounds 4

.PHONY: fuzz
fuzz: ## run each fuzz target for FUZZTIME (20s), one at a time
	@mkdir -p bin
	@go test -list '^Fuzz' $(PKGS) >bin/fuzz.list || { cat bin/fuzz.list; exit 1; }
	@awk '/^Fuzz/ { names[n++] = $$1 } \
		/^ok/ { for (i = 0; i < n; i++) print $$2, names[i]; n = 0 }' bin/fuzz.list | \
	{ count=0; while read -r package target; do \
		echo "fuzz: $$target in $$package"; \
		go test -run '^$$' -fuzz "^$$target\$$" -fuzztime '$(FUZZTIME)' -fuzzminimizetime 10x "$$package" </dev/null; \
		count=$$((count + 1)); \
	done; echo "fuzz: $$count targets passed"; }

.PHONY: bench
bench: ## compare mesh-proxy with its latest release, HAProxy and Envoy (BENCH='-only http1')
	@$(MAKE) --no-print-directory build FULL=1
	@tests/testutil/setup/tools.sh bench || [[ $$? == 3 ]] # the report lists what is missing
	go build $(BUILD) -o bin/bench ./tests/bench
	exec bin/bench $(BENCH)

.PHONY: bench-load
bench-load: #: overload, bursts, idle sessions, capture and the gateway, in 22 minutes (root, idle machine)
	$(MAKE) bench BENCH="load $(BENCH_LOAD)"

.PHONY: bench-nomad
bench-nomad: setup-nomad #: memory and start time of 20 Connect allocations, next to 20 with Envoy (root)
	$(SUITE) -v -run '^TestBenchFootprint$$' ./tests/interop/nomad

.PHONY: bench-guard
bench-guard: #: fail if mesh-proxy is over 3 % slower than its baseline commit (GUARD='-base COMMIT')
	go build -o bin/bench ./tests/bench
	exec bin/bench guard $(GUARD)

.PHONY: bench-scale
bench-scale: setup #: fail if an operation costs too much more in a mesh ten times the size (root; BENCH_SCALE='-only dns')
	@$(MAKE) --no-print-directory build FULL=1
	@tests/testutil/setup/tools.sh consul
	go build -o bin/bench-scale ./tests/bench/scale
	exec bin/bench-scale $(BENCH_SCALE)

.PHONY: bench-server
bench-server: $(TOOLS)/etcd ## compare the servers with etcd and bare Raft (BENCH_SERVER=-quick)
	@$(MAKE) --no-print-directory build FULL=1
	go build -o bin/bench-server ./tests/bench/server
	exec bin/bench-server $(BENCH_SERVER)

# A module of its own says which version: distributions have older ones.
ETCD_MODULE := tests/bench/server/etcd
$(TOOLS)/etcd: $(ETCD_MODULE)/go.mod $(ETCD_MODULE)/go.sum $(ETCD_MODULE)/main.go
	@mkdir -p $(@D)
	go -C $(ETCD_MODULE) build -trimpath -buildvcs=false -o $(CURDIR)/$@ .

# The single-threaded linters come early, so that they don't leave a CPU idle at the end of CI.
LINTS := lint-ui lint-shell lint-python lint-ansible lint-galaxy lint-workflows lint-go lint-windows
.PHONY: lint $(LINTS)
lint: $(LINTS) ## run the linters and type checkers for Go, TypeScript, shell, Python and Ansible

lint-go: $(TOOLS)/golangci-lint-$(GOLANGCI_LINT)
	go mod tidy -diff
	! git grep -n -E '^(<{7}|>{7}) ' # conflict markers
	$(FAST) $< run $(PKGS)

lint-windows: $(TOOLS)/golangci-lint-$(GOLANGCI_LINT)
	GOOS=windows GOARCH=amd64 $(FAST) $(UNOPTIMIZED) $< run --tests=false --disable unused $$(git ls-files '*_windows.go' '*_other.go' | xargs dirname | sort -u | sed 's|^|./|')

lint-ui: $(NODE_MODULES)
	cd server/ui && npm run --silent check

lint-shell:
	@tests/testutil/setup/tools.sh lint
	shellcheck .ci/run $$(git ls-files '*.sh' ':!terraform/examples')

# The scripts that must run on an older Python. ruff.toml gives the reasons.
OLDER_SCRIPTS := 'tests/*/testdata/*.py' 'docs/*.py'
TYPE_CHECK := $(abspath $(PY_TOOLS)/mypy-$(MYPY))/bin/python -m mypy --strict --ignore-missing-imports
lint-python: $(PY_TOOLS)/ruff-$(RUFF) $(PY_TOOLS)/mypy-$(MYPY)
	$(PY_TOOLS)/ruff-$(RUFF)/bin/ruff check $$(git ls-files '*.py')
	$(PY_TOOLS)/ruff-$(RUFF)/bin/ruff format --check $$(git ls-files '*.py')
	$(TYPE_CHECK) $$(git ls-files '*.py' ':!ansible' $(addprefix :!,$(OLDER_SCRIPTS)))
	$(TYPE_CHECK) ansible/build.py
	$(TYPE_CHECK) --python-version 3.11 $$(git ls-files $(OLDER_SCRIPTS))

# ansible-lint starts Ansible once per playbook, so it needs a bytecode cache.
# The collection supports Python 3.9, but the oldest version that mypy can check is 3.10.
lint-ansible: $(PY_TOOLS)/mypy-$(MYPY) $(ANSIBLE)
	@mkdir -p $(COLLECTION) && ln -sfn $(CURDIR)/ansible $(COLLECTION)/mesh
	cd bin/lint && $(TYPE_CHECK) --python-version 3.10 -p ansible_collections.meshd.mesh.plugins
	cd $(COLLECTION)/mesh && PATH=$(CURDIR)/$(ANSIBLE)/bin:$$PATH ANSIBLE_COLLECTIONS_PATH=$(CURDIR)/bin/lint PYTHONWARNINGS=ignore \
		PYTHONDONTWRITEBYTECODE= PYTHONPYCACHEPREFIX=$(CURDIR)/bin/lint/bytecode ansible-lint --offline

$(NODE_MODULES): server/ui/package-lock.json
	@tests/testutil/setup/tools.sh node
	cd server/ui && npm ci --no-audit --no-fund

# Python and Ansible find a collection by the folders that it is in.
COLLECTION := bin/lint/ansible_collections/meshd

# $(call venv,PACKAGES) installs packages from PyPI into the target, which is a virtual environment.
define venv
@$(PYTHON) -c 'import ensurepip' || { echo 'setup: missing: $(PYTHON); install it with its venv module, for example with pyenv or uv' >&2; exit 3; }
@rm -rf $@.tmp
$(PYTHON) -m venv $@.tmp
$@.tmp/bin/pip install --quiet --disable-pip-version-check --no-compile $(1)
@sed -i 's|$@.tmp|$@|g' $$(grep -lI '$@.tmp' $@.tmp/bin/*)
@mv $@.tmp $@
endef

$(PY_TOOLS)/ruff-$(RUFF) $(PY_TOOLS)/mypy-$(MYPY) $(PY_TOOLS)/zensical-$(ZENSICAL):
	$(call venv,$(subst -,==,$(@F)))

$(ANSIBLE):
	$(call venv,ansible-core==$(ANSIBLE_CORE) ansible-lint==$(ANSIBLE_LINT))

.PHONY: fmt
fmt: $(TOOLS)/golangci-lint-$(GOLANGCI_LINT) ## format the code as lint wants it
	$< fmt

.PHONY: vuln
vuln: $(TOOLS)/govulncheck-$(GOVULNCHECK) #: look for known vulnerabilities (asks vuln.go.dev)
	$< $(PKGS)

PLUGINS := $(TOOLS)/protoc-gen-go-$(PROTOC_GEN_GO) $(TOOLS)/protoc-gen-go-grpc-$(PROTOC_GEN_GO_GRPC)
# $(call protoc,DIR) generates the code into DIR.
protoc = protoc \
	--plugin=protoc-gen-go=$(word 1,$(PLUGINS)) --go_out=$(1) --go_opt=paths=source_relative \
	--plugin=protoc-gen-go-grpc=$(word 2,$(PLUGINS)) --go-grpc_out=$(1) --go-grpc_opt=paths=source_relative \
	server/meshpb/*.proto proxy/callout/*.proto internal/catalogpb/*.proto

.PHONY: gen
gen: $(PLUGINS) ## generate code from the .proto files
	@tests/testutil/setup/tools.sh gen
	$(call protoc,.)

# Leaves the checkout alone, because other lanes are compiling it.
.PHONY: gen-check
gen-check: $(PLUGINS) #: fail if the generated code is out of date
	@tests/testutil/setup/tools.sh gen
	out=$$(mktemp -d); trap 'rm -r "$$out"' EXIT; $(call protoc,"$$out"); \
	find "$$out" -type f -printf '%P\n' | xargs -I {} diff -u {} "$$out/{}"

PACKAGERS := $(TOOLS)/nfpm-$(NFPM) $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD)
package test-packages adoption fleet vm: export NFPM := $(abspath $(TOOLS)/nfpm-$(NFPM))
package test-packages: export SBOM := $(abspath $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD))

.PHONY: package
package: $(PACKAGERS) ## build deb, rpm, apk, tarballs and container images into bin/package
	@tests/testutil/setup/tools.sh package $(if $(SIGNING_KEY),sign)
	cmd/packaging/build.sh '$(VERSION)' bin/package
	$(if $(SIGNING_KEY),@$(MAKE) --no-print-directory sign)

# Prereleases and untagged builds, whose deb versions have a "~", get their own repositories. Otherwise, `apt upgrade`
# would install them on hosts that follow the releases. The build decides, because `make sign` can run in any checkout.
REPOSITORY_DIR ?= bin/repository$(if $(wildcard bin/package/*~*.deb),-prerelease)

.PHONY: sign
sign: #: sign bin/package with the GPG key SIGNING_KEY, and add it to the apt and yum repositories in REPOSITORY_DIR
	@tests/testutil/setup/tools.sh sign
	cmd/packaging/sign.sh '$(or $(SIGNING_KEY),$(error set SIGNING_KEY to the name of a GPG key))' bin/package '$(REPOSITORY_DIR)'

# A release has the provider for every platform. Tests build it for this machine only.
.PHONY: release
release: export PROVIDER_PLATFORMS ?= linux_amd64 linux_arm64 darwin_amd64 darwin_arm64 windows_amd64
release: #: build the tagged commit for publishing into bin/package; SIGNING_KEY names a GPG key
	cmd/packaging/notes.sh '$(VERSION)' >/dev/null
	@$(MAKE) --no-print-directory package

.PHONY: publish
publish: #: upload what `make release` built as a draft release on GitHub (needs gh)
	@compgen -G 'bin/package/*_$(VERSION:v%=%)_SHA256SUMS.sig' >/dev/null || { echo 'publish: bin/package has no signed build of $(VERSION): run make release SIGNING_KEY=KEY' >&2; exit 1; }
	cmd/packaging/notes.sh '$(VERSION)' >bin/release-notes.md
	tar -czf bin/meshd-repository.tar.gz --owner=0 --group=0 -C '$(REPOSITORY_DIR)' .
	gh release create '$(VERSION)' --draft $(if $(findstring -,$(VERSION)),--prerelease) --verify-tag --title '$(VERSION)' --notes-file bin/release-notes.md bin/package/* bin/meshd-repository.tar.gz

.PHONY: lint-workflows
lint-workflows: $(TOOLS)/actionlint-$(ACTIONLINT)
	$< .github/workflows/*.yml

# The importer is what Galaxy runs on an upload. It exits with 0 after a warning, so its log is checked.
# Its own run of ansible-lint would repeat lint's.
GALAXY := $(PY_TOOLS)/galaxy-importer-$(GALAXY_IMPORTER)
.PHONY: lint-galaxy
lint-galaxy: $(GALAXY)
	@rm -rf bin/galaxy
	ansible/build.py 1.0.0 bin/galaxy
	cd bin/galaxy && PATH=$(CURDIR)/$(GALAXY)/bin:$$PATH PYTHONDONTWRITEBYTECODE= GALAXY_IMPORTER_RUN_ANSIBLE_LINT=false python -m galaxy_importer.main *.tar.gz | tee log
	! grep -E '^(WARNING|ERROR)' bin/galaxy/log

$(GALAXY):
	$(call venv,galaxy-importer==$(GALAXY_IMPORTER) ansible-core==$(ANSIBLE_CORE))

.PHONY: test-packages
test-packages: setup-fleet $(PACKAGERS) #: install, upgrade and remove the packages on a Debian with systemd (root)
	@tests/testutil/setup/tools.sh sign
	$(SUITE) ./tests/deploy/packages

.PHONY: adoption
adoption: $(PACKAGERS) #: move real applications into the mesh and back, under load (root)
	@tests/testutil/setup/tools.sh test adoption
	$(SUITE) -v ./tests/deploy/adoption

.PHONY: fleet
fleet: setup-nomad setup-stores $(TOOLS)/nfpm-$(NFPM) $(ANSIBLE) #: deploy docs/examples/fleet as its guide does; FLEET=PATTERN selects tests (root)
	go mod download
	$(SUITE) -v -timeout 170m -run '$(FLEET)' ./tests/deploy/fleet

# The suite has no network, so the images and modules are downloaded first.
.PHONY: vm
vm: $(TOOLS)/nfpm-$(NFPM) programs #: the package in Debian 12 and 13 VMs, and arm64 under emulation; VM=PATTERN selects tests (root, amd64)
	@tests/testutil/setup/tools.sh vm
	for release in bookworm trixie; do tests/deploy/vm/image.sh $$release bin/vm/$$release; done
	go mod download
	$(SUITE) -v -timeout 150m -artifacts -outputdir "$$PWD/bin/vm" -run '$(VM)' ./tests/deploy/vm

# It makes packages, and runs the distribution's Ansible and a current one.
test-ansible: $(PACKAGERS) $(ANSIBLE)
test-ansible: export NFPM := $(abspath $(TOOLS)/nfpm-$(NFPM))
test-ansible: export SBOM := $(abspath $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD))
test-ansible fleet: export ANSIBLE := $(abspath $(ANSIBLE))

# Terraform, or the OpenTofu that setup-fleet installs instead.
test-terraform docs-terraform test-motion motion remedies fleet test-ui ui: export TERRAFORM ?= $(firstword $(shell type -P terraform || ls -d $(CURDIR)/$(TOOLS)/opentofu-*/bin/tofu 2>/dev/null) terraform)
test-terraform docs-terraform: $(TOOLS)/tfplugindocs-$(TFPLUGINDOCS)
test-terraform docs-terraform: export TFPLUGINDOCS := $(abspath $(TOOLS)/tfplugindocs-$(TFPLUGINDOCS))

.PHONY: docs
docs: ## regenerate the generated parts of the documentation
	go test ./tests/repo/docs ./cmd/meshctl ./tests/bench/headline -run '^Test(Generated.*|Reference|README)$$' -update
	@if [ "$$(id -u)" = 0 ]; then $(MAKE) docs-terraform; else echo "Skipped the Terraform provider's reference, which requires root."; fi

.PHONY: docs-terraform
docs-terraform: #: regenerate the Terraform provider's reference (root)
	$(SUITE) -run TestReference ./tests/deploy/terraform -update

test-ansible: #: the Ansible collection, over SSH, with two versions of Ansible (root)
test-terraform: #: the Terraform provider, with Terraform and real servers (root)
test-images: #: the container image and the Compose quick start, on Docker (root)
test-motion: #: a fleet that scales and changes under load, with Terraform and Ansible (root)
test-ui: $(NODE_MODULES) #: the web UI in Chromium (root)
test-traffic: #: balancing and ejection with slow and failing instances
test-consultest: setup-stores #: Consul's API, the catalog bridge and the import

.PHONY: test-images test-terraform test-ansible test-traffic test-consultest test-ui test-motion
test-images test-terraform test-ansible test-traffic test-consultest test-ui test-motion: test-%: setup-fleet
	$(SUITE) $(wildcard ./tests/*/$*)

.PHONY: site
site: $(PY_TOOLS)/zensical-$(ZENSICAL) $(TOOLS)/mermaid-$(MERMAID).js ## build the manual as a searchable site into bin/site
	@rm -rf bin/site
	$</bin/python cmd/packaging/site/build.py --mermaid $(word 2,$^) --ref '$(SITE_REF)' bin/site

$(TOOLS)/mermaid-$(MERMAID).js:
	@tests/testutil/setup/tools.sh lint
	@rm -rf $@.tmp && mkdir -p $@.tmp
	cd $@.tmp && npm pack --loglevel=error @mermaid-js/tiny@$(MERMAID) && tar -xzf ./*.tgz
	@mv $@.tmp/package/dist/mermaid.tiny.js $@
	@rm -r $@.tmp

.PHONY: screenshots
screenshots: build $(NODE_MODULES) #: retake docs/images from the demo shop, in six minutes (needs Chromium and the Inter font)
	cd server/ui && PATH="$(CURDIR)/bin:$$PATH" CHROMIUM="$$(command -v "$${CHROMIUM:-chromium}")" npm run --silent screenshots

.PHONY: ui
ui: export MESH_UI_SOAK ?= 300
ui: setup-fleet $(NODE_MODULES) #: test-ui with accessibility checks, restricted users and a memory soak (root)
	FULL=1 $(SUITE) ./tests/e2e/ui

.PHONY: motion
motion: setup-fleet #: test-motion on three servers for SOAKTIME (root)
	FULL=1 FAULTTIME=$(SOAKTIME) $(SUITE) -v -timeout 0 ./tests/fault/motion

# Each incident has its own mesh, which mostly waits.
.PHONY: incidents demo-alerts soak-alerts
incidents: setup #: break the demo shop; the top alert must name the cause in 30 s; INCIDENT=NAME runs one (root)
	FULL=1 $(SUITE) -v -parallel 7 -run '^TestIncidents$$/$(INCIDENT)' ./tests/fault/incidents
demo-alerts: setup #: the demo's two problems, with a webhook and a server restart; FULL=1 leaves them for 30 minutes (root)
	$(SUITE) -v -parallel 2 -run '^TestDemo$$' ./tests/fault/incidents
soak-alerts: setup #: bursty traffic, routine errors and rolling deploys in the demo shop for SOAKTIME; any alert fails it (root)
	@tests/testutil/setup/tools.sh celery
	SOAKTIME='$(SOAKTIME)' $(SUITE) -v -timeout 0 -run '^TestHealthy$$' ./tests/fault/incidents

.PHONY: test-databases databases
test-databases: #: PostgreSQL with Patroni through a switchover, as the guide sets it up (root)
	@tests/testutil/setup/tools.sh test patroni
	$(SUITE) -run '^TestPatroniSwitchover$$' ./tests/interop/databases
databases: programs #: every recipe of the database guide through a failover, a switchover between sites, long sessions, and Patroni's move from Consul; needs micromamba (root)
	@tests/testutil/setup/tools.sh test patroni databases
	$(SUITE) -v -parallel $(if $(FULL),1,2) ./tests/interop/databases

.PHONY: test-differential differential bench-pool
test-differential: setup #: the same workloads directly and through the mesh, under a few faults (root)
	$(SUITE) -run '^Test(AgainstDirect|CapturedRoleNameWithoutServers|Overload)$$' ./tests/e2e/differential
differential: setup programs #: the same under every fault, with time limits and released proxies; FAULT=NAME runs some (root, idle machine)
	@mkdir -p bin/differential
	FULL=1 $(SUITE) -v -parallel 1 -artifacts -outputdir "$$PWD/bin/differential" -run '/($(FAULT))' -skip TestPoolTurnsToBulk ./tests/e2e/differential
bench-pool: setup #: a connection pool that turns to bulk under a cap per flow, with and without multiplexing (root, idle machine)
	FULL=1 $(SUITE) -v -run TestPoolTurnsToBulk ./tests/e2e/differential

.PHONY: bench-connect
bench-connect: setup programs #: what a connection to an adopted address costs (root, idle machine)
	FULL=1 $(SUITE) -v -run TestCost ./tests/e2e/connect

.PHONY: remedies
remedies: setup-nomad programs #: follow the advice of every alert and error, including the slow scenarios (root)
	@tests/testutil/setup/tools.sh consul windows firewall
	$(SUITE) -parallel 12 ./tests/e2e/remedies

.PHONY: clean
clean: ## remove what was built, the tools too
	rm -rf bin

# These tools run for seconds, which doesn't repay optimizing them. The standard library is already compiled.
$(TOOLS)/tfplugindocs-$(TFPLUGINDOCS) $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD): TOOL_FLAGS := '-gcflags=all=-N -l -dwarf=false' -gcflags=std=-dwarf=false

# A tool's file carries its version, so that a new pin builds a new one and an
# old one is kept over `git switch`. $(1) name, $(2) version, $(3) package.
# With a fourth argument, conda-forge's build is used where micromamba is installed, to save compiling it.
define tool
$(TOOLS)/$(1)-$(2):
	@rm -rf $(TOOLS)/$(1).tmp
ifneq ($(and $(4),$(shell command -v micromamba)),)
	micromamba create -y -q --always-copy --no-deps -p $(CURDIR)/$(TOOLS)/$(1).tmp -c conda-forge $(1)=$(2:v%=%)
else
	GOBIN=$(CURDIR)/$(TOOLS)/$(1).tmp/bin $(FAST) go install $$(TOOL_FLAGS) -ldflags '-s -w' $(3)@$(2)
endif
	@mv $(TOOLS)/$(1).tmp/bin/$(1) $$@
	@rm -r $(TOOLS)/$(1).tmp
endef
$(eval $(call tool,golangci-lint,$(GOLANGCI_LINT),github.com/golangci/golangci-lint/v2/cmd/golangci-lint))
$(eval $(call tool,govulncheck,$(GOVULNCHECK),golang.org/x/vuln/cmd/govulncheck))
$(eval $(call tool,protoc-gen-go,$(PROTOC_GEN_GO),google.golang.org/protobuf/cmd/protoc-gen-go))
$(eval $(call tool,protoc-gen-go-grpc,$(PROTOC_GEN_GO_GRPC),google.golang.org/grpc/cmd/protoc-gen-go-grpc))
$(eval $(call tool,actionlint,$(ACTIONLINT),github.com/rhysd/actionlint/cmd/actionlint,conda-forge))
$(eval $(call tool,nfpm,$(NFPM),github.com/goreleaser/nfpm/v2/cmd/nfpm))
$(eval $(call tool,tfplugindocs,$(TFPLUGINDOCS),github.com/hashicorp/terraform-plugin-docs/cmd/tfplugindocs))
$(eval $(call tool,cyclonedx-gomod,$(CYCLONEDX_GOMOD),github.com/CycloneDX/cyclonedx-gomod/cmd/cyclonedx-gomod))
