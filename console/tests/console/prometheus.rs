//! Tests the alert rules and dashboard in `examples/monitoring` with a real Prometheus that scrapes a node.

use std::fs;
use std::process::{Command, Stdio};

use kos_tests::{repository, wait_for};
use serde_json::{Value, json};

use crate::node::{ConsoleNode, curl, expect};

const API: &str = "http://127.0.0.1:9090/api/v1";

/// Calls the Prometheus API and returns the response's `data` field, or null if Prometheus is not up yet.
fn call_api(path: &str, query: &str) -> Value {
    let response = curl(&["--get", "--data-urlencode", &format!("query={query}")], &format!("{API}/{path}"));
    serde_json::from_str::<Value>(&response.body).map(|response| response["data"].clone()).unwrap_or_default()
}

fn list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

#[test]
#[ignore = "Debian's prometheus brings a service of its own: make soak"]
fn prometheus_has_values_for_each_panel_and_raises_alerts() {
    let (node, examples) = (ConsoleNode::start(), repository().join("examples/monitoring"));
    node.kos("root", &["submit", "--cpus=4000", "--", "true"]);
    let config = json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": [examples.join("alerts.yml")],
        "scrape_configs": [{ "job_name": "kosfs", "static_configs": [{ "targets": ["127.0.0.1:7670"] }] }],
    });
    fs::write(node.path("prometheus.yml"), config.to_string()).expect("writes");
    expect(Command::new("promtool").args(["check", "config"]).arg(node.path("prometheus.yml")));
    let mut prometheus = node.command("root", "prometheus");
    prometheus
        .args(["--web.listen-address=127.0.0.1:9090", "--config.file"])
        .arg(node.path("prometheus.yml"));
    let prometheus = prometheus.arg("--storage.tsdb.path").arg(node.path("series")).stderr(Stdio::null());
    let mut prometheus = prometheus.spawn().expect("prometheus");

    let dashboard = fs::read_to_string(examples.join("grafana.json")).expect("the board");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("json");
    let targets: Vec<_> =
        list(&dashboard["panels"]).iter().flat_map(|panel| list(&panel["targets"])).collect();
    assert!(targets.len() > 10, "{targets:?}");
    for target in targets {
        let query = target["expr"].as_str().expect("a query").replace("$__rate_interval", "1m");
        wait_for(&query, || {
            node.sh("root", "head -c 1M /dev/urandom > mem/a; dd if=mem/a of=/dev/null iflag=direct bs=1M");
            list(&call_api("query", &query)["result"]).iter().any(|series| series["value"][1] != "NaN")
        });
    }
    let raised = || {
        let alerts = list(&call_api("alerts", "")["alerts"]);
        alerts.iter().map(|alert| alert["labels"]["alertname"].clone()).collect::<Vec<_>>()
    };
    wait_for("the KosfsJobsNeverRun alert", || raised().contains(&json!("KosfsJobsNeverRun")));
    let rules = list(&call_api("rules", "")["groups"][0]["rules"]);
    assert!(rules.len() > 5 && rules.iter().all(|rule| rule["health"] == "ok"), "{rules:?}");
    node.kos("root", &["up", "--web", "off"]);
    wait_for("the KosfsSilent alert", || raised().contains(&json!("KosfsSilent")));
    expect(Command::new("kill").arg(prometheus.id().to_string()));
    prometheus.wait().expect("process exit");
}
