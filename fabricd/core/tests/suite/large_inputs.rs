//! Gives the parsers of users' files the deepest and the widest inputs that fit in a job file. The leader runs these
//! parsers, so an input that overflows the stack or takes minutes would stop the cluster.

use std::sync::mpsc;
use std::time::Duration;

use kos_core::job::sched::{Quotas, SchedulingPolicy};
use kos_core::job::spec;
use kos_core::settings;
use kos_types::limits::JOB_SPEC_BYTES_MAX;

/// Half of a daemon thread's stack.
const STACK_BYTES: usize = 1 << 20;
/// The limit applies to the whole process, which runs only one test.
const MEMORY_KIB_MAX: u64 = 256 << 10;
const DEADLINE: Duration = Duration::from_secs(60);

fn bounded<T: Send + 'static>(text: String, parse: fn(&str) -> T) -> T {
    let start: String = text.chars().take(80).collect();
    let (sender, receiver) = mpsc::channel();
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    thread.spawn(move || sender.send(parse(&text))).expect("a thread");
    let parsed = receiver.recv_timeout(DEADLINE).unwrap_or_else(|e| panic!("{start:?}: {e}"));
    let status = std::fs::read_to_string("/proc/self/status").expect("the process's status");
    let peak = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:")
        .nth(1)
        .and_then(|kib| kib.parse::<u64>().ok());
    assert!(peak.is_some_and(|kib| kib < MEMORY_KIB_MAX), "{start:?} takes {peak:?} KiB");
    parsed
}

fn refusal(text: String) -> String {
    bounded(text, |text| spec::parse(text.as_bytes()).map(drop)).expect_err("refused").to_string()
}

/// Returns `start`, as many numbered items as fit in a job file, and `end`.
fn filled(start: &str, item: impl Fn(usize) -> String, end: &str) -> String {
    let mut text = start.to_owned();
    for item in (0..JOB_SPEC_BYTES_MAX).map(item) {
        if text.len() + item.len() + end.len() > JOB_SPEC_BYTES_MAX {
            break;
        }
        text += &item;
    }
    text + end
}

fn nested(tables: usize, key_parts: usize) -> String {
    let level = format!("{{{}a = ", "a.".repeat(key_parts - 1));
    format!("command = 'true'\nx = {}1{}\n", level.repeat(tables), "}".repeat(tables))
}

#[test]
fn deep_toml_is_refused_by_every_parser() {
    let after_syntax_error = nested(70, 70).replace("command =", "command");
    let unclosed = nested(70, 70).replace('}', "");
    let header = filled("\n[", |_| "a.".into(), "a]\n");
    let arrays = filled("\nx = ", |_| "[".into(), "\n");
    for text in [nested(70, 70), nested(17, 1), nested(1, 17), after_syntax_error, unclosed, header, arrays] {
        let results = bounded(text, |text| {
            [
                spec::parse(text.as_bytes()).map(drop),
                SchedulingPolicy::parse(text).map(drop),
                Quotas::parse(text).map(drop),
                settings::check_policy(text),
            ]
        });
        for result in results {
            let why = result.expect_err("refused").to_string();
            assert!(why.starts_with("line 2: ") && why.contains("more than 16 levels"), "{why}");
        }
    }
}

#[test]
fn toml_within_the_depth_limit_is_parsed() {
    assert!(refusal(nested(16, 16)).starts_with("line 2: unknown key \"x\""));
    let marks = "[{.".repeat(100);
    let text = format!("command = 'true' # {marks}\nargs = ['{marks}', {}]\n", "1.5, ".repeat(100));
    assert_eq!(spec::parse(text.as_bytes()).expect("valid").args.len(), 101);
}

#[test]
fn deep_yaml_is_refused() {
    for level in ["[", "{a: ", "- "] {
        let why = refusal(filled("args:\n  ", |_| level.into(), ""));
        assert!(why.starts_with("line 2: "), "{why}");
    }
}

#[test]
fn wide_job_files_are_parsed_whole() {
    for text in [
        filled("command = 'true'\nargs = [\n", |_| "'x',\n".into(), "]"),
        filled("command = 'true'\n[env]\n", |n| format!("V{n}='x'\n"), ""),
        filled("command: a\nargs:\n", |_| "- x\n".into(), ""),
        filled("command: a\nenv:\n", |n| format!(" V{n}: x\n"), ""),
        filled("#!/bin/sh\n", |n| format!("#KOS --env=V{n}=x\n"), ""),
    ] {
        let entries = text.matches('x').count();
        let parsed = bounded(text, |text| spec::parse(text.as_bytes())).expect("valid");
        assert_eq!(parsed.args.len() + parsed.env.len(), entries);
    }
}

#[test]
fn slurm_options_that_expand_are_bounded() {
    let why = refusal(filled("#!/bin/sh\n", |_| "#SBATCH -a0-9999,1\n".into(), ""));
    assert!(why.starts_with("line 18: ") && why.contains("at most 16 times"), "{why}");
    let why = refusal(filled("#!/bin/sh\n#SBATCH -o ", |_| "%x".into(), ""));
    assert!(why.starts_with("line 2: ") && why.contains("4096 bytes"), "{why}");
    let padded = filled(&format!("#!/bin/sh\n#SBATCH -a {}2%", "1,".repeat(90_000)), |_| "0".into(), "1");
    let array = bounded(padded, |text| spec::parse(text.as_bytes())).expect("valid").tasks();
    assert_eq!((array.count, array.at_once), (2, 1));
}

#[test]
fn references_expand_only_within_their_budget() {
    let mut bytes_left = 7;
    assert_eq!(spec::expand("$(A)-$(A)", &mut bytes_left, |_| Some("abc")).as_deref(), Some("abc-abc"));
    assert_eq!(spec::expand("$(A)", &mut bytes_left, |_| Some("ab")), None);
    let unclosed = filled(")", |_| "$(".into(), "");
    assert!(bounded(unclosed, |text| spec::expand(text, &mut 0, |_| None).as_deref() == Some(text)));
}
