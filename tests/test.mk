# `make test` and `make test-full` (docs/design/testing.md). Each consists of steps, and `make test-NAME` runs one step alone.
# .config/nextest.toml assigns the Rust tests to the two tiers.

ifneq ($(and $(filter-out release,$(PROFILE)),$(filter test% soak% gpu-test,$(MAKECMDGOALS))),)
$(error the tests run only with PROFILE=release)
endif

TEST_DEPS += sqlite3# databases in both journal modes
TEST_DEPS += rsync# round trips with links, ACLs and xattrs
TEST_DEPS += vim-tiny# an editor that drops jobs as editors do
TEST_DEPS += age# encrypts snapshot streams
TEST_DEPS += git# clone, gc, fsck
TEST_DEPS += iproute2# machines of a test, each with a network of its own
TEST_DEPS += squashfs-tools# packs images as Apptainer does
TEST_DEPS += procps# pgrep and ps
TEST_DEPS += shellcheck# lints shell scripts
TEST_DEPS += python3-venv# installs ruff and mypy, and the Python tools of the long suites
TEST_DEPS += strace# stalls one thread of the daemon
TEST_DEPS += e2fsprogs# the disks of simulated machines
TEST_DEPS += xfsprogs btrfs-progs# other filesystems for shards
FULL_DEPS += fio# verified random overwrites
FULL_DEPS += stress-ng# filesystem stressors
FULL_DEPS += nftables# a cable that loses some of what goes over it
FULL_DEPS += python3-numpy# examples: arrays mapped from regions
FULL_DEPS += chromium fonts-dejavu-core tmux# the console in a browser and in a terminal
FULL_DEPS += python3-pip python3-hatchling# build and install the Python package without a network
FULL_DEPS += sudo# the tutorials run as an ordinary user
FULL_DEPS += pocl-opencl-icd ocl-icd-libopencl1# an OpenCL device that needs no GPU
FULL_DEPS += googletest# an example: a real C++ project to compile
FULL_DEPS += python3-cloudpickle# sends the functions of a notebook to jobs
FULL_DEPS += ccache# shares a cache directory between two machines
FULL_DEPS += python3-botocore# fills the buckets of the upstream tests
# Installing docker-registry, openssh-server, slapd, nslcd or sssd would start a service on this host, so tests/daily only unpacks them.
FULL_DEPS += skopeo openssl# download images from a registry with TLS
FULL_DEPS += openssh-client openssh-sftp-server libwrap0# `kos ssh`, and the dependencies of sshd
FULL_DEPS += qemu-system-x86 busybox-static kmod# boot another kernel

# Tests wait more than they compute.
export NEXTEST_TEST_THREADS ?= $(shell echo $$((2 * $$(nproc))))
# Cargo keeps separate results for each path of a wrapper, so `make build` and `make bench` never reuse the crates with
# assertions. All checkouts with the same wrapper use the same path.
TEST_RUSTC := $(CARGO_TARGET_DIR)/test-rustc-$(firstword $(shell cksum tools/test-rustc.sh))
WITH_CHECKS := env RUSTC_WORKSPACE_WRAPPER="$(TEST_RUSTC)"
NEXTEST := $(WITH_CHECKS) "$(CARGO_TARGET_DIR)/conda/nextest/bin/cargo-nextest" nextest
TEST := $(NEXTEST) run --release --locked --workspace
# Tests mount filesystems and create namespaces, so they run as root, whoever builds them.
ifneq ($(SUDO),)
TEST += --config 'target."cfg(unix)".runner = ["sudo", "-E", "env", "PATH=$(PATH)"]'
endif
TUTORIALS := $(MACHINES) tests/tutorials/run.py
CHAOS := $(MACHINES) tests/chaos/run.py
ADMINISTRATION := $(MACHINES) tests/chaos/administration.py
GUEST := tests/platforms/guest.sh
# Runs the filesystem and job tests on a cluster, except those in standalone-tests.txt. $(1) are more options.
on_cluster = env KOS_TOPOLOGY=cluster $(TEST) --test node --test jobs $(1) -E 'all() $(foreach name,$(shell grep '^ ' tests/standalone-tests.txt),- test(=$(name)))'
# Selects the top-level `tests` module of each library, without its simulation. No other unit tests depend on the FUSE backend.
BACKEND_TESTS := tests:: --skip ::tests:: --skip page_cache:: --skip sync_and_syncfs_flush

# The command of each step.
step.format = cargo fmt --all --check
step.format-fuzz = cargo fmt --manifest-path tests/fuzz/Cargo.toml --check
step.licences = tools/deny.py
step.features = tools/check-features.sh
step.script-lints = tools/lint-scripts.sh
step.links = tests/docs/links.py
step.slurm-guide = tests/slurm/options.py
step.chaos-oracle = python3 -m unittest discover -s tests/chaos
step.build-tools = python3 -m unittest discover -s tests/build
CHECKS := format format-fuzz licences features script-lints links slurm-guide chaos-oracle build-tools

step.lints = tools/lint.sh
step.rust-fast = $(TEST) --profile fast
step.pjdfstest = tests/suites/run.sh pjdfstest
step.administration = $(ADMINISTRATION) --seed 172 --rounds 6
FAST_STEPS := rust-fast pjdfstest administration

