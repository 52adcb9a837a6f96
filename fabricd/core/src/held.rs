//! What snapshots hold that files have no longer.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use kos_types::{Result, StripeId, Time};

use crate::automatic::{self, STRIPES_MAX};
use crate::record::Place;
use crate::{Tables, read};

/// What one snapshot holds, in users' bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldBy {
    /// Its name.
    pub name: Vec<u8>,
    /// When it was taken.
    pub taken: Time,
    /// Whether by itself.
    pub is_automatic: bool,
    /// All that it shows and no file has.
    pub bytes: u64,
    /// Of these, what no other one shows.
    pub bytes_alone: u64,
}

/// Each snapshot, the oldest first, and the bytes of all together. A stripe counts once no file has any of it.
///
/// # Errors
/// `Io`.
pub fn held_by_snapshots<T: Tables>(tables: &T) -> Result<(Vec<HeldBy>, u64)> {
    let [automatic, own] = automatic::all(tables)?;
    let marked = |records: Vec<_>, is_automatic| records.into_iter().map(move |one| (one, is_automatic));
    let mut all: Vec<_> = marked(automatic, true).chain(marked(own, false)).collect();
    if all.is_empty() {
        return Ok((Vec::new(), 0));
    }
    all.sort_unstable_by_key(|(record, _)| record.seq);
    // Bytes by the first snapshot that shows them, and the one behind the last.
    let mut spans = BTreeMap::<(usize, usize), u64>::new();
    let mut stripes = BTreeMap::<StripeId, (u32, Option<(usize, usize)>)>::new();
    automatic::each_old_extent(tables, |life, place| {
        let [first, end] = [life.start, life.end].map(|seq| all.partition_point(|(one, _)| one.seq < seq));
        // One that nobody shows is about to go.
        let span = (first < end).then_some((first, end));
        match place {
            Place::Inline(bytes) => {
                span.into_iter().for_each(|span| *spans.entry(span).or_default() += bytes.len() as u64)
            }
            Place::Stripe(id, _) if stripes.len() < STRIPES_MAX || stripes.contains_key(&id) => {
                let (refs, known) = stripes.entry(id).or_default();
                *refs += 1;
                *known = known.iter().copied().chain(span).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            }
            Place::Stripe(..) => {}
        }
    })?;
    for (id, (refs, span)) in stripes {
        if let (Some(span), Some(stripe)) = (span, read::stripe(tables, id)?.filter(|one| one.refs == refs)) {
            *spans.entry(span).or_default() += stripe.len;
        }
    }
    let mut shown = vec![0; all.len()];
    for (&(first, end), bytes) in &spans {
        shown[first..end].iter_mut().for_each(|sum| *sum += bytes);
    }
    let mut held = Vec::new();
    for (at, ((record, is_automatic), bytes)) in all.into_iter().zip(shown).enumerate() {
        let bytes_alone = spans.get(&(at, at + 1)).copied().unwrap_or(0);
        held.push(HeldBy { name: record.name, taken: record.taken, is_automatic, bytes, bytes_alone });
    }
    Ok((held, spans.values().sum()))
}
