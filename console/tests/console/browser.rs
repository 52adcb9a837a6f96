//! Tests that use the console's pages in a real browser.

mod details;
mod privacy;
mod updates;

use std::process::Command;

use kos_tests::send_signal;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::chromium::Chromium;
use crate::node::{ADDRESS, ConsoleNode, expect, run};

const XSS_PAYLOAD: &str = "<img src=x onerror=alert(1)>";

#[test]
fn jobs_are_handled_by_clicks_by_keys_and_without_scripts() {
    let node = ConsoleNode::start();
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(ADDRESS);
    browser.wait_for_text("all data is intact");
    browser.check_layout("first-hour");

    let anns_job = node.job("ann", XSS_PAYLOAD, "echo '<script>alert(2)</script>'; until [ -e \"$KOS_MOUNT/mem/go\" ]; do sleep 0.1; done; echo resumed; exec sleep 600");
    let bobs_job = node.job("bob", "giant", "#KOS --cpus=4000\ntrue");
    // The page must update itself without a reload.
    browser.wait_for_text("cannot run:");
    browser.open(&format!("{ADDRESS}/jobs/{anns_job}"));
    browser.wait_for_text("log in with `kos login`");
    browser.check_layout("no-rights");

    browser.open(node.kos("ann", &["login"]).trim_end());
    browser.click("Jobs");
    browser.click(XSS_PAYLOAD);
    browser.wait_for_text("<script>alert(2)</script>\n");
    node.sh("ann", "touch mem/go");
    browser.wait_until("stdout.innerText.includes('resumed')");
    browser.click("Suspend");
    node.await_state(anns_job, "suspended");
    browser.click("Resume");
    node.await_state(anns_job, "running");
    browser.wait_for_text("Suspend");
    browser.check_layout("job");

    // The following steps use only the keyboard.
    browser.press("3");
    browser.wait_until("location.pathname == '/jobs'");
    browser.press("j\n");
    browser.wait_until(&format!(
        "location.pathname == '/jobs/{bobs_job}' && !document.querySelector('.does button')"
    ));
    browser.wait_for_text("Only the job's owner and root can control this job.");
    browser.press("/");
    browser.wait_until("document.activeElement.name == 'name'");
    browser.press(&format!("{anns_job}\n"));
    browser.wait_until(&format!("location.pathname == '/jobs/{anns_job}'"));
    browser.wait_for_text("Cancel");
    browser.press("x");
    browser.wait_for_text("Run again");
    assert_eq!(node.state_of(anns_job), "cancelled");
    assert_eq!(
        browser.dialogs.pop_front(),
        Some(format!("Cancel job {anns_job}? Its output and results are kept."))
    );
    browser.press("a");
    browser.wait_for_text("Cancel");
    node.kos("ann", &["cancel", &anns_job.to_string()]);
    node.await_state(anns_job, "cancelled");
    browser.press("t?");
    browser.wait_until("getComputedStyle(document.body).backgroundColor == 'rgb(17, 21, 22)' && document.querySelector('#keys').open");
    browser.check_layout("keys");

    browser.call("Emulation.setScriptExecutionDisabled", json!({ "value": true }));
    let origin = browser.evaluate("location.origin");
    browser.open(&format!("{}/jobs/{anns_job}", origin.as_str().expect("an origin")));
    browser.click("Remove");
    browser.wait_until("location.pathname == '/jobs'");
    assert!(!node.path(&format!("kos/jobs/{anns_job}")).exists());
    browser.click("Log out");
    browser.wait_for_text("Log in");
    assert_eq!((&browser.faults, browser.dialogs.len()), (&Vec::new(), 0));
}

#[test]
fn pages_fit_all_screens_and_report_failures() {
    let node = ConsoleNode::unstarted();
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
    browser.wait_for_text("Running ranks");
    browser.wait_for_text("Current memory");
    browser.check_layout("ranks");
    browser.open(&format!("{ADDRESS}/jobs/{service}"));
    browser.wait_for_text("2 of 2 replicas are healthy");
    browser.wait_for_text(node.sh("ann", &format!("cat jobs/{service}/address")).trim_end());
    browser.check_layout("service");
    browser.open(ADDRESS);
    browser.wait_for_text("2 of 2 replicas are healthy");
    browser.wait_until("document.querySelectorAll('.plot canvas').length >= 3");

    for (width, colours) in [(1280, "light"), (390, "dark")] {
        browser.screen(width, colours);
        for page in ["", "storage", "jobs", "nodes", "sched"] {
            browser.open(&format!("{ADDRESS}/{page}"));
            browser.wait_until("document.querySelector('#how').innerText.includes('healthy')");
            browser.check_layout(&format!("{colours}-{page}"));
        }
    }

    browser.screen(1280, "dark");
    browser.open(ADDRESS);
    let status: Value = serde_json::from_str(&node.kos("root", &["status", "--json"])).expect("json");
    // The supervisor would restart a killed node at once.
    send_signal(status["nodes"][2]["pid"].as_u64().expect("a pid") as u32, Signal::TERM);
    browser.wait_for_text("node-3 is unreachable. No data loss has been detected.");
    browser.check_layout("node-lost");

    node.kos("root", &["up"]);
    // A full disk can refuse new files before it refuses more data.
    node.sh("root", "touch mem/filler");
    // Fill the disk completely. The nodes then release their ballast, so files must take the rest of the space.
    run(Command::new("sh").args(["-c", "cat /dev/zero > state/filler"]).current_dir(node.dir.path()));
    // On a busy host, the nodes release their space one after another, so the pool must stay full for a while.
    let fill = "full=0; for _ in $(seq 60); do
            sleep 1; grep -q 'are full' sys/health && full=$((full + 1)) || full=0
            [ $full -lt 5 ] || exit 0
            ! cat /dev/urandom >> mem/filler
        done; cat sys/health; exit 1";
    node.sh("root", fill);
    browser.open(&format!("{ADDRESS}/storage"));
    browser
        .wait_until("document.querySelector('.say.bad, .say.worse') && document.querySelector('.bar .look')");
    browser.wait_for_text("full");
    browser.check_layout("disk-full");
    std::fs::remove_file(node.path("state/filler")).expect("removes");

    node.kos("root", &["down", "--wipe"]);
    expect(Command::new("umount").arg("-l").arg(node.path("state")));
    browser.wait_until("!document.querySelector('#late').hidden");
    browser.wait_for_text("updated ");
    assert_eq!((&browser.faults, browser.dialogs.len()), (&Vec::new(), 0));
}
