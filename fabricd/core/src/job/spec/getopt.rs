//! An option parser with the getopt_long(3) behaviour that Slurm's clients rely on. Long options can be
//! abbreviated, short options can be combined, and options can be mixed with positional arguments.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

/// Whether an option takes a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value {
    Never,
    Required,
    /// The value must be in the same argument as the option.
    Optional,
}

#[derive(Debug, Clone, Copy)]
pub struct Definition<'a> {
    pub name: &'a str,
    pub value: Value,
    pub letter: Option<char>,
}

impl<'a> Definition<'a> {
    /// Parses text such as `jobs=j`: the long name, a marker, and optionally the short letter. The marker is `,` for no
    /// value, `=` for a required value, and `:` for an optional value.
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        let (name, rest) = text.split_at(text.find([',', '=', ':']).unwrap_or(text.len()));
        let mut rest = rest.chars();
        let value = match rest.next() {
            Some('=') => Value::Required,
            Some(':') => Value::Optional,
            _ => Value::Never,
        };
        Self { name, value, letter: rest.next() }
    }
}

/// An option, as an index into the definitions, and its value.
pub type Given = (usize, Option<String>);

/// Returns the options and the positional arguments in `words`.
///
/// If `stops` is true, option parsing ends at the first positional argument. Use this when the remaining
/// arguments belong to a script.
///
/// # Errors
/// Returns getopt's message for the first invalid option.
pub fn parse(
    known: &[Definition<'_>],
    words: &[String],
    stops: bool,
) -> Result<(Vec<Given>, Vec<String>), String> {
    let (mut given, mut positional, mut words) = (Vec::new(), Vec::new(), words.iter());
    while let Some(word) = words.next() {
        let options = match word.strip_prefix('-') {
            Some("-") => break,
            Some(long) if long.starts_with('-') => vec![parse_long(known, &long[1..])?],
            Some(letters) if !letters.is_empty() => parse_short(known, letters)?,
            _ => {
                positional.push(word.clone());
                if stops {
                    break;
                }
                continue;
            }
        };
        for (option, mut value) in options {
            if known[option].value == Value::Required && value.is_none() {
                let next = words.next().ok_or_else(|| format!("option '{word}' requires an argument"))?;
                value = Some(next.clone());
            }
            given.push((option, value));
        }
    }
    positional.extend(words.cloned());
    Ok((given, positional))
}

fn parse_long(known: &[Definition<'_>], word: &str) -> Result<Given, String> {
    let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
    // Older Slurm versions spelled some options with underscores, such as `--cpu_bind`.
    let name = &*name.replace('_', "-");
    let mut found = (0..known.len()).filter(|&option| known[option].name.starts_with(name));
    let whole = known.iter().position(|option| option.name == name);
    let option = match (whole, found.next(), found.next()) {
        (Some(option), ..) | (None, Some(option), None) => option,
        (None, None, _) => return Err(format!("unrecognized option '--{name}'")),
        (None, Some(_), Some(_)) => return Err(format!("option '--{name}' is ambiguous")),
    };
    if known[option].value == Value::Never && value.is_some() {
        return Err(format!("option '--{}' doesn't allow an argument", known[option].name));
    }
    Ok((option, value.map(str::to_owned)))
}

/// Parses a group of short options such as `hj12`, the last of which may have an attached value.
fn parse_short(known: &[Definition<'_>], letters: &str) -> Result<Vec<Given>, String> {
    let mut options = Vec::new();
    for (at, letter) in letters.char_indices() {
        let option = known.iter().position(|option| option.letter == Some(letter));
        let option = option.ok_or_else(|| format!("invalid option -- '{letter}'"))?;
        let rest = Some(&letters[at + letter.len_utf8()..]).filter(|rest| !rest.is_empty());
        if known[option].value == Value::Never {
            options.push((option, None));
        } else {
            options.push((option, rest.map(str::to_owned)));
            break;
        }
    }
    Ok(options)
}
