# Everything that is done with this repository goes through here; `make help`
# lists it. Needs Go, make, gcc and git; the rest is installed where that is
# possible (as root, on Debian and Ubuntu) and named where it is not.

SHELL       := bash
.SHELLFLAGS := -euo pipefail -c
.NOTPARALLEL:

VERSION  := $(shell git describe --tags --always --dirty 2>/dev/null || echo devel)
BUILD    := -ldflags '-X main.version=$(VERSION)'

# Binaries carry no libc, so that one build runs on every distribution.
export CGO_ENABLED := 0
# The same flags for programs and tests: what one compiled the other finds in the cache.
# Tests don't run vet, which would analyze every dependency once more: lint has all its checks.
export GOFLAGS := -trimpath -buildvcs=false -vet=off

GOLANGCI_LINT      := v2.15.0
GOVULNCHECK        := v1.9.0
PROTOC_GEN_GO      := v1.36.12
PROTOC_GEN_GO_GRPC := v1.6.2
NFPM               := v2.48.0
CYCLONEDX_GOMOD    := v1.9.0
TFPLUGINDOCS       := v0.25.0
RUFF               := 0.17.8
MYPY               := 2.5.0
ANSIBLE_CORE       := 2.19.15
ANSIBLE_LINT       := 26.11.0
KUBERNETES_VERSION := 1.34.3
TOOLS := bin/tools
# A current Ansible. Distributions have older ones.
ANSIBLE := $(TOOLS)/ansible-$(ANSIBLE_CORE)-$(ANSIBLE_LINT)
# The tools and libraries of the web UI. Only its checks need them.
NODE_MODULES := server/ui/node_modules/.package-lock.json

# Flags of `make bench`, such as -quick or '-only two-hops'; see bin/bench -help.
BENCH ?= -write docs/benchmarks.md

# Flags of `make bench-server`, such as -quick or '-only writes'; see
# bin/bench-server -help.
BENCH_SERVER ?= -write docs/benchmarks-server.md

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
# What `make test-unit`, `make race` and `make lint` look at.
PKGS ?= ./...

# Test packages that run real programs, one package at a time, in network
# namespaces: they need root.
ROOT_TESTS := tests/e2e tests/hybrid tests/fault
# What `make test` and `make test-fleet` run, in this order.
SUITES := setup build test-arch test-unit test-conformance test-consultest test-e2e test-hybrid test-docs
FLEET  := setup setup-fleet build cross test-packages $(patsubst tests/%,test-%,$(wildcard tests/images tests/terraform tests/ansible)) test-churn test-day test-reach test-traffic test-ui test-fault
# Lists the rest but tests/arch, tests/docs and tests/interop. Those have targets of
# their own: they build programs, which go test's cache knows nothing of.
UNIT = go list $(PKGS) | grep -v -E '/tests/(e2e|hybrid|traffic|consultest|conformance|fault|bench|arch|docs|interop|packages|images|terraform|ansible|ui)(/|$$)'

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: run
run: build ## run the whole mesh on this machine, with two demo applications
	exec bin/meshd dev --demo

.PHONY: build
build: ## build the programs into bin/
	go build $(BUILD) -o bin/ ./cmd/...

