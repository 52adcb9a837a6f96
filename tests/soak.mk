# The long suites take many hours in all. Each part also runs alone, as in `make soak-seeds` (docs/design/testing.md).

SOAK_DEPS += postgresql# initdb, pgbench, recovery and checksums
SOAK_DEPS += prometheus# scrapes the console, with the rules and the board's queries
SOAK_DEPS += nfs-ganesha nfs-ganesha-vfs libnfs-utils# exports a mount, and reads that
SOAK_DEPS += openmpi-bin libopenmpi-dev python3-torch# programs over several machines
SOAK_DEPS += ffmpeg# an example: a video is transcoded in pieces
SOAK_DEPS += buildah skopeo# build the container images that jobs run
SOAK_DEPS += slirp4netns# lets the machines of a test reach the Hugging Face Hub

# These tests need a mount on the Unix socket. The leader keeps the unnamed files of a remote mount for an hour.
LOCAL_TESTS := passthrough:: fstab killed_mounts_unnamed_files

SOAK_PARTS := $(addprefix soak-,fuzz seeds power scale size page-cache files topology leaders-1 leaders-2 leaders-3 failover chaos administration overload versions parent tools clients team upstream daily rdma smartd debian-kernel vms arm64 kubelet boot one-mount fsx fio two-mounts nodes nodes-fsx nodes-fsx-aligned nodes-fio nodes-two-mounts nodes-lose)
.PHONY: soak-setup $(SOAK_PARTS)

soak:
	@$(STEP) begin
	@$(MAKE) --no-print-directory -j1 --keep-going $(SOAK_PARTS) || { $(STEP) end; exit 1; }
	@$(STEP) end

$(filter-out soak-boot,$(SOAK_PARTS)): soak-setup

soak-setup: test-programs test-full-deps
	@tools/deps.sh $(SOAK_DEPS)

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
	@$(STEP) conversions env KOS_CUTS=1000 $(TEST) --test cli mixed_nodes::

soak-scale:
	@$(STEP) tasks env KOS_SCALE=5 $(TEST) --test jobs a_large_array
	@$(STEP) many-jobs env KOS_JOBS=100000 $(TEST) --test jobs pages_of_many
	@$(STEP) console $(TEST) --test console --no-capture -- --ignored
	@$(STEP) memory env KOS_SCALE=5 $(TEST) --test node footprint::
	@$(STEP) remote env KOS_REMOTE=1 $(TEST) --test socket -- $(addprefix --skip ,$(LOCAL_TESTS))
	@$(STEP) datasets $(TEST) --test socket -- --ignored datasets::
	@$(STEP) changes env KOS_STEPS=20000 $(TEST) --test socket random

soak-size:
	@$(STEP) size $(MACHINES) benches/cluster/size.py

soak-page-cache:
	@$(STEP) page-locks env KOS_ROUNDS=400 KOS_SEED=$$RANDOM $(TEST) --lib page_cache::random
	@$(STEP) page-cache env KOS_RUNS=200 KOS_CACHED_MIB=4096 $(TEST) --test socket --test-threads 1 page_cache::
	@$(STEP) old-kernel-chaos env KOS_NO_DIRECT_MMAP=1 $(CHAOS) --minutes 10
	@$(STEP) old-kernel-suites env KOS_NO_DIRECT_MMAP=1 tests/suites/run.sh two-mounts

soak-files:
	@$(STEP) million env KOS_ENTRIES=1000000 $(TEST) --test node limits::
	@$(STEP) ten-million env KOS_FILES=10000000 $(TEST) --test cli --no-capture -- --ignored machines::scale::

soak-topology:
	@$(STEP) topology $(call on_cluster,--test-threads 3)
	@$(STEP) uring-socket env KOS_SESSION=uring $(TEST) --test socket

# Each of the three parts has 70 failovers.
soak-leaders-1 soak-leaders-2 soak-leaders-3:
	@$(STEP) $(@:soak-%=%) env KOS_FIRSTS=70 $(TEST) --test cli each_machine

soak-failover:
	@$(STEP) machines $(TEST) --test cli --test-threads 1 -- --ignored soak
	@$(STEP) membership $(MACHINES) tests/chaos/membership.py

soak-administration:
	@$(STEP) alerts $(MACHINES) tests/chaos/alerts.py
	@$(STEP) administration-1 $(ADMINISTRATION) --s3 --minutes 30
	@$(STEP) administration-2 $(ADMINISTRATION) --encrypt --minutes 30

soak-chaos:
	@$(STEP) chaos $(CHAOS) --minutes 30
	@$(STEP) chaos-five $(CHAOS) --machines 5 --minutes 15 --rebuild-delay 10
	@$(STEP) chaos-caches $(CHAOS) --loads caches --faults halt --minutes 3

soak-overload:
	@$(STEP) chaos-gradual $(CHAOS) --minutes 60 --rebuild-delay 10 --faults busy,small-frames,split-followers,wrong-clock,flapping
	@$(STEP) chaos-cpu $(CHAOS) --minutes 10 --faults spinning,overload
	@$(STEP) chaos-seven $(CHAOS) --machines 7 --rebuild-delay 10 --faults long,second-fault,old-image,clone,recover,flip-bits
	@$(STEP) chaos-overload $(CHAOS) --overload --minutes 15 --rebuild-delay 10 --faults kill-daemon,cut-5,slow-disk,halt,second-fault

