//! Tests that the wire format stays compatible between releases: messages may be added, but existing
//! encodings must keep their meaning. `messages-1.txt` records sample encodings, each with a hash of the
//! decoded value.

use std::collections::BTreeSet;
use std::fmt::Debug;

use kos_types::Kind;
use kos_types::lease::{Epoch, ToClient, ToLeader};
use serde::de::DeserializeOwned;

use crate::joining::{Ask, Told};
use crate::message::{Hello, Outcome, Request, Welcome};
use crate::shards::message::{MachinePart, ShardAnswer, ShardRequest, TablesRequest};

const KNOWN: &str = include_str!("messages-1.txt");
/// The size of each generated input, far more than a message with short lists needs.
const BYTES: usize = 1024;
/// The number of enum discriminants to try, which must cover the largest message enum.
const VARIANTS: u8 = 96;

/// Decodes a message from the start of `bytes`. Returns a sample line with `name`, the consumed bytes in
/// hexadecimal, and a hash of the message's `Debug` text.
fn line<M: DeserializeOwned + Debug>(name: &str, bytes: &[u8]) -> Option<String> {
    let (message, rest) = postcard::take_from_bytes::<M>(bytes).ok()?;
    let (said, used) = (blake3::hash(format!("{message:?}").as_bytes()).to_hex(), bytes.len() - rest.len());
    let text: String = bytes[..used].iter().map(|byte| format!("{byte:02x}")).collect();
    Some(format!("{name} {text} {}", &said[..12]))
}

/// Generates a sample for each variant of `M`. For the first variant, also varies the byte at offset
/// `within`, which is the discriminant of a nested enum.
fn samples<M: DeserializeOwned + Debug>((name, within): (&str, usize), all: &mut BTreeSet<String>) {
    for fill in [0, 1] {
        let mut bytes = vec![fill; BYTES];
        for first in 0..VARIANTS {
            bytes[0] = first;
            all.extend(line::<M>(name, &bytes));
        }
        for value in 0..VARIANTS {
            (bytes[0], bytes[within]) = (0, value);
            all.extend(line::<M>(name, &bytes));
        }
    }
}

#[test]
fn messages_of_this_version_mean_what_they_meant() {
    let mut all = BTreeSet::new();
    samples::<Request>(("request", 3), &mut all);
    samples::<Outcome>(("answer", 1), &mut all);
    samples::<Hello>(("hello", 1), &mut all);
    samples::<Result<Welcome, (Kind, String)>>(("welcome", 1), &mut all);
    samples::<(Epoch, ToLeader)>(("to-leader", 1), &mut all);
    samples::<(Epoch, ToClient)>(("to-client", 1), &mut all);
    samples::<ShardRequest>(("to-node", 0), &mut all);
    samples::<ShardAnswer>(("of-node", 0), &mut all);
    samples::<TablesRequest>(("to-tables", 0), &mut all);
    samples::<MachinePart>(("part", 0), &mut all);
    samples::<Ask>(("to-join", 0), &mut all);
    samples::<Told>(("of-join", 0), &mut all);
    let known: BTreeSet<String> = KNOWN.lines().map(str::to_owned).collect();
    let gone: Vec<_> = known.difference(&all).take(9).collect();
    assert!(gone.is_empty(), "these messages of earlier releases now decode differently: {gone:#?}");
    let new: Vec<_> = all.difference(&known).cloned().collect();
    let path = std::env::temp_dir().join("kos-messages.txt");
    if !new.is_empty() {
        std::fs::write(&path, new.join("\n")).expect("writes");
    }
    assert!(new.is_empty(), "add {} new samples to messages-1.txt from {}", new.len(), path.display());
}
