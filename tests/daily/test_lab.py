"""Batch scripts of a user from LDAP, whose home is on kosfs and who still has data on the old share."""

import os
from pathlib import Path

from case import contains, equal
from cluster import MEMBERS, ROOT, USER, wait_until
from directory import LAB_USER, NAMES
from lab import HOME, HOME_ON_KOSFS, OLD_SHARE, SCRATCH
from scenario import Scenario, test

NAME = NAMES[LAB_USER]
UNKNOWN_USER = 4399


def batch(s: Scenario, script: str, options: str = "", directory: str = HOME, on: int = 1) -> tuple[str, str]:
    """Submits a script with `sbatch`, and returns the job's ID and the warnings."""
    s.write(f"{s.directory}/job.sh", f"#!/bin/bash\nset -e\n{script}\n", LAB_USER)
    lines = s.run(f"cd {directory}; sbatch --parsable {options} {s.directory}/job.sh", LAB_USER, on).splitlines()
    job = next(line for line in lines if line.isdigit())
    return s.track(job, LAB_USER), "\n".join(line for line in lines if line != job)


def output(s: Scenario, script: str, options: str = "", directory: str = HOME, on: int = 1) -> str:
    """Returns the output of a script that must cause no warning."""
    job, warnings = batch(s, script, options, directory, on)
    equal(warnings, "")
    return s.output(job)


@test()
def every_path_to_the_home_is_the_home(s: Scenario) -> None:
    s.run(f"echo SET=yes > {HOME}/.profile", LAB_USER)
    script = '. ~/.profile; echo $SLURM_JOB_ID > new; mv new ~/result; echo $(id -un) $(id -gn) $USER $HOME $SET'
    for source, target in (1, 1), (1, 2), (2, 3), (3, 1):
        job, warnings = batch(s, script, f"-w machine{target}", on=source)
        equal((s.output(job), warnings), (f"{NAME} {NAME} {NAME} {HOME} yes", ""))
        equal(s.run(f"cat {HOME_ON_KOSFS}/result; test -s {HOME_ON_KOSFS}/slurm-{job}.out"), job)
    equal(output(s, "pwd; srun pwd -P; echo $SLURM_SUBMIT_DIR", "-w machine2").split(), [HOME] * 3)
    for sandbox in "full", "light":
        job = s.submit("echo $HOME; touch ~/made", f"--sandbox={sandbox} --on=host=machine1", LAB_USER)
        equal(s.output(job), HOME)
    job = s.submit(f"cat {HOME}/.profile; ! cat {HOME}/result 2>/dev/null", f"--reads={HOME}/.profile", LAB_USER)
    equal(s.output(job), "SET=yes")


@test()
def directory_that_only_the_submitter_has_mounted_is_found(s: Scenario) -> None:
    s.run(f"mkdir /srv/data; mount --bind {s.directory} /srv/data", ROOT)
    s.cleanup.callback(s.run, "umount /srv/data", ROOT)
    s.run("mkdir -m 1777 /srv/data", ROOT, on=2)
    equal(output(s, "cd $SLURM_SUBMIT_DIR; touch here; pwd", "-w machine2", "/srv/data"), s.directory)
    s.run("test -e here")


@test()
def commands_know_the_home_and_the_name(s: Scenario) -> None:
    s.run(f"echo old > {HOME}/paper", LAB_USER)
    s.run("kos snap create lab", ROOT)
    s.cleanup.callback(s.run, "kos snap rm lab", ROOT)
    for machine in MEMBERS:
        script = "cd; rm paper; kos history paper | grep -q lab; kos restore paper > /dev/null; cat paper"
        equal(s.run(script, LAB_USER, machine), "old")
        equal(s.run("cd; kos logs $(kos submit --here --wait -- cat paper)", LAB_USER, machine), "old")
    job, _ = batch(s, "true", "--hold")
    for machine in 1, 3:
        equal(s.run(f"squeue -h -u $USER -j {job} -o '%u %U %g'", LAB_USER, machine), f"{NAME} {LAB_USER} {NAME}")
        contains(s.run("kos ps --user $USER", LAB_USER, machine), NAME)
    s.run(f"kos quota --user {NAME} --bytes 1T; kos quota | grep {NAME}; kos quota --user {NAME} --remove", ROOT)
    s.run(f"printf '[users.\"{NAME}\"]\\ncpus = 9\\n' > /kos/sched/quotas", ROOT)
    contains(s.run("cat /kos/sched/quotas; : > /kos/sched/quotas", ROOT), str(LAB_USER))


