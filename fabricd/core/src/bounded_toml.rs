//! Parses TOML that users supply, with a bound on its depth.
//!
//! The `toml` crate limits nested values and dotted keys separately, but their depths multiply. A document within
//! both of its limits can be thousands of tables deep, and walking or dropping it then overflows the stack.

use alloc::format;
use alloc::string::String;

use toml::Spanned;
use toml::de::DeTable;
use toml_parser::Source;
use toml_parser::parser::{Event, EventKind, RecursionGuard, parse_document};

/// The limit on nested arrays and inline tables, and on the parts of one dotted key.
const DEPTH_MAX: u32 = 16;

#[derive(Debug)]
pub(crate) struct TomlError {
    /// The byte offset of the problem.
    pub(crate) at: usize,
    pub(crate) why: String,
}

pub(crate) fn parse(text: &str) -> Result<Spanned<DeTable<'_>>, TomlError> {
    if let Some(at) = find_excess_depth(text) {
        let why = format!("arrays, tables or dotted keys are nested more than {DEPTH_MAX} levels deep");
        return Err(TomlError { at, why });
    }
    DeTable::parse(text)
        .map_err(|e| TomlError { at: e.span().map_or(0, |span| span.start), why: e.message().into() })
}

/// Returns the offset at which the text first exceeds `DEPTH_MAX`. It builds no tree.
fn find_excess_depth(text: &str) -> Option<usize> {
    let (mut open, mut dots, mut found) = (0_u32, 0, None);
    let mut measure = |event: Event| {
        match event.kind() {
            EventKind::ArrayOpen | EventKind::InlineTableOpen => open += 1,
            EventKind::ArrayClose | EventKind::InlineTableClose => open = open.saturating_sub(1),
            EventKind::KeySep => dots += 1,
            EventKind::KeyValSep | EventKind::Newline => dots = 0,
            _ => {}
        }
        if open > DEPTH_MAX || dots >= DEPTH_MAX {
            found.get_or_insert_with(|| event.span().start());
        }
    };
    // Syntax errors are left for the second pass to report. Both passes continue after such an error.
    let tokens = Source::new(text).lex().into_vec();
    parse_document(&tokens, &mut RecursionGuard::new(&mut measure, DEPTH_MAX + 1), &mut ());
    found
}
