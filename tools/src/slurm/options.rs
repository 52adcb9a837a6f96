//! The parsed arguments of a Slurm command.

use kos_core::job::spec::getopt::{self, Definition, Value};

/// A parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ParsedArgs {
    /// The options with their values, each under its full long name.
    options: Vec<(String, Option<String>)>,
    pub(super) positional: Vec<String>,
}

impl ParsedArgs {
    pub(super) fn has(&self, name: &str) -> bool {
        self.options.iter().any(|(own, _)| own == name)
    }

    /// Fails if the user gave an unsupported option. The argument lists the names of those options, separated
    /// by spaces. Also fails if `--clusters` names a cluster other than this one.
    pub(super) fn refuse(&self, unsupported: &str) -> Result<(), String> {
        if let Some(name) = unsupported.split_whitespace().find(|name| self.has(name)) {
            return Err(format!("error: --{name} is not supported"));
        }
        let clusters = [self.list("clusters"), self.list("cluster")].concat();
        if clusters.iter().any(|cluster| !["all", PARTITION].contains(cluster)) {
            return Err(format!("error: --clusters: the only cluster is {PARTITION}"));
        }
        Ok(())
    }

    /// Reads options from environment variables. Options on the command line take precedence.
    ///
    /// `variables` is a space-separated list of the variables to read, without their common prefix. For
    /// example, with the prefix `SBATCH`:
    /// - The entry `TIMELIMIT=time` sets `--time` from `SBATCH_TIMELIMIT`.
    /// - The entry `JOB_NAME` sets the option of the same name, `--job-name`, from `SBATCH_JOB_NAME`.
    pub(super) fn add_environment(&mut self, known: &str, prefix: &str, variables: &str) {
        for pair in variables.split_whitespace() {
            let (variable, name) = pair.split_once('=').unwrap_or((pair, pair));
            let name = name.to_ascii_lowercase().replace('_', "-");
            let is_flag = known
                .split_whitespace()
                .map(Definition::parse)
                .any(|own| own.name == name && own.value == Value::Never);
            self.add_variable(&name, is_flag, &format!("{prefix}_{variable}"));
        }
    }

    /// Takes an option from an environment variable, unless the option is already set.
    pub(super) fn add_variable(&mut self, name: &str, is_flag: bool, variable: &str) {
        let value = std::env::var(variable).unwrap_or_default();
        let is_off = value.is_empty() || (is_flag && ["0", "no"].contains(&value.as_str()));
        if !is_off && !self.has(name) {
            self.prepend([(name.to_owned(), (!is_flag).then_some(value))]);
        }
    }

    /// Adds options that all present ones replace.
    pub(super) fn prepend(&mut self, options: impl IntoIterator<Item = (String, Option<String>)>) {
        self.options.splice(..0, options);
    }

    /// The last value of an option.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().rev().find(|(own, _)| own == name)?.1.as_deref()
    }

    /// Returns all values of an option, whether it was repeated or given a comma-separated list.
    pub(super) fn list(&self, name: &str) -> Vec<&str> {
        let of = self.options.iter().filter(|(own, _)| own == name).filter_map(|(_, value)| value.as_deref());
        of.flat_map(|value| value.split(',')).map(str::trim).filter(|one| !one.is_empty()).collect()
    }

    pub(super) fn options(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.options.iter().map(|(name, value)| (name.as_str(), value.as_deref()))
    }
}

/// Parses command-line arguments. `known` contains the space-separated option definitions; see [`Definition::parse`].
pub(super) fn parse(known: &str, words: &[String], stops: bool) -> Result<ParsedArgs, String> {
    parse_with(&known.split_whitespace().map(Definition::parse).collect::<Vec<_>>(), words, stops)
}

/// See [`getopt::parse`].
pub(super) fn parse_with(
    known: &[Definition<'_>],
    words: &[String],
    stops: bool,
) -> Result<ParsedArgs, String> {
    let (options, positional) = getopt::parse(known, words, stops)?;
    let options = options.into_iter().map(|(option, value)| (known[option].name.to_owned(), value));
    Ok(ParsedArgs { options: options.collect(), positional })
}

/// The name of the only cluster and of its only partition.
pub(super) const PARTITION: &str = "kos";

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &str = "jobs=j job-name=J noheader,h exclusive: nice:n parsable, parsable2,P";

    fn typed(line: &str, stops: bool) -> Result<ParsedArgs, String> {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        parse(KNOWN, &words, stops)
    }

    #[test]
    fn options_can_be_interleaved_and_abbreviated() {
        let line = "12 --jobs=1,2 -hj 3 13 --noh --job-name x -Jy --exclusive -n5 --parsable -- -h";
        let parsed = typed(line, false).expect("options");
        assert_eq!(parsed.positional, ["12", "13", "-h"]);
        assert_eq!(parsed.list("jobs"), ["1", "2", "3"]);
        assert_eq!(
            (parsed.value("job-name"), parsed.value("nice"), parsed.value("exclusive")),
            (Some("y"), Some("5"), None)
        );
        assert!(parsed.has("noheader") && parsed.has("exclusive") && !parsed.has("parsable2"));
        assert_eq!(parsed.options().count(), 9);
    }

    #[test]
    fn arguments_after_script_are_not_parsed() {
        let parsed = typed("-h script -j --what", true).expect("options");
        assert_eq!(
            (parsed.has("noheader"), parsed.positional),
            (true, ["script", "-j", "--what"].map(str::to_owned).into())
        );
    }

    #[test]
    fn error_messages_match_getopt() {
        for (line, why) in [
            ("tail -1", "invalid option -- '1'"),
            ("--none", "unrecognized option '--none'"),
            ("--job", "option '--job' is ambiguous"),
            ("-h -j", "option '-j' requires an argument"),
            ("--noheader=1", "option '--noheader' doesn't allow an argument"),
        ] {
            assert_eq!(typed(line, false), Err(why.to_owned()), "{line}");
        }
    }
}