step.rust = $(TEST)
step.topology = $(call on_cluster,--test-threads 2 --partition hash:1/4)
step.fuser = env KOS_SESSION=fuser $(TEST) --lib -- $(BACKEND_TESTS)
step.uring = env KOS_SESSION=uring $(TEST) --lib -- $(BACKEND_TESTS)
# stress-ng calls sync(2), which waits for every mount of the machine, including those that another step has paused.
step.stress = tests/suites/run.sh stress
step.fuzz = tests/fuzz/run.sh 3
SERIAL_STEPS := rust topology fuser uring stress fuzz

GUEST_STEP := $(MACHINES) GUEST_CLOCK=instructions
# KOS_POSIX_SECONDS is the deadline of pjdfstest and of fsx, which take less than half of it on the guest's clock.
step.debian-kernel = $(GUEST_STEP) $(GUEST) env KOS_FSX_OPERATIONS=500 KOS_POSIX_SECONDS=120 tests/platforms/kernel.sh pjdfstest fsx
step.no-avx2 = $(GUEST_STEP) QEMU_OPTIONS='-cpu Nehalem' $(GUEST) tests/platforms/kernel.sh
# This kernel maps direct descriptors, but does not drop their pages after a write.
step.unpatched-kernel = $(GUEST_STEP) GUEST_BACKPORT=linux-image-6.12.57+deb12-amd64 $(GUEST) tests/platforms/kernel.sh
GUEST_STEPS := debian-kernel unpatched-kernel no-avx2

step.chaos-1 = $(CHAOS) --pause 2 --rebuild-delay 10 --faults kill-daemon,kill-mount,stop-6,cut-5,one-way-out,lossy,slow-disk,hung-disk-8
step.chaos-2 = $(CHAOS) --pause 2 --rebuild-delay 10 --faults full,flicker,down,drain,upgrade,clone,flip-bits
step.chaos-3 = $(CHAOS) --pause 2 --rebuild-delay 10 --faults busy-link,busy-threads,small-frames,split-followers,flapping
step.administration-cases = $(ADMINISTRATION) --cases
CHAOS_STEPS := chaos-1 chaos-2 chaos-3 administration-cases administration

step.suites = tests/suites/run.sh --skip stress
step.upstream = $(MACHINES) tests/upstream/run.py
step.daily = $(MACHINES) tests/daily/run.py
step.tutorials = $(TUTORIALS) docs/tutorials/{one-machine,three-machines}.md docs/guides/{jobs,compute-kernels,slurm,move-from-nfs-and-slurm,services,small-file-datasets}.md
step.slurm = $(MACHINES) tests/slurm/compare.py --only-generated --count 20
step.python = $(MACHINES) tests/python/run.sh
step.demo = $(MACHINES) examples/serve/machines.sh
step.suites-fuser = env KOS_SESSION=fuser tests/suites/run.sh pjdfstest fsx
step.suites-uring = env KOS_SESSION=uring tests/suites/run.sh pjdfstest fsx
step.imitated = $(MACHINES) tests/platforms/imitated.sh
SCRIPT_STEPS := suites imitated upstream daily tutorials slurm python demo suites-fuser suites-uring

FULL_STEPS := $(SERIAL_STEPS) $(GUEST_STEPS) $(CHAOS_STEPS) $(SCRIPT_STEPS)
STEP_TARGETS := $(addprefix test-,$(sort $(CHECKS) lints $(FAST_STEPS) $(FULL_STEPS)))
.PHONY: test test-full test-begin test-deps test-full-deps test-programs $(STEP_TARGETS)

# $(call steps,JOBS,NAMES) runs steps whose prerequisites are ready. A failure sets `status`, and stops no other step.
steps = $(MAKE) --no-print-directory --keep-going -j$(1) -o test-deps -o test-full-deps -o test-programs $(addprefix test-,$(2)) || status=1
# Ends a recipe that uses `steps`.
conclude = printf '%s\n' 6.18 "$$(uname -r)" | sort -CV || echo "make: some tests need a newer kernel than $$(uname -r), and were skipped"; \
	$(STEP) end && exit "$${status:-0}"

test: test-begin
	@$(call steps,1,$(FAST_STEPS)); $(conclude)

# The steps that `make test` covers least come first, so that their failures show early.
test-full: test-full-deps test-begin
	@$(call steps,2,$(GUEST_STEPS)); $(call steps,2,$(SCRIPT_STEPS)); $(call steps,2,$(CHAOS_STEPS)); \
	$(call steps,1,$(SERIAL_STEPS)); $(conclude)

# No test runs unless the checks and the build succeed.
test-begin: test-deps rocksdb
	@$(STEP) begin
	@$(MAKE) --no-print-directory -j1 $(addprefix test-,$(CHECKS) programs lints) || { $(STEP) end; exit 1; }
	@tools/source_times.py record

$(STEP_TARGETS): test-%: test-deps
	@$(STEP) $* $(step.$*)

$(addprefix test-,$(sort lints $(FAST_STEPS) $(FULL_STEPS))): test-programs
$(addprefix test-,$(filter-out $(FAST_STEPS),$(FULL_STEPS))): test-full-deps

test-programs: test-deps rocksdb
	@tools/source_times.py restore
	@$(STEP) build $(WITH_CHECKS) $(BUILD) --lib --bins --tests --examples

test-deps: deps toolchain
	@tools/deps.sh $(TEST_DEPS)
	@tools/conda.sh nextest
	@install -C -D tools/test-rustc.sh "$(TEST_RUSTC)"

test-full-deps: test-deps
	@tools/deps.sh $(FULL_DEPS)
	@tools/conda.sh minio rclone
	@tests/suites/tools.sh
	@tests/python/tools.sh
