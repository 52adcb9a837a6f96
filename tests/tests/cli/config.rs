//! Tests of the configuration file `/etc/kosfs.toml`, using a temporary file in its place.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::place::*;

/// Writes a configuration file with the test's data directory and mount point, followed by the text `more`.
fn write(place: &Place, more: &str) -> PathBuf {
    let file = place.root.path().join("kosfs.toml");
    let (state, mount) = (place.state(), place.mount());
    let text = format!("state = {state:?}\r\nMount = {mount:?}\r\n{more}");
    fs::write(&file, text).expect("settings");
    file
}

fn kos(place: &Place, words: &[&str]) -> Command {
    let mut command = place.command();
    command.args(words).env(CONFIG, place.root.path().join("kosfs.toml"));
    command
}

/// Bytes of the memory tier that the daemon was started with.
fn ram(place: &Place) -> String {
    let words = cmdline(place.pid().expect("running"));
    let at = words.iter().position(|word| word == b"--tier-ram").expect("a memory tier");
    String::from_utf8(words[at + 1].clone()).expect("a number")
}

#[test]
fn what_is_not_typed_comes_from_the_file() {
    let place = Place::new();
    write(&place, "tier-ram = \"64M\"\n");
    expect(kos(&place, &["up"]), 0);
    place.answers();
    assert_eq!(ram(&place), (64 << 20).to_string());
    for words in [&["status"][..], &["sync"], &["ps"], &["up"]] {
        expect(kos(&place, words), 0);
    }
    // Set the variable through env(1), because `expect` removes `KOS_STATE` and `KOS_MOUNT` from the
    // environment.
    let env = |words: &[&str], name: &str, value: &str| {
        let mut command = Command::new("env");
        let kos = kos(&place, words);
        command.arg(format!("{name}={value}")).arg(kos.get_program()).args(kos.get_args());
        command.env(CONFIG, place.root.path().join("kosfs.toml"));
        command
    };
    let elsewhere = place.root.path().join("elsewhere");
    let elsewhere = &*elsewhere.to_string_lossy();
    let said = expect(env(&["up"], "KOS_MOUNT", elsewhere), 1);
    assert!(said.contains(&format!("not at {elsewhere}")), "the environment wins over the file: {said}");
    let mount = place.mount();
    expect(env(&["up", "--mount", &mount.to_string_lossy()], "KOS_MOUNT", elsewhere), 0);
    expect(env(&["status"], "KOS_STATE", elsewhere), 3);
    expect(kos(&place, &["down", "--state", elsewhere]), 3);
    expect(kos(&place, &["down"]), 0);
    place.is_gone();

    expect(kos(&place, &["up", "--tier-ram", "32M"]), 0);
    assert_eq!(ram(&place), (32 << 20).to_string(), "what is typed wins");
    expect(kos(&place, &["down"]), 0);
}

#[test]
fn a_mistake_is_refused_by_its_line_and_only_where_the_file_matters() {
    let place = Place::new();
    let file = write(&place, "agent = 4\n");
    for words in ["up", "status", "down", "sync", "upgrade", "ps"] {
        let said = expect(kos(&place, &[words]), 1);
        let line = format!("kos: {}, line 3: unknown key \"agent\"; keys: ", file.display());
        assert!(said.starts_with(&line), "{said}");
    }
    assert!(!place.state().exists() && !place.mount().exists());
    expect(kos(&place, &["up", "--help"]), 0);
    expect(kos(&place, &["status", "--state", "elsewhere"]), 3);
    fs::remove_file(&file).expect("remove");
    let said = expect(kos(&place, &["up"]), 1);
    assert!(names(&said, &file), "{said}");
}
