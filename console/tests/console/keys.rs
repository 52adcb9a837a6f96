//! Tests of authentication and permissions with logins and API tokens.

use std::fs;
use std::process::Command;

use kos_tests::wait_for;
use serde_json::Value;

use crate::node::{ConsoleNode, curl, curl_as, expect, run};

const POST: [&str; 2] = ["-X", "POST"];

#[test]
fn a_token_does_what_its_user_can_and_no_more() {
    let node = ConsoleNode::start();
    let [ann, bob, root] = ["ann", "bob", "root"].map(|user| node.token(user));
    let script = ["-X", "PUT", "--data-binary", "#!/bin/sh\nid -u; id -G; exec sleep 600\n"];
    curl(&script, "/api/jobs/x").assert_status(401);
    let id = curl_as(&ann, &script, "/api/jobs/secret?closed=true").assert_status(201).json()["id"]
        .as_u64()
        .expect("a number");
    let (job, output) = (format!("/api/jobs/{id}"), format!("/api/jobs/{id}/stdout"));
    wait_for("the job's groups", || curl_as(&ann, &[], &output).body == "1001\n1001 2000\n");

    for path in [&job, &output, &format!("/jobs/{id}")] {
        // The owner reads first, to check that data cached for the owner is not served to other users.
        curl_as(&ann, &[], path).assert_status(200);
        curl_as(&root, &[], path).assert_status(200);
        curl_as(&bob, &[], path).assert_status(403);
        curl(&[], path).assert_status(403);
    }
    curl_as(&ann, &[], "/api/jobs?state=closed").assert_contains("secret");
    for path in ["/api/jobs", "/api/jobs?state=closed", "/jobs?state=closed", "/api/export", "/nodes", "/"] {
        assert!(
            !curl_as(&bob, &[], path).assert_status(200).body.contains("secret")
                && !curl(&[], path).assert_status(200).body.contains("secret"),
            "{path}"
        );
    }

    node.sh("root", "mkdir -m 750 mem/lab; chgrp lab mem/lab; touch mem/lab/plan; ln -s /etc mem/out");
    curl_as(&ann, &[], "/api/regions?dir=lab").assert_status(200).assert_contains("plan");
    curl_as(&bob, &[], "/api/regions?dir=lab").assert_status(403);
    // Without a login, a visitor could be the one user or group that an owner has excluded.
    node.sh("root", "cd mem; mkdir -p open/sub acl/sub group; chmod -R 755 open acl group; setfacl -m u:1002:- acl; chmod 705 group");
    for (dir, status) in [("open", 200), ("open/sub", 200), ("acl", 403), ("acl/sub", 403), ("group", 403)] {
        curl(&[], &format!("/api/regions?dir={dir}")).assert_status(status);
    }
    for dir in ["out", "..", "lab/../../home"] {
        curl_as(&root, &[], &format!("/api/regions?dir={dir}")).assert_status(400);
    }

    let open = node.job("ann", "open", "exec sleep 600");
    for word in ["cancel", "suspend", "move", "again", "remove"] {
        curl_as(&bob, &POST, &format!("/api/jobs/{open}/{word}")).assert_status(403);
    }
    curl_as(&root, &POST, &format!("/api/jobs/{open}/again"))
        .assert_status(403)
        .assert_contains("Only its owner");
    curl_as(&root, &POST, &format!("/api/jobs/{open}/cancel")).assert_status(200);
    node.await_state(open, "cancelled");
    curl_as(&bob, &["-X", "DELETE"], &format!("/api/jobs/{open}")).assert_status(403);
    assert_eq!(
        curl_as(&ann, &POST, &format!("/api/jobs/{open}/again")).assert_status(200).json()["id"],
        open
    );
    node.await_state(open, "running");

    curl_as(&ann, &[], "/api/audit").assert_status(403);
    curl(&[], "/api/audit").assert_status(401);
    let audit = curl_as(&root, &[], "/api/audit").assert_status(200).json();
    let line = |entry: &Value| {
        format!(
            "{} {} {} {} {}",
            entry["uid"], entry["token"], entry["did"], entry["object"], entry["result"]
        )
    };
    let lines: Vec<_> = audit.as_array().expect("entries").iter().map(line).collect();
    assert_eq!(lines.len(), 10, "{lines:#?}");
    assert_eq!(lines[0], r#"1001 "test" "submit" "secret" "done""#);
    assert_eq!(lines[1], format!(r#"1002 "test" "cancel" "{open}" "Permission denied for job {open}.""#));
    assert_eq!(lines[7], format!(r#"0 "test" "cancel" "{open}" "done""#));
    let log = node.path("state/log/audit.log");
    assert!(!fs::read_to_string(&log).expect("the log").contains("kos_"));
    fs::remove_file(&log).and_then(|()| fs::create_dir(&log)).expect("replace the log");
    curl_as(&ann, &POST, &format!("{job}/cancel")).assert_status(500).assert_contains("audit log");
    assert_eq!(node.state_of(id), "running");
}

#[test]
fn keys_expire_and_serve_one_purpose() {
    let node = ConsoleNode::start();
    let (token, job) = (node.token("ann"), node.job("ann", "long", "exec sleep 600"));
    for wrong in
        ["none", &token.replace("_1001_", "_0_"), &token.replace("_1001_", "_1002_"), &format!("{token}0")]
    {
        curl_as(wrong, &[], "/api/status").assert_status(401);
    }
    curl(&[], &format!("/login?key={token}")).assert_status(401);

    let address = node.kos("ann", &["login"]);
    let (origin, key) = address.trim_end().split_once("/login?key=").expect("an address");
    assert!(origin.ends_with(".localhost:7670"), "{origin}");
    curl_as(key, &[], "/api/status").assert_status(401);
    let head = curl(&[], address.trim_end()).assert_status(303).head;
    curl(&[], address.trim_end()).assert_status(401).assert_contains("used already");
    let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).expect("a cookie");
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    let cookie = cookie.split(';').next().expect("its value");
    let browse =
        |words: &[&str], path: &str| curl(&[&["-b", cookie], words].concat(), &format!("{origin}{path}"));
    browse(&[], "/").assert_status(200).assert_contains("<b>ann</b>");

    let cancel = format!("/jobs/{job}/cancel");
    browse(&POST, &cancel).assert_status(403);
    browse(&["-X", "POST", "-H", "Origin: http://127.0.0.1:61000"], &cancel).assert_status(403);
    browse(&[], &cancel).assert_status(404);
    assert!(!["cancelled", "failed"].contains(&&*node.state_of(job)));
    browse(&["-X", "POST", "-H", &format!("Origin: {origin}")], &cancel).assert_status(303);
    node.await_state(job, "cancelled");

    let listed = node.kos("ann", &["login", "--list"]);
    assert!(
        listed.lines().count() == 2 && listed.contains("browser login") && listed.contains("token test"),
        "{listed}"
    );
    node.kos("ann", &["logout"]);
    assert!(browse(&[], "/").assert_status(200).assert_contains("Log in").head.contains("Max-Age=0"));
    curl_as(&token, &[], "/api/status").assert_status(200);

    // No key is valid while other users can write to the key directory.
    node.sh("ann", "chmod o+w home/1001/.kos-keys");
    curl_as(&token, &[], "/api/status").assert_status(401);
    node.sh("ann", "chmod o-w home/1001/.kos-keys");
    node.sh("ann", "cp -a home/1001/.kos-keys home/1001/backup");
    node.kos("ann", &["logout", "--token", "test"]);
    curl_as(&token, &[], "/api/status").assert_status(401);
    assert!(run(node.command("ann", "kos").args(["logout", "--token", "test"])).2.contains("no token"));
    assert!(run(node.command("ann", "kos").args(["login", "--token", "a b"])).2.contains("letters"));

    node.sh("ann", "cp -a home/1001/backup/. home/1001/.kos-keys");
    curl_as(&token, &[], "/api/status").assert_status(401);

    let old = node.token("ann");
    curl_as(&old, &[], "/api/status").assert_status(200);
    node.sh("ann", r#"cd home/1001; sed 's/"ends":[0-9]*/"ends":1/' .kos-keys/* > new; cp new .kos-keys/*"#);
    curl_as(&old, &[], "/api/status").assert_status(401);
}

#[test]
fn rootless_node_requires_login() {
    let node = ConsoleNode::unstarted();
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
        curl(&[], path).assert_status(401).assert_contains("kos login");
    }
    let token = node.token("ann");
    curl_as(&token, &[], "/").assert_status(200).assert_contains("The node is up");
    curl_as(&token.replace("_1001_", "_0_"), &[], "/").assert_status(401);
    curl_as(&token, &["-d", r#"{"command": "true"}"#], "/api/jobs").assert_status(201);
    node.kos("ann", &["down", "--wipe"]);
    wait_for("process exit", || node.console_pids().is_empty());
}
