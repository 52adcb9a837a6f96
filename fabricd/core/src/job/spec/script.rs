//! Parses the options in a script's leading comments: `#KOS --key=value` and Slurm's `#SBATCH`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::conflicts::KeyLines;
use super::error::{self, SpecError, spec_error};
use super::fields::Spec;
use super::keys::{self, KEYS};
use super::submission::{self, Submission};
use super::tree::SpecItem;
use super::{service, slurm};

pub(super) fn parse(spec: &mut Spec, text: &[u8]) -> Result<KeyLines, SpecError> {
    let mut lines = (1..).zip(text.split(|&byte| byte == b'\n'));
    if let Some((number, first)) = lines.next() {
        if first.ends_with(b"\r") {
            return Err(spec_error(
                number,
                "the line ends with a carriage return: convert the file to Unix line endings",
            ));
        }
        if !first[2..].trim_ascii_start().starts_with(b"/") {
            return Err(spec_error(number, "#! needs the interpreter's absolute path, such as #!/bin/sh"));
        }
    }
    let (mut batch, mut service_line, mut errors) = (None, None, Vec::new());
    let mut key_lines = KeyLines::new();
    for (number, line) in lines {
        let line = line.trim_ascii();
        if !line.is_empty() && !line.starts_with(b"#") {
            break;
        }
        if let Some(words) = line.strip_prefix(submission::PREFIX.as_bytes()) {
            spec.submission = Some(Submission::parse(&String::from_utf8_lossy(words)));
        }
        let kos_options = line.strip_prefix(b"#KOS").map(|options| (options, false));
        let Some((options, is_slurm)) = kos_options.or_else(|| Some((line.strip_prefix(b"#SBATCH")?, true)))
        else {
            continue;
        };
        let options = core::str::from_utf8(options).map_err(|_| "the line is not UTF-8".to_owned());
        let words = options.and_then(|options| words(options, is_slurm)).unwrap_or_else(|why| {
            errors.push(spec_error(number, why));
            Vec::new()
        });
        if is_slurm {
            slurm::set(spec, number, &words, &mut errors);
        } else {
            errors.extend(
                words
                    .iter()
                    .filter_map(|word| set_kos_option(spec, number, word).err())
                    .take(error::ERRORS_MAX),
            );
        }
        errors.truncate(error::ERRORS_MAX);
        key_lines.extend(words.iter().filter_map(|word| Some((option_name(word)?.to_owned(), number))));
        // Remember which line sets `--batch`, for error messages. The option is validated only after all
        // lines are read, because it requires `--array`, which may come later.
        batch = words.iter().any(|word| word.starts_with("--batch=")).then_some(number).or(batch);
        service_line = service_line.or_else(|| spec.service.as_ref().map(|_| number));
    }
    errors.extend(slurm::check_cores(spec).err());
    error::combine(errors)?;
    slurm::schedule_signal(spec);
    batch.map_or(Ok(()), |line| keys::check_batch(spec, line))?;
    service_line.map_or(Ok(()), |line| service::finalize(spec, line))?;
    Ok(key_lines)
}

/// Returns the name in an option such as `--nodes=2` or `-N2`.
fn option_name(word: &str) -> Option<&str> {
    word.strip_prefix("--").map_or_else(|| word.strip_prefix('-')?.get(..1), |long| long.split('=').next())
}

fn set_kos_option(spec: &mut Spec, line: usize, word: &str) -> Result<(), SpecError> {
    let option = word.strip_prefix("--").and_then(|option| option.split_once('='));
    let (key, value) = option
        .ok_or_else(|| spec_error(line, format!("{word:?}: write options as --key=value; keys: {KEYS}")))?;
    keys::set(spec, key, &SpecItem::text(line, value))
}

/// Splits a line into words at unquoted whitespace, stopping at a comment. Single quotes are recognized only
/// in `#SBATCH` lines.
fn words(line: &str, is_slurm: bool) -> Result<Vec<String>, String> {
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
        Some('\'') => return self::words(line, false),
        Some(_) => return Err("a double quote is not closed".to_owned()),
        None => {}
    }
    if begun {
        words.push(word);
    }
    Ok(words)
}
