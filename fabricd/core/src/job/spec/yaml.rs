//! Parses YAML job files, and JSON as a subset of YAML. Aliases and merge keys (`<<`) are expanded, and tags
//! are rejected.

use alloc::borrow::{Cow, ToOwned};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, StrInput};

use super::error::{SpecError, spec_error};
use super::tree::{SpecItem, SpecValue};

/// The maximum nesting depth of lists and tables, far above what any job needs.
const DEPTH_MAX: usize = 32;
/// The maximum number of bytes that may be copied while YAML anchors and aliases are expanded. Without a
/// limit, nested aliases could make the document grow exponentially.
const COPIED_BYTES_MAX: usize = 1 << 20;

struct Events<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// The values that have a YAML anchor (`&name`). The map's key is the ID that the parser gave the anchor.
    anchors: BTreeMap<usize, SpecValue>,
    copied_bytes: usize,
}

impl<'a> Events<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), SpecError> {
        match self.parser.next_event() {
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
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, None) => (scalar(&text, style), anchor),
            Event::SequenceStart(anchor, None) => (self.list(depth)?, anchor),
            Event::MappingStart(anchor, None) => (self.table(depth)?, anchor),
            Event::Alias(anchor) => {
                let value = self.anchors.get(&anchor).cloned();
                let value = value
                    .ok_or_else(|| spec_error(line, "an alias must refer to a complete, earlier value"))?;
                self.count_copy(&value, line, depth)?;
                (value, 0)
            }
            _ => return Err(spec_error(line, "YAML tags are not supported: remove the tag")),
        };
        if anchor != 0 {
            self.count_copy(&value, line, depth)?;
            self.anchors.insert(anchor, value.clone());
        }
        Ok(SpecItem { line, value })
    }

    /// Accounts for a value that is copied for a YAML anchor or alias. Adds the value's size to
    /// `copied_bytes`. Fails if that total is too large, or if the copy would be nested too deeply.
    fn count_copy(&mut self, value: &SpecValue, line: usize, depth: usize) -> Result<(), SpecError> {
        self.copied_bytes += size_of::<SpecItem>();
        match value {
            SpecValue::Text(text) | SpecValue::Number(text) => self.copied_bytes += text.len(),
            SpecValue::Bool(..) | SpecValue::Null => {}
            SpecValue::List(list) => {
                list.iter().try_for_each(|item| self.count_copy(&item.value, line, depth + 1))?
            }
            SpecValue::Table(table) => {
                for (key, item) in table {
                    self.copied_bytes += key.len();
                    self.count_copy(&item.value, line, depth + 1)?;
                }
            }
        }
        if self.copied_bytes > COPIED_BYTES_MAX || depth > DEPTH_MAX {
            return Err(spec_error(line, "the aliases expand to more than 1 MiB, or are nested too deeply"));
        }
        Ok(())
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
        let mut keys = BTreeSet::new();
        loop {
            let (key, line) = match self.next()? {
                (Event::MappingEnd, _) => return merge(table).map(SpecValue::Table),
                (Event::Scalar(key, ..), span) => (key.into_owned(), span.start.line()),
                (_, span) => return Err(spec_error(span.start.line(), "a key must be a string")),
            };
            if !keys.insert(key.clone()) {
                return Err(spec_error(line, alloc::format!("duplicate key {key:?}")));
            }
            let value = self.next()?;
            let item = self.item(value, depth + 1)?;
            // Report errors in this value at the line of its key, which is where users look. The value itself
            // starts on a later line if it is a nested list or table.
            table.push((key, SpecItem { line, ..item }));
        }
    }
}

/// Expands YAML's merge key `<<`, which copies the entries of other tables into this table. If a key occurs
/// more than once, this table's own value wins. Among the merged tables, the table listed first wins.
fn merge(mut table: Vec<(String, SpecItem)>) -> Result<Vec<(String, SpecItem)>, SpecError> {
    let Some(at) = table.iter().position(|(key, _)| key == "<<") else { return Ok(table) };
    let (_, item) = table.remove(at);
    let mut keys: BTreeSet<_> = table.iter().map(|(key, _)| key.clone()).collect();
    let sources =
        if let SpecValue::List(list) = &item.value { &list[..] } else { core::slice::from_ref(&item) };
    for source in sources {
        table.extend(source.as_table()?.iter().filter(|(key, _)| keys.insert(key.clone())).cloned());
    }
    Ok(table)
}

/// Converts a YAML scalar to null, a boolean, a number or text. This follows the YAML 1.2 core schema, except
/// that only plain decimal integers become numbers. Other numeric forms become text.
fn scalar(text: &str, style: ScalarStyle) -> SpecValue {
    match text {
        _ if style != ScalarStyle::Plain => SpecValue::Text(text.to_owned()),
        "" | "~" | "null" | "Null" | "NULL" => SpecValue::Null,
        "true" | "True" | "TRUE" => SpecValue::Bool(true, text.to_owned()),
        "false" | "False" | "FALSE" => SpecValue::Bool(false, text.to_owned()),
        _ if text.bytes().all(|byte| byte.is_ascii_digit()) => SpecValue::Number(text.to_owned()),
        _ => SpecValue::Text(text.to_owned()),
    }
}

/// Decodes escaped UTF-16 surrogate pairs, such as `\ud83d\ude00`, in JSON text. JSON job files are read by
/// the YAML parser, which does not accept such pairs.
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

/// Returns the documents of a file, without the empty ones.
pub(super) fn parse(text: &str) -> Result<Vec<SpecItem>, SpecError> {
    let text = decode_surrogate_pairs(text);
    let mut events =
        Events { parser: Parser::new_from_str(&text), anchors: BTreeMap::new(), copied_bytes: 0 };
    let mut documents = Vec::new();
    loop {
        match events.next()? {
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => (),
            (Event::StreamEnd, _) => return Ok(documents),
            event => {
                documents.extend(Some(events.item(event, 0)?).filter(|item| item.value != SpecValue::Null))
            }
        }
    }
}
