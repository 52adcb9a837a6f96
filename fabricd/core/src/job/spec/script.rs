//! Parses the options in a script's leading comments: `#KOS --key=value` and Slurm's `#SBATCH`.

use alloc::borrow::{Cow, ToOwned};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::LazyCell;
use core::ops::Deref;

use super::conflicts::KeyLines;
use super::error::{self, SpecError, spec_error};
use super::fields::Spec;
use super::keys::{self, KEYS};
use super::submission::{self, Submission};
use super::tree::SpecItem;
use super::{ranks, service, slurm};

/// The most `#SBATCH` options in one script.
const DIRECTIVES_MAX: usize = 10_000;

/// The options in one line of a script's header.
enum Options<'a> {
    /// The text after `#KOS`.
    Kos(&'a [u8]),
    Slurm(Vec<slurm::Directive>),
}

pub(super) fn parse(spec: &mut Spec, text: &[u8]) -> Result<KeyLines, SpecError> {
    let first = text.split(|&byte| byte == b'\n').next().unwrap_or_default();
    if first.ends_with(b"\r") {
        return Err(spec_error(
            1,
            "the line ends with a carriage return: convert the file to Unix line endings",
        ));
    }
    if !first[2..].trim_ascii_start().starts_with(b"/") {
        return Err(spec_error(1, "#! needs the interpreter's absolute path, such as #!/bin/sh"));
    }
    let header = LazyCell::new(|| slurm::Header::new(!submission::has_block(text)));
    let (mut batch, mut service_line, mut errors) = (None, None, Vec::new());
    let mut key_lines = KeyLines::new();
    for (number, options) in option_lines(text, &header, &mut errors) {
        match options {
            Options::Slurm(options) => {
                spec.slurm.get_or_insert_default();
                errors.extend(options.iter().filter_map(|option| header.apply(spec, option).err()));
                key_lines.extend(options.iter().map(|option| (option.name().to_owned(), number)));
            }
            Options::Kos(options) => {
                let words =
                    line_words(number, options, false).map_err(|e| errors.push(e)).unwrap_or_default();
                let results = words.iter().map(|word| set_kos_option(spec, number, word));
                errors.extend(results.filter_map(Result::err).take(error::ERRORS_MAX));
                let keys = words.iter().filter_map(|word| word.strip_prefix("--")?.split('=').next());
                key_lines.extend(keys.map(|key| (key.to_owned(), number)));
                // `--batch` is validated only after all lines are read, because `--array` may come later.
                batch = words.iter().any(|word| word.starts_with("--batch=")).then_some(number).or(batch);
                service_line = service_line.or_else(|| spec.service.as_ref().map(|_| number));
            }
        }
        errors.truncate(error::ERRORS_MAX);
    }
    if spec.slurm.is_some() {
        errors.extend(header.finish(spec).err());
    }
    error::combine(errors)?;
    for (number, line) in submission::header(text) {
        if let Some(words) = line.strip_prefix(submission::PREFIX.as_bytes()) {
            spec.submission = Some(Submission::parse(&String::from_utf8_lossy(words)));
        } else if let Some(words) = line.strip_prefix(submission::ELEMENT.as_bytes()) {
            let wrong = || spec_error(number, "the job has no such array element: remove this line");
            ranks::select_element(spec, &String::from_utf8_lossy(words)).ok_or_else(wrong)?;
        }
    }
    batch.map_or(Ok(()), |line| keys::check_batch(spec, line))?;
    service_line.map_or(Ok(()), |line| service::finalize(spec, line))?;
    Ok(key_lines)
}

/// Returns the valid `#SBATCH` options of a new script, without those that later ones replace. Parsing the script reports
/// the invalid ones.
#[must_use]
pub fn header_options(script: &[u8]) -> Vec<(&'static str, Option<String>)> {
    let lines = option_lines(script, &&slurm::Header::new(false), &mut Vec::new()).into_iter();
    let options = lines.flat_map(|(_, options)| match options {
        Options::Slurm(options) => options,
        Options::Kos(_) => Vec::new(),
    });
    options.map(|option| (option.name(), option.value)).collect()
}

