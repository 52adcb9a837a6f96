# `make help` lists the targets. The tests are in tests/test.mk and tests/soak.mk.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# All checkouts share one target directory, so that dependencies are compiled once.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/kosfs/target
export PATH := $(HOME)/.cargo/bin:$(PATH)
# The crate links this library instead of compiling RocksDB file by file.
export ROCKSDB_LIB_DIR := $(CARGO_TARGET_DIR)/rocksdb
export ROCKSDB_STATIC := 1
# Where RocksDB comes from: auto, download or source (tools/rocksdb.sh).
ROCKSDB := auto
# The Cargo profile: release or dist.
PROFILE := release
# The architecture of `make dist`: amd64 or arm64. Both are built on x86-64.
ARCH := amd64
# `kos --version` and `kos status` show this commit. It is empty outside a git checkout.
KOS_COMMIT ?= $(shell git rev-parse --short=8 HEAD 2>/dev/null)
# Expand it once, so that a commit during a long run does not give the programs different versions.
export KOS_COMMIT := $(KOS_COMMIT)
PREFIX ?= /usr/local
# mount(8) looks for helpers nowhere else.
SBIN ?= /sbin

SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
BIN := $(CARGO_TARGET_DIR)/$(PROFILE)
# sudo drops the environment, and kos reads its defaults from it.
AS_ROOT := $(SUDO) env $(if $(KOS_MOUNT),KOS_MOUNT="$(KOS_MOUNT)") $(if $(KOS_STATE),KOS_STATE="$(KOS_STATE)")
KOS := $(AS_ROOT) "$(BIN)/kos"
INSTALL := $(SUDO) install -D -m 0755

# To build
DEPS += build-essential# the linker, and the C++ compiler for RocksDB
DEPS += clang# bindgen reads RocksDB's headers with it, and kernels are compiled by it
DEPS += libclang-dev# the library through which bindgen does
DEPS += pkg-config# finds system libraries for build scripts
# To run
DEPS += fuse3# fusermount3, for mounts and unmounts by users
DEPS += attr# setfattr and getfattr: policies are extended attributes
DEPS += acl# setfacl and getfacl
DEPS += curl# tells of the end of jobs that ask for it
DEPS += ca-certificates# verifies the servers of upstream directories
# To build the release files
DIST_DEPS += rpm# rpmbuild
DIST_DEPS += python3-hatchling# builds the wheel
# For the benchmark only
BENCH_DEPS += ocl-icd-opencl-dev# builds the reference OpenCL program
BENCH_DEPS += task-spooler# a queue for programs of one machine
BENCH_DEPS += slurm-wlm python3-distributed# what clusters start programs with; Ray too, if pip has installed it
BENCH_DEPS += libopenblas0-pthread# numpy multiplies by it
BENCH_DEPS += glusterfs-server iproute2# a distributed filesystem, for comparison
BENCH_DEPS += moosefs-master moosefs-chunkserver moosefs-client# another distributed filesystem, for comparison
BENCH_DEPS += nfs-ganesha nfs-ganesha-vfs libnfs-utils rpcbind# an NFS server and client, for comparison
BENCH_DEPS += s3fs# mounts a bucket, for comparison with upstream directories
BENCH_DEPS += time# measures the memory of commands
BENCH_DEPS += bindfs# a filesystem behind FUSE that stores nothing: what is slow for it, too, is the kernel's way to it

STEP := tools/step.sh
MACHINES := $(SUDO) env CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)" KOS_PROFILE=$(PROFILE)
# Select programs with --bin, not packages with -p, which would change the dependencies' features and recompile them.
BUILD := cargo build --profile $(PROFILE) --locked --workspace
# A mount and a job need only the first programs, and mount-kosfs.
CORE_PROGRAMS := kos fabricd
PROGRAMS := $(CORE_PROGRAMS) kos-kernel kos-serve kos-csi kos-upstream

.PHONY: help deps toolchain rocksdb build install install-core docs dist dist-files run cluster demo stop bench gpu gpu-test gpu-bench clean

help:
	@echo "make run        build and install kosfs, mount it at /kos, and run a demonstration job"
	@echo "make stop       unmount and stop; the data is kept"
	@echo "make cluster    run a job on six local nodes, and kill two of them"
	@echo "make demo       serve a language model on three simulated machines while the leader loses power"
	@echo "make test       run the lints and the fast tests"
	@echo "make test-full  also run the slow tests"
	@echo "make soak       run the long suites, which take many hours"
	@echo "make dist       build the Debian package, the RPM, the tarball and the wheel in dist/ (ARCH=arm64 for ARM64)"
	@echo "make docs       build the manual as a website in target/site"
	@echo "make build | install | bench | gpu-test | gpu-bench | clean"

deps:
	@tools/deps.sh $(DEPS)

toolchain:
	@command -v cargo >/dev/null || { echo "make: cargo is missing: install Rust 1.100 (rustup toolchain install 1.100)" >&2; exit 1; }

# Before anything that cargo builds: nothing links without it.
rocksdb: deps toolchain
	@tools/rocksdb.sh "$(ROCKSDB_LIB_DIR)" $(ROCKSDB)

build: rocksdb
	$(BUILD)

