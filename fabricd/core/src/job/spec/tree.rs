//! What TOML, YAML and JSON have in common: values with the line that each stands in.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::refused::{Refused, refused};

/// A value, and its line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// As it was written, in quotes or not: an option of a script too.
    Text(String),
    /// As it was written.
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

    /// A string that may stand in an argument or a variable.
    pub(super) fn as_text(&self) -> Result<&str, Refused> {
        match &self.value {
            Value::Text(text) if text.contains('\0') => {
                Err(self.refused("the value contains a NUL character"))
            }
            Value::Text(text) => Ok(text),
            _ => Err(self.refused(format!("expected a string, not {}", self.kind()))),
        }
    }

    /// What a script writes after `=`: numbers need no quotes elsewhere.
    pub(super) fn as_word(&self) -> Result<&str, Refused> {
        match &self.value {
            Value::Number(text) => Ok(text),
            _ => self.as_text(),
        }
    }

    pub(super) fn as_number(&self, range: core::ops::RangeInclusive<u32>) -> Result<u32, Refused> {
        let word = self.as_word()?;
        // parse() would take a sign.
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

    /// A list, or words with commas between them.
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
