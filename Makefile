# make run: a filesystem at /kos. make test: everything that must hold. make stop: unmount and stop.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# One target directory, one profile and no RUSTFLAGS for build, test, clippy and CI: RocksDB is compiled once.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/kosfs/target
export PATH := $(HOME)/.cargo/bin:$(PATH)
# The crate links this library instead of compiling RocksDB file by file.
export ROCKSDB_LIB_DIR := $(CARGO_TARGET_DIR)/rocksdb
export ROCKSDB_STATIC := 1
# Tests wait more than they compute.
export NEXTEST_TEST_THREADS ?= $(shell echo $$((2 * $$(nproc))))
# `kos --version` and `kos status` show this commit. It is empty outside a git checkout.
export KOS_COMMIT ?= $(shell git rev-parse --short=8 HEAD 2>/dev/null)
PREFIX ?= /usr/local
# mount(8) looks for helpers nowhere else.
SBIN ?= /sbin

SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
BIN := $(CARGO_TARGET_DIR)/release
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
# To test: programs that use the mount as their users would
TEST_DEPS += sqlite3# databases in both journal modes
TEST_DEPS += rsync# round trips with links, ACLs and xattrs
TEST_DEPS += fio# verified random overwrites
TEST_DEPS += stress-ng# filesystem stressors
TEST_DEPS += vim-tiny# an editor that drops jobs as editors do
TEST_DEPS += git# clone, gc, fsck
TEST_DEPS += iproute2# machines of a test, each with a network of its own
TEST_DEPS += nftables# a cable that loses some of what goes over it
TEST_DEPS += python3-numpy# examples: arrays mapped from regions
TEST_DEPS += squashfs-tools# packs images as Apptainer does
TEST_DEPS += chromium fonts-dejavu-core tmux# the console in a browser and in a terminal
TEST_DEPS += e2fsprogs# the disks of the chaos suite's machines
TEST_DEPS += procps# pgrep finds the processes that the chaos suite stops
TEST_DEPS += shellcheck# lints shell scripts
TEST_DEPS += python3-venv# installs ruff and mypy, and the Python tools of the long suites
TEST_DEPS += python3-pip python3-hatchling# build and install the Python package without a network
TEST_DEPS += sudo# the tutorials run as an ordinary user
TEST_DEPS += pocl-opencl-icd ocl-icd-libopencl1# an OpenCL device that needs no GPU
TEST_DEPS += googletest# an example: a real C++ project to compile
TEST_DEPS += ccache# shares a cache directory between two machines
TEST_DEPS += python3-botocore# fills the buckets of the upstream tests
TEST_DEPS += strace# stalls one thread of the daemon
# For the long suites only: it is large, and brings a server of its own
SOAK_DEPS += postgresql# initdb, pgbench, recovery and checksums
SOAK_DEPS += systemd-container mmdebstrap# a Debian of its own that boots with the package
SOAK_DEPS += prometheus# scrapes the console, with the rules and the board's queries
SOAK_DEPS += nfs-ganesha nfs-ganesha-vfs libnfs-utils# exports a mount, and reads that
SOAK_DEPS += openmpi-bin libopenmpi-dev python3-torch# programs over several machines
SOAK_DEPS += ffmpeg# an example: a video is transcoded in pieces
SOAK_DEPS += slurmctld slurmd slurm-client munge# the real Slurm, for comparison
SOAK_DEPS += buildah skopeo# build the container images that jobs run
SOAK_DEPS += slirp4netns# lets the machines of a test reach the Hugging Face Hub
# For the benchmark only
BENCH_DEPS += ocl-icd-opencl-dev# builds the reference OpenCL program
BENCH_DEPS += task-spooler# a queue for programs of one machine
BENCH_DEPS += slurm-wlm python3-distributed# what clusters start programs with; Ray too, if pip has installed it
BENCH_DEPS += libopenblas0-pthread# numpy multiplies by it
BENCH_DEPS += glusterfs-server iproute2# a distributed filesystem, for comparison
BENCH_DEPS += moosefs-master moosefs-chunkserver moosefs-client# another distributed filesystem, for comparison
BENCH_DEPS += s3fs# mounts a bucket, for comparison with upstream directories
BENCH_DEPS += bindfs# a filesystem behind FUSE that stores nothing: what is slow for it, too, is the kernel's way to it

