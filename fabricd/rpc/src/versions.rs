//! Machines of different builds speak with each other: what a version of the messages says stays as it is, and more is only added.
//! `messages-1.txt` has samples of all that is said: bytes, and what they mean.

use std::collections::BTreeSet;
use std::fmt::Debug;

use kos_types::Kind;
use kos_types::lease::{Epoch, ToClient, ToLeader};
use serde::de::DeserializeOwned;

use crate::joining::{Ask, Told};
use crate::message::{Hello, Outcome, Request, Welcome};
use crate::shards::message::{MachinePart, ShardAnswer, ShardRequest, TablesRequest};

const KNOWN: &str = include_str!("messages-1.txt");
/// Far more than a message has whose lists are short.
const BYTES: usize = 1024;
/// Variants of an enum that may be there.
const VARIANTS: u8 = 96;

/// What bytes mean, in a line: how many they are, and a hash of the words.
fn line<M: DeserializeOwned + Debug>(name: &str, bytes: &[u8]) -> Option<String> {
    let (message, rest) = postcard::take_from_bytes::<M>(bytes).ok()?;
    let (said, used) = (blake3::hash(format!("{message:?}").as_bytes()).to_hex(), bytes.len() - rest.len());
    let text: String = bytes[..used].iter().map(|byte| format!("{byte:02x}")).collect();
    Some(format!("{name} {text} {}", &said[..12]))
}

/// Messages of each kind; and at this place, in the first ones, is what has many kinds itself.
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
    assert!(
        gone.is_empty(),
        "machines with an earlier build say this, which now means something else: {gone:#?}"
    );
    let new: Vec<_> = all.difference(&known).cloned().collect();
    let path = std::env::temp_dir().join("kos-messages.txt");
    if !new.is_empty() {
        std::fs::write(&path, new.join("\n")).expect("writes");
    }
    assert!(new.is_empty(), "{} new ones belong into messages-1.txt: {}", new.len(), path.display());
}
