//! Tests of the HTTP API and the Prometheus endpoint.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use kos_tests::{repository, wait_for};
use serde_json::{Value, json};

use crate::node::{ConsoleNode, curl, curl_as};

#[test]
fn jobs_are_submitted_followed_and_removed() {
    let node = ConsoleNode::start();
    let token = node.token("ann");
    let submit = |job: Value| curl_as(&token, &["-d", &job.to_string()], "/api/jobs");
    let created = submit(json!({
        "name": "sum", "command": "echo $KOS_CPUS $WORD; exit 3", "env": { "WORD": "<é>" }, "kind": "DATA_PROCESSING", "priority": 7,
        "requirements": { "cpus": 1, "mem": "64M" },
    }));
    assert!(created.assert_status(201).head.contains("location: /api/jobs/1"));
    node.await_state(1, "failed");
    let job = curl(&[], "/api/jobs/1").assert_status(200).json();
    assert_eq!(json!([job["name"], job["exit"], job["user"]]), json!(["sum", 3, "ann"]));
    let spec: Value = serde_json::from_str(&node.sh("ann", "cat jobs/1/spec")).expect("json");
    assert_eq!(json!([spec["type"], spec["priority"], spec["mem"]]), json!(["DATA_PROCESSING", 7, "64M"]));
    curl(&[], "/api/jobs/1/stdout")
        .assert_status(403)
        .assert_contains("private")
        .assert_contains("kos login");
    curl_as(&node.token("bob"), &[], "/api/jobs/1/stdout").assert_status(403);
    assert_eq!(curl_as(&token, &[], "/api/jobs/1/stdout").body, "1 <é>\n");
    assert_eq!(curl_as(&token, &[], "/api/jobs/1/stdout?from=2").body, "<é>\n");
    assert_eq!(
        curl_as(&token, &[], "/api/jobs/1/stdout?from=18446744073709551615").assert_status(200).body,
        ""
    );

    for (job, why) in [
        (json!({ "command": "true", "colour": "red" }), "colour"),
        (json!({ "command": "true", "callback": "nowhere" }), "callback"),
        (json!({ "command": "true", "cpus": 1, "requirements": { "cpus": 2 } }), "twice"),
        (json!({ "command": "true", "name": "../mem/x" }), "slash"),
        (json!({ "command": "true", "name": "12" }), "number"),
        (json!({ "command": "true", "name": "x.tmp" }), "unfinished"),
        (json!("true"), "not a valid JSON job description"),
    ] {
        submit(job).assert_status(400).assert_contains(why);
    }
    submit(json!({ "command": "true", "name": "running" })).assert_status(409);
    curl(&["-d", "not JSON"], "/api/jobs").assert_status(401);
    curl_as("wrong", &["-d", "not JSON"], "/api/jobs").assert_status(401);
    let nested = (0..100).fold(json!(vec![1; 10_000]), |inner, _| json!([inner]));
    submit(json!({ "command": "true", "x": nested })).assert_status(413).assert_contains("nested");
    let file = node.path("file");
    let upload = |text: &[u8]| {
        fs::write(&file, text).expect("writes");
        curl_as(&token, &["-T", file.to_str().expect("a path")], "/api/jobs/x")
    };
    upload(b"").assert_status(400);
    upload(&vec![b'#'; (1 << 20) + 1]).assert_status(413);
    assert_eq!(upload(b"#!/bin/sh\nexec sleep 600\n").assert_status(201).json()["id"], 2);

    let send_command = |word: &str| curl_as(&token, &["-X", "POST"], &format!("/api/jobs/2/{word}"));
    node.await_state(2, "running");
    curl_as(&token, &["-X", "DELETE"], "/api/jobs/2").assert_status(409);
    for (word, state) in [("suspend", "suspended"), ("resume", "running"), ("cancel", "cancelled")] {
        send_command(word).assert_status(200);
        node.await_state(2, state);
    }
    send_command("cancel").assert_status(409).assert_contains("has ended");
    send_command("dance").assert_status(404);
    assert!(curl(&["-X", "PUT"], "/api/jobs").assert_status(405).json()["error"].is_string());
    curl_as(&token, &["-X", "DELETE"], "/api/jobs/2").assert_status(200);
    for path in ["/api/jobs/2", "/api/jobs/x", "/api/jobs/1/wait", "/api/none"] {
        assert!(curl(&[], path).assert_status(404).json()["error"].is_string());
    }
    assert!(curl(&[], "/api/jobs?after=x").assert_status(400).json()["error"].is_string());
}