STEP := tools/step.sh
# Tests mount and make namespaces: they run as root, whoever builds them.
TEST := "$(CARGO_TARGET_DIR)/conda/nextest/bin/cargo-nextest" nextest run --release --locked --workspace
ifneq ($(SUDO),)
TEST += --config 'target."cfg(unix)".runner = ["sudo", "-E", "env", "PATH=$(PATH)"]'
endif

MACHINES := $(SUDO) env CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)"
TUTORIALS := $(MACHINES) tests/tutorials/run.py
CHAOS := $(MACHINES) tests/chaos/run.py
# The faults of make test, for two clusters that run at the same time. make soak runs all faults.
FAULTS_1 := kill-daemon,kill-mount,stop-6,cut-5,one-way-out,lossy,slow-disk,hung-disk-8
FAULTS_2 := full,flicker,down,drain,upgrade,clone,flip-bits
# This test checks a documented latency limit, so it runs while no other test competes for the CPU.
LATENCY_TEST := stalled_node_delays_writes_within_documented_limit
# This test calls sync(2), which waits for every mount of the machine, so it also runs alone.
SYNC_TEST := sync_and_syncfs_flush
# These modules mostly wait for timeouts and restarts. They run in a step of their own, to even out the parallel steps.
WAITING_TESTS := stalled_disks:: restart::
# Selects the top-level `tests` module of each library. No other unit tests depend on the FUSE backend.
BACKEND_TESTS := tests:: --skip ::tests:: --skip $(SYNC_TEST)
# These tests need a mount on the Unix socket. The leader keeps the unnamed files of a remote mount for an hour.
LOCAL_TESTS := passthrough:: fstab killed_mounts_unnamed_files
# Expands to the arguments that select the cluster tests of a target, which is test or soak.
cluster_tests = --exact $(shell sed -n 's/^$(1) //p' tests/cluster-tests.txt)

.PHONY: help deps test-deps toolchain rocksdb build install package first-build run cluster demo stop test test-own test-others test-tools test-suites test-faults test-backends test-chaos-1 test-chaos-2 test-fuzz soak bench gpu gpu-test gpu-bench clean

help:
	@echo "make run     build, start a node here, mount it at /kos and show what it does"
	@echo "make cluster six nodes here, two of which are killed under a running job"
	@echo "make demo    a language model answers on three machines here, and the leader's plug is pulled"
	@echo "make stop    unmount and stop; the data stays"
	@echo "make test    everything: format, lints, licences, unit and integration tests, suites"
	@echo "make package a Debian package of it, in this directory (docs/INSTALL.md)"
	@echo "make build | install | soak | bench | gpu-test | gpu-bench | clean"

deps:
	@tools/deps.sh $(DEPS)

test-deps:
	@tools/deps.sh $(DEPS) $(TEST_DEPS)
	@tools/conda.sh nextest

toolchain:
	@command -v cargo >/dev/null || { echo "make: cargo is missing: install Rust 1.95 (rustup toolchain install 1.95)" >&2; exit 1; }

# Before anything that cargo builds: nothing links without it.
rocksdb: toolchain
	@tools/rocksdb.sh "$(ROCKSDB_LIB_DIR)"

build: deps rocksdb
	cargo build --release --locked --workspace

install: build
	$(INSTALL) -t "$(PREFIX)/bin" "$(BIN)/kos" "$(BIN)/fabricd" "$(BIN)/kos-kernel" "$(BIN)/kos-serve" "$(BIN)/kos-csi" "$(BIN)/kos-upstream"
	$(INSTALL) "$(BIN)/mount-kosfs" "$(SBIN)/mount.kosfs"

package: build
	@tools/package.sh

first-build: deps toolchain
	@tools/first-build.sh "$(ROCKSDB_LIB_DIR)"
	$(INSTALL) -t "$(PREFIX)/bin" "$(BIN)/kos" "$(BIN)/fabricd"
	$(INSTALL) "$(BIN)/mount-kosfs" "$(SBIN)/mount.kosfs"

# Installed as well, so that the commands it ends with are on the PATH. In a first build what the main job needs comes first;
# what only kernels, wasm programs and pages in a browser need takes as long again, and waits.
IS_FIRST := $(if $(wildcard $(BIN)/kos-kernel),,yes)
run: $(if $(IS_FIRST),first-build,install)
	@$(KOS) up
	@$(AS_ROOT) KOS="$(BIN)/kos" tools/demo.sh
ifdef IS_FIRST
	@printf '\nmake: it can be used now. What runs kernels and wasm programs, the console, and kos upstream are built meanwhile:\n'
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

