//! Tests of who sees a job's files in a browser, with default settings.

use super::updates::visit;
use crate::chromium::Chromium;
use crate::node::{ADDRESS, ConsoleNode};

/// Asserts that the pages list the job, but contain none of its secrets.
fn assert_only_the_row_is_shown(browser: &mut Chromium, id: u64) {
    for (path, shown) in [
        ("/jobs".to_owned(), "training"),
        (format!("/jobs/{id}/search?stream=stderr&text=on"), "because it is private"),
        (format!("/api/jobs/{id}"), "training"),
        (format!("/api/jobs/{id}/stdout"), "because it is private"),
        ("/api/export".to_owned(), "training"),
        (format!("/jobs/{id}"), "belong to ann"),
    ] {
        visit(browser, &path);
        browser.wait_for_text(shown);
        assert_eq!(
            browser.evaluate("document.documentElement.outerHTML.includes('canary')"),
            false,
            "{path}"
        );
    }
    assert!(!browser.text().contains("written nothing"));
}

#[test]
fn only_the_owner_sees_a_jobs_files_after_one_login() {
    let node = ConsoleNode::start();
    let script =
        "#KOS --time=1h\necho canary on stdout; echo canary on stderr >&2; touch $KOS_RESULT/canary.txt";
    let id = node.job("ann", "training", script);
    node.await_state(id, "done");
    let mut browser = Chromium::start(&node.path("profile"));
    browser.open(ADDRESS);
    assert_only_the_row_is_shown(&mut browser, id);
    browser.wait_for_text("open the link that it prints: kos login");
    browser.wait_for_text("time limit 1h00m");
    browser.check_layout("private");

    browser.open(node.kos("bob", &["login"]).trim_end());
    assert_only_the_row_is_shown(&mut browser, id);

    browser.open(node.kos("ann", &["login"]).trim_end());
    browser.click("Jobs");
    browser.click("training");
    browser
        .wait_until("stdout.innerText == 'canary on stdout\\n' && stderr.innerText == 'canary on stderr\\n'");
    browser.wait_for_text("$KOS_RESULT/canary.txt");

    // The open page must not keep the files after the login has ended.
    node.kos("ann", &["logout"]);
    browser.wait_for_text("Log in");
    assert!(!browser.text().contains("canary"));
    assert_eq!(browser.faults, [""; 0]);
}
