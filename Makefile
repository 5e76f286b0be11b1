export CGO_ENABLED := 0
# Every target uses the same flags so that all of them share the build cache. The linker
# strips binaries and tests of their DWARF, which takes a seventh of the compiler's time.
export GOFLAGS := $(GOFLAGS) -trimpath -gcflags=all=-dwarf=false
# The compiler spends less time on garbage with a larger heap. On a few cores, which the other
# packages keep busy, its own threads cost a tenth of its time and gain nothing.
FEW_CORES := $(filter 1 2 3 4,$(shell getconf _NPROCESSORS_ONLN))
GOFLAGS += '-toolexec=env GOGC=800 GOMEMLIMIT=2GiB $(if $(FEW_CORES),GOMAXPROCS=1)'

VERSION := $(shell git describe --tags --always --dirty 2>/dev/null || echo unknown)
COMMIT := $(shell git rev-parse --short=12 HEAD 2>/dev/null)
LDFLAGS := -s -w -X trivet/internal/build.Version=$(VERSION) -X trivet/internal/build.commit=$(COMMIT)

.PHONY: build trivet manuals install uninstall help demo demo-kubernetes image packages release record-release gen reference fmt check deps test stress test-e2e proof fuzz chaos sim trivet-strict trivet-chaos example bench bench-check clean
# Tests must not overlap, and go uses all cores anyway.
.NOTPARALLEL:

build: trivet manuals ## Build bin/trivet, its completions and man pages and, for Linux, bin/trivet-bench
	@[ "$$(go env GOOS)" != linux ] || sh .ci/build ./cmd/trivet-bench -ldflags '$(LDFLAGS)' -o bin/

trivet: ## Build only bin/trivet
	@sh .ci/build ./cmd/trivet -ldflags '$(LDFLAGS)' -o bin/

manuals:
	@rm -rf bin/man
	@GOOS= GOARCH= go run ./cmd/trivet/internal/docgen completions bin/completions
	@GOOS= GOARCH= go run ./cmd/trivet/internal/docgen man bin/man '$(VERSION)' "$$(date +%F)"

install: ## Install trivet, its completions and its man pages; takes PREFIX (default /usr/local) and DESTDIR
	@sh .ci/install

uninstall: ## Remove what install has installed
	@sh .ci/install -remove

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "  %-16s %s\n", $$1, $$2}' Makefile

demo: trivet ## Take a tour: a bug, an intercept, a failover, a rollout and a trace
	bin/trivet demo

demo-kubernetes: trivet ## Install, use, upgrade and uninstall trivet on a temporary Kubernetes (needs root and deps)
	TRIVET_PROOF=1 TRIVET_BIN=$(CURDIR)/bin/trivet go -C test/kubernetes test -tags e2e -vet=off -timeout 20m -run TestLifecycle -demo

# Compiling outside Docker uses the build cache, and needs no base image.
image: ## Build the trivet:dev image for the current cluster or Docker; TRIVET_ARCH=arm64 overrides
	set -e; arch=$$(bash deploy/image-arch.sh); umask 022; \
	GOOS=linux GOARCH=$$arch go build -v -ldflags '$(LDFLAGS)' -o bin/linux-$$arch/ ./cmd/trivet; \
	GOOS= GOARCH= go run ./cmd/trivet/internal/licenses -version '$(VERSION)' bin/linux-$$arch/licenses linux; \
	docker build --file Dockerfile --target prebuilt --platform linux/$$arch --tag "$${TRIVET_IMAGE:-trivet:dev}" bin/linux-$$arch

packages: ## Build this machine's archive, deb and rpm for HEAD in dist/, with Go alone
	rm -rf dist
	bash .ci/release -local dist

release: ## Build the archives, packages, images, chart, VS Code extension and SBOM for HEAD in dist/ (needs Buildah)
	rm -rf dist
	bash .ci/release dist

record-release: ## Have each commit in test/kit/released/releases.txt write the stored files that it still lacks in test/formats
	go run ./test/formats/record

gen: ## Regenerate protobuf code, eBPF objects, guests, the sidecar's helper and docs/reference
	bash proto/gen.sh
	for s in $$(find node -path '*/bpf/build.sh') local/network/sidecar/helper/build.sh; do bash "$$s" || exit; done
	go test -tags e2e ./modules -run MatchSources -rebuild
	$(MAKE) reference

reference: ## Regenerate only docs/reference
	go run ./cmd/trivet/internal/docgen reference docs/reference

fmt: ## Format Go and protobuf sources
	"$$(.ci/tool golangci-lint)" fmt
	"$$(.ci/tool buf)" format --write --path proto/trivet