# Everything is compiled first, because cargo runs one build at a time. stress-ng runs beside no other mount: its sync(2) waits for every mount of
# the machine, and can deadlock with a test that has stopped its daemon.
test: test-deps rocksdb
	@$(STEP) begin
	@$(STEP) format cargo fmt --all --check
	@$(STEP) format-fuzz cargo fmt --manifest-path tests/fuzz/Cargo.toml --check
	@$(STEP) licences tools/deny.py
	@$(STEP) script-lints tools/lint-scripts.sh
	@$(STEP) links tests/docs/links.py
	@$(STEP) chaos-oracle python3 -m unittest discover -s tests/chaos
	@$(STEP) build cargo build --release --locked --workspace
	@$(STEP) lints tools/lint.sh
	@$(STEP) faults cargo build --release --locked --workspace --features fabricd/faults --bin fabricd-faults
	@$(STEP) programs env RUSTC_WRAPPER="$(CURDIR)/tools/test-rustc.sh" cargo test --release --locked --workspace --no-run
	@$(STEP) suites-programs tests/suites/tools.sh
	@$(STEP) s3-servers tools/conda.sh minio rclone
	@$(MAKE) --no-print-directory -j test-own test-others || { $(STEP) end; exit 1; }
	@$(STEP) latency $(TEST) --test cli -- $(LATENCY_TEST)
	@$(STEP) sync $(TEST) --lib -- $(SYNC_TEST)
	@$(MAKE) --no-print-directory -j test-faults test-fuzz || { $(STEP) end; exit 1; }
	@printf '%s\n' 6.18 "$$(uname -r)" | sort -CV || echo "make: some tests need a newer kernel than $$(uname -r), and were skipped"
	@$(STEP) end

# Tests mostly wait, so two steps run at a time. The machine tests need the most CPU time; after them, three steps run.
test-own:
	@$(STEP) tests $(TEST) -- $(addprefix --skip ,machines:: $(SYNC_TEST) $(WAITING_TESTS))

test-others:
	@$(STEP) machines $(TEST) --test cli --test-threads 3 -- --skip $(LATENCY_TEST) machines::
	@$(MAKE) --no-print-directory -j test-tools test-suites

test-tools:
	@$(STEP) topology env KOS_TOPOLOGY=cluster $(TEST) --test node --test jobs --test-threads 3 -- $(call cluster_tests,test)
	@$(STEP) demo $(MACHINES) examples/serve/machines.sh
	@$(STEP) python $(MACHINES) tests/python/run.sh
	@$(STEP) upstream $(MACHINES) tests/upstream/run.py
	@$(STEP) tutorials $(TUTORIALS) docs/tutorials/{one-machine,three-machines}.md docs/{JOBS,KERNELS}.md docs/guides/{slurm,services,small-file-datasets}.md

test-suites:
	@$(STEP) waiting $(TEST) --tests -- $(WAITING_TESTS) --skip machines::
	@$(STEP) suites tests/suites/run.sh --skip stress

# The backend tests follow the chaos suite, whose clusters would leave them too little CPU time for their request timeouts.
test-faults:
	@$(STEP) stress tests/suites/run.sh stress
	@$(MAKE) --no-print-directory -j test-chaos-1 test-chaos-2
	@$(MAKE) --no-print-directory test-backends

test-backends:
	@$(STEP) fuser env KOS_SESSION=fuser $(TEST) --lib -- $(BACKEND_TESTS)
	@$(STEP) uring env KOS_SESSION=uring $(TEST) --lib -- $(BACKEND_TESTS)
	@$(STEP) suites-fuser env KOS_SESSION=fuser tests/suites/run.sh pjdfstest fsx
	@$(STEP) suites-uring env KOS_SESSION=uring tests/suites/run.sh pjdfstest fsx

test-chaos-1 test-chaos-2: test-chaos-%:
	@$(STEP) chaos-$* $(CHAOS) --pause 2 --rebuild-delay 10 --faults $(FAULTS_$*)

# The fuzzer runs at idle priority beside test-faults. The other tests keep two cores busy and would starve it.
test-fuzz:
	@$(STEP) --aside fuzz tests/fuzz/run.sh 3

# The long suites take many hours in all. Each part also runs alone, as in `make soak-seeds` (docs/TESTING.md).
SOAK_PARTS := $(addprefix soak-,fuzz seeds power scale files topology leaders-1 leaders-2 leaders-3 failover chaos overload versions parent tools upstream rdma boot one-mount fsx fio two-mounts nodes nodes-fsx nodes-fsx-aligned nodes-fio nodes-two-mounts nodes-lose)
.PHONY: soak-setup $(SOAK_PARTS)

