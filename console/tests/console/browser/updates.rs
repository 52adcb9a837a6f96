//! Tests of a page that stays open while its job, its reader or its node does something.

use std::time::Duration;

use kos_tests::send_signal;
use rustix::process::Signal;
use serde_json::Value;

use crate::chromium::Chromium;
use crate::node::{ADDRESS, ConsoleNode};

/// Starts a browser in which ann is logged in, and opens `path`.
pub(super) fn logged_in(node: &ConsoleNode, path: &str) -> Chromium {
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(node.kos("ann", &["login"]).trim_end());
    visit(&mut browser, path);
    browser
}

/// Opens `path` at the host of the current page, for which the login is valid.
pub(super) fn visit(browser: &mut Chromium, path: &str) {
    let origin = browser.evaluate("location.origin");
    browser.open(&format!("{}{path}", origin.as_str().expect("an origin")));
}

#[track_caller]
fn assert_health_is_unknown(browser: &mut Chromium) {
    let text = browser.text();
    assert!(text.contains("▲ unknown") && !text.contains("healthy") && !text.contains("intact"), "{text}");
}

#[test]
fn page_of_a_hung_or_stopped_node_claims_no_health() {
    let node = ConsoleNode::start();
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(ADDRESS);
    browser.wait_for_text("all data is intact");

    let status: Value = serde_json::from_str(&node.kos("root", &["status", "--json"])).expect("json");
    let daemon = status["leader_pid"].as_u64().expect("a pid") as u32;
    send_signal(daemon, Signal::STOP);
    browser.wait_for_text("The mount is not responding. Run \"sudo kos status\".");
    assert_health_is_unknown(&mut browser);
    browser.check_layout("hung");
    send_signal(daemon, Signal::CONT);
    browser.wait_for_text("all data is intact");

    node.kos("root", &["down"]);
    browser.wait_for_text("The console does not answer.");
    assert_health_is_unknown(&mut browser);
    node.kos("root", &["up", "--tier-ram", "64M"]);
    browser.wait_for_text("all data is intact");
    assert!(!browser.text().contains("unknown"));
    assert_eq!(browser.faults, [""; 0]);
}

#[test]
fn cancel_that_cannot_be_sent_is_reported() {
    let node = ConsoleNode::start();
    let id = node.job("ann", "giant", "#KOS --cpus=4000\ntrue");
    let mut browser = logged_in(&node, &format!("/jobs/{id}"));
    node.kos("root", &["up", "--web", "off"]);
    browser.click("Cancel");
    browser.wait_for_text(&format!("may not have taken effect. Try again, or run \"kos cancel {id}\"."));
    browser.check_layout("unsent");
    assert_eq!(node.state_of(id), "ready");

    node.kos("root", &["up", "--web", "127.0.0.1:7670"]);
    browser.wait_for_text("healthy");
    assert!(browser.text().contains("may not have taken effect"), "an update must not remove the message");
    browser.click("Cancel");
    browser.wait_for_text("Run again");
    assert!(!browser.text().contains("may not have taken effect"));
    assert_eq!(browser.faults, [""; 0]);
}

#[test]
fn long_lines_and_progress_bars_hide_no_output() {
    let node = ConsoleNode::start();
    let script = r#"echo first; printf '%020000d\n' 1; echo second; printf '%0100000d\n' 2
        echo loading >&2; for n in $(seq 2000); do printf '\r%080d step %d' 0 $n; done >&2; echo >&2"#;
    let id = node.job("ann", "wide", script);
    node.await_state(id, "done");
    let mut browser = logged_in(&node, &format!("/jobs/{id}"));
    browser.wait_until(r"/^first\n0.*shortened.*01\nsecond\n0.*shortened.*02\n$/.test(stdout.textContent)");
    browser.wait_until(r"/^loading\n0+ step 2000\n$/.test(stderr.textContent)");
    browser.wait_for_text(&format!("kos logs {id} prints all of it"));
    browser.check_layout("long-lines");
}

#[test]
fn updates_continue_and_keep_typed_text() {
    let node = ConsoleNode::start();
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(&format!("{ADDRESS}/jobs"));
    browser.press("/hal");
    node.job("ann", "while-typing", "true");
    browser.wait_for_text("while-typing");
    browser.press("f");
    browser.evaluate("document.activeElement.blur()");
    node.job("ann", "afterwards", "true");
    browser.wait_for_text("afterwards");
    assert_eq!(browser.evaluate("document.querySelector('input[name=name]').value"), "half");
    assert_eq!(browser.faults, [""; 0]);
}

#[test]
fn output_stays_in_place_while_it_is_read_or_selected() {
    let node = ConsoleNode::start();
    let id =
        node.job("ann", "counter", "n=0; while :; do seq $n $((n + 999)); n=$((n + 1000)); sleep 1; done");
    let mut browser = logged_in(&node, &format!("/jobs/{id}"));
    browser.wait_for_text("Part of the output is not shown");

    let is_unchanged = "document.querySelector('#stdout').textContent == window.old";
    browser.evaluate("stdout.scrollTop = 100; window.old = stdout.textContent");
    browser.wait_for_text("There is new output.");
    assert_eq!(browser.evaluate(&format!("{is_unchanged} && stdout.scrollTop")), 100);
    browser.evaluate("stdout.scrollTop = stdout.scrollHeight");
    browser.wait_until(&format!("!({is_unchanged}) && !document.body.innerText.includes('new output')"));

    browser.evaluate(
        "getSelection().selectAllChildren(stdout); window.old = stdout.textContent; window.oldHealth = how",
    );
    browser.wait_for_text("Updates are paused while text is selected.");
    browser.wait_until("how != oldHealth");
    assert_eq!(browser.evaluate(&format!("{is_unchanged} && getSelection().type")), "Range");
    browser.evaluate("getSelection().removeAllRanges()");
    browser.wait_until(&format!("!({is_unchanged}) && !document.body.innerText.includes('paused')"));
    assert_eq!(browser.faults, [""; 0]);
}

#[test]
fn slowly_confirmed_removal_ends_at_the_job_list() {
    let node = ConsoleNode::start();
    let id = node.job("ann", "old", "true");
    node.await_state(id, "done");
    let mut browser = logged_in(&node, &format!("/jobs/{id}"));
    // An update becomes due while the dialog is open.
    browser.dialog_delay = Duration::from_secs(5);
    browser.click("Remove");
    browser.wait_for_text("No matching jobs");
    assert_eq!(browser.evaluate("location.pathname"), "/jobs");
}