check: ## Run linters, type checks for other systems, the generated-code check and the comparison with the last release
	bash .ci/check

PKG := ./...

# "make check" runs vet. Many tests wait on sockets, so a few cores can run more packages at once.
# The tests have small heaps, and collecting them at the default pace takes an eighth of their time.
test: ## Run the tests that need only Go; PKG=./node/... selects packages
	GOGC=400 go run ./test/kit/report go test -json -vet=off $(if $(FEW_CORES),-p 4) $(PKG)
	@echo 'make test-e2e adds eBPF, containers, Kubernetes and the race detector. It needs root and "make deps".'
	@echo 'make proof adds hours of chaos, soak and generated tests.'

deps: ## List and install the Debian packages for test-e2e and gen (needs root)
	bash .ci/deps

test-e2e: trivet-strict ## Run the tests that need root, other programs or the race detector; takes PKG too
	go run ./test/kit/report -allow .ci/skips.allow -slowest 20 bash .ci/e2e $(PKG)

proof: trivet-strict ## Run the long failure tests in docs/design/proofs.md; PARTS="siege soak" selects some; takes STRIKES (needs root)
	$(if $(STRIKES),TRIVET_STRIKES=$(STRIKES) )bash .ci/proof $(PARTS)

fuzz: ## Run every fuzz target for FUZZTIME (default 5m)
	bash .ci/fuzz

# option returns the flag $(1) with the value of the variable $(2), if that is set.
option = $(if $($(2)),--$(1) '$($(2))')
RUN_OPTIONS = $(strip $(call option,seed,SEED) $(call option,duration,DURATION) $(call option,plant,PLANT))

stress: ## Search for flaky tests by repeating those of "make test" for hours; takes PKG, RUN, COUNT, ON, SEED
	@go run ./test/kit/stress $(call option,count,COUNT) $(call option,on,ON) $(call option,run,RUN) $(call option,seed,SEED) $(PKG)

# Faults and planted bugs belong to one suite.
SUITES = $(if $(FAULTS)$(PLANT),raft,operate strike raft)
STRIKE_OPTIONS = $(call option,seed,SEED) $(call option,strikes,STRIKES)
chaos: build trivet-chaos ## Restore and recover servers, and strike inside such operations; then crash actors, block logs, and kill, pause and (with root) partition servers under load, and write bin/chaos.html; takes SUITES, SEED, FAULTS, DURATION, STRIKES, PLANT
	@$(foreach suite,$(SUITES),bin/trivet-bench chaos $(suite) --trivet bin/trivet-chaos $(call option,faults,FAULTS) \
		$(if $(filter raft,$(suite)),--report bin/chaos.html) $(if $(filter strike,$(suite)),$(STRIKE_OPTIONS),$(RUN_OPTIONS)) &&) true

sim: build ## Simulate the manager under faults and repairs for a minute; SEED replays one run; takes DURATION, PLANT
	@bin/trivet-bench sim $(RUN_OPTIONS)

trivet-strict: ## Build bin/strict/trivet, which reports recovered panics and blocked actors to the test that starts it
	@sh .ci/build ./cmd/trivet -tags strict -ldflags '$(LDFLAGS)' -o bin/strict/

trivet-chaos: ## Build bin/trivet-chaos, in which chaos tests can also break actors, the disk and the clock
	mkdir -p bin
	go build -tags chaos -overlay "$$(go run ./test/kit/fault/hooks bin)" -ldflags '$(LDFLAGS)' -o bin/trivet-chaos ./cmd/trivet

example: trivet ## Run the gRPC client in examples/go on a temporary cluster, and kill the leader
	@TRIVET_BIN='$(CURDIR)/bin/trivet' go -C test/core test -vet=off -run '^TestGoExample$$'

bench: build ## Measure a tunnel beside plain TCP and, if installed, ssh -R, chisel and frp, and write bin/bench.html
	@bin/trivet-bench overview bin/bench.html

bench-check: build ## Fail if commands or tunnels are clearly slower than at BASE=COMMIT (needs root)
	@git cat-file -e '$(BASE)^{commit}' 2>/dev/null || { echo 'BASE must name a commit, as in: make bench-check BASE=main' >&2; exit 2; }
	set -e; base=$$(mktemp -d); trap 'rm -rf "$$base"' EXIT; \
	git archive '$(BASE)' | tar -x -C "$$base"; \
	go -C "$$base" build -ldflags '-s -w' -o trivet-base ./cmd/trivet; \
	bin/trivet-bench check "$$base/trivet-base"

clean: ## Remove build output
	rm -rf bin dist