soak:
	@$(STEP) begin
	@$(MAKE) --no-print-directory -j1 --keep-going $(SOAK_PARTS) || { $(STEP) end; exit 1; }
	@$(STEP) end

$(SOAK_PARTS): soak-setup

soak-setup: build test-deps
	@tools/deps.sh $(SOAK_DEPS)
	@tests/suites/tools.sh
	@$(STEP) faults cargo build --release --locked --workspace --features fabricd/faults --bin fabricd-faults

soak-fuzz:
	@$(STEP) licences tools/deny.sh
	@$(STEP) fuzz tests/fuzz/run.sh 300

soak-seeds:
	@$(STEP) seeds env KOS_SEEDS=10000 $(TEST) --lib --test suite -- lease:: leases::ttls
	@$(STEP) seeds-record env KOS_SEEDS=20000 $(TEST) --test suite -- cluster::random_faults
	@$(STEP) seeds-driver env KOS_SEEDS=200 $(TEST) --test simulation -- seeded

soak-power:
	@$(STEP) cuts env KOS_CUTS=50 $(TEST) --test power
	@$(STEP) kills env KOS_KILLS=50 $(TEST) --test power kills
	@$(STEP) stuck $(TEST) --test node -- --ignored soak_crash

soak-scale:
	@$(STEP) tasks env KOS_SCALE=5 $(TEST) --test jobs a_large_array
	@$(STEP) many-jobs env KOS_JOBS=100000 $(TEST) --test jobs pages_of_many
	@$(STEP) console $(TEST) --test console --no-capture -- --ignored
	@$(STEP) memory env KOS_SCALE=5 $(TEST) --test node footprint::
	@$(STEP) remote env KOS_REMOTE=1 $(TEST) --test socket -- $(addprefix --skip ,$(LOCAL_TESTS))
	@$(STEP) datasets $(TEST) --test socket -- --ignored datasets::
	@$(STEP) changes env KOS_STEPS=20000 $(TEST) --test socket random

soak-files:
	@$(STEP) million env KOS_ENTRIES=1000000 $(TEST) --test node limits::
	@$(STEP) ten-million env KOS_FILES=10000000 $(TEST) --test cli --no-capture -- --ignored machines::scale::

soak-topology:
	@$(STEP) topology env KOS_TOPOLOGY=cluster $(TEST) --test node --test jobs --test-threads 3 -- $(call cluster_tests,soak)
	@$(STEP) uring-socket env KOS_SESSION=uring $(TEST) --test socket

# Each of the three parts has 70 failovers.
soak-leaders-1 soak-leaders-2 soak-leaders-3:
	@$(STEP) $(@:soak-%=%) env KOS_FIRSTS=70 $(TEST) --test cli each_machine

soak-failover:
	@$(STEP) machines $(TEST) --test cli --test-threads 1 -- --ignored soak
	@$(STEP) membership $(MACHINES) tests/chaos/membership.py

soak-chaos:
	@$(STEP) chaos $(CHAOS) --minutes 30
	@$(STEP) chaos-five $(CHAOS) --machines 5 --minutes 15 --rebuild-delay 10
	@$(STEP) chaos-caches $(CHAOS) --loads caches --faults halt --minutes 3

soak-overload:
	@$(STEP) chaos-seven $(CHAOS) --machines 7 --rebuild-delay 10 --faults long,second-fault,old-image,clone,recover,flip-bits
	@$(STEP) chaos-overload $(CHAOS) --overload --minutes 15 --rebuild-delay 10 --faults kill-daemon,cut-5,slow-disk,halt,second-fault

soak-versions:
	@$(STEP) before tests/chaos/before.sh "$(CARGO_TARGET_DIR)/before"
	@$(STEP) versions $(CHAOS) --before "$(CARGO_TARGET_DIR)/before/release" --faults upgrade --minutes 4
	@$(STEP) slurm-upgrade $(MACHINES) tests/slurm/upgrade.sh "$(CARGO_TARGET_DIR)/before/release"

soak-parent:
	@$(STEP) parent tests/chaos/before.sh "$(CARGO_TARGET_DIR)/parent" HEAD~1
	@$(STEP) versions-crashes $(CHAOS) --before "$(CARGO_TARGET_DIR)/parent/release" --faults upgrade,kill-daemon --minutes 4

