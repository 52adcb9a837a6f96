//! A kernel's own headers: the files in its directory that its sources name in `#include "NAME"`.
//!
//! The headers are inserted into the source text before any compiler sees it. Every backend, cache key and check
//! therefore covers them, and no compiler reads a file that the kernel's signature does not cover.

use std::fmt::Write as _;

/// The size limit for a source with all of its headers inserted.
const TEXT_BYTES_MAX: usize = 32 << 20;

/// Returns the names in the `#include "NAME"` lines of `text`.
pub(crate) fn included(text: &str) -> impl Iterator<Item = &str> {
    lines(text).filter_map(|(_, directive)| included_name(directive?))
}

/// Returns the text of `file` with its headers inserted. `find` returns the text of each file of the kernel.
/// The compiler handles the `#include` lines of all other files.
pub(crate) fn expand<'a>(file: &'a str, find: &impl Fn(&str) -> Option<&'a str>) -> Result<String, String> {
    let mut whole = String::new();
    insert(&mut whole, file, &mut Vec::new(), find)?;
    Ok(whole)
}

/// Appends `file` to `whole`. `parents` lists the files whose insertion has not finished.
fn insert<'a>(
    whole: &mut String,
    file: &'a str,
    parents: &mut Vec<&'a str>,
    find: &impl Fn(&str) -> Option<&'a str>,
) -> Result<(), String> {
    let is_header = !parents.is_empty();
    let is_once = |directive: &str| is_header && directive.split_whitespace().take(2).eq(["pragma", "once"]);
    let text = find(file).unwrap_or_default();
    let has_guard = lines(text).any(|(_, directive)| directive.is_some_and(is_once));
    // Writing to a string does not fail.
    if has_guard {
        let guard = format!("KOS_ONCE_{}", &blake3::hash(file.as_bytes()).to_hex()[..16]);
        let _ = writeln!(whole, "#ifndef {guard}\n#define {guard}");
    }
    if is_header {
        let _ = writeln!(whole, "#line 1 \"{file}\"");
    }
    parents.push(file);
    for (number, (line, directive)) in lines(text).enumerate() {
        match directive.and_then(included_name).filter(|name| find(name).is_some()) {
            // In a valid program, an include guard makes a recursive inclusion empty.
            Some(header) if parents.contains(&header) => whole.push('\n'),
            Some(header) => {
                insert(whole, header, parents, find)?;
                let _ = writeln!(whole, "#line {} \"{file}\"", number + 2);
            }
            None if directive.is_some_and(is_once) => whole.push('\n'),
            None => _ = writeln!(whole, "{line}"),
        }
        if whole.len() > TEXT_BYTES_MAX {
            return Err(format!("with its headers, the source is larger than {} MiB", TEXT_BYTES_MAX >> 20));
        }
    }
    parents.pop();
    if has_guard {
        whole.push_str("#endif\n");
    }
    Ok(())
}

fn included_name(directive: &str) -> Option<&str> {
    let (name, _) = directive.strip_prefix("include")?.trim_start().strip_prefix('"')?.split_once('"')?;
    Some(name.strip_prefix("./").unwrap_or(name))
}

/// Returns each line, and the text after its `#` if the line is a preprocessor directive outside comments.
fn lines(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let mut is_in_comment = false;
    // Editors on Windows may begin a file with a byte order mark, which is invalid in the middle of a source.
    text.trim_start_matches('\u{feff}').lines().map(move |line| {
        let began_in_comment = is_in_comment;
        is_in_comment = ends_in_comment(line, is_in_comment);
        let directive = line.trim_start().strip_prefix('#').filter(|_| !began_in_comment && !is_in_comment);
        (line, directive.map(str::trim_start))
    })
}

/// Returns whether a block comment continues after `line`.
fn ends_in_comment(line: &str, mut is_in_comment: bool) -> bool {
    let mut rest = line.as_bytes();
    let mut quote = None;
    loop {
        rest = match (rest, quote) {
            ([], _) => return is_in_comment,
            ([b'*', b'/', rest @ ..], None) if is_in_comment => {
                is_in_comment = false;
                rest
            }
            ([_, rest @ ..], _) if is_in_comment => rest,
            ([b'/', b'/', ..], None) => return false,
            ([b'/', b'*', rest @ ..], None) => {
                is_in_comment = true;
                rest
            }
            ([b'\\', _, rest @ ..], Some(_)) => rest,
            ([byte @ (b'"' | b'\''), rest @ ..], _) if quote.is_none_or(|open| open == *byte) => {
                quote = quote.xor(Some(*byte));
                rest
            }
            ([_, rest @ ..], _) => rest,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(files: &[(&'static str, &'static str)]) -> Result<String, String> {
        expand(files[0].0, &|name| files.iter().find(|file| file.0 == name).map(|file| file.1))
    }

    #[test]
    fn headers_are_inserted_with_their_line_numbers() {
        let files = [
            ("k.cu", "#include \"math.h\"\n# include \"a.h\"\nk\n"),
            ("a.h", "\u{feff}#include \"a.h\"\r\na"),
        ];
        let expected = "#include \"math.h\"\n#line 1 \"a.h\"\n\na\n#line 3 \"k.cu\"\nk\n";
        assert_eq!(expanded(&files).as_deref(), Ok(expected));
    }

    #[test]
    fn includes_in_comments_are_ignored() {
        let text =
            "/*\n#include \"a.h\"\n*/ // /*\n#include \"b.h\"\nputs(\"/*\");\n#include \"./c.h\" /* c */\n";
        assert_eq!(included(text).collect::<Vec<_>>(), ["b.h", "c.h"]);
    }

    #[test]
    fn exponential_inclusion_is_refused() {
        let include = |name: &str| &*format!("#include \"{name}\"\n").repeat(400).leak();
        let files =
            [("k.cu", include("a.h")), ("a.h", include("b.h")), ("b.h", include("c.h")), ("c.h", "c")];
        assert!(expanded(&files).is_err_and(|why| why.contains("larger than 32 MiB")));
    }
}