#[test]
fn every_openapi_route_responds() {
    let node = ConsoleNode::start();
    let token = node.token("root");
    node.await_state(node.job("root", "one", "echo hi"), "done");
    node.sh(
        "root",
        "mkdir mem/d; cd mem/d; seq -w 250 | xargs touch; echo abc > 001; setfattr -n user.kos.seal -v 1 001",
    );
    let description = curl(&[], "/api/openapi.json").assert_status(200);
    let described = description.json();
    for name in
        description.body.split("\"#/components/schemas/").skip(1).filter_map(|rest| rest.split('"').next())
    {
        assert!(described["components"]["schemas"][name].is_object(), "{name}");
    }
    let paths = described["paths"].as_object().expect("paths");
    assert_eq!(paths.len(), 12);
    for status in ["201", "400", "401", "403", "409", "413", "503"] {
        assert!(paths["/api/jobs"]["post"]["responses"][status].is_object(), "{status}");
    }
    for path in paths.keys().filter(|path| *path != "/api/events") {
        curl_as(&token, &[], &path.replace("{job}", "1").replace("{word}", "stdout")).assert_status(200);
    }
    curl_as(
        &token,
        &["-d", &described["components"]["schemas"]["Submission"]["example"].to_string()],
        "/api/jobs",
    )
    .assert_status(201);

    let first = curl(&[], "/api/regions?dir=d").json();
    let one = &first["regions"][0];
    assert_eq!(
        json!([one["name"], one["bytes"], one["policy"]["seal"], first["next"]]),
        json!(["001", 4, "1", "200"])
    );
    let second = curl(&[], "/api/regions?dir=d&after=200").json();
    assert_eq!(
        json!([second["regions"][0]["name"], second["regions"][49]["name"], second["next"]]),
        json!(["201", "250", null])
    );
    let export = curl(&[], "/api/export").json();
    let kinds: BTreeSet<_> = export["devices"]
        .as_array()
        .expect("devices")
        .iter()
        .filter_map(|one| one["kind"].as_str())
        .collect();
    assert!(kinds.is_superset(&["cpu", "disk", "memory"].into()), "{export}");
    assert!(
        export["status"]["health"] == "ok" && export["jobs"]["jobs"].to_string().contains("\"one\""),
        "{export}"
    );
}

#[test]
fn pages_of_a_large_directory_list_each_name_once() {
    let node = ConsoleNode::start();
    node.sh("root", "mkdir mem/d; cd mem/d; seq -w 2100 -1 1 | xargs touch");
    let (mut names, mut next) = (BTreeSet::new(), Some(String::new()));
    while let Some(after) = next {
        let page = curl(&[], &format!("/api/regions?dir=d&after={after}")).assert_status(200).json();
        assert_eq!(page["sorted"], json!(false));
        for region in page["regions"].as_array().expect("regions") {
            assert!(names.insert(region["name"].to_string()), "{region}");
        }
        next = page["next"].as_str().map(str::to_owned);
    }
    assert_eq!(names.len(), 2100);
    assert_eq!(curl(&[], "/api/regions?dir=d&sorted=true").json()["next"], "0200");
    curl(&[], "/api/regions?dir=d&after=/x").assert_status(400);
}

#[test]
fn event_stream_delivers_new_events_once() {
    let node = ConsoleNode::start();
    let follow = |head: &str| {
        let mut stream = TcpStream::connect("127.0.0.1:7670").expect("connects");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a deadline");
        write!(stream, "GET /api/events HTTP/1.0\r\nHost: localhost\r\n{head}\r\n").expect("asks");
        // Give up after 200 lines. This acts as a timeout, because the server sends a keep-alive line every
        // second.
        let lines = BufReader::new(stream).lines().take(200).map(|line| line.expect("a line"));
        lines.filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok())
    };
    let mut events = follow("");
    let mounted = events.find(|event| event["kind"] == "mount").expect("a past event");
    node.sh("root", "echo nonsense > sched/policy || true");
    let new = events.next().expect("an event");
    assert!(new["id"].as_u64() > mounted["id"].as_u64(), "{new}");
    assert_eq!(follow(&format!("Last-Event-ID: {}\r\n", mounted["id"])).next(), Some(new));
}

#[test]
fn every_metric_family_has_a_help_line_and_is_in_the_manual() {
    let node = ConsoleNode::start();
    node.sh("root", "echo words > mem/a");
    let metrics = curl(&[], "/metrics").assert_status(200).body;
    let manual = fs::read_to_string(repository().join("docs/reference/metrics.md")).expect("the manual");
    let samples = metrics.lines().filter(|line| !line.starts_with('#'));
    let names: BTreeSet<_> = samples.filter_map(|line| line.split([' ', '{']).next()).collect();
    assert!(names.len() > 50, "{metrics}");
    for name in names {
        let histogram = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
        let family = histogram.unwrap_or(name);
        let help = metrics.lines().find_map(|line| line.strip_prefix(&format!("# HELP {family} ")));
        assert!(help.is_some_and(|help| help.ends_with('.')), "{family} has no HELP sentence: {metrics}");
        assert!(manual.contains(&format!("`{family}`")), "{family} is not in the manual");
    }
}

#[test]
fn dashboard_and_alerts_use_existing_metrics() {
    let node = ConsoleNode::start();
    node.sh("root", "head -c 1M /dev/urandom > mem/a; dd if=mem/a of=/dev/null iflag=direct bs=1M");
    let [dashboard, alerts] = ["grafana.json", "alerts.yml"].map(|name| {
        fs::read_to_string(repository().join("examples/monitoring").join(name)).expect("an example")
    });
    serde_json::from_str::<Value>(&dashboard).expect("json");
    let both = dashboard + &alerts;
    let words = both.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let referenced: BTreeSet<_> = words.filter(|word| word.starts_with("kos_")).collect();
    assert!(referenced.len() > 10, "{referenced:?}");
    for name in referenced {
        wait_for(name, || {
            curl(&[], "/metrics").body.lines().any(|line| line.split([' ', '{']).next() == Some(name))
        });
    }
    let metrics = curl(&[], "/metrics").body;
    let types: Vec<_> =
        metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert_eq!(types.iter().collect::<BTreeSet<_>>().len(), types.len(), "duplicate family: {metrics}");
}
