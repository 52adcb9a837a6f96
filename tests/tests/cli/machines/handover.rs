//! Machines get other programs while others are in the middle of something.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kos_tests::{binary, wait_for};
use rustix::process::{Pid, Signal, kill_process};

use super::firsts::write_through;
use super::{Machine, cluster};

/// Where a machine has the other build.
pub(super) const OTHER: &str = "/opt/other";

impl Machine {
    /// Install the programs once more, as another build of the same version.
    fn install_other(&self) {
        self.install_with(&binary("fabricd"));
    }

    /// The same with this daemon.
    pub(super) fn install_with(&self, daemon: &Path) {
        let dir = self.root().join(&OTHER[1..]);
        fs::create_dir_all(&dir).expect("mkdir");
        for (name, program) in
            [("kos", &*binary("kos")), ("fabricd", daemon), ("mount-kosfs", &binary("mount-kosfs"))]
        {
            fs::copy(program, dir.join("new")).expect("a copy");
            // By a process of its own, as other tests start programs meanwhile.
            self.expect(&["install", "-m", "755", &format!("{OTHER}/new"), &format!("{OTHER}/{name}")]);
        }
    }

    fn other_kos(&self, words: &[&str]) -> String {
        let (code, said) = self.run(&[&[&*format!("{OTHER}/kos")], words].concat());
        assert_eq!(code, Some(0), "the other kos {words:?}: {said}");
        said
    }

    /// Processes of it whose command line has all of these words.
    fn find(&self, words: &[&str]) -> Vec<Pid> {
        let has = |pid: &Pid| {
            let line = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
            words.iter().all(|word| line.split(|byte| *byte == 0).any(|one| one == word.as_bytes()))
        };
        self.processes().into_iter().filter(has).collect()
    }

    /// A program that goes on until it is killed.
    fn begin(&self, script: &str) -> Child {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.keeper.id().to_string(), "--net", "--mount", "--root", "--wdns=/"]);
        command.args(["bash", "-c", script]).stdin(Stdio::null()).spawn().expect("nsenter")
    }
}

#[test]
fn machines_are_upgraded_and_go_back_one_after_the_other_while_programs_write() {
    let (machines, _switch) = cluster(3);
    machines.iter().for_each(Machine::install_other);
    let runs = |machine: &Machine, what: &str, build: &str| {
        let is_it = |pid: &Pid| {
            fs::read_link(format!("/proc/{}/exe", pid.as_raw_nonzero())).is_ok_and(|exe| exe.ends_with(build))
        };
        machine.find(&[what]).iter().any(is_it)
    };
    let (other, stays) =
        (&format!("{OTHER}/fabricd")[1..], |number, file| format!("/kos/jobs/by-name/stays-{number}/{file}"));
    for (number, machine) in (1..).zip(&machines) {
        let script = "until [ -e go ]; do sleep 0.1; done; echo $KOS_ATTEMPT";
        machine.drop_job(&format!("stays-{number}"), &format!("--on=node=node-{number}"), script);
        wait_for("the job", || machine.run(&["cat", &stays(number, "why")]).1.starts_with("it runs on"));
    }
    write_through(&machines, || {
        for machine in &machines {
            assert!(machine.other_kos(&["upgrade"]).contains("upgraded the node"));
            assert!(runs(machine, "--store", other));
        }
    });
    for (number, machine) in (1..).zip(&machines) {
        machine.expect(&["touch", &stays(number, "work/go")]);
        assert_eq!(machine.expect(&["cat", &stays(number, "wait"), &stays(number, "stdout")]), "0\n1\n");
        wait_for("its agent to take the program", || runs(machine, "--agent", other));
        machine.drop_job(&format!("on-{number}"), &format!("--on=node=node-{number}"), "echo runs");
        assert_eq!(machine.expect(&["cat", &format!("/kos/jobs/by-name/on-{number}/wait")]), "0\n");
    }
    write_through(&machines, || drop(machines[2].kos(&["upgrade"])));
    assert!(!runs(&machines[2], "--store", other));
    for machine in machines.iter().rev() {
        machine.other_kos(&["down"]);
    }
}