/// Returns the header's `#KOS` and `#SBATCH` lines with their numbers, without the Slurm options that later ones replace.
fn option_lines<'a>(
    text: &'a [u8],
    header: &impl Deref<Target = slurm::Header>,
    errors: &mut Vec<SpecError>,
) -> Vec<(usize, Options<'a>)> {
    let (mut lines, mut directives) = (Vec::new(), 0);
    for (number, line) in submission::header(text) {
        if let Some(options) = line.strip_prefix(b"#KOS") {
            lines.push((number, Options::Kos(options)));
        } else if let Some(options) = line.strip_prefix(b"#SBATCH") {
            let words = line_words(number, options, true);
            directives += words.iter().flatten().map(|word| word_cost(word)).sum::<usize>().max(1);
            if directives > DIRECTIVES_MAX {
                errors.push(spec_error(
                    number,
                    format!("a script can have at most {DIRECTIVES_MAX} Slurm options"),
                ));
                break;
            }
            match words.and_then(|words| header.parse(number, &words)) {
                Ok(options) => lines.push((number, Options::Slurm(options))),
                Err(e) => errors.push(e),
            }
        }
    }
    if directives > 0 {
        header.drop_replaced(lines.iter_mut().rev().filter_map(|(_, options)| match options {
            Options::Slurm(options) => Some(options),
            Options::Kos(_) => None,
        }));
    }
    lines
}

/// Returns the most options that a word can contain. Short options without a value can be combined, as in `-QH`.
fn word_cost(word: &str) -> usize {
    word.strip_prefix('-').map_or(0, |rest| rest.bytes().take_while(u8::is_ascii_alphabetic).count()).max(1)
}

/// Splits the options of a line into words. Only the comment after them may be in another encoding than UTF-8.
fn line_words(line: usize, options: &[u8], is_slurm: bool) -> Result<Vec<String>, SpecError> {
    let text = String::from_utf8_lossy(options);
    let words = header_words(&text, is_slurm).map_err(|why| spec_error(line, why))?;
    if matches!(text, Cow::Owned(_)) && words.iter().any(|word| word.contains(char::REPLACEMENT_CHARACTER)) {
        return Err(spec_error(line, "the line is not UTF-8"));
    }
    Ok(words)
}

fn set_kos_option(spec: &mut Spec, line: usize, word: &str) -> Result<(), SpecError> {
    let option = word.strip_prefix("--").and_then(|option| option.split_once('='));
    let (key, value) = option
        .ok_or_else(|| spec_error(line, format!("{word:?}: write options as --key=value; keys: {KEYS}")))?;
    match key {
        submission::ESCAPED_ARG => {
            keys::set(spec, "args", &SpecItem::text(line, &submission::unescape(value)))
        }
        _ => keys::set(spec, key, &SpecItem::text(line, value)),
    }
}

/// Splits a line into words at unquoted whitespace, stopping at a comment. Single quotes are recognized only
/// in `#SBATCH` lines.
///
/// # Errors
/// Returns a message if a quote is not closed.
pub fn header_words(line: &str, is_slurm: bool) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote, mut begun) = (Vec::new(), String::new(), None, false);
    for c in line.chars() {
        match c {
            '"' | '\'' if quote == Some(c) => quote = None,
            '"' if quote.is_none() => (quote, begun) = (Some(c), true),
            '\'' if quote.is_none() && is_slurm => (quote, begun) = (Some(c), true),
            '#' if quote.is_none() && !begun => break,
            c if c.is_whitespace() && quote.is_none() => {
                if core::mem::take(&mut begun) {
                    words.push(core::mem::take(&mut word));
                }
            }
            // Slurm takes any `#` for the start of a comment, unless a backslash precedes it.
            '#' if is_slurm && word.ends_with('\\') => {
                word.pop();
                word.push(c);
            }
            c => {
                word.push(c);
                begun = true;
            }
        }
    }
    match quote {
        // Treat an unclosed single quote as an apostrophe. Split the line again, with single quotes as
        // ordinary characters.
        Some('\'') => return header_words(line, false),
        Some(_) => return Err("a double quote is not closed".to_owned()),
        None => {}
    }
    if begun {
        words.push(word);
    }
    Ok(words)
}
