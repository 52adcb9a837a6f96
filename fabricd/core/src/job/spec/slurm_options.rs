//! The table of Slurm's options, which `slurm_options.txt` holds. A script's header, the environment and the command
//! lines of `sbatch`, `salloc` and `srun` are all parsed with it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::getopt::Definition;

const TABLE: &str = include_str!("slurm_options.txt");

/// The groups of options that set the same thing, so that each replaces the others.
const ALTERNATIVES: [&[&str]; 5] = [
    &["mem", "mem-per-cpu", "mem-per-gpu"],
    &["cpus-per-task", "cpus-per-gpu"],
    &["ntasks-per-node", "tasks-per-node"],
    &["exclusive", "oversubscribe"],
    &["requeue", "no-requeue"],
];

/// The commands that request resources, in the order of the table's columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Sbatch,
    Salloc,
    Srun,
}

/// What a command does with an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The job honours the option.
    Job,
    /// The command honours the option itself.
    Own,
    /// `srun` honours the option, and also passes it to a job that it creates.
    Both,
    /// The option cannot change the result.
    Inert,
    Refused,
}

/// One option of one command.
#[derive(Debug, Clone)]
pub struct Row {
    pub definition: Definition<'static>,
    pub effect: Effect,
    command: Command,
    variables: core::str::SplitAsciiWhitespace<'static>,
}

impl Row {
    fn parse(line: &'static str, command: Command) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let definition = Definition::parse(words.next().filter(|word| !word.starts_with('#'))?);
        let effect = match [words.next()?, words.next()?, words.next()?][command as usize] {
            "-" => return None,
            "job" => Effect::Job,
            "own" => Effect::Own,
            "both" => Effect::Both,
            "inert" => Effect::Inert,
            _ => Effect::Refused,
        };
        Some(Self { definition, effect, command, variables: words })
    }

    /// Returns the environment variables that set this option. A later one takes precedence.
    pub fn variables(&self) -> impl Iterator<Item = String> {
        self.variables.clone().filter(|name| !name.starts_with('>')).filter_map(|name| {
            match (self.command, name.strip_prefix("SBATCH_")) {
                (Command::Sbatch, Some(_)) | (Command::Srun, None) => Some(name.into()),
                (Command::Salloc, Some(rest)) => Some(format!("SALLOC_{rest}")),
                _ => None,
            }
        })
    }

    /// Returns the variable in which a job receives this option's value.
    pub(super) fn job_variable(&self) -> Option<&'static str> {
        self.variables.clone().find_map(|name| name.strip_prefix('>'))
    }
}

impl Command {
    #[must_use]
    pub fn options(self) -> Vec<Row> {
        TABLE.lines().filter_map(|line| Row::parse(line, self)).collect()
    }
}

/// Returns the name that an option has in common with all the options that it replaces.
#[must_use]
pub fn setting(name: &str) -> &str {
    ALTERNATIVES.iter().find(|group| group.contains(&name)).map_or(name, |group| group[0])
}

/// Returns the message for an option with [`Effect::Refused`].
#[must_use]
pub fn refusal(name: &str) -> String {
    format!(
        "{name}: this option is not supported, and ignoring it could change the result: remove it (see \
         docs/guides/slurm.md)"
    )
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_and_letters_are_unique_in_each_command() {
        for command in [Command::Sbatch, Command::Salloc, Command::Srun] {
            let (mut names, mut letters) = (BTreeSet::new(), BTreeSet::new());
            for Row { definition, .. } in command.options() {
                let is_new = definition.letter.is_none_or(|letter| letters.insert(letter));
                assert!(is_new && names.insert(definition.name), "{command:?}: {definition:?}");
            }
        }
    }
}