@test()
def directory_that_hangs_holds_up_only_jobs_of_new_users(s: Scenario) -> None:
    equal(s.output(s.submit("id -un")), NAMES[USER])
    # Even starting a command on the leader's machine would hang, so the commands run on another machine.
    resume = f"until [ -e {s.directory}/resume ]; do sleep 0.1; done; pkill -CONT -x nslcd"
    s.run(f"pkill -STOP -x nslcd; ({resume}) >/dev/null 2>&1 &", ROOT)
    submit = "kos submit --on=host=machine2 {} -- sh -c 'echo $USER'"
    try:
        job = s.cluster.run(2, submit.format(""), UNKNOWN_USER).splitlines()[0]
        why = f"cat /kos/jobs/{job}/why"
        wait_until("the job waits for its account", lambda: "being looked up" in s.run(why, ROOT, on=2))
        equal(s.run(f"kos logs $({submit.format('--wait')})", on=2), NAMES[USER])
    finally:
        s.run("touch resume", on=2)
    equal(s.output(job), str(UNKNOWN_USER))


@test()
def old_share_is_writable_only_if_listed(s: Scenario) -> None:
    job, warnings = batch(s, f"! touch {OLD_SHARE}/no 2>/dev/null; pwd", directory=OLD_SHARE)
    equal(s.output(job), f"/kos/jobs/{job}/work")
    contains(warnings, f"the job starts in /kos/jobs/{job}/work instead of {OLD_SHARE}")
    contains(warnings, "`writable` in sched/policy")
    contains(batch(s, "true", f"-o {OLD_SHARE}/%j.out")[1], f"cannot leave its output in {OLD_SHARE}")
    contains(s.run("sbatch --test-only --wrap 'touch ~/result'"), "HOME is a substitute for /home/ann")
    s.set_policy(f'writable = ["{OLD_SHARE}", "{SCRATCH}", "/missing"]')
    script = f"touch result {SCRATCH}/part; ! touch /var/lib/no 2>/dev/null; pwd"
    job, warnings = batch(s, script, "-w machine2", OLD_SHARE)
    equal((s.output(job), warnings), (OLD_SHARE, ""))
    equal(s.run(f"cd {OLD_SHARE}; test -e result; cat slurm-{job}.out"), OLD_SHARE)
    s.output(s.submit(f"touch {OLD_SHARE}/light", "--sandbox=light"))
    s.run(f"mkdir {SCRATCH}/local", LAB_USER)
    job, _ = batch(s, "true", "-w machine2", f"{SCRATCH}/local")
    equal(s.read(job, "wait"), "126")
    contains(s.read(job, "stderr"), f"submitted from {SCRATCH}/local")


@test()
def temporary_files_go_to_the_disk_and_are_removed(s: Scenario) -> None:
    contains(batch(s, "true", "--tmp=1G")[1], "tmp_dir in sched/policy")
    s.set_policy(f'tmp_dir = "{SCRATCH}"')
    script = "ls -A /tmp; touch /var/tmp/mine; mkdir -m 0 /tmp/closed; stat -fc %T /dev/shm; echo ready; sleep 600"
    job, warnings = batch(s, f'test "$TMPDIR" = /tmp; {script}', "--tmp=1M -w machine1")
    equal(warnings, "")
    s.await_text(job, r"\Atmpfs\nready")
    find = f"find {SCRATCH}/kosfs-tmp-0 -mindepth 1 -printf '%f\\n' || echo changing"
    contains(s.run(find, ROOT), "mine")
    s.run(f"scancel {job}", LAB_USER)
    wait_until("the job's /tmp is removed", lambda: not s.run(find, ROOT))
    job, _ = batch(s, "true", "--tmp=900T")
    equal(s.read(job, "wait"), "126")
    contains(s.read(job, "stderr"), "--tmp asks for")


