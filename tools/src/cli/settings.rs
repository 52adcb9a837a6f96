//! Parses and validates the configuration file.

use crate::cli::locations::{config_file, named_config_file};
use crate::cli::{Failure, Outcome, Up};
use clap::builder::ValueHint;
use clap::{Arg, ArgAction, Args as _, Command};
use kos_types::utf8_text;
use toml::de::{DeTable, DeValue};

/// The packaged configuration file, which has a commented-out example of each key.
const INSTALLED: &str = include_str!("../../package/kosfs.toml");
/// The only key that is not an option of `kos up`. Every command that creates or unlocks a data directory reads it.
const KEY_COMMAND: &str = "key-command";

/// The entries of the configuration file. Each key is the name of a long option of `kos up`, and has one or
/// more values.
pub(super) type Settings = Vec<(String, Vec<String>)>;

pub(super) fn has_long_name(arg: &Arg, key: &str) -> bool {
    arg.get_long() == Some(key)
}

/// Returns the shell command that prints the key for encryption at rest.
pub(crate) fn key_command() -> Outcome<Option<String>> {
    Ok(read()?.into_iter().find(|(key, _)| key == KEY_COMMAND).and_then(|(_, mut values)| values.pop()))
}

/// Returns the data directories that the file lists.
pub(crate) fn data_dirs() -> Outcome<Vec<std::path::PathBuf>> {
    Ok(read()?
        .into_iter()
        .filter(|(key, _)| key == "state")
        .flat_map(|(_, dirs)| dirs)
        .map(Into::into)
        .collect())
}

pub(super) fn read() -> Outcome<Settings> {
    let (named, path) = (named_config_file(), &config_file());
    match std::fs::read(path) {
        Ok(bytes) => settings(&bytes)
            .map_err(|(line, why)| Failure::new(format!("{}, line {line}: {why}", path.display()))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && named.is_none() => Ok(Settings::new()),
        Err(error) => Err(Failure::io("read", path, &error)),
    }
}

/// Parses the configuration file. An error consists of the first invalid line's number and the reason.
fn settings(bytes: &[u8]) -> Result<Settings, (usize, String)> {
    let text = utf8_text(bytes).map_err(|(line, why)| (line, why.to_owned()))?;
    let line = |at: usize| 1 + text.bytes().take(at).filter(|&byte| byte == b'\n').count();
    let table = DeTable::parse(&text).map_err(|error| {
        let line = line(error.span().map_or(0, |span| span.start));
        let key = text.lines().nth(line - 1).and_then(|text| text.split('=').next()).unwrap_or_default();
        (line, format!("{}; write it as {}", error.message().trim_end(), example(&normalize_key(key))))
    })?;
    // Ignore environment variables, so that only the file's values are validated.
    let up = Up::augment_args(Command::new("up").no_binary_name(true)).mut_args(|arg| arg.env(None::<&str>));
    let mut settings = Settings::new();
    let mut entries: Vec<_> = table.get_ref().iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    for (key, value) in entries {
        let refused = |why| (line(key.span().start), why);
        let name = normalize_key(key.get_ref());
        let values = values(&up, &name, value.get_ref()).map_err(refused)?;
        if settings.iter().any(|(other, _)| *other == name) {
            return Err(refused(format!("{name} is set twice; remove one of the two lines")));
        }
        settings.push((name, values));
    }
    Ok(settings)
}

/// Normalizes a key's case and separators, so that `TIER_RAM` means `tier-ram`.
fn normalize_key(key: &str) -> String {
    key.trim().to_ascii_lowercase().replace('_', "-")
}

/// Returns a valid example line for `key`, for use in error messages.
fn example(key: &str) -> &'static str {
    let mut lines = INSTALLED.lines().filter_map(|line| line.strip_prefix('#'));
    let found = lines.find(|line| line.split_once(" = ").is_some_and(|(name, _)| name == key));
    found.unwrap_or("KEY = \"VALUE\"")
}

