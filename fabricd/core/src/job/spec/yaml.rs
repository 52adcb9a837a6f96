//! Parses YAML job files, and JSON as a subset of YAML. Anchors, aliases and tags are rejected, so that every
//! value is visible where it is used.

use alloc::borrow::{Cow, ToOwned};
use alloc::string::String;
use alloc::vec::Vec;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, StrInput};

use super::error::{SpecError, spec_error};
use super::tree::{SpecItem, SpecValue};

/// The maximum nesting depth of lists and tables, far above what any job needs.
const DEPTH_MAX: usize = 32;

struct Events<'a>(Parser<'a, StrInput<'a>>);

impl<'a> Events<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), SpecError> {
        match self.0.next_event() {
            Some(Ok(event)) => Ok(event),
            Some(Err(e)) => Err(spec_error(e.marker().line(), e.info())),
            None => Err(spec_error(1, "unexpected end of file")),
        }
    }

    fn item(&mut self, (event, span): (Event<'a>, Span), depth: usize) -> Result<SpecItem, SpecError> {
        let line = span.start.line();
        if depth > DEPTH_MAX {
            return Err(spec_error(line, "lists and tables are nested too deeply"));
        }
        let value = match event {
            Event::Scalar(text, style, 0, None) => scalar(&text, style),
            Event::SequenceStart(0, None) => self.list(depth)?,
            Event::MappingStart(0, None) => self.table(depth)?,
            _ => {
                return Err(spec_error(
                    line,
                    "YAML anchors, aliases and tags are not supported: write the value in full",
                ));
            }
        };
        Ok(SpecItem { line, value })
    }

    fn list(&mut self, depth: usize) -> Result<SpecValue, SpecError> {
        let mut list = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(SpecValue::List(list)),
                event => list.push(self.item(event, depth + 1)?),
            }
        }
    }

    fn table(&mut self, depth: usize) -> Result<SpecValue, SpecError> {
        let mut table: Vec<(String, SpecItem)> = Vec::new();
        loop {
            let (key, line) = match self.next()? {
                (Event::MappingEnd, _) => return Ok(SpecValue::Table(table)),
                (Event::Scalar(key, ..), span) => (key.into_owned(), span.start.line()),
                (_, span) => return Err(spec_error(span.start.line(), "a key must be a string")),
            };
            if table.iter().any(|(other, _)| *other == key) {
                return Err(spec_error(line, alloc::format!("duplicate key {key:?}")));
            }
            let value = self.next()?;
            let item = self.item(value, depth + 1)?;
            // Report errors at the key's line. A nested list or table starts on a later line, but users look
            // for the key.
            table.push((key, SpecItem { line, ..item }));
        }
    }
}

/// Types a scalar by the YAML 1.2 core schema, except that only plain decimal integers are numbers. Other
/// numeric forms become text.
fn scalar(text: &str, style: ScalarStyle) -> SpecValue {
    match text {
        _ if style != ScalarStyle::Plain => SpecValue::Text(text.to_owned()),
        "" | "~" | "null" | "Null" | "NULL" => SpecValue::Null,
        "true" | "True" | "TRUE" => SpecValue::Bool(true),
        "false" | "False" | "FALSE" => SpecValue::Bool(false),
        _ if text.bytes().all(|byte| byte.is_ascii_digit()) => SpecValue::Number(text.to_owned()),
        _ => SpecValue::Text(text.to_owned()),
    }
}

/// Replaces JSON's escaped UTF-16 surrogate pairs with the characters that they encode, because YAML does not
/// accept such pairs.
fn decode_surrogate_pairs(text: &str) -> Cow<'_, str> {
    if !text.trim_start().starts_with('{') || !text.contains("\\u") {
        return Cow::Borrowed(text);
    }
    let (mut out, mut rest) = (String::new(), text);
    while let Some(at) = rest.find('\\') {
        let (before, escape) = rest.split_at(at);
        out.push_str(before);
        let unit = |at: usize| u16::from_str_radix(escape.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
        let pair = unit(0).filter(|unit| (0xd800..0xdc00).contains(unit)).zip(unit(6));
        let joined = pair.and_then(|(high, low)| char::decode_utf16([high, low]).next()?.ok());
        // Consume the character after the backslash too, so that an escaped backslash does not start another
        // escape.
        let len =
            if joined.is_some() { 12 } else { 1 + escape[1..].chars().next().map_or(0, char::len_utf8) };
        match joined {
            Some(c) => out.push(c),
            None => out.push_str(&escape[..len]),
        }
        rest = &escape[len..];
    }
    out.push_str(rest);
    Cow::Owned(out)
}

pub(super) fn parse(text: &str) -> Result<SpecItem, SpecError> {
    let text = decode_surrogate_pairs(text);
    let mut events = Events(Parser::new_from_str(&text));
    let found = loop {
        match events.next()? {
            (Event::StreamStart | Event::DocumentStart(_), _) => (),
            (Event::StreamEnd, span) => {
                return Err(spec_error(span.start.line(), "the file contains no YAML document"));
            }
            event => break events.item(event, 0)?,
        }
    };
    loop {
        match events.next()? {
            (Event::StreamEnd, _) => return Ok(found),
            (Event::DocumentEnd, _) => (),
            (_, span) => {
                return Err(spec_error(
                    span.start.line(),
                    "the file contains a second YAML document: use one file for each job",
                ));
            }
        }
    }
}