soak-versions:
	@$(STEP) before tests/chaos/before.sh "$(CARGO_TARGET_DIR)/before"
	@$(STEP) old-stripes $(ADMINISTRATION) --before "$(CARGO_TARGET_DIR)/before/release" --cases upgrade_repairs_old_stripes
	@$(STEP) versions $(CHAOS) --before "$(CARGO_TARGET_DIR)/before/release" --faults upgrade --minutes 4
	@$(STEP) slurm-upgrade $(MACHINES) tests/slurm/upgrade.sh "$(CARGO_TARGET_DIR)/before/release"

soak-parent:
	@$(STEP) parent tests/chaos/before.sh "$(CARGO_TARGET_DIR)/parent" HEAD~1
	@$(STEP) versions-crashes $(CHAOS) --before "$(CARGO_TARGET_DIR)/parent/release" --faults upgrade,kill-daemon --minutes 4

soak-rdma:
	@tools/deps.sh ibverbs-utils ibverbs-providers
	@$(STEP) rdma $(MACHINES) $(GUEST) bash tests/gpu/rdma-guest.sh
	@$(STEP) rdma-shards $(MACHINES) $(GUEST) tests/platforms/rdma-shards.sh

soak-vms: dist-files
	@$(STEP) vms $(MACHINES) KOS_VMS=1 tests/tutorials/run.py docs/tutorials/three-machines.md

soak-arm64:
	@tools/deps.sh qemu-system-arm ipxe-qemu
	@$(MAKE) --no-print-directory dist-files ARCH=arm64
	@tools/cross-arm64.sh tests/suites/tools.sh pjdfstest
	@$(STEP) arm64 $(MACHINES) tests/platforms/arm64.sh

soak-kubelet:
	@tools/conda.sh kubernetes
	@tools/debian-unpack.sh amd64 "$(CARGO_TARGET_DIR)/guest/containers" all etcd-server containerd runc
	@$(STEP) kubelet $(MACHINES) $(GUEST) tests/platforms/kubelet.sh

# The package is unpacked instead of installed, which would start smartd on this machine.
soak-smartd:
	@mkdir -p "$(CARGO_TARGET_DIR)/guest" && cd "$(CARGO_TARGET_DIR)/guest" && apt-get -qq download smartmontools && \
		dpkg-deb -x smartmontools_*.deb smartmontools && rm smartmontools_*.deb
	@$(STEP) smartd $(MACHINES) QEMU_OPTIONS='-device nvme,drive=spare,serial=1,smart_critical_warning=4' $(GUEST) tests/platforms/smartd.sh

soak-debian-kernel: test-programs
	@$(STEP) debian-page-cache $(MACHINES) $(GUEST) env KOS_RUNS=10 \
		"$$(ls -t $$(find "$(BIN)/build/kos-tests" -name 'socket-*' -type f -executable -size +0) | head -n 1)" --test-threads 1 page_cache:: --skip old_kernel

soak-tools:
	@$(STEP) slurm $(MACHINES) tests/slurm/compare.py --seed 21 --count 200
	@$(STEP) workflows $(SUDO) env CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)" tests/slurm/workflows.py
	@$(STEP) manifests tests/suites/manifests.sh
	@$(STEP) python-video $(MACHINES) tests/python/run.sh --video --torch
	@$(STEP) gpu-hang $(TEST) --test jobs -- --ignored soak_driver
	@$(STEP) lmcache $(MACHINES) tests/lmcache/run.sh
	@$(STEP) images $(MACHINES) tests/suites/images.sh
	@$(STEP) parallel $(MACHINES) tests/slurm/parallel.sh
	@$(STEP) tutorials $(TUTORIALS) docs/tutorials/{serve-a-model,distributed-training}.md docs/guides/{python-environments,huggingface-cache}.md

# The package samba would start a server on this host, so the test only unpacks smbd, inside its own machine.
soak-clients:
	@tools/deps.sh acl curl smbclient samba-common-bin samba-vfs-modules python3-boto3
	@$(STEP) clients $(MACHINES) tests/tutorials/integrations.py OneMachine

soak-team:
	@tools/deps.sh curl
	@$(STEP) team $(MACHINES) tests/tutorials/integrations.py TwoMachines

soak-upstream:
	@$(STEP) s3-servers tools/conda.sh seaweedfs
	@$(STEP) upstream $(MACHINES) tests/upstream/run.py --soak

soak-daily:
	@tools/conda.sh apptainer lightning
	@$(STEP) daily $(MACHINES) tests/daily/run.py --soak

soak-boot: dist
	@tools/deps.sh systemd-container mmdebstrap iproute2 e2fsprogs ansible-core openssh-client
	@$(STEP) boot tests/boot/run.sh dist
	@$(STEP) ansible $(MACHINES) tests/boot/ansible.sh dist/kosfs_*.deb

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