.PHONY: cross
cross: ## build for Windows and macOS into bin/SYSTEM_ARCH; CROSS names others, such as darwin_amd64
	for target in $(CROSS); do \
		programs=./cmd/meshctl; [[ $$target != windows_* ]] || programs+=' ./cmd/meshd ./cmd/mesh-proxy'; \
		GOOS=$${target%_*} GOARCH=$${target#*_} go build $(BUILD) -o bin/$$target/ $$programs; \
	done

.PHONY: test
test: ## install what is missing, then run the tests; says how long each suite took
	@$(call run,$(SUITES))

.PHONY: test-fleet
test-fleet: ## the tests that need many hosts or heavy programs (root)
	@$(call run,$(FLEET))

# Runs suites one by one, and prints at the end how long each took.
define run
times=; trap 'printf "\n%s" "$$times"' EXIT; \
for suite in $(1); do \
	begun=$$SECONDS; status=0; \
	$(MAKE) --no-print-directory "$$suite" || status=$$?; \
	times+=$$(printf '$@: %-18s %2d min %2d s' "$$suite" $$(((SECONDS - begun) / 60)) $$(((SECONDS - begun) % 60)))$$'\n'; \
	if ((status)); then times+="$@: $$suite failed"$$'\n'; exit $$status; fi; \
done; \
if [[ $$(id -u) == 0 ]]; then times+=$$'$@: everything passed\n'; \
else times+=$$'$@: everything passed but what needs root, which was left out: $(wildcard $(ROOT_TESTS))\n'; fi
endef

.PHONY: check
check: lint gen-check test test-fleet race ## all that a change must pass

.PHONY: setup
setup: ## install the programs that the tests run (as root; else name them)
	@tests/setup/tools.sh test || { status=$$?; [[ $$status == 3 && $$(id -u) != 0 ]] || exit $$status; }

.PHONY: setup-fleet
setup-fleet:
	@tests/setup/tools.sh fleet

.PHONY: test-arch
test-arch: ## hold the code and docs/ARCHITECTURE.md equal
	go test -tags integration -count=1 ./tests/arch/...

.PHONY: test-unit
test-unit: ## the tests of every package; needs no root
	packages=$$($(UNIT)); go test -tags integration -timeout 10m $$packages

.PHONY: e2e
e2e: setup build test-conformance test-e2e ## end to end: network namespaces, real programs (root)

.PHONY: conformance
conformance: ## h2spec, gRPC's interoperability suite, and what no client should send
	go test -tags integration -count=1 -v ./tests/conformance/...

.PHONY: test-conformance
test-conformance:
	go test -tags integration -count=1 ./tests/conformance/... ./tests/bench/...

.PHONY: test-e2e test-hybrid test-fault
test-hybrid: SELECT := -skip '^Test(Day|Fleet|JobFiles|Reach)'
test-e2e test-hybrid test-fault: test-%:
	@if [[ $$(id -u) != 0 ]]; then echo "test: left out, as network namespaces need root: tests/$*"; exit; fi; \
	set -x; go test -tags integration -count=1 -p 1 -timeout 20m $(SELECT) ./tests/$*/...

.PHONY: test-churn
test-churn: ## containers and allocations come and go under load; CHURN=5m, AWAY=1m (root)
	go test -tags integration -count=1 -v -timeout 30m -run '^TestFleet' ./tests/hybrid

.PHONY: test-reach
test-reach: ## try every socket and route of docs/security.md as each stranger (root)
	go test -tags integration -count=1 -v -run '^TestReach$$' ./tests/hybrid

.PHONY: test-day
test-day: ## two sites with everything on, under load, and then all of it undone; DAY=10m (root)
	@# The test has no network, and builds pebble and the older programs.
	go -C tests/interop/pebble mod download
	older=$$(mktemp -d); trap 'rm -rf "$$older"' EXIT; \
	git archive "$$(cat tests/e2e/older.commit)" go.mod go.sum | tar -x -C "$$older"; go -C "$$older" mod download
	go test -tags integration -count=1 -v -timeout 60m -run '^TestDay$$' ./tests/hybrid

.PHONY: test-nomad
test-nomad: ## the job files and the hybrid tests on a real Nomad; needs nomad and the CNI plugins (root)
	nomad version
	go test -tags integration -count=1 -v -timeout 30m -parallel 1 -run '^Test(JobFiles|Hybrid|FleetRedeploy|FleetNomadAway)$$' ./tests/hybrid

.PHONY: fault
fault: setup ## break servers, networks and disks; FAULTRUNS=20, FAULTTIME=10m, FAULT=TestName (root)
	@mkdir -p bin/fault
	FAULTRUNS='$(FAULTRUNS)' FAULTTIME='$(FAULTTIME)' go test -tags integration -count=1 -p 1 -timeout 0 -v -artifacts -outputdir "$$PWD/bin/fault" -run '$(FAULT)' ./tests/fault/...

.PHONY: interop
interop: ## clients and servers of other languages, built from their registries (cargo, mvn, python3)
	go test -tags integration -count=1 -v -timeout 30m ./tests/interop

.PHONY: interop-identity
interop-identity: ## step-ca, Vault, TLS stacks, OIDC and SPIFFE clients; needs vault and gnutls-cli, too (root)
	go test -tags integration -count=1 -v -p 1 -timeout 30m ./tests/interop/ca ./tests/interop/workload

.PHONY: interop-otel
interop-otel: ## the OpenTelemetry Collector and Python's SDK; HAPROXY names version 2.9 or later (root)
	go test -tags integration -count=1 -v -timeout 30m ./tests/interop/otel

.PHONY: interop-consul
interop-consul: ## import and API beside a real Consul; needs consul, envoy, traefik, and a prometheus with consul_sd
	go test -tags integration -count=1 -v -p 1 -timeout 30m ./tests/consultest ./tests/interop/consul

.PHONY: interop-kubernetes
interop-kubernetes: export KUBERNETES ?= $(abspath $(TOOLS)/kubernetes-$(KUBERNETES_VERSION)/bin)
interop-kubernetes: setup ## pods and the bridge on a real API server; KUBERNETES=FOLDER with its programs, or micromamba (root)
	[[ $$(id -u) == 0 ]] || { echo "network namespaces need root" >&2; exit 1; }
	[[ -x $$KUBERNETES/kube-apiserver ]] || micromamba create -y -q -p $(TOOLS)/kubernetes-$(KUBERNETES_VERSION) -c conda-forge {kubernetes-server,kubernetes-client}=$(KUBERNETES_VERSION)
	go test -tags integration -count=1 -v -timeout 20m -run '^TestKubernetes$$' ./tests/e2e

.PHONY: interop-windows
interop-windows: ## agent, proxy and meshctl for Windows in Wine, beside a Linux host (root)
	@tests/setup/tools.sh windows
	go test -tags integration -count=1 -v -timeout 20m ./tests/interop/windows

.PHONY: interop-stores
interop-stores: export ETCD := $(abspath $(TOOLS)/etcd)
interop-stores: $(TOOLS)/etcd ## three members of a current etcd fail, and a large state moves there and back (root)
	STOREMEMBERS=3 go test -tags integration -count=1 ./tests/stores
	AGENTS=1000 go test -tags integration -count=1 -v -timeout 20m ./tests/fault -run 'ExternalStore|Migration'

.PHONY: soak
soak: setup ## mixed load with a plan change each second, for SOAKTIME (30m); nothing may grow (root)
	SOAKTIME='$(SOAKTIME)' go test -tags integration -count=1 -timeout 0 -v -run '^TestSoak$$' ./tests/e2e
	@$(MAKE) --no-print-directory soak-edges

.PHONY: soak-edges
soak-edges: setup ## the tests of capture, DNS, gateways and peers at their full sizes; for a quiet machine (root)
	CAPTURE_KILLS=100 CAPTURE_FIREWALLS=1 CAPTURE_CONNECTIONS=1000 DNS_SERVICES=10000 ACME_LIFETIME=1m MESH_PEERING_FULL=1 \
		go test -tags integration -count=1 -timeout 0 -parallel 1 -v -run '^Test(Capture|DNSMany|ACMERenewal|Peering)' ./tests/e2e
	MESH_NEIGHBOURS_WINDOW=2s go test -tags integration -count=1 -v -run '^TestGatewayNeighbours$$' ./tests/conformance

.PHONY: test-docs
test-docs: ## parse or run every snippet of the documentation
	go test -tags integration -count=1 ./tests/docs/...

# The programs that tests build are those without cgo, which the cache has.
.PHONY: race
race: setup ## every package under the race detector
	packages=$$($(UNIT)); CGO_ENABLED=1 go test -tags integration -race -exec 'env CGO_ENABLED=0' -timeout 20m $$packages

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
bench: build ## measure mesh-proxy beside HAProxy, Envoy, nginx (BENCH=-quick)
	@tests/setup/tools.sh bench || [[ $$? == 3 ]] # who is missing stands in the report
	go build $(BUILD) -o bin/bench ./tests/bench
	exec bin/bench $(BENCH)

.PHONY: bench-server
bench-server: build $(TOOLS)/etcd ## measure the servers beside etcd and bare Raft (BENCH_SERVER=-quick)
	go build -o bin/bench-server ./tests/bench/server
	exec bin/bench-server $(BENCH_SERVER)

# A module of its own says which version: distributions have older ones.
ETCD_MODULE := tests/bench/server/etcd
$(TOOLS)/etcd: $(ETCD_MODULE)/go.mod $(ETCD_MODULE)/go.sum $(ETCD_MODULE)/main.go
	@mkdir -p $(@D)
	go -C $(ETCD_MODULE) build -trimpath -buildvcs=false -o $(CURDIR)/$@ .

.PHONY: lint
lint: $(TOOLS)/golangci-lint-$(GOLANGCI_LINT) $(TOOLS)/ruff-$(RUFF) $(TOOLS)/mypy-$(MYPY) $(ANSIBLE) $(NODE_MODULES) ## linters and type checkers of Go, TypeScript, shell, Python and Ansible
	@tests/setup/tools.sh lint
	go mod tidy -diff
	! git grep -n -E '^(<{7}|>{7}) ' # the rest of a merge
	GOGC=400 GOMEMLIMIT=4GiB $< run $(PKGS)
	GOOS=windows GOGC=400 GOMEMLIMIT=4GiB $< run --tests=false --disable unused $$(git ls-files '*_windows.go' '*_other.go' | xargs dirname | sort -u | sed 's|^|./|')
	cd server/ui && npm run --silent check
	shellcheck .ci/run $$(git ls-files '*.sh' ':!terraform/examples')
	$(TOOLS)/ruff-$(RUFF)/bin/ruff check --select E,F,I,B,UP,ANN --line-length 120 $$(git ls-files '*.py')
	$(TOOLS)/ruff-$(RUFF)/bin/ruff format --check --line-length 120 $$(git ls-files '*.py')
	$(TOOLS)/mypy-$(MYPY)/bin/python -m mypy --strict --ignore-missing-imports $$(git ls-files '*.py' ':!ansible')
	@mkdir -p $(COLLECTION) && ln -sfn $(CURDIR)/ansible $(COLLECTION)/mesh
	cd bin/lint && $(CURDIR)/$(TOOLS)/mypy-$(MYPY)/bin/python -m mypy --strict --ignore-missing-imports -p ansible_collections.meshd.mesh
	cd $(COLLECTION)/mesh && PATH=$(CURDIR)/$(ANSIBLE)/bin:$$PATH ANSIBLE_COLLECTIONS_PATH=$(CURDIR)/bin/lint PYTHONWARNINGS=ignore ansible-lint --offline

$(NODE_MODULES): server/ui/package-lock.json
	@tests/setup/tools.sh lint
	cd server/ui && npm ci --no-audit --no-fund

# Python and Ansible find a collection by the folders that it is in.
COLLECTION := bin/lint/ansible_collections/meshd

# Python's tools come from PyPI, each into a folder of its own.
$(TOOLS)/ruff-$(RUFF) $(TOOLS)/mypy-$(MYPY):
	@tests/setup/tools.sh lint
	@rm -rf $@.tmp
	python3 -m venv $@.tmp
	$@.tmp/bin/pip install --quiet --disable-pip-version-check $(subst -,==,$(@F))
	@mv $@.tmp $@

$(ANSIBLE):
	@tests/setup/tools.sh lint
	@rm -rf $@.tmp
	python3 -m venv $@.tmp
	$@.tmp/bin/pip install --quiet --disable-pip-version-check ansible-core==$(ANSIBLE_CORE) ansible-lint==$(ANSIBLE_LINT)
	@sed -i 's|$@.tmp|$@|g' $$(grep -lI '$@.tmp' $@.tmp/bin/*)
	@mv $@.tmp $@

.PHONY: fmt
fmt: $(TOOLS)/golangci-lint-$(GOLANGCI_LINT) ## format the code as lint wants it
	$< fmt

.PHONY: vuln
vuln: $(TOOLS)/govulncheck-$(GOVULNCHECK) ## look for known vulnerabilities (asks vuln.go.dev)
	$< $(PKGS)

.PHONY: gen
gen: $(TOOLS)/protoc-gen-go-$(PROTOC_GEN_GO) $(TOOLS)/protoc-gen-go-grpc-$(PROTOC_GEN_GO_GRPC) ## generate code from the .proto files
	@tests/setup/tools.sh gen
	protoc \
		--plugin=protoc-gen-go=$(TOOLS)/protoc-gen-go-$(PROTOC_GEN_GO) \
		--plugin=protoc-gen-go-grpc=$(TOOLS)/protoc-gen-go-grpc-$(PROTOC_GEN_GO_GRPC) \
		--go_out=. --go_opt=paths=source_relative \
		--go-grpc_out=. --go-grpc_opt=paths=source_relative \
		server/meshpb/*.proto proxy/callout/*.proto

.PHONY: gen-check
gen-check: gen ## fail if generated code differs from what is committed
	git diff --exit-code -- server/meshpb proxy/callout

PACKAGERS := $(TOOLS)/nfpm-$(NFPM) $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD)
package test-packages: export NFPM := $(abspath $(TOOLS)/nfpm-$(NFPM))
package test-packages: export SBOM := $(abspath $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD))

.PHONY: package
package: $(PACKAGERS) ## build deb, rpm, apk, tarballs and container images into bin/package
	@tests/setup/tools.sh package
	cmd/packaging/build.sh '$(VERSION)' bin/package

.PHONY: test-packages
test-packages: $(PACKAGERS)
	go test -tags integration -count=1 ./tests/packages

# It makes packages, and runs the distribution's Ansible and a current one.
test-ansible: $(PACKAGERS) $(ANSIBLE)
test-ansible: export NFPM := $(abspath $(TOOLS)/nfpm-$(NFPM))
test-ansible: export SBOM := $(abspath $(TOOLS)/cyclonedx-gomod-$(CYCLONEDX_GOMOD))
test-ansible: export ANSIBLE := $(abspath $(ANSIBLE))

# Terraform, or the OpenTofu that setup-fleet installed in its place.
test-terraform docs-terraform: export TERRAFORM ?= $(firstword $(shell type -P terraform) $(abspath $(wildcard $(TOOLS)/opentofu-*/bin/tofu)) terraform)
test-terraform docs-terraform: $(TOOLS)/tfplugindocs-$(TFPLUGINDOCS)
test-terraform docs-terraform: export TFPLUGINDOCS := $(abspath $(TOOLS)/tfplugindocs-$(TFPLUGINDOCS))

