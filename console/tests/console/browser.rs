//! Tests that use the console's pages in a real browser.

use std::process::Command;

use kos_tests::send;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::chromium::Chromium;
use crate::node::{ADDRESS, Node, expect, run};

const NASTY: &str = "<img src=x onerror=alert(1)>";

#[test]
fn jobs_are_handled_by_clicks_by_keys_and_without_scripts() {
    let node = Node::start();
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(ADDRESS);
    browser.shows("all data is intact");
    browser.look("first-hour");

    let hers = node.job("ann", NASTY, "echo '<script>alert(2)</script>'; until [ -e \"$KOS_MOUNT/mem/go\" ]; do sleep 0.1; done; echo resumed; exec sleep 600");
    let his = node.job("bob", "giant", "#KOS --cpus=4000\ntrue");
    // The page must update itself without a reload.
    browser.shows("cannot run:");
    browser.open(&format!("{ADDRESS}/jobs/{hers}"));
    browser.shows("log in with `kos login`");
    browser.look("no-rights");

    browser.open(node.kos("ann", &["login"]).trim_end());
    browser.click("Jobs");
    browser.click(NASTY);
    browser.shows("<script>alert(2)</script>\n");
    node.sh("ann", "touch mem/go");
    browser.until("stdout.innerText.includes('resumed')");
    browser.click("Suspend");
    node.await_state(hers, "suspended");
    browser.click("Resume");
    node.await_state(hers, "running");
    browser.shows("Suspend");
    browser.look("job");

    // The following steps use only the keyboard.
    browser.press("3");
    browser.until("location.pathname == '/jobs'");
    browser.press("j\n");
    browser.until(&format!("location.pathname == '/jobs/{his}' && !document.querySelector('main button')"));
    browser.shows("Only the job's owner and root can control this job.");
    browser.press("/");
    browser.until("document.activeElement.name == 'name'");
    browser.press(&format!("{hers}\n"));
    browser.until(&format!("location.pathname == '/jobs/{hers}'"));
    browser.shows("Cancel");
    browser.press("x");
    browser.shows("Run again");
    assert_eq!(node.state_of(hers), "cancelled");
    assert_eq!(
        browser.questions.pop_front(),
        Some(format!("Cancel job {hers}? Its output and results are kept."))
    );
    browser.press("a");
    browser.until(&format!("location.pathname == '/jobs/{}'", his + 1));
    browser.press("t?");
    browser.until("getComputedStyle(document.body).backgroundColor == 'rgb(17, 21, 22)' && document.querySelector('#keys').open");
    browser.look("keys");

    browser.call("Emulation.setScriptExecutionDisabled", json!({ "value": true }));
    let here = browser.value("location.origin");
    browser.open(&format!("{}/jobs/{hers}", here.as_str().expect("an origin")));
    browser.click("Remove");
    browser.until("location.pathname == '/jobs'");
    assert!(!node.path(&format!("kos/jobs/{hers}")).exists());
    browser.click("Log out");
    browser.shows("Log in");
    assert_eq!((&browser.faults, browser.questions.len()), (&Vec::new(), 0));
}

#[test]
fn pages_fit_each_screen_and_tell_what_is_wrong() {
    let node = Node::unstarted();
    expect(
        Command::new("sh")
            .args(["-ec", "mkdir state; mount -t tmpfs -o size=1G none state"])
            .current_dir(node.dir.path()),
    );
    node.kos("root", &["up", "--nodes", "4", "--tier-ram", "64M", "--agents", "2"]);
    node.sh("ann", "head -c 20M /dev/urandom > mem/weights; sync mem/weights; dd if=mem/weights of=/dev/null iflag=direct bs=1M");
    let service = node.job("ann", "web", "#KOS --port=8000 --copies=2\nexec python3 -m http.server $PORT");
    let ranks = node.job("bob", "train", "#KOS --ranks=2\nexec sleep 600");
    node.job(
        "ann",
        "a-name-that-is-longer-than-a-narrow-screen-is-wide-and-has-no-blank",
        "#KOS --array=1-20\ntrue",
    );
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(&format!("{ADDRESS}/jobs/{ranks}"));
    browser.shows("Running ranks");
    browser.shows("Current memory");
    browser.look("ranks");
    browser.open(&format!("{ADDRESS}/jobs/{service}"));
    browser.shows("2 of 2 replicas are healthy");
    browser.shows(node.sh("ann", &format!("cat jobs/{service}/address")).trim_end());
    browser.look("service");
    browser.open(ADDRESS);
    browser.shows("2 of 2 replicas are healthy");
    browser.until("document.querySelectorAll('.plot canvas').length >= 3");

    for (width, colours) in [(1280, "light"), (390, "dark")] {
        browser.screen(width, colours);
        for page in ["", "storage", "jobs", "nodes", "sched"] {
            browser.open(&format!("{ADDRESS}/{page}"));
            browser.until("document.querySelector('#how').innerText.includes('healthy')");
            browser.look(&format!("{colours}-{page}"));
        }
    }

    browser.screen(1280, "dark");
    browser.open(ADDRESS);
    let status: Value = serde_json::from_str(&node.kos("root", &["status", "--json"])).expect("json");
    send(status["nodes"][2]["pid"].as_u64().expect("a pid") as u32, Signal::KILL);
    browser.shows("node-3 is unreachable. No data loss has been detected.");
    browser.look("node-lost");

    node.kos("root", &["up"]);
    // Fill the disk completely.
    run(Command::new("sh").args(["-c", "cat /dev/zero > state/filler"]).current_dir(node.dir.path()));
    browser.open(&format!("{ADDRESS}/storage"));
    browser.until("document.querySelector('.say.bad, .say.worse') && document.querySelector('.bar .look')");
    browser.shows("full");
    browser.look("disk-full");
    std::fs::remove_file(node.path("state/filler")).expect("removes");

    node.kos("root", &["down", "--wipe"]);
    expect(Command::new("umount").arg("-l").arg(node.path("state")));
    browser.until("!document.querySelector('#late').hidden");
    browser.shows("updated ");
    assert_eq!((&browser.faults, browser.questions.len()), (&Vec::new(), 0));
}
