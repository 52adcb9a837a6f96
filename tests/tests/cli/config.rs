//! Tests of the configuration file `/etc/kosfs.toml`, using a temporary file in its place.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::test_env::*;

/// Writes a configuration file that sets the test's data directory and mount point. `more` is extra text to
/// append to the file.
fn write(test_env: &TestEnv, more: &str) -> PathBuf {
    let file = test_env.root.path().join("kosfs.toml");
    let (state, mount) = (test_env.state(), test_env.mount());
    let text = format!("state = {state:?}\r\nMount = {mount:?}\r\n{more}");
    fs::write(&file, text).expect("settings");
    file
}

fn kos(test_env: &TestEnv, words: &[&str]) -> Command {
    let mut command = test_env.command();
    command.args(words).env(CONFIG, test_env.root.path().join("kosfs.toml"));
    command
}

/// Returns the size in bytes of the daemon's memory tier, as given by `--tier-ram` on its command line.
fn ram(test_env: &TestEnv) -> String {
    let words = cmdline(test_env.pid().expect("running"));
    let at = words.iter().position(|word| word == b"--tier-ram").expect("a memory tier");
    String::from_utf8(words[at + 1].clone()).expect("a number")
}

#[test]
fn config_file_supplies_omitted_options() {
    let test_env = TestEnv::new();
    write(&test_env, "tier-ram = \"64M\"\n");
    expect(kos(&test_env, &["up"]), 0);
    test_env.assert_mounted();
    assert_eq!(ram(&test_env), (64 << 20).to_string());
    for words in [&["status"][..], &["sync"], &["ps"], &["up"]] {
        expect(kos(&test_env, words), 0);
    }
    // Build a command that runs `kos` through env(1), with one extra environment variable. `Command::env`
    // would not work here, because the `expect` helper removes `KOS_STATE` and `KOS_MOUNT` from every
    // `Command`.
    let env = |words: &[&str], name: &str, value: &str| {
        let mut command = Command::new("env");
        let kos = kos(&test_env, words);
        command.arg(format!("{name}={value}")).arg(kos.get_program()).args(kos.get_args());
        command.env(CONFIG, test_env.root.path().join("kosfs.toml"));
        command
    };
    let elsewhere = test_env.root.path().join("elsewhere");
    let elsewhere = &*elsewhere.to_string_lossy();
    let output = expect(env(&["up"], "KOS_MOUNT", elsewhere), 1);
    assert!(output.contains(&format!("not at {elsewhere}")), "the environment wins over the file: {output}");
    let mount = test_env.mount();
    expect(env(&["up", "--mount", &mount.to_string_lossy()], "KOS_MOUNT", elsewhere), 0);
    expect(env(&["status"], "KOS_STATE", elsewhere), 3);
    expect(kos(&test_env, &["down", "--state", elsewhere]), 3);
    expect(kos(&test_env, &["down"]), 0);
    test_env.assert_stopped();

    expect(kos(&test_env, &["up", "--tier-ram", "32M"]), 0);
    assert_eq!(ram(&test_env), (32 << 20).to_string(), "what is typed wins");
    expect(kos(&test_env, &["down"]), 0);
}

#[test]
fn config_error_names_line_and_only_fails_commands_that_need_it() {
    let test_env = TestEnv::new();
    let file = write(&test_env, "agent = 4\n");
    for words in ["up", "status", "down", "sync", "upgrade", "ps"] {
        let output = expect(kos(&test_env, &[words]), 1);
        let line = format!("kos: {}, line 3: unknown key \"agent\"; keys: ", file.display());
        assert!(output.starts_with(&line), "{output}");
    }
    assert!(!test_env.state().exists() && !test_env.mount().exists());
    expect(kos(&test_env, &["up", "--help"]), 0);
    expect(kos(&test_env, &["status", "--state", "elsewhere"]), 3);
    fs::remove_file(&file).expect("remove");
    let output = expect(kos(&test_env, &["up"]), 1);
    assert!(mentions_path(&output, &file), "{output}");
}

#[test]
fn up_refuses_a_configured_data_dir_that_has_become_empty() {
    let test_env = TestEnv::new();
    write(&test_env, "tier-ram = \"64M\"\n");
    expect(kos(&test_env, &["up"]), 0);
    expect(kos(&test_env, &["down"]), 0);
    fs::rename(test_env.state(), test_env.root.path().join("unmounted")).expect("rename");
    let output = expect(kos(&test_env, &["up"]), 1);
    assert!(output.contains("kos down --wipe") && !test_env.state().exists(), "{output}");
    expect(kos(&test_env, &["down", "--wipe"]), 0);
    expect(kos(&test_env, &["up"]), 0);
}