@test()
def host_sandbox_behaves_like_a_login(s: Scenario) -> None:
    contains(s.fails("kos submit --sandbox=host -- true"), "host_sandbox")
    script = "unshare --user --map-root-user --mount mount -t tmpfs none /mnt; id -un bob; touch /home/ann/written"
    s.set_policy('host_sandbox = "allow"')
    equal(s.output(s.submit(script, "--sandbox=host")), "bob")
    equal(s.output(s.submit(f"! ({script}) >/dev/null 2>&1")), "")
    s.set_policy('host_sandbox = "default"')
    equal(s.output(s.submit("echo $HOME")), "/home/ann")
    script = "srun touch host; pwd; grep -c machine[12] /etc/hosts"
    equal(output(s, script, "-N2 -x node-3", OLD_SHARE), f"{OLD_SHARE}\n2")
    job, _ = batch(s, "setsid sleep 6543 & echo ready; wait", "-w machine1")
    s.await_text(job, "ready")
    equal(s.run(f"kos shell --job {job} -- pgrep -c -fx 'sleep 6543'", LAB_USER), "1")
    s.run(f"scancel {job}; cat /kos/jobs/{job}/wait; ! pgrep -fx 'sleep 654[3]'", LAB_USER)


@test()
def limits_and_task_counts_are_those_of_slurm(s: Scenario) -> None:
    submit = "ulimit -Ss unlimited; sbatch -QW -N2 -o out --wrap"
    script = "'ulimit -s; ulimit -Ss 20000; srun sh -c \"ulimit -s\"; env | grep ^SLURM_NTASKS || true'"
    equal(s.run(f"{submit} {script}; cat out", LAB_USER).split(), ["unlimited", "20000", "20000"])
    script = "ulimit -Ss 20000; sbatch -QW -n1 --propagate=NONE -o out --wrap 'echo $(ulimit -s) $SLURM_NTASKS'"
    equal(s.run(f"{script}; cat out", LAB_USER), s.run("ulimit -s") + " 1")


@test()
def machine_answers_to_each_of_its_names(s: Scenario) -> None:
    equal(s.run("sinfo -hN -o %N:%n").split(), [f"node-{n}:machine{n}" for n in MEMBERS])
    equal(output(s, "hostname", "-w node-2"), "machine2")
    equal(output(s, "srun -n1 -w node-2 hostname", "-N3"), "machine2")
    contains(batch(s, "true", "-N2 -w machine2")[1], "it needs 2, but only 1")
    contains(batch(s, "true", "-N4")[1], "it needs 4, but only 3")
    contains(batch(s, "true", "-w machine9")[1], "no node has the label host=machine9")
    reservation = "[[reservation]]\nname = 'repair'\nnode = '{}'\nuids = [0]\nuntil = 2099-01-01T00:00:00Z\n"
    s.set_policy(reservation.format("machine2") + reservation.format("machine9"))
    s.await_text(batch(s, "true", "-w machine2")[0], "reservations", "why")
    contains(s.run("cat /kos/sys/status"), 'no running machine is named \\"machine9')


@test()
def portals_and_users_can_follow_a_job(s: Scenario) -> None:
    job, _ = batch(s, "echo ready; until [ -e ~/finish ]; do sleep 0.2; done", "-c2 -t 5 --mem=100M")
    s.await_text(job, "ready")
    fields = "JobID:|,StateCompact:|,MinCpus:|,GroupName:|,Nice:|,tres-alloc:"
    equal(s.run(f"squeue -h -j {job} -O '{fields}'"), f"{job}|R|2|{NAME}|0|cpu=2,mem=100M,node=1")
    wait_until("the cores count as used", lambda: s.run("sinfo -aho %F/%C") == "1/2/0/3/2/4/0/6")
    contains(s.run("sinfo -ahNO ',nodehost,gres:9,gresused:9,statelong'"), "(null)   gpu:0    allocated")
    contains(s.run("scontrol show part -o"), "TotalCPUs=6")
    wait_until("the job is measured", lambda: s.run(f"sstat -nP -j {job} -o MaxRSS", LAB_USER).endswith("K"))
    contains(s.fails(f"scontrol update JobId={job} TimeLimit=10", LAB_USER), "only root")
    equal(s.run(f"scontrol update JobId={job} TimeLimit=+5; squeue -h -j {job} -o %l", ROOT), "00:10:00")
    s.run("touch ~/finish", LAB_USER)
    s.output(job)
    contains(s.run(f"seff {job}", LAB_USER), "% of 100.00 MB")


@test()
def extended_job_outlives_its_first_limit(s: Scenario) -> None:
    job = s.submit("echo ready; sleep 22", "--time=20s")
    s.await_text(job, "ready")
    s.run(f"scontrol update JobId={job} TimeLimit=10", ROOT)
    equal(s.output(job), "ready")


