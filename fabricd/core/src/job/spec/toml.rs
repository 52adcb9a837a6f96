//! Converts a TOML job file to the value tree that all formats share.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::ToString;

use toml::de::{DeTable, DeValue};

use super::error::{SpecError, spec_error};
use super::tree::{SpecItem, SpecValue};

pub(super) fn parse(text: &str) -> Result<SpecItem, SpecError> {
    let table = DeTable::parse(text).map_err(|e| {
        let line = line_at(text, e.span().map_or(0, |span| span.start));
        spec_error(
            line,
            format!("the file is neither valid TOML nor a script (#! in its first line): {}", e.message()),
        )
    })?;
    Ok(SpecItem { line: 1, value: of_table(text, table.get_ref()) })
}

fn line_at(text: &str, at: usize) -> usize {
    1 + text.as_bytes().get(..at).unwrap_or(text.as_bytes()).iter().filter(|&&byte| byte == b'\n').count()
}

fn of_table(text: &str, table: &DeTable<'_>) -> SpecValue {
    let entries = table.iter().map(|(key, value)| {
        let item = SpecItem { line: line_at(text, key.span().start), value: of_value(text, value.get_ref()) };
        (key.get_ref().as_ref().to_owned(), item)
    });
    SpecValue::Table(entries.collect())
}

fn of_value(text: &str, value: &DeValue<'_>) -> SpecValue {
    match value {
        DeValue::String(text) => SpecValue::Text(text.as_ref().to_owned()),
        DeValue::Integer(number) if number.radix() == 10 => SpecValue::Number(number.as_str().to_owned()),
        DeValue::Boolean(value) => SpecValue::Bool(*value),
        DeValue::Array(array) => {
            let item = |value: &toml::Spanned<DeValue<'_>>| SpecItem {
                line: line_at(text, value.span().start),
                value: of_value(text, value.get_ref()),
            };
            SpecValue::List(array.iter().map(item).collect())
        }
        DeValue::Table(table) => of_table(text, table),
        // `SpecValue` has no variant for these TOML values, so convert them to text. The parser of each key
        // can then accept the text or report its own error.
        DeValue::Integer(number) => SpecValue::Text(number.to_string()),
        DeValue::Float(number) => SpecValue::Text(number.to_string()),
        DeValue::Datetime(time) => SpecValue::Text(time.to_string()),
    }
}
