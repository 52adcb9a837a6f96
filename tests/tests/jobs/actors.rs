//! Tests of actors, which are long-running jobs that answer messages, and of completion callbacks.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use kos_tests::{Daemon, wait_for};
use rustix::process::Signal;

use crate::{JobsDir, status_value};

/// An actor that sums the numbers it receives. Its state includes a message count, so that a redelivered
/// message is added only once.
const COUNTER: &str = r#"#!/bin/bash
#KOS --actor=STATE
read -r sum count < "$KOS_STATE"
answered=$(wc -l < ../stdout)
while read -r number; do
    answered=$((answered + 1))
    if [ "${count:-0}" -lt "$answered" ]; then
        sum=$((sum + number))
        count=$answered
        # Over what is there, which is no longer: a kill after a truncation would leave nothing.
        echo "$sum $count" 1<> "$KOS_STATE"
    fi
    echo "$sum"
done
"#;

#[test]
fn actor_answers_in_order_and_resumes_on_another_agent() {
    let mut daemon = Daemon::with_agents(2);
    let jobs = JobsDir::of(&daemon);
    let state = daemon.mem().join("sum");
    fs::write(&state, "0 0\n").expect("state");
    fs::write(jobs.dir.join("adder"), COUNTER.replace("STATE", &state.display().to_string()))
        .expect("submitted");
    assert!(!crate::sh("cp by-name/adder/spec second", &jobs.dir).status.success());
    wait_for("the rejection", || !jobs.dir.join("second").exists());
    assert!(jobs.why_rejected("second").contains("job 1 uses this state file"));
    let inbox = jobs.by_name("adder").join("inbox");
    let send = |numbers: std::ops::RangeInclusive<u32>| {
        let mut inbox = File::options().append(true).open(&inbox).expect("inbox");
        for number in numbers {
            writeln!(inbox, "{number}").expect("sent");
        }
    };
    let answers = || jobs.read("adder", "stdout").lines().map(str::to_owned).collect::<Vec<_>>();
    send(1..=10);
    wait_for("ten answers", || answers().len() == 10);
    let name = status_value(&jobs.read("adder", "status"), "node").trim_matches('"').to_owned();
    let agents = daemon.agents();
    let hosting_agent = agents.iter().find(|agent| agent.name() == name).expect("its agent");
    // Drain the agent before killing it, so that the actor has to move to another agent. A killed agent
    // restarts immediately, and without the drain it would run the actor again.
    hosting_agent.ctl("drain");
    hosting_agent.send_signal(Signal::KILL);
    send(11..=20);
    wait_for("the other answers", || answers().len() == 20);
    let mut sum = 0;
    let sums = (1..=20).map(|number| {
        sum += number;
        sum.to_string()
    });
    assert_eq!(answers(), sums.collect::<Vec<_>>());
    assert_ne!(status_value(&jobs.read("adder", "status"), "node").trim_matches('"'), name);
    fs::write(jobs.by_name("adder").join("ctl"), "kill").expect("ctl");
    assert_eq!(jobs.wait("adder"), "143\n");
    assert_eq!(jobs.status("adder", "state"), "\"cancelled\"");
    daemon.stop();
}

/// An actor that counts its messages. It would count a message twice if it were stopped before the reply.
const REPLACEABLE: &str = r#"#!/bin/bash
#KOS --actor=STATE --replace=yes
read -r count < "$KOS_STATE"
while read -r number; do
    echo "$((++count))" 1<> "$KOS_STATE"
    sleep 0.02
    echo "$number $count VERSION"
done
"#;

#[test]
fn actor_is_replaced_between_two_messages() {
    let mut daemon = Daemon::with_agents(2);
    let jobs = JobsDir::of(&daemon);
    let mem = daemon.mem();
    let submit = |version: &str, state: &str| {
        let script = REPLACEABLE.replacen("STATE", &mem.join(state).display().to_string(), 1);
        fs::write(mem.join("counter"), script.replace("VERSION", version)).expect("script");
        crate::sh("cp counter ../jobs/", &mem).status.success()
    };
    assert!(submit("old", "count"));
    let old = fs::canonicalize(jobs.by_name("counter")).expect("its directory");
    let mut inbox = File::options().append(true).open(old.join("inbox")).expect("inbox");
    let answers = || fs::read_to_string(old.join("stdout")).expect("stdout");
    let mut send = |numbers: std::ops::RangeInclusive<u32>| {
        for number in numbers {
            writeln!(inbox, "{number}").expect("sent");
        }
        inbox.sync_all().expect("synced");
    };
    assert!(!submit("wrong", "other"));
    wait_for("the rejection", || !jobs.dir.join("counter").exists());
    assert!(jobs.why_rejected("counter").contains("the same state file"));
    send(1..=100);
    wait_for("an answer", || !answers().is_empty());
    assert!(submit("new", "count"));
    wait_for("the old actor's end", || {
        fs::read_to_string(old.join("status")).expect("status").contains("\"cancelled\"")
    });
    send(101..=110);
    wait_for("all answers", || answers().lines().count() == 110);
    let text = jobs.read("counter", "stdout");
    assert!(text.starts_with("1 1 old\n") && text.ends_with("110 110 new\n"), "{text}");
    assert!((1..=110).zip(text.lines()).all(|(at, line)| line.starts_with(&format!("{at} {at} "))), "{text}");
    drop(inbox);
    fs::write(jobs.by_name("counter").join("ctl"), "kill").expect("ctl");
    assert_eq!(jobs.wait("counter"), "143\n");
    daemon.stop();
}

#[test]
fn job_completion_is_posted_to_callback_url() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    // Brackets and braces in the URL must be sent literally, not expanded as a pattern.
    let path = "/ended[1-2]{a,b}";
    let url = format!("http://{}{path}", server.local_addr().expect("its address"));
    fs::write(jobs.dir.join("told"), format!("#!/bin/sh\n#KOS --callback={url}\nexit 4\n"))
        .expect("submitted");
    // The callback must follow a redirect.
    for (path, answer) in [(path, "301 Moved\r\nLocation: /there"), ("/there", "204 No Content")] {
        let (mut caller, _) = server.accept().expect("a call");
        caller.set_read_timeout(Some(Duration::from_secs(30))).expect("a limit");
        let mut request = Vec::new();
        while !request.ends_with(b"}") {
            let mut part = [0; 4096];
            let len = caller.read(&mut part).expect("a request");
            assert_ne!(len, 0, "{}", String::from_utf8_lossy(&request));
            request.extend_from_slice(&part[..len]);
        }
        let answer = format!("HTTP/1.1 {answer}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        caller.write_all(answer.as_bytes()).expect("an answer");
        let request = String::from_utf8(request).expect("text");
        assert!(request.starts_with(&format!("POST {path} HTTP/1.1\r\n")), "{request}");
        assert!(request.contains(r#""name":"told","state":"failed","exit":4"#), "{request}");
    }
    assert_eq!(jobs.wait("callback-1"), "0\n");
    daemon.stop();
}
