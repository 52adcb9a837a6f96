//! An option parser with the getopt_long(3) behaviour that Slurm's clients rely on. Long options can be
//! abbreviated, short options can be combined, and options can be mixed with positional arguments.

/// The definition of an option, parsed from text such as `jobs=j`. The text consists of the long name, a
/// marker, and optionally the short letter. The marker says whether the option takes a value:
/// - `,` means no value.
/// - `=` means a required value.
/// - `:` means an optional value, which must be in the same argument as the option.
#[derive(Clone, Copy)]
struct OptionDefinition<'a> {
    name: &'a str,
    value: char,
    letter: Option<char>,
}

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
            let value = std::env::var(format!("{prefix}_{variable}")).unwrap_or_default();
            let is_flag = known
                .split_whitespace()
                .map(parse_definition)
                .any(|own| own.name == name && own.value == ',');
            let is_off = value.is_empty() || (is_flag && ["0", "no"].contains(&value.as_str()));
            if !is_off && !self.has(&name) {
                self.options.insert(0, (name, (!is_flag).then_some(value)));
            }
        }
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

    /// Returns the parsed options in command-line order. The argument lists the names of options to leave
    /// out.
    pub(super) fn except<'a>(
        &'a self,
        but: &'a [&str],
    ) -> impl Iterator<Item = (&'a str, Option<&'a str>)> + 'a {
        let of = self.options.iter().filter(|(name, _)| !but.contains(&name.as_str()));
        of.map(|(name, value)| (name.as_str(), value.as_deref()))
    }
}

/// Parses command-line arguments. `known` contains the space-separated option definitions.
///
/// If `stops` is true, option parsing ends at the first positional argument. Use this when the remaining
/// arguments belong to a script.
pub(super) fn parse(known: &str, words: &[String], stops: bool) -> Result<ParsedArgs, String> {
    let known: Vec<_> = known.split_whitespace().map(parse_definition).collect();
    let (mut parsed, mut words) = (ParsedArgs::default(), words.iter());
    while let Some(word) = words.next() {
        let options: Vec<(OptionDefinition<'_>, Option<String>)> = match word.strip_prefix('-') {
            Some("-") => break,
            Some(long) if long.starts_with('-') => vec![parse_long(&known, &long[1..])?],
            Some(letters) if !letters.is_empty() => parse_short(&known, letters)?,
            _ => {
                parsed.positional.push(word.clone());
                if stops {
                    break;
                }
                continue;
            }
        };
        for (option, mut value) in options {
            if option.value == '=' && value.is_none() {
                value = Some(
                    words.next().ok_or_else(|| format!("option '{word}' requires an argument"))?.clone(),
                );
            }
            parsed.options.push((option.name.to_owned(), value));
        }
    }
    parsed.positional.extend(words.cloned());
    Ok(parsed)
}

/// Whether the space-separated option definitions include an option with this long name.
pub(super) fn defines(known: &str, name: &str) -> bool {
    known.split_whitespace().any(|text| parse_definition(text).name == name)
}

fn parse_definition(text: &str) -> OptionDefinition<'_> {
    let at = text.find([',', '=', ':']).unwrap_or(text.len());
    let mut rest = text[at..].chars();
    OptionDefinition { name: &text[..at], value: rest.next().unwrap_or(','), letter: rest.next() }
}

fn parse_long<'a>(
    known: &[OptionDefinition<'a>],
    word: &str,
) -> Result<(OptionDefinition<'a>, Option<String>), String> {
    let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
    // Older Slurm versions spelled some options with underscores, such as `--cpu_bind`.
    let name = &*name.replace('_', "-");
    let mut found = known.iter().filter(|option| option.name.starts_with(name));
    let whole = known.iter().find(|option| option.name == name);
    let option = match (whole, found.next(), found.next()) {
        (Some(option), ..) | (None, Some(option), None) => *option,
        (None, None, _) => return Err(format!("unrecognized option '--{name}'")),
        (None, Some(_), Some(_)) => return Err(format!("option '--{name}' is ambiguous")),
    };
    if option.value == ',' && value.is_some() {
        return Err(format!("option '--{}' doesn't allow an argument", option.name));
    }
    Ok((option, value.map(str::to_owned)))
}

/// Parses a group of short options such as `hj12`, the last of which may have an attached value.
fn parse_short<'a>(
    known: &[OptionDefinition<'a>],
    letters: &str,
) -> Result<Vec<(OptionDefinition<'a>, Option<String>)>, String> {
    let mut options = Vec::new();
    for (at, letter) in letters.char_indices() {
        let option = known.iter().find(|option| option.letter == Some(letter));
        let option = *option.ok_or_else(|| format!("invalid option -- '{letter}'"))?;
        let rest = Some(&letters[at + letter.len_utf8()..]).filter(|rest| !rest.is_empty());
        if option.value == ',' {
            options.push((option, None));
        } else {
            options.push((option, rest.map(str::to_owned)));
            break;
        }
    }
    Ok(options)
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
        assert_eq!(parsed.except(&["jobs", "job-name", "nice"]).count(), 4);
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