@test()
def pyxis_options_work_through_the_installed_commands(s: Scenario) -> None:
    programs = "/bin/{bash,sh,cat,tee,mkdir,dirname,sleep,whoami}"
    s.run(
        f"""cd; mkdir -p root/bin root/etc; cp {programs} root/bin
        for library in $(ldd {programs} | grep -o '/[^ :]*lib[^ :]*'); do install -D $library root$library; done
        printf 'CUDA_HOME=/image\\nKEPT="/image"\\n' > root/etc/environment; echo root:x:0:0::/: > root/etc/passwd
        mksquashfs root app.sqsh -all-root -quiet -no-progress -comp lzo; echo data > input""",
        LAB_USER,
    )
    show = "sh -c 'echo $(whoami) $CUDA_HOME $KEPT $(cat /data/input)'"
    options = f"--container-image=./app.sqsh --container-env=KEPT --container-mounts={HOME}:/data --container-name=app"
    start, expected = "cd; export CUDA_HOME=/shell KEPT=/shell", f"{NAME} /image /shell data"
    equal(s.run(f"{start}; srun -Q {options} {show} 2>/dev/null", LAB_USER), expected)
    wrap = f"srun --container-name=app {show}; cat input"
    s.write(f"{HOME}/image.sh", f"#!/bin/bash\n#SBATCH {options}\n{wrap}\n", LAB_USER)
    equal(s.run(f"{start}; sbatch -QW -o out image.sh; cat out", LAB_USER), f"{expected}\ndata")


@test()
def session_can_write_to_its_home(s: Scenario) -> None:
    for machine in MEMBERS:
        s.run("mkdir -p ~/.vscode-server/cli ~/.jupyter; echo kept > ~/.jupyter/config", on=machine)
    s.cleanup.callback(s.cluster.attempt, 1, "kos cancel ssh-editor", USER)
    s.run("kos ssh editor --config > config")
    remote = "mkdir ~/.vscode-server/cli ~/.jupyter/lab; cat ~/.jupyter/config ~/copy"
    s.run("echo copied > a; scp -qF config a editor:copy 2>/dev/null")
    equal(s.run(f"ssh -F config editor '{remote}'"), "kept\ncopied")


def show_installed(s: Scenario, prefix: Path) -> None:
    """Lets the users of machine 1 run a program that is installed on the host, under the same path."""
    if s.cluster.attempt(1, f"test -e {prefix}")[0] != 0:
        root = f"/proc/{s.cluster.pid(1)}/root"
        s.cluster.on_host("cp", "-a", "--parents", prefix, root)
    s.run(f"chmod o+x {' '.join(map(str, prefix.parents))}", ROOT)


@test(soak=True)
def apptainer_runs_in_a_batch_script(s: Scenario) -> None:
    prefix = Path(os.environ["CARGO_TARGET_DIR"], "conda/apptainer")
    show_installed(s, prefix)
    # Apptainer mounts images through FUSE. Without udev, the host's device is open only to root.
    s.run("mknod -m 666 /run/fuse c 10 229; mount --bind /run/fuse /dev/fuse", ROOT)
    s.set_policy('host_sandbox = "default"')
    script = f"""export PATH={prefix}/bin:$PATH; mkdir -p tree/bin tree/etc; cp /bin/{{sh,cat}} tree/bin
        for library in $(ldd tree/bin/* | grep -o '/[^ :]*lib[^ :]*'); do install -D $library tree$library; done
        echo contained > tree/etc/os-release; apptainer -s build --force app.sif tree
        srun apptainer -s exec app.sif sh -c 'cat /etc/os-release > seen'; cat ~/seen"""
    equal(output(s, script, "-w machine1"), "contained")


@test(soak=True)
def lightning_trains_on_two_devices_without_srun(s: Scenario) -> None:
    prefix = Path(os.environ["CARGO_TARGET_DIR"], "conda/lightning")
    show_installed(s, prefix)
    s.write(f"{HOME}/train.py", Path(__file__).with_name("lightning_train.py").read_text(), LAB_USER)
    equal(output(s, f"{prefix}/bin/python train.py > log 2>&1; cat rank-*", "-c2 -w machine1"), "0 of 2\n1 of 2")
