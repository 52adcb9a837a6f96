//! A minimal tokenizer for preprocessed C++. It matches brackets and finds the ends of statements, but parses
//! nothing else.

use std::ops::Range;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CppTokenKind {
    Name,
    /// Numbers, strings and characters.
    Literal,
    /// A comment or a preprocessor line. Line markers and pragmas remain after preprocessing.
    Directive,
    /// One character of an operator, or a bracket.
    Punctuation,
}

#[derive(Debug, Clone, Copy)]
struct CppToken {
    start: usize,
    end: usize,
    kind: CppTokenKind,
    /// For an opening bracket, the index of the matching closing bracket.
    close: usize,
}

/// Source text and its tokens. Methods identify tokens by index.
#[derive(Debug)]
pub(crate) struct CppTokens<'a> {
    pub(crate) text: &'a str,
    all: Vec<CppToken>,
}

impl<'a> CppTokens<'a> {
    /// Tokenizes `text`. Returns `None` if brackets are unbalanced, and leaves the error message to the
    /// compiler.
    pub(crate) fn tokenize(text: &'a str) -> Option<Self> {
        let bytes = text.as_bytes();
        let (mut all, mut open, mut at) = (Vec::<CppToken>::new(), Vec::new(), 0);
        while at < bytes.len() {
            if bytes[at].is_ascii_whitespace() {
                at += 1;
                continue;
            }
            let (kind, end) = next(bytes, at);
            match bytes[at] {
                _ if kind != CppTokenKind::Punctuation => (),
                b'(' | b'[' | b'{' => open.push(all.len()),
                b')' | b']' | b'}' => {
                    let close = all.len();
                    let opened: &mut CppToken = &mut all[open.pop()?];
                    if !matches!((bytes[opened.start], bytes[at]), (b'(', b')') | (b'[', b']') | (b'{', b'}'))
                    {
                        return None;
                    }
                    opened.close = close;
                }
                _ => (),
            }
            all.push(CppToken { start: at, end, kind, close: 0 });
            at = end;
        }
        open.is_empty().then_some(Self { text, all })
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the text of the token at the given index. Returns an empty string if the index is out of
    /// range.
    pub(crate) fn get(&self, at: usize) -> &'a str {
        self.all.get(at).map_or("", |token| &self.text[token.start..token.end])
    }

    pub(crate) fn is(&self, at: usize, tokens: &[&str]) -> bool {
        tokens.iter().enumerate().all(|(i, token)| self.get(at + i) == *token)
    }

    pub(crate) fn is_name(&self, at: usize) -> bool {
        self.all.get(at).is_some_and(|token| token.kind == CppTokenKind::Name)
    }

    pub(crate) fn is_directive(&self, at: usize) -> bool {
        self.all.get(at).is_some_and(|token| token.kind == CppTokenKind::Directive)
    }

    /// Whether the token at the given index ends an operand. If so, a `*` after it is a multiplication and
    /// not a dereference.
    pub(crate) fn ends_operand(&self, at: usize) -> bool {
        let ends = |token: &CppToken| matches!(token.kind, CppTokenKind::Name | CppTokenKind::Literal);
        self.all.get(at).is_some_and(ends) || matches!(self.get(at), ")" | "]")
    }

    /// Takes the index of an opening bracket, and returns the index of the matching closing bracket. For any
    /// other token, returns the index unchanged.
    pub(crate) fn close(&self, at: usize) -> usize {
        self.all.get(at).map_or(at, |token| token.close.max(at))
    }

    /// Returns the byte offset at which a token starts.
    pub(crate) fn start(&self, at: usize) -> usize {
        self.all.get(at).map_or(self.text.len(), |token| token.start)
    }

    pub(crate) fn end(&self, at: usize) -> usize {
        self.all.get(at).map_or(self.text.len(), |token| token.end)
    }

    /// Returns the source text of a range of tokens, including the whitespace between them.
    pub(crate) fn slice(&self, range: Range<usize>) -> &'a str {
        if range.is_empty() { "" } else { &self.text[self.start(range.start)..self.end(range.end - 1)] }
    }

    pub(crate) fn find(&self, range: Range<usize>, token: &str) -> Option<usize> {
        range.into_iter().find(|&at| self.get(at) == token)
    }

    /// Searches `range` for any of the tokens in `marks`, skipping everything inside brackets. Returns the
    /// index of the first match, or the end of the range if there is none.
    pub(crate) fn until(&self, mut range: Range<usize>, marks: &[&str]) -> usize {
        while range.start < range.end && !marks.contains(&self.get(range.start)) {
            range.start = self.close(range.start) + 1;
        }
        range.start.min(range.end)
    }

    /// Takes the index of a statement's first token, and returns the index just past its last token.
    pub(crate) fn statement_end(&self, at: usize) -> usize {
        match self.get(at) {
            _ if self.is_directive(at) => at + 1,
            "{" => self.close(at) + 1,
            "for" | "while" | "switch" => self.statement_end(self.close(at + 1) + 1),
            "do" => self.until(self.statement_end(at + 1)..self.len(), &[";"]) + 1,
            "if" => {
                let then = self.statement_end(self.close(at + 1) + 1);
                if self.get(then) == "else" { self.statement_end(then + 1) } else { then }
            }
            _ => self.until(at..self.len(), &[";"]) + 1,
        }
    }
}

/// Scans the token that starts at the given byte offset. Returns its kind and the offset of its end.
fn next(bytes: &[u8], at: usize) -> (CppTokenKind, usize) {
    let until = |from: usize, over: &dyn Fn(usize) -> bool| {
        (from..bytes.len()).find(|&i| over(i)).unwrap_or(bytes.len())
    };
    let in_name = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80;
    match bytes[at] {
        b'#' => (CppTokenKind::Directive, until(at, &|i| bytes[i] == b'\n')),
        b'/' if bytes.get(at + 1) == Some(&b'/') => {
            (CppTokenKind::Directive, until(at, &|i| bytes[i] == b'\n'))
        }
        b'/' if bytes.get(at + 1) == Some(&b'*') => {
            let end = until(at + 3, &|i| bytes[i] == b'/' && bytes[i - 1] == b'*');
            (CppTokenKind::Directive, (end + 1).min(bytes.len()))
        }
        quote @ (b'"' | b'\'') => {
            let mut i = at + 1;
            while i < bytes.len() && bytes[i] != quote {
                i += if bytes[i] == b'\\' { 2 } else { 1 };
            }
            (CppTokenKind::Literal, (i + 1).min(bytes.len()))
        }
        byte if byte.is_ascii_digit()
            || byte == b'.' && bytes.get(at + 1).is_some_and(u8::is_ascii_digit) =>
        {
            let in_number = |i: usize| {
                in_name(bytes[i])
                    || bytes[i] == b'.'
                    || matches!(bytes[i], b'+' | b'-') && matches!(bytes[i - 1], b'e' | b'E' | b'p' | b'P')
            };
            (CppTokenKind::Literal, until(at + 1, &|i| !in_number(i)))
        }
        byte if in_name(byte) => (CppTokenKind::Name, until(at, &|i| !in_name(bytes[i]))),
        _ => (CppTokenKind::Punctuation, at + 1),
    }
}
