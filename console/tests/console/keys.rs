//! Tests of authentication and permissions with logins and API tokens.

use std::fs;
use std::process::Command;

use kos_tests::wait_for;
use serde_json::Value;

use crate::node::{Node, by, curl, expect, run};

const POST: [&str; 2] = ["-X", "POST"];

#[test]
fn a_token_does_what_its_user_can_and_no_more() {
    let node = Node::start();
    let [ann, bob, root] = ["ann", "bob", "root"].map(|user| node.token(user));
    let script = ["-X", "PUT", "--data-binary", "#!/bin/sh\nid -u; id -G; exec sleep 600\n"];
    curl(&script, "/api/jobs/x").is(401);
    let id =
        by(&ann, &script, "/api/jobs/secret?closed=true").is(201).json()["id"].as_u64().expect("a number");
    let (job, output) = (format!("/api/jobs/{id}"), format!("/api/jobs/{id}/stdout"));
    wait_for("the job's groups", || by(&ann, &[], &output).body == "1001\n1001 2000\n");

    for path in [&job, &output, &format!("/jobs/{id}")] {
        // The owner reads first, to check that data cached for the owner is not served to other users.
        by(&ann, &[], path).is(200);
        by(&root, &[], path).is(200);
        by(&bob, &[], path).is(403);
        curl(&[], path).is(403);
    }
    by(&ann, &[], "/api/jobs?state=closed").says("secret");
    for path in ["/api/jobs", "/api/jobs?state=closed", "/jobs?state=closed", "/api/export", "/nodes", "/"] {
        assert!(
            !by(&bob, &[], path).is(200).body.contains("secret")
                && !curl(&[], path).is(200).body.contains("secret"),
            "{path}"
        );
    }

    node.sh("root", "mkdir -m 750 mem/lab; chgrp lab mem/lab; touch mem/lab/plan; ln -s /etc mem/out");
    by(&ann, &[], "/api/regions?dir=lab").is(200).says("plan");
    by(&bob, &[], "/api/regions?dir=lab").is(403);
    for dir in ["out", "..", "lab/../../home"] {
        by(&root, &[], &format!("/api/regions?dir={dir}")).is(400);
    }

    let open = node.job("ann", "open", "exec sleep 600");
    for word in ["cancel", "suspend", "again", "remove"] {
        by(&bob, &POST, &format!("/api/jobs/{open}/{word}")).is(403);
    }
    by(&root, &POST, &format!("/api/jobs/{open}/again")).is(403).says("Only its owner");
    by(&root, &POST, &format!("/api/jobs/{open}/cancel")).is(200);
    node.await_state(open, "cancelled");
    by(&bob, &["-X", "DELETE"], &format!("/api/jobs/{open}")).is(403);
    let again = by(&ann, &POST, &format!("{job}/again")).is(201).json()["id"].clone();
    by(&bob, &[], &format!("/api/jobs/{again}")).is(403);

    by(&ann, &[], "/api/audit").is(403);
    curl(&[], "/api/audit").is(401);
    let audit = by(&root, &[], "/api/audit").is(200).json();
    let line = |entry: &Value| {
        format!(
            "{} {} {} {} {}",
            entry["uid"], entry["token"], entry["did"], entry["object"], entry["result"]
        )
    };
    let lines: Vec<_> = audit.as_array().expect("entries").iter().map(line).collect();
    assert_eq!(lines.len(), 9, "{lines:#?}");
    assert_eq!(lines[0], r#"1001 "test" "submit" "secret" "done""#);
    assert_eq!(lines[1], format!(r#"1002 "test" "cancel" "{open}" "Permission denied for job {open}.""#));
    assert_eq!(lines[6], format!(r#"0 "test" "cancel" "{open}" "done""#));
    let log = node.path("state/log/audit.log");
    assert!(!fs::read_to_string(&log).expect("the log").contains("kos_"));
    fs::remove_file(&log).and_then(|()| fs::create_dir(&log)).expect("replace the log");
    by(&ann, &POST, &format!("{job}/cancel")).is(500).says("audit log");
    assert_eq!(node.state_of(id), "running");
}

#[test]
fn keys_end_and_are_good_for_one_thing() {
    let node = Node::start();
    let (token, job) = (node.token("ann"), node.job("ann", "long", "exec sleep 600"));
    for wrong in
        ["none", &token.replace("_1001_", "_0_"), &token.replace("_1001_", "_1002_"), &format!("{token}0")]
    {
        by(wrong, &[], "/api/status").is(401);
    }
    curl(&[], &format!("/login?key={token}")).is(401);

    let address = node.kos("ann", &["login"]);
    let (origin, key) = address.trim_end().split_once("/login?key=").expect("an address");
    assert!(origin.ends_with(".localhost:7670"), "{origin}");
    by(key, &[], "/api/status").is(401);
    let head = curl(&[], address.trim_end()).is(303).head;
    curl(&[], address.trim_end()).is(401).says("used already");
    let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).expect("a cookie");
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    let cookie = cookie.split(';').next().expect("its value");
    let browse =
        |words: &[&str], path: &str| curl(&[&["-b", cookie], words].concat(), &format!("{origin}{path}"));
    browse(&[], "/").is(200).says("<b>ann</b>");

    let cancel = format!("/jobs/{job}/cancel");
    browse(&POST, &cancel).is(403);
    browse(&["-X", "POST", "-H", "Origin: http://127.0.0.1:61000"], &cancel).is(403);
    browse(&[], &cancel).is(404);
    assert!(!["cancelled", "failed"].contains(&&*node.state_of(job)));
    browse(&["-X", "POST", "-H", &format!("Origin: {origin}")], &cancel).is(303);
    node.await_state(job, "cancelled");

    let listed = node.kos("ann", &["login", "--list"]);
    assert!(
        listed.lines().count() == 2 && listed.contains("browser login") && listed.contains("token test"),
        "{listed}"
    );
    node.kos("ann", &["logout"]);
    assert!(browse(&[], "/").is(200).says("Log in").head.contains("Max-Age=0"));
    by(&token, &[], "/api/status").is(200);

    // No key is valid while other users can write to the key directory.
    node.sh("ann", "chmod o+w home/1001/.kos-keys");
    by(&token, &[], "/api/status").is(401);
    node.sh("ann", "chmod o-w home/1001/.kos-keys");
    node.kos("ann", &["logout", "--token", "test"]);
    by(&token, &[], "/api/status").is(401);
    assert!(run(node.command("ann", "kos").args(["logout", "--token", "test"])).2.contains("no token"));
    assert!(run(node.command("ann", "kos").args(["login", "--token", "a b"])).2.contains("letters"));

    let old = node.token("ann");
    by(&old, &[], "/api/status").is(200);
    node.sh("ann", r#"sed -i 's/"ends":[0-9]*/"ends":1/' home/1001/.kos-keys/*"#);
    by(&old, &[], "/api/status").is(401);
}

#[test]
fn a_users_own_node_shows_nothing_without_his_login() {
    let node = Node::unstarted();
    // Let ordinary users open `/dev/fuse`, in this test's mount namespace only.
    let own = "mkdir dev; mount -t tmpfs none dev; mknod -m 666 dev/fuse c 10 229; mount --bind dev/fuse /dev/fuse; umount dev; chown ann .";
    expect(Command::new("sh").args(["-ec", own]).current_dir(node.dir.path()));
    assert!(node.kos("ann", &["up"]).contains("the console is at"));
    for path in [
        "/",
        "/jobs",
        "/jobs/1",
        "/storage",
        "/metrics",
        "/api/status",
        "/api/export",
        "/api/events",
        "/api/regions",
    ] {
        curl(&[], path).is(401).says("kos login");
    }
    let token = node.token("ann");
    by(&token, &[], "/").is(200).says("The node is up");
    by(&token.replace("_1001_", "_0_"), &[], "/").is(401);
    by(&token, &["-d", r#"{"command": "true"}"#], "/api/jobs").is(201);
    node.kos("ann", &["down", "--wipe"]);
    wait_for("process exit", || node.processes().is_empty());
}
