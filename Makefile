# Everything a contributor types. `make demo` and `make test` are the two to begin with.
SHELL := /bin/bash
CARGO ?= cargo
# One profile for the demo, the tests and the benchmarks, so that everything compiles once.
PROFILE := --release
# Of `make conformance` and `make environments`: folders of tests/conformance, of examples/environments. Of `make acceptance`:
# parts of scripts/acceptance.sh. If empty, all.
ONLY ?=
# Of `make acceptance`: simulator, mesh, engines, cuda, ecosystem or packages. If empty, all.
SUITE ?=
# Of `make dist` and `make packages`: linux-x86_64, linux-aarch64, windows-x86_64 or macos-aarch64. If empty, this machine's.
PLATFORM ?=
# Of `make soak`.
HOURS ?= 2
SEED ?= 1
TARGET := $(or $(CARGO_TARGET_DIR),target)

.PHONY: help build demo dist packages image openapi reference layouts site check test test-all conformance environments acceptance soak cuda-check bench verify audit fmt setup

help:
	@echo "make build    compile everything"
	@echo "make demo     compile the program alone; then five processes train, lose their leader and recover"
	@echo "make packages a Python wheel, an archive and a .deb, in target/packages (PLATFORM=windows-x86_64: for another system)"
	@echo "make image    an OCI image, in target/packages"
	@echo "make test     the quick tests, which need only what the build needs"
	@echo "make test-all all tests that CI runs, and a list of those that it skipped"
	@echo "make conformance   usual SDKs, unmodified, against a mesh with a real model (ONLY=litellm: one of them)"
	@echo "make environments  ten steps of a real model in each of examples/environments, and with agents' frameworks (ONLY=mcp: one of them)"
	@echo "make acceptance    both of them, and the other tests that take too long for every change (SUITE=mesh: one suite, ONLY=homes: one part)"
	@echo "make soak     hours of churn, cuts and kills, judged (HOURS=2 SEED=1); root, for the cuts"
	@echo "make cuda-check    compile for GPUs and test the engine on the first one, if there is one (brings a CUDA toolkit)"
	@echo "make bench    measure this machine"
	@echo "make verify   formatting, lints and types (Rust, Python, JavaScript), links, purity of the protocol crate"
	@echo "make openapi  generate the control routes of docs/openapi.json from their types"
	@echo "make reference     generate the references of the commands and of the Python package from their definitions"
	@echo "make layouts  record the types that nodes send and store, under a protocol number and a store format that are not released"
	@echo "make site     the manual as a searchable site, in target/site"
	@echo "make audit    known vulnerabilities and licences of dependencies (needs cargo-deny)"

setup:
	@scripts/setup.sh

build: setup
	$(CARGO) build $(PROFILE) --locked --workspace

demo:
	@scripts/setup.sh --demo
	$(CARGO) build $(PROFILE) --locked -p starling-node
	$(TARGET)/release/starling demo --report report

# The program that packages ship: with RocksDB linked in and for an old glibc, so that it runs on other machines.
dist:
	@ROCKSDB_COMPILE=1 scripts/setup.sh
	scripts/cross.sh $(PLATFORM)

packages: dist
	scripts/packages.sh $(PLATFORM)

image: packages
	scripts/image.sh

test: setup
	scripts/test.sh

check: test

test-all:
	@scripts/setup.sh --test-all
	scripts/test.sh
	scripts/test_rest.sh

conformance: build
	scripts/conformance.sh $(ONLY)

environments: build
	scripts/environments.sh $(ONLY)

acceptance: build
	scripts/acceptance.sh $(or $(ONLY),$(if $(SUITE),--suite $(SUITE)))

soak: build
	STARLING_TEST_PATIENCE=$${STARLING_TEST_PATIENCE:-3} $(TARGET)/release/soak --hours $(HOURS) --seed $(SEED) --log soak/$(shell date +%Y%m%d-%H%M%S)

cuda-check: setup
	scripts/cuda.sh

# The peer is a package of its own, so that nothing of it comes into our binaries.
bench: build
	$(CARGO) build $(PROFILE) --locked --manifest-path tests/peers/iroh-blobs/Cargo.toml --target-dir $(TARGET)/peers
	STARLING_LOG=error $(TARGET)/release/starling bench all

openapi: setup
	UPDATE_OPENAPI=1 $(CARGO) test $(PROFILE) --locked -p starling-daemon --lib http::openapi::tests::the_document_has_the_control

reference: setup
	UPDATE_REFERENCE=1 $(CARGO) test $(PROFILE) --locked -p starling-node --lib the_command_reference
	scripts/python_reference.py

layouts: setup
	UPDATE_LAYOUTS=1 $(CARGO) test $(PROFILE) --locked -p starling-protocol --test integration layouts::

site:
	scripts/site.sh

fmt:
	$(CARGO) fmt --all

verify: setup
	scripts/verify.sh

audit:
	$(CARGO) deny --locked check
