//! Tests `kos top` in a tmux terminal.

use std::time::{Duration, Instant};

use crate::node::{ConsoleNode, expect, run};

const DEADLINE: Duration = Duration::from_secs(60);

struct Terminal<'a>(&'a ConsoleNode);

impl Terminal<'_> {
    fn tmux(&self, words: &[&str]) -> String {
        let mut command = self.0.command("root", "tmux");
        expect(
            command
                .env("LC_ALL", "C.UTF-8")
                .env("SHELL", "/bin/sh")
                .args(["-f", "/dev/null", "-S", "tmux"])
                .args(words),
        )
    }

    fn press(&self, keys: &str) {
        self.tmux(&["send-keys"].into_iter().chain(keys.split(' ')).collect::<Vec<_>>());
    }

    /// Waits until the screen contains the given text, and returns the screen's contents.
    #[track_caller]
    fn wait_for_text(&self, words: &str) -> String {
        let began = Instant::now();
        loop {
            let screen = self.tmux(&["capture-pane", "-p"]);
            if screen.contains(words) {
                println!("{screen}");
                return screen;
            }
            assert!(began.elapsed() < DEADLINE, "{words}:\n{screen}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Terminal<'_> {
    fn drop(&mut self) {
        run(self.0.command("root", "tmux").args(["-S", "tmux", "kill-server"]));
    }
}

#[test]
fn top_cancels_job_by_keyboard_and_restores_terminal() {
    let node = ConsoleNode::start();
    let long = node.job("ann", "long\u{1b}[2J", "printf '\\033]0;title\\007first line\\n'; exec sleep 600");
    let giant = node.job("bob", "giant", "#KOS --cpus=4000\ntrue");
    node.await_state(long, "running");
    let terminal = Terminal(&node);
    let line = format!(
        "setpriv --reuid ann --regid ann --init-groups {}/kos top; echo ended $?; exec sleep 600",
        node.bin_dir().display()
    );
    terminal.tmux(&["new-session", "-d", "-x", "100", "-y", "30", &line]);
    assert!(terminal.wait_for_text("✕ cannot run: no node is large enough").contains("✓ The node is up"));
    terminal.wait_for_text("Busy cores");
    for (key, words) in
        [("2", "Stripes"), ("4", "Running tasks: 1"), ("5", "The scheduling policy is"), ("3", "long?[2J")]
    {
        terminal.press(key);
        terminal.wait_for_text(words);
    }

    terminal.press("j x");
    terminal.wait_for_text("belongs to another user");
    terminal.press("/ l o n Enter");
    assert!(!terminal.wait_for_text("name: lon").contains("giant"));
    terminal.press("j x");
    assert!(terminal.wait_for_text(&format!("$ kos cancel {long}")).contains("first line"));
    terminal.press("n");
    terminal.wait_for_text("x cancel");
    assert_eq!(node.state_of(long), "running");
    terminal.press("x y");
    terminal.wait_for_text("a run again");
    assert_eq!([long, giant].map(|id| node.state_of(id)), ["cancelled", "ready"]);
    terminal.press("d y");
    terminal.wait_for_text("No matching jobs");

    terminal.press("1");
    terminal.tmux(&["resize-window", "-x", "8", "-y", "2"]);
    terminal.wait_for_text(" j k mo\n");
    terminal.tmux(&["resize-window", "-x", "60", "-y", "12"]);
    terminal.wait_for_text("1 Over  2 Stor");
    // The page keeps its previous layout until it has been loaded again.
    kos_tests::wait_for("a page without charts", || {
        !terminal.wait_for_text("The node is up").contains("minutes")
    });

    let piped = expect(node.command("bob", "kos").arg("top").env("LC_ALL", "C"));
    assert!(
        piped.starts_with("+ The node is up") && piped.contains("X cannot run") && piped.is_ascii(),
        "{piped}"
    );
    node.kos("root", &["down"]);
    terminal.wait_for_text("kosfs is not running");
    assert_eq!(run(node.command("bob", "kos").arg("top")).0, Some(1));
    terminal.press("q");
    assert!(!terminal.wait_for_text("ended 0").contains("Over"));
}