install-core: PROGRAMS := $(CORE_PROGRAMS)
install install-core: rocksdb
	$(BUILD) $(addprefix --bin ,$(PROGRAMS) mount-kosfs)
	$(INSTALL) -t "$(PREFIX)/bin" $(addprefix "$(BIN)"/,$(PROGRAMS))
	$(INSTALL) "$(BIN)/mount-kosfs" "$(SBIN)/mount.kosfs"

# Only the prebuilt RocksDB comes with a static C++ library that works with an old glibc.
dist:
	@$(MAKE) --no-print-directory dist-files PROFILE=dist ROCKSDB=download

BIN.amd64 := $(BIN)
BIN.arm64 := $(CARGO_TARGET_DIR)/arm64/aarch64-unknown-linux-gnu/$(PROFILE)
CROSS.arm64 := tools/cross-arm64.sh
dist-files: rocksdb
	$(if $(BIN.$(ARCH)),,$(error ARCH must be amd64 or arm64))
	@tools/deps.sh $(DIST_DEPS)
	$(CROSS.$(ARCH)) $(BUILD) $(addprefix --bin ,$(PROGRAMS) mount-kosfs) --example kos-pages
	@$(CROSS.$(ARCH)) tools/package/build.sh "$(BIN.$(ARCH))" $(ARCH)

docs:
	@tools/site.sh

# The first run starts the job as soon as the core programs are built, and builds the others afterwards.
IS_FIRST := $(if $(wildcard $(BIN)/kos-kernel),,yes)
run: $(if $(IS_FIRST),install-core,install)
	@$(KOS) up
	@$(AS_ROOT) KOS="$(BIN)/kos" tools/demo.sh
ifdef IS_FIRST
	@printf '\nmake: kosfs is ready to use. Building the console, kos upstream, and the support for kernels and WebAssembly:\n'
	@$(MAKE) --no-print-directory install
	@$(KOS) up
endif

# Six nodes in a directory of their own, two of which are killed under the main job.
cluster: build
	@$(AS_ROOT) KOS="$(BIN)/kos" tools/cluster.sh

# Three machines made of namespaces. MODEL=DIR takes a real model in place of the tiny one (examples/serve).
demo: build
	@tools/deps.sh iproute2 python3 $(if $(MODEL),python3-numpy)
	@$(MACHINES) $(if $(MODEL),MODEL="$(MODEL)") examples/serve/machines.sh

# Exit 3 says that nothing was running: what stop is for.
stop: toolchain
	@[ -x "$(BIN)/kos" ] || { echo "make: nothing is built, so nothing of it runs"; exit 0; }; \
	$(KOS) down || { code=$$?; [ "$$code" = 3 ] || exit "$$code"; }

include tests/test.mk tests/soak.mk

bench: test-full-deps build
	@tools/deps.sh $(BENCH_DEPS) || echo "make: the benchmark continues without the missing packages"
	@$(STEP) bench $(AS_ROOT) CARGO_MANIFEST_DIR="$(CURDIR)/tests" $(foreach name,KOS_BENCH_ONLY KOS_BENCH_SCALE,$(if $($(name)),$(name)="$($(name))")) "$(BIN)/kos-bench"
	@$(STEP) opencl $(SUDO) benches/opencl/compare.py "$(BIN)"
	@for name in small-files large-files nfs cache-dirs; do \
		[[ $$name = *"$(KOS_BENCH_ONLY)"* ]] || continue; \
		$(STEP) "$$name" $(MACHINES) benches/cluster/run.py "$$name" --scale "1/$(or $(KOS_BENCH_SCALE),1)"; \
	done
	@[[ encryption != *"$(KOS_BENCH_ONLY)"* ]] || $(STEP) encryption $(SUDO) benches/encryption.py "$(BIN)/kos"
	@[[ scale-model != *"$(KOS_BENCH_ONLY)"* ]] || $(STEP) scale-model $(MACHINES) benches/cluster/scale.py
	@[[ rebuild != *"$(KOS_BENCH_ONLY)"* ]] || $(STEP) rebuild $(MACHINES) benches/cluster/rebuild.py
	@[[ growth != *"$(KOS_BENCH_ONLY)"* ]] || $(STEP) growth $(SUDO) benches/growth.py --kos "$(BIN)/kos"
	@if [[ upstream = *"$(KOS_BENCH_ONLY)"* ]]; then \
		$(STEP) upstream $(MACHINES) benches/upstream/run.py --scale "1/$(or $(KOS_BENCH_SCALE),1)"; \
	fi

gpu:
	@nvidia-smi -L 2>/dev/null | grep -q '^GPU' || { echo "make: no GPU here: nvidia-smi, which comes with NVIDIA's driver, shows none" >&2; exit 1; }

# Tests the GPUs of this machine, and writes gpu-report.txt.
gpu-test: test-full-deps build
	@$(STEP) gpu tests/gpu/run.sh "$(BIN)"

gpu-bench: gpu build
	@$(STEP) gpu-bench $(AS_ROOT) python3 tests/gpu/bench.py "$(BIN)"
	@$(STEP) gpu-models $(AS_ROOT) "$$(command -v python3)" benches/gpu_models.py "$(BIN)/kos"

clean: toolchain
	cargo clean
