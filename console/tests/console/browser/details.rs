//! Tests of what the pages say about services, waiting jobs, searches and quotas.

use super::updates::{logged_in, visit};
use crate::chromium::Chromium;
use crate::node::{ADDRESS, ConsoleNode};

#[test]
fn service_without_a_healthy_replica_stays_listed() {
    let node = ConsoleNode::start();
    let id = node.job("ann", "broken", "#KOS --port=8000 --copies=2\nexit 1");
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(&format!("{ADDRESS}/jobs/{id}"));
    browser.wait_for_text("its last attempt failed");
    let text = browser.text();
    assert!(text.contains("answers no requests") && !text.contains("accepts connections"), "{text}");
    browser.open(ADDRESS);
    let text = browser.text();
    assert!(text.contains("Services") && text.contains("0 of 2 replicas are healthy"), "{text}");
    browser.check_layout("failing-service");
}

#[test]
fn waiting_and_suspended_jobs_are_described_truthfully() {
    let node = ConsoleNode::unstarted();
    node.kos("root", &["up", "--nodes", "2", "--tier-ram", "64M"]);
    let paused = node.job("ann", "paused", "exec sleep 600");
    node.await_state(paused, "running");
    node.kos("ann", &["suspend", &paused.to_string()]);
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(&format!("{ADDRESS}/jobs/{paused}"));
    browser.wait_for_text("suspended, submitted by ann");
    node.kos("ann", &["cancel", &paused.to_string()]);

    node.kos("root", &["maintenance", "begin", "node-1"]);
    node.job("ann", "patient", "true");
    browser.open(&format!("{ADDRESS}/jobs"));
    browser.wait_for_text("which is in maintenance");
    assert!(!browser.text().contains("cannot run"));
}

#[test]
fn searches_keep_their_stream_and_ignore_colours_and_spaces() {
    let node = ConsoleNode::start();
    let id = node.job("ann", "train", r"printf '\033[31mERROR\033[0m: no data\nother\n' >&2");
    let other = node.job("ann", "sum", "true");
    [id, other].into_iter().for_each(|id| node.await_state(id, "done"));
    let mut browser = logged_in(&node, &format!("/jobs/{id}"));
    browser.evaluate("document.querySelector('#search-text').focus()");
    browser.press("error: no data ");
    browser.click("Search stderr");
    browser.wait_for_text("1: ERROR: no data");
    browser.evaluate("document.querySelector('#search-text').select()");
    browser.press("other\n");
    browser.wait_for_text("2: other");

    visit(&mut browser, "/jobs");
    browser.wait_for_text("Done 2");
    browser.press("/train \n");
    browser.wait_for_text("Done 1");
    let text = browser.text();
    assert!(text.contains("All 1") && text.contains("train") && !text.contains("sum"), "{text}");

    for (path, name) in
        [("/jobs?after=x", "after"), ("/nodes?from=-1", "from"), ("/jobs/1/search?lines=", "lines")]
    {
        visit(&mut browser, path);
        browser.wait_for_text(&format!("The parameter \"{name}\" in the URL has an invalid value."));
    }
}

#[test]
fn load_quotas_and_disks_are_complete_on_a_phone() {
    let node = ConsoleNode::start();
    let long = "w".repeat(70);
    node.sh("root", &format!("mkdir mem/{long}"));
    node.sh("bob", "touch mem/one mem/two");
    node.kos("root", &["quota", &format!("kos/mem/{long}"), "--bytes", "100G", "--inodes", "1000000"]);
    node.kos("root", &["quota", "--user", "bob", "--inodes", "2"]);
    let id = node.job("ann", "busy", "while :; do echo x > file; rm file; sleep 0.05; done");
    let mut browser = Chromium::start(&node.path("profile"));
    browser.screen(390, "light");
    browser.open(&format!("{ADDRESS}/storage"));
    browser.wait_for_text("2 of 2 inodes");
    browser.wait_for_text(&long);
    browser.check_layout("phone-quotas");
    browser.open(ADDRESS);
    browser.wait_for_text(&format!("{id} busy (ann)"));
    browser.check_layout("phone-load");
    browser.open(&format!("{ADDRESS}/nodes"));
    browser.wait_until("document.querySelector('tbody tr').cells[4].innerText.includes(' of ')");
}