.PHONY: docs-terraform
docs-terraform: ## write the Terraform provider's reference anew (root)
	go test -tags integration -count=1 -run TestReference ./tests/terraform -update

test-ui: $(NODE_MODULES)

.PHONY: test-images test-terraform test-ansible test-traffic test-consultest test-ui
test-images test-terraform test-ansible test-traffic test-consultest test-ui: test-%:
	go test -tags integration -count=1 -timeout 20m ./tests/$*

.PHONY: clean
clean: ## remove what was built, the tools too
	rm -rf bin

# A tool's file carries its version, so that a new pin builds a new one and an
# old one is kept over `git switch`. $(1) name, $(2) version, $(3) package.
define tool
$(TOOLS)/$(1)-$(2):
	@mkdir -p $(TOOLS)/$(1).tmp
	GOBIN=$$(CURDIR)/$(TOOLS)/$(1).tmp GOFLAGS= go install $(3)@$(2)
	@mv $(TOOLS)/$(1).tmp/$(1) $$@
	@rmdir $(TOOLS)/$(1).tmp
endef
$(eval $(call tool,golangci-lint,$(GOLANGCI_LINT),github.com/golangci/golangci-lint/v2/cmd/golangci-lint))
$(eval $(call tool,govulncheck,$(GOVULNCHECK),golang.org/x/vuln/cmd/govulncheck))
$(eval $(call tool,protoc-gen-go,$(PROTOC_GEN_GO),google.golang.org/protobuf/cmd/protoc-gen-go))
$(eval $(call tool,protoc-gen-go-grpc,$(PROTOC_GEN_GO_GRPC),google.golang.org/grpc/cmd/protoc-gen-go-grpc))
$(eval $(call tool,nfpm,$(NFPM),github.com/goreleaser/nfpm/v2/cmd/nfpm))
$(eval $(call tool,tfplugindocs,$(TFPLUGINDOCS),github.com/hashicorp/terraform-plugin-docs/cmd/tfplugindocs))
$(eval $(call tool,cyclonedx-gomod,$(CYCLONEDX_GOMOD),github.com/CycloneDX/cyclonedx-gomod/cmd/cyclonedx-gomod))