soak-rdma:
	@tools/deps.sh qemu-system-x86 busybox-static kmod ibverbs-utils ibverbs-providers
	@$(STEP) rdma $(SUDO) tests/gpu/rdma.sh "$(BIN)"

soak-tools:
	@$(STEP) slurm $(MACHINES) tests/slurm/compare.py
	@$(STEP) workflows $(SUDO) env CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)" tests/slurm/workflows.py
	@$(STEP) manifests tests/suites/manifests.sh
	@$(STEP) python-video $(MACHINES) tests/python/run.sh --video --torch
	@$(STEP) gpu-hang $(TEST) --test jobs -- --ignored soak_driver
	@$(STEP) lmcache $(MACHINES) tests/lmcache/run.sh
	@$(STEP) images $(MACHINES) tests/suites/images.sh
	@$(STEP) parallel $(MACHINES) tests/slurm/parallel.sh
	@$(STEP) tutorials $(TUTORIALS) docs/tutorials/{serve-a-model,distributed-training}.md docs/guides/{python-environments,huggingface-cache}.md

soak-upstream:
	@$(STEP) s3-servers tools/conda.sh minio rclone seaweedfs
	@$(STEP) upstream $(MACHINES) tests/upstream/run.py --soak

soak-boot:
	@$(STEP) package tools/package.sh
	@$(STEP) boot tests/boot/run.sh kosfs_*.deb

# These suites take longest, so they have parts of their own.
FSX_SUITES := fsx fsx-aligned
FIO_SUITES := fio fio-mmap fio-direct
OTHER_SUITES := $(addprefix --skip ,$(FSX_SUITES) $(FIO_SUITES)) one-mount

soak-one-mount:
	@$(STEP) one-mount tests/suites/run.sh --long $(OTHER_SUITES)

soak-fsx:
	@$(STEP) fsx tests/suites/run.sh --long $(FSX_SUITES)

soak-fio:
	@$(STEP) fio tests/suites/run.sh --long $(FIO_SUITES)

soak-two-mounts:
	@$(STEP) two-mounts tests/suites/run.sh --long two-mounts

soak-nodes:
	@$(STEP) nodes tests/suites/run.sh --long --nodes 6 $(OTHER_SUITES)

soak-nodes-fsx soak-nodes-fsx-aligned: soak-nodes-%:
	@$(STEP) nodes-$* tests/suites/run.sh --long --nodes 6 $*

soak-nodes-fio:
	@$(STEP) nodes-fio tests/suites/run.sh --long --nodes 6 $(FIO_SUITES)

soak-nodes-two-mounts:
	@$(STEP) nodes-two-mounts tests/suites/run.sh --long --nodes 6 two-mounts

soak-nodes-lose:
	@$(STEP) nodes-lose tests/suites/run.sh --nodes 6 --lose

bench: test-deps build
	@tools/deps.sh $(BENCH_DEPS) || echo "make: the benchmark goes on without"
	@tests/suites/tools.sh
	@$(STEP) bench $(AS_ROOT) CARGO_MANIFEST_DIR="$(CURDIR)/tests" $(foreach name,KOS_BENCH_ONLY KOS_BENCH_SCALE,$(if $($(name)),$(name)="$($(name))")) "$(BIN)/kos-bench"
	@$(STEP) opencl $(SUDO) benches/opencl/compare.py "$(BIN)"
	@for name in small-files large-files cache-dirs; do \
		[[ $$name = *"$(KOS_BENCH_ONLY)"* ]] || continue; \
		$(STEP) "$$name" $(MACHINES) benches/cluster/run.py "$$name" --scale "1/$(or $(KOS_BENCH_SCALE),1)"; \
	done
	@if [[ upstream = *"$(KOS_BENCH_ONLY)"* ]]; then \
		tools/conda.sh minio rclone; \
		$(STEP) upstream $(MACHINES) benches/upstream/run.py --scale "1/$(or $(KOS_BENCH_SCALE),1)"; \
	fi

gpu:
	@nvidia-smi -L 2>/dev/null | grep -q '^GPU' || { echo "make: no GPU here: nvidia-smi, which comes with NVIDIA's driver, shows none" >&2; exit 1; }

# Tests the GPUs of this machine, and writes gpu-report.txt.
gpu-test: test-deps build
	@$(STEP) gpu tests/gpu/run.sh "$(BIN)"

gpu-bench: gpu build
	@$(STEP) gpu-bench $(AS_ROOT) python3 tests/gpu/bench.py "$(BIN)"

clean: toolchain
	cargo clean
