//! Tests that the console starts and stops with its node, and never prevents the node from starting.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use kos_tests::wait_for;

use crate::node::{ADDRESS, ConsoleNode, EXTERNAL_IP, curl, curl_as, expect, run};

#[test]
fn console_starts_and_stops_with_node() {
    let node = ConsoleNode::unstarted();
    assert!(node.kos("root", &["up"]).contains(&format!("the console is at {ADDRESS}/\n")));
    curl(&[], "/").assert_status(200).assert_contains("The node is up");
    for user in ["root", "ann"] {
        assert!(node.kos(user, &["status"]).contains(&format!("\nweb      {ADDRESS}/")), "{user}");
    }
    let first = node.console_pids();
    let uids = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
        status.lines().find_map(|line| line.strip_prefix("Uid:\t")).expect("users").replace('\t', " ")
    };
    let mut users: Vec<_> = first.iter().map(uids).collect();
    users.sort();
    assert_eq!(users, ["0 0 0 0", "65534 65534 65534 65534"]);

    node.kos("root", &["up"]);
    assert_eq!(node.console_pids(), first, "a running console is reused");
    let token = node.token("ann");
    assert!(node.kos("root", &["up", "--web", "127.0.0.1:8000"]).contains("http://127.0.0.1:8000/"));
    let second = node.console_pids();
    node.kos("root", &["upgrade"]);
    wait_for("new processes", || node.console_pids().iter().all(|pid| !second.contains(pid)));
    curl_as(&token, &[], "http://127.0.0.1:8000/").assert_status(200).assert_contains("<b>ann</b>");
    curl(&[], "/").assert_status(0);

    node.kos("root", &["up", "--web", "off"]);
    assert!(!node.kos("root", &["status"]).contains("\nweb"));
    assert!(run(node.command("root", "kos").arg("login")).2.contains("no console is running"));
    node.kos("root", &["up"]);
    curl(&[], "/").assert_status(200);
    node.kos("root", &["down"]);
    wait_for("process exit", || node.console_pids().is_empty());
}

#[test]
fn a_node_starts_whatever_happens_to_its_console() {
    let node = ConsoleNode::unstarted();
    let _taken = TcpListener::bind("127.0.0.1:7670").expect("listens");
    for (web, why) in [
        ("127.0.0.1:7670", "omit the port"),
        ("no address", "invalid address"),
        ("10.77.0.9", "cannot listen"),
    ] {
        let (code, _, stderr) = run(node.command("root", "kos").args(["up", "--web", web]));
        assert!(
            code == Some(0) && stderr.contains("the console did not start") && stderr.contains(why),
            "{web}: {stderr}"
        );
    }
    // Simulate a build that does not include `kos-serve` yet.
    let programs = node.bin_dir();
    fs::remove_file(programs.join("kos-serve")).expect("removes");
    let (code, _, stderr) =
        run(node.command("root", programs.join("kos").to_str().expect("a path")).arg("up"));
    assert_eq!((code, &*stderr, node.console_pids().len()), (Some(0), "", 0));
    assert!(node.kos("root", &["up"]).contains("http://127.0.0.1:7671/"));

    // The console must exit when its data directory disappears without `kos down`.
    fs::rename(node.path("state"), node.path("moved")).expect("renames");
    wait_for("process exit", || node.console_pids().is_empty());
    fs::rename(node.path("moved"), node.path("state")).expect("renames");
}

#[test]
fn console_is_found_despite_occupied_socket_names() {
    let node = ConsoleNode::start();
    let lines = node.console_pids().into_iter().map(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")));
    let words = lines.collect::<Result<String, _>>().expect("command lines");
    node.kos("root", &["up", "--web", "off"]);
    let takes = "import socket, sys; all = [socket.socket(socket.AF_UNIX) for _ in sys.argv[1:]]\n\
        for one, name in zip(all, sys.argv[1:]): one.bind('\\0' + name); one.listen()\n\
        print(len(all), flush=True); sys.stdin.read()";
    let mut bob = node.command("bob", "/usr/bin/python3");
    bob.args(["-c", takes]).args(words.split('\0').filter(|word| word.starts_with("kosfs-console-")));
    let mut bob = bob.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python");
    let taken = BufReader::new(bob.stdout.take().expect("the output")).lines().next();
    assert_eq!(taken.expect("a line").expect("a line"), "2");

    assert!(node.kos("root", &["up"]).contains(&format!("the console is at {ADDRESS}/\n")));
    assert!(node.kos("ann", &["status"]).contains(&format!("\nweb      {ADDRESS}/")));
    curl_as(&node.token("ann"), &[], "/").assert_status(200).assert_contains("<b>ann</b>");
    node.kos("root", &["down"]);
    wait_for("process exit", || node.console_pids().is_empty());
    assert!(bob.wait().expect("process exit").success());
}

#[test]
fn remote_clients_use_tls() {
    let node = ConsoleNode::unstarted();
    let (secure, plain) = (format!("https://{EXTERNAL_IP}:7670/"), format!("http://{EXTERNAL_IP}:7670/"));
    assert!(node.kos("root", &["up", "--web", EXTERNAL_IP]).contains(&secure));
    let (token, cert) = (node.token("ann"), node.path("state/web/cert.pem"));
    let trusting = ["--cacert", cert.to_str().expect("a path")];
    curl_as(&token, &trusting, &secure).assert_status(200).assert_contains("<b>ann</b>");
    curl(&[], &secure).assert_status(0);
    let redirect = curl(&[], &format!("{plain}jobs?state=done")).assert_status(307);
    assert!(redirect.head.contains(&format!("location: {secure}jobs?state=done")), "{redirect:?}");
    let login = curl(&trusting, node.kos("ann", &["login"]).trim_end()).assert_status(303);
    assert!(
        login.head.contains("set-cookie: __Host-kos-7670=") && login.head.contains("; Secure"),
        "{login:?}"
    );

    let before = fs::read(&cert).expect("a certificate");
    node.kos("root", &["down"]);
    node.kos("root", &["up", "--web", EXTERNAL_IP]);
    assert_eq!(fs::read(&cert).expect("a certificate"), before);
    node.kos("root", &["up", "--web", "off"]);
    fs::write(&cert, "no certificate").expect("writes");
    assert!(
        run(node.command("root", "kos").args(["up", "--web", EXTERNAL_IP])).2.contains("cannot use cert.pem")
    );

    // A manually started console serves public data over plain HTTP, but accepts keys only over TLS.
    let mut by_hand = node.command("root", "kos").args(["serve", "--web", EXTERNAL_IP]).spawn().expect("kos");
    wait_for("a page", || curl(&[], &plain).status == 200);
    curl_as(&token, &[], &format!("{plain}api/status")).assert_status(403).assert_contains("https://");
    curl_as(&token, &["--insecure"], &secure).assert_status(200).assert_contains("<b>ann</b>");
    expect(Command::new("kill").arg(by_hand.id().to_string()));
    by_hand.wait().expect("process exit");
}
