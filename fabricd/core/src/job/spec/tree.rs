//! The value tree that TOML, YAML and JSON job files are parsed into. Each value carries its line number for
//! error messages.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::refused::{Refused, refused};

/// A value in a job file, with its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// A quoted or unquoted string. All option values in scripts are strings.
    Text(String),
    /// A decimal integer, kept as its source text.
    Number(String),
    Bool(bool),
    Null,
    List(Vec<Item>),
    Table(Vec<(String, Item)>),
}

impl Item {
    pub(super) fn text(line: usize, text: &str) -> Self {
        Self { line, value: Value::Text(text.to_owned()) }
    }

    pub(super) fn refused(&self, why: impl core::fmt::Display) -> Refused {
        refused(self.line, why)
    }

    fn kind(&self) -> &'static str {
        match self.value {
            Value::Text(_) => "a string",
            Value::Number(_) => "a number",
            Value::Bool(_) => "true or false",
            Value::Null => "nothing",
            Value::List(_) => "a list",
            Value::Table(_) => "a table",
        }
    }

    /// Returns the value as a string without NUL characters, which is safe in an argument or environment
    /// variable.
    pub(super) fn as_text(&self) -> Result<&str, Refused> {
        match &self.value {
            Value::Text(text) if text.contains('\0') => {
                Err(self.refused("the value contains a NUL character"))
            }
            Value::Text(text) => Ok(text),
            _ => Err(self.refused(format!("expected a string, not {}", self.kind()))),
        }
    }

    /// Returns a string or a number as text, so that numbers need no quotes.
    pub(super) fn as_word(&self) -> Result<&str, Refused> {
        match &self.value {
            Value::Number(text) => Ok(text),
            _ => self.as_text(),
        }
    }

    pub(super) fn as_number(&self, range: core::ops::RangeInclusive<u32>) -> Result<u32, Refused> {
        let word = self.as_word()?;
        // Check for digits first, because `parse` would accept a leading `+`.
        let digits = word.bytes().all(|byte| byte.is_ascii_digit());
        let number = if digits { word.parse().ok() } else { None };
        number.filter(|number| range.contains(number)).ok_or_else(|| {
            self.refused(format!("{word}: expected a whole number from {} to {}", range.start(), range.end()))
        })
    }

    pub(super) fn as_bool(&self) -> Result<bool, Refused> {
        match &self.value {
            Value::Bool(value) => Ok(*value),
            Value::Text(text) if text == "yes" || text == "true" => Ok(true),
            Value::Text(text) if text == "no" || text == "false" => Ok(false),
            _ => Err(self.refused("expected yes or no")),
        }
    }

    pub(super) fn as_table(&self) -> Result<&[(String, Self)], Refused> {
        match &self.value {
            Value::Table(table) => Ok(table),
            _ => Err(self.refused(format!("expected a table, not {}", self.kind()))),
        }
    }

    pub(super) fn as_list(&self) -> Result<&[Self], Refused> {
        match &self.value {
            Value::List(list) => Ok(list),
            _ => Err(self.refused(format!("expected a list, not {}", self.kind()))),
        }
    }

    pub(super) fn as_texts(&self) -> Result<Vec<String>, Refused> {
        self.as_list()?.iter().map(|item| item.as_text().map(ToOwned::to_owned)).collect()
    }

    /// Returns the items of a list, or of a comma-separated string.
    pub(super) fn as_words(&self) -> Result<Vec<String>, Refused> {
        let words: Vec<String> = match &self.value {
            Value::List(list) => {
                list.iter().map(|item| item.as_word().map(ToOwned::to_owned)).collect::<Result<_, _>>()?
            }
            _ => self.as_word()?.split(',').map(|word| word.trim().to_string()).collect(),
        };
        if words.iter().any(String::is_empty) {
            return Err(self.refused("the list has an empty item"));
        }
        Ok(words)
    }
}