#[test]
fn an_upgrade_waits_for_no_machine_that_is_cut_off() {
    let (machines, switch) = cluster(3);
    let [first, second, third] = &machines[..] else { panic!("three") };
    let (code, said) = first.try_kos(&["upgrade", "--without", "node-9"]);
    assert!(code == Some(1) && said.contains("there is no such node"), "{said}");
    switch.expect(&["ip", "link", "set", "port3", "down"]);
    first.kos(&["upgrade", "--without", "node-3"]);
    second.write("meanwhile", b"words");
    switch.expect(&["ip", "link", "set", "port3", "up"]);
    let is_back = || third.run(&["sh", "-c", "echo back > /kos/mem/back"]).0 == Some(0);
    wait_for("the third", is_back);
    assert!(third.read("meanwhile") == b"words" && first.read("back") == b"back\n");
}

#[test]
fn a_machine_whose_mount_was_killed_runs_no_jobs_until_it_has_another() {
    let (machines, _switch) = cluster(2);
    let [first, second] = &machines[..] else { panic!("two") };
    let mut holds = second.begin("exec 3> /kos/mem/held; cd /kos/mem; exec sleep 1000");
    wait_for("the file", || first.run(&["test", "-e", "/kos/mem/held"]).0 == Some(0));
    for pid in second.find(&["--serve", "/kos"]) {
        kill_process(pid, Signal::KILL).expect("kills");
    }
    for number in 0..5 {
        first.drop_job(&format!("job-{number}"), "--on=node=node-2", "echo runs");
    }
    // Those that it was given already may begin elsewhere at once.
    wait_for("the news of its agent", || {
        first.expect(&["cat", "/kos/sys/events"]).contains("node-2 is gone, and ")
    });
    let why = || first.run(&["cat", "/kos/jobs/by-name/job-4/why"]).1;
    wait_for("the reason", || why().contains("no node has node=node-2"));
    assert!(why().contains("kos status there may say why"), "{}", why());
    wait_for("the word of its agent", || {
        second.try_kos(&["status"]).1.contains("it runs no jobs: /kos does not answer")
    });
    second.kos(&["up"]);
    for number in 0..5 {
        assert_eq!(first.expect(&["cat", &format!("/kos/jobs/by-name/job-{number}/wait")]), "0\n");
    }
    holds.kill().and_then(|()| holds.wait()).expect("a shell");
    // One that is in use goes all the same, with what was written.
    let mut holds = second.begin("exec 3> /kos/mem/more; echo words >&3; cd /kos/mem; exec sleep 1000");
    wait_for("the file", || first.run(&["test", "-e", "/kos/mem/more"]).0 == Some(0));
    let said = second.kos(&["down"]);
    assert!(said.contains("its open files are cut off"), "{said}");
    assert_eq!(first.expect(&["cat", "/kos/mem/more"]), "words\n");
    holds.kill().and_then(|()| holds.wait()).expect("a shell");
    second.kos(&["up"]);
    assert_eq!(second.expect(&["cat", "/kos/mem/more"]), "words\n");
    for machine in [second, first] {
        machine.kos(&["down"]);
    }
}

#[test]
fn a_job_that_ends_just_after_its_mount_was_given_up_begins_again() {
    let (machines, _switch) = cluster(2);
    let [first, second] = &machines[..] else { panic!("two") };
    let file = |name: &str| format!("/kos/jobs/by-name/writes/{name}");
    let script = "echo $KOS_ATTEMPT >/kos/mem/result; until [ -e go ]; do sleep 0.1; done";
    first.drop_job("writes", "--on=node=node-2", script);
    wait_for("its file", || first.run(&["test", "-e", "/kos/mem/result"]).0 == Some(0));
    let mount = second.find(&["--serve", "/kos"]);
    mount.iter().for_each(|&pid| kill_process(pid, Signal::STOP).expect("stops"));
    let given_up = std::panic::catch_unwind(|| {
        wait_for("the end of its session", || first.expect(&["cat", "/kos/sys/events"]).contains("fenced"));
        first.expect(&["touch", &file("work/go")]);
    });
    mount.iter().for_each(|&pid| kill_process(pid, Signal::CONT).expect("goes on"));
    given_up.expect("it is given up");
    assert_eq!(first.expect(&["cat", &file("wait"), "/kos/mem/result"]), "0\n2\n");
    for machine in [second, first] {
        machine.kos(&["down"]);
    }
}
