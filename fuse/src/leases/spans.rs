//! Converts between byte ranges and pages.

use kos_types::lease::Span;

/// An offset and a length. A length of 0 means to the end of the file.
pub(crate) type OffsetLen = (u64, u64);

pub(crate) fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

pub(crate) const fn to_span((off, len): OffsetLen) -> Span {
    Span { start: off, end: if len == 0 { u64::MAX } else { off.saturating_add(len) } }
}

pub(crate) const fn to_range(span: Span) -> OffsetLen {
    (span.start, if span.end == u64::MAX { 0 } else { span.end - span.start })
}

/// Extends a span to whole pages. A request locks a page even if it covers only a part of it.
pub(crate) fn to_pages(span: Span) -> Span {
    let page = page_bytes();
    Span { start: span.start / page * page, end: span.end.checked_next_multiple_of(page).unwrap_or(u64::MAX) }
}

/// Returns the pages that a span covers completely, if there are any.
pub(crate) fn covered_pages(span: Span) -> Option<Span> {
    let page = page_bytes();
    let pages = Span { start: span.start.checked_next_multiple_of(page)?, end: span.end / page * page };
    (pages.start < pages.end).then_some(pages)
}

/// Returns the smallest span that contains both.
pub(crate) fn hull(one: Span, other: Span) -> Span {
    Span { start: one.start.min(other.start), end: one.end.max(other.end) }
}