/// Converts a key's TOML value to option values, and validates them with the command-line parser.
fn values(up: &Command, key: &str, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    if key == KEY_COMMAND {
        return match value {
            DeValue::String(text) if !text.trim().is_empty() => Ok(vec![text.to_string()]),
            _ => Err(format!("{key}: invalid value; write it as {}", example(key))),
        };
    }
    let Some(arg) = up.get_arguments().find(|arg| has_long_name(arg, key)) else {
        let keys = up.get_arguments().filter(|arg| arg.get_action().takes_values()).filter_map(Arg::get_long);
        return Err(format!(
            "unknown key {key:?}; keys: {}, {KEY_COMMAND}",
            keys.collect::<Vec<_>>().join(", ")
        ));
    };
    if !arg.get_action().takes_values() {
        return Err(format!("{key} applies to one start only; remove this line and run: kos up --{key}"));
    }
    let wrong = |why: &str| format!("{key}: {why}; write it as {}", example(key));
    let words: Option<Vec<String>> = match value {
        DeValue::Array(list) if matches!(arg.get_action(), ArgAction::Append) => {
            list.iter().map(|value| scalar_text(value.get_ref())).collect()
        }
        one => scalar_text(one).map(|word| vec![word]),
    };
    let words = words.filter(|words| !words.is_empty()).ok_or_else(|| wrong("invalid value"))?;
    // Refuse relative paths, because `kos` may run in any working directory.
    if arg.get_value_hint() == ValueHint::AnyPath && words.iter().any(|word| !word.starts_with('/')) {
        return Err(wrong("the path must be absolute"));
    }
    let typed = words.iter().map(|word| format!("--{key}={word}"));
    up.clone().try_get_matches_from(typed).map_err(|error| {
        let message = error.to_string();
        let message = message.lines().next().unwrap_or_default();
        // Keep only the reason from clap's message, which has the form `invalid value 'X' for '--key <NAME>':
        // reason`.
        wrong(message.split_once(">': ").map_or(message, |(_, why)| why))
    })?;
    Ok(words)
}

fn scalar_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.as_ref().to_owned()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        let (line, why) = settings(text.as_bytes()).expect_err(text);
        format!("{line}: {why}")
    }

    #[test]
    fn packaged_file_sets_nothing_and_has_example_of_each_key() {
        assert_eq!(settings(INSTALLED.as_bytes()), Ok(Settings::new()));
        let is_example = |line: &&str| line.starts_with('#') && !line.starts_with("# ");
        let examples: Vec<&str> = INSTALLED.lines().filter(is_example).map(|line| &line[1..]).collect();
        let settings = settings(examples.join("\n").as_bytes()).expect("examples are right");
        let mut keys: Vec<&str> = settings.iter().map(|(key, _)| key.as_str()).collect();
        let up = Up::augment_args(Command::new("up"));
        let args = up.get_arguments().filter(|arg| arg.get_action().takes_values());
        let mut options: Vec<&str> = args.filter_map(Arg::get_long).chain([KEY_COMMAND]).collect();
        keys.sort_unstable();
        options.sort_unstable();
        assert_eq!(keys, options);
    }

    #[test]
    fn spelling_variants_are_accepted() {
        let text = "\u{feff}State = \"/a b\"\r\nTIER_RAM = 4096\r\n# comment\r\nAgents=\"2\"\r\n";
        let pair = |key: &str, value: &str| (key.to_owned(), vec![value.to_owned()]);
        let expected = vec![pair("state", "/a b"), pair("tier-ram", "4096"), pair("agents", "2")];
        assert_eq!(settings(text.as_bytes()), Ok(expected));
        let several = settings(b"state = [\n  '/b',\n  '/a',\n]");
        assert_eq!(several, Ok(vec![("state".to_owned(), vec!["/b".to_owned(), "/a".to_owned()])]));
    }

    #[test]
    fn errors_give_line_number_and_example() {
        for (text, message) in [
            ("mount = \"/a\"\n\nagent = 4", "3: unknown key \"agent\"; keys: nodes, agents, mount, state"),
            ("\n[up]\nagents = 4", "2: unknown key \"up\"; keys: "),
            ("\u{feff}\r\nmount = /a\r\n", "write it as mount = \"/kos\""),
            ("agents = 2\nagents = 3", "2: "),
            ("agents = 2\nAgents = 3", "2: agents is set twice"),
            ("agents = 33", "1: agents: 33 is not in 0..=32; write it as agents = 4"),
            ("agents = \"many\"", "1: agents: "),
            ("agents = -1", "1: agents: "),
            ("agents = [4]", "1: agents: invalid value; write it as agents = 4"),
            ("agents = true", "1: agents: invalid value"),
            ("tier-ram = 1.5", "1: tier-ram: invalid value; write it as tier-ram = \"2G\""),
            ("tier-ram = \"5X\"", "1: tier-ram: 5X: expected bytes or a size"),
            ("session = \"tcp\"", "1: session: unknown session \"tcp\""),
            ("state = []", "1: state: invalid value; write it as state = [\"/data/a\""),
            ("state = \"/a,/b\"", "not as a list with commas; write it as state = [\"/data/a\""),
            ("state = \"~/kosfs\"", "1: state: the path must be absolute"),
            ("accept-loss = true", "1: accept-loss applies to one start only"),
            ("help = true", "1: unknown key \"help\""),
            ("key-command = ' '", "1: key-command: invalid value; write it as key-command = "),
            ("no line", "1: "),
        ] {
            let refusal = refusal(text);
            assert!(refusal.contains(message), "{text:?}: {refusal}");
        }
        let (line, why) = settings(b"# a\n# \xe4\n").expect_err("no UTF-8");
        assert!(line == 2 && why.contains("UTF-8"), "{line}: {why}");
    }
}
