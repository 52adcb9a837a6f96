//! Reads `/etc/kosfs.toml`, which provides defaults for the options of `kos up`. The command line takes
//! precedence over the environment, which takes precedence over the file.

use crate::cli::commands::{self, Args};
use crate::cli::settings::{Settings, has_long_name, read};
use crate::cli::{Failure, Outcome, help};
use crate::slurm;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

/// The two options that select a node, `--state` and `--mount`.
///
/// Commands that start a node read both options from the configuration file. Any other command reads one of
/// them from the file only if that option has a built-in default. The file's value then replaces the default.
const NODE_SELECTORS: [&str; 2] = ["state", "mount"];
/// The commands that start a node, and therefore accept both `--state` and `--mount`.
const START_COMMANDS: [&str; 3] = ["up", "init", "join"];

/// Parses the command line, taking defaults from the configuration file. On `--help` or a usage error, the
/// process exits before the file is read.
pub(crate) fn parse() -> Outcome<Args> {
    let words = normalize_args(std::env::args_os());
    let typed = help::command().get_matches_from(&words);
    let unset = typed.subcommand().map_or_else(Vec::new, |(name, matches)| unset_options(name, matches));
    if let Some((name, matches)) = typed.subcommand()
        && !START_COMMANDS.contains(&name)
        && NODE_SELECTORS.iter().all(|key| is_on_command_line(name, matches, key))
    {
        let why = "--state and --mount both select a node; give only one of them";
        Args::command().error(ErrorKind::ArgumentConflict, why).exit();
    }
    // clap cannot express this conflict, because it would also refuse a mount point that comes from KOS_MOUNT.
    if let Some((name @ "upstream", matches)) = typed.subcommand()
        && matches.contains_id("dir")
        && NODE_SELECTORS.iter().any(|key| is_on_command_line(name, matches, key))
    {
        let why = "DIR already selects a mount; omit --state and --mount";
        Args::command().error(ErrorKind::ArgumentConflict, why).exit();
    }
    let settings = if unset.is_empty() { Settings::new() } else { read()? };
    let configured = settings.iter().find(|(key, _)| key == "state").and_then(|(_, dirs)| dirs.first());
    let configured = configured.map(std::path::PathBuf::from);
    let mut command = Args::command();
    for (key, values) in settings {
        let Some((name, _)) = typed.subcommand().filter(|_| unset.contains(&key)) else { continue };
        // clap needs `'static` default values. Leaking them is harmless, because this runs once per process.
        let values: Vec<&'static str> = values.into_iter().map(|value| &*value.leak()).collect();
        command = command.mut_subcommand(name, |command| {
            command.mut_args(
                |arg| if has_long_name(&arg, &key) { arg.default_values(values.clone()) } else { arg },
            )
        });
    }
    let mut args = Args::from_arg_matches(&command.get_matches_from(words))
        .map_err(|error| Failure::new(error.to_string()))?;
    let place = match &mut args.command {
        commands::Command::Up(up) => &mut up.place,
        commands::Command::Init(init) => &mut init.up.place,
        commands::Command::Join(join) => &mut join.place,
        _ => return Ok(args),
    };
    place.is_configured = configured.is_some_and(|dir| place.states.first() == Some(&dir));
    Ok(args)
}

/// Rewrites the arguments before clap parses them, in two cases:
/// - In `kos join a, b TOKEN`, the hosts become the single argument `a,b`.
/// - If `kos` was invoked through a link such as `sbatch`, the arguments are passed to its emulation of that
///   Slurm command.
fn normalize_args(mut typed: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<OsString> = typed.next().into_iter().collect();
    if let Some(name) = words.first().and_then(|program| slurm::command_name(program)) {
        words.extend(["slurm-call", name, "--"].map(OsString::from));
        words.extend(typed);
        return words;
    }
    for word in typed {
        match &mut words[..] {
            [_, command, .., hosts] if command == "join" && hosts.as_bytes().ends_with(b",") => {
                hosts.push(word)
            }
            _ => words.push(word),
        }
    }
    words
}

fn is_on_command_line(name: &str, matches: &ArgMatches, key: &str) -> bool {
    let command = Args::command();
    let mut args = command.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
    args.any(|arg| {
        has_long_name(arg, key)
            && matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine)
    })
}

/// Returns the options whose values should come from the configuration file. `name` is the subcommand that is
/// being run. An option is left out if the command line or the environment has already set it.
fn unset_options(name: &str, matches: &ArgMatches) -> Vec<String> {
    let command = Args::command();
    let args = command.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
    let open = args.filter(|arg| {
        let source = matches.value_source(arg.get_id().as_str());
        !matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable))
    });
    let finds = |arg: &Arg| arg.get_long().is_some_and(|key| NODE_SELECTORS.contains(&key));
    let completes = |arg: &&Arg| match name {
        "up" | "init" | "join" => arg.get_action().takes_values(),
        "units" => finds(arg),
        _ => finds(arg) && !arg.get_default_values().is_empty(),
    };
    open.filter(completes).filter_map(Arg::get_long).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_one_list_however_they_are_typed() {
        let joined = |line: &str| {
            let words = normalize_args(line.split(' ').map(OsString::from));
            words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(joined("kos join a, b:7661, c TOKEN"), "kos join a,b:7661,c TOKEN");
        assert_eq!(joined("kos join --only-mount a,b TOKEN"), "kos join --only-mount a,b TOKEN");
        assert_eq!(joined("kos cat a, b"), "kos cat a, b");
    }
}
