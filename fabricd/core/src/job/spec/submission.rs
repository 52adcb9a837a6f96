//! What belongs to one submission of a script: the options and arguments of `sbatch`, and what it records about its caller.
//!
//! A job file holds all this in a *submission block*, a marked run of comment lines at the end of the script's header.
//! The script around the block is unchanged, and `sbatch` takes only that script from a job file that it is given.
//! Release 0.4.0 reads the block's options too, so either release can lead during an upgrade.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

const BEGIN: &str = "#kos-submission-begin";
const END: &str = "#kos-submission-end";
pub(super) const PREFIX: &str = "#kos-submitted ";
/// The line that makes a copy of an array's job file one of its elements. The array's ID and the index follow.
pub(super) const ELEMENT: &str = "#kos-element ";
/// The key of an argument that quotes cannot protect.
pub(super) const ESCAPED_ARG: &str = "escaped-arg";
const LIMITS_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Submission {
    /// The working directory, as the submitter's machine names it.
    pub dir: String,
    /// The same directory relative to the filesystem's root, if it is on kosfs.
    pub place: Option<String>,
    /// The absolute path of the script, if it came from a file.
    pub script: Option<String>,
    /// The directory in which `sbatch` expects the job to start, unless that is the job's own.
    pub work_dir: Option<String>,
    /// The name of the submitter's machine.
    pub host: Option<String>,
    /// The soft resource limits, by Slurm's names.
    pub limits: Vec<(String, u64)>,
}

/// Returns the numbered lines before a script's first command, without surrounding white space.
pub fn header(script: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    (1..).zip(header_lines(script).map(<[u8]>::trim_ascii))
}

fn header_lines(script: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = script.split_inclusive(|&byte| byte == b'\n');
    lines.take_while(|line| line.trim_ascii().first().is_none_or(|&first| first == b'#'))
}

pub(super) fn has_block(script: &[u8]) -> bool {
    header(script).any(|(_, line)| line == BEGIN.as_bytes())
}

/// Adds a submission block with these lines to a script. Its options replace those of the script.
#[must_use]
pub fn attach(script: &[u8], lines: &[String]) -> Vec<u8> {
    let (header, body) = script.split_at(header_lines(script).map(<[u8]>::len).sum());
    let newline = if header.ends_with(b"\n") { "" } else { "\n" };
    let lines: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
    [header, format!("{newline}{BEGIN}\n{lines}{END}\n").as_bytes(), body].concat()
}

/// Returns the script in a job file, without any submission block.
#[must_use]
pub fn detach(text: &[u8]) -> Vec<u8> {
    let (mut script, mut begin, mut header_len) = (Vec::new(), None, 0);
    for line in header_lines(text) {
        header_len += line.len();
        if line.trim_ascii() == BEGIN.as_bytes() {
            begin = Some(script.len());
        }
        script.extend(line);
        if let Some(begin) = begin.take_if(|_| line.trim_ascii() == END.as_bytes()) {
            script.truncate(begin);
        }
    }
    [&script, &text[header_len..]].concat()
}

/// Returns the job file of one element of the array job with the file `text`.
pub(crate) fn of_element(text: &[u8], array_id: u64, index: u32) -> Vec<u8> {
    attach(text, &[format!("{ELEMENT}{array_id} {index}")])
}

/// Returns the line that passes one argument to a script.
#[must_use]
pub fn argument_line(word: &str) -> String {
    if word.contains(['"', '\n', '\r']) {
        format!("#KOS \"--{ESCAPED_ARG}={}\"", escape(word))
    } else {
        format!("#KOS \"--args={word}\"")
    }
}

/// The characters that would end a word, with their escapes as in a URL.
const ESCAPES: [(&str, &str); 5] = [("%", "%25"), (" ", "%20"), ("\n", "%0A"), ("\r", "%0D"), ("\"", "%22")];

fn escape(text: &str) -> String {
    ESCAPES.iter().fold(text.to_owned(), |text, (own, code)| text.replace(own, code))
}

pub(super) fn unescape(word: &str) -> String {
    ESCAPES.iter().rfold(word.to_owned(), |word, (own, code)| word.replace(code, own))
}

impl Submission {
    /// Parses the text after [`PREFIX`]. Unknown words are skipped, because a later release may add some.
    pub(super) fn parse(words: &str) -> Self {
        let mut parsed = Self::default();
        for (key, value) in words.split(' ').filter_map(|word| word.split_once('=')) {
            match (key, value.parse()) {
                ("dir", _) => parsed.dir = unescape(value),
                ("place", _) => parsed.place = Some(unescape(value)),
                ("script", _) => parsed.script = Some(unescape(value)),
                ("work", _) => parsed.work_dir = Some(unescape(value)),
                ("host", _) => parsed.host = Some(unescape(value)),
                (_, Ok(limit)) if parsed.limits.len() < LIMITS_MAX => {
                    parsed.limits.push((key.to_owned(), limit))
                }
                _ => {}
            }
        }
        parsed
    }

    #[must_use]
    pub fn line(&self) -> String {
        let texts = [
            ("place", &self.place),
            ("script", &self.script),
            ("work", &self.work_dir),
            ("host", &self.host),
        ];
        let texts =
            texts.into_iter().filter_map(|(key, text)| Some(format!(" {key}={}", escape(text.as_ref()?))));
        let limits = self.limits.iter().map(|(name, limit)| format!(" {name}={limit}"));
        format!("{PREFIX}dir={}{}", escape(&self.dir), texts.chain(limits).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_directory_survives_the_header() {
        let (dir, place) = ("/a b/\"c'\n%20#=é".into(), Some("mem/%".into()));
        let limits = [("STACK".into(), u64::MAX)].into();
        let submission = Submission { dir, place, limits, host: Some("12".into()), ..Submission::default() };
        let spec = super::super::parse(format!("#!/bin/sh\n{} later=x\n", submission.line()).as_bytes());
        assert_eq!(spec.expect("valid").submission, Some(submission));
    }

    #[test]
    fn script_and_arguments_come_back_unchanged() {
        let script =
            b"#!/bin/sh\n# d\xeda\n\n#SBATCH -t 1\ncat <<E\n#kos-submission-begin\n#kos-submission-end\nE";
        let args = ["", "a b", "{\"rate\": \"%22\"}", "#'\r\n"];
        let text = attach(script, &args.map(argument_line));
        assert_eq!(super::super::parse(&text).expect("valid").args, args);
        assert_eq!(detach(&of_element(&text, 1, 0)), script);
        assert_eq!(super::super::marked(script), &script[..], "its options have one meaning");
    }
}
