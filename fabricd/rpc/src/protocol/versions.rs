//! Tests that the wire format stays compatible between releases: messages may be added, but existing
//! encodings must keep their meaning. `messages-1.txt` records sample encodings, each with a hash of the
//! decoded value.

use std::collections::BTreeSet;
use std::fmt::Debug;

use kos_types::Kind;
use kos_types::lease::{Epoch, ToClient, ToLeader};
use serde::de::DeserializeOwned;

use crate::auth::join_messages::{JoinRequest, JoinResponse};
use crate::peer::message::{LegacyReplicaRequest, MachinePart, ShardRequest, ShardResponse};
use crate::protocol::message::{Hello, MountOutcome, MountRequest, Welcome};
use crate::protocol::trailer::{LeaseGrants, RequestTrailer};

const RECORDED: &str = include_str!("messages-1.txt");
/// The size of the byte strings that the test generates and decodes as messages. It is far more than a
/// message needs, as long as the lists in the message are short.
const BYTES: usize = 1024;
/// The test tries every enum discriminant below this value, so no message enum may have more variants.
const VARIANTS: u8 = 96;

/// Decodes a message from the start of the input, and formats it as one line of the samples file. The line
/// holds the given name, the decoded bytes in hexadecimal, and a hash of the message's `Debug` text.
fn sample_line<M: DeserializeOwned + Debug>(name: &str, bytes: &[u8]) -> Option<String> {
    let (message, rest) = postcard::take_from_bytes::<M>(bytes).ok()?;
    let (hash, used) = (blake3::hash(format!("{message:?}").as_bytes()).to_hex(), bytes.len() - rest.len());
    let text: String = bytes[..used].iter().map(|byte| format!("{byte:02x}")).collect();
    Some(format!("{name} {text} {}", &hash[..12]))
}

/// Generates a sample encoding for each variant of the message enum `M`.
///
/// The first variant of `M` contains a nested enum, and each nested variant gets a sample too. The `within`
/// argument is the byte offset of the nested enum's discriminant.
fn samples<M: DeserializeOwned + Debug>((name, within): (&str, usize), all: &mut BTreeSet<String>) {
    for fill in [0, 1] {
        let mut bytes = vec![fill; BYTES];
        for first in 0..VARIANTS {
            bytes[0] = first;
            all.extend(sample_line::<M>(name, &bytes));
        }
        for value in 0..VARIANTS {
            (bytes[0], bytes[within]) = (0, value);
            all.extend(sample_line::<M>(name, &bytes));
        }
    }
}

#[test]
fn recorded_messages_decode_unchanged() {
    let mut all = BTreeSet::new();
    samples::<MountRequest>(("request", 3), &mut all);
    samples::<MountOutcome>(("answer", 1), &mut all);
    for fill in [0, 1] {
        all.extend(sample_line::<RequestTrailer>("trailer", &[fill; BYTES]));
        all.extend(sample_line::<LeaseGrants>("grants", &[fill; BYTES]));
    }
    samples::<Hello>(("hello", 1), &mut all);
    samples::<Result<Welcome, (Kind, String)>>(("welcome", 1), &mut all);
    samples::<(Epoch, ToLeader)>(("to-leader", 1), &mut all);
    samples::<(Epoch, ToClient)>(("to-client", 1), &mut all);
    samples::<ShardRequest>(("to-node", 0), &mut all);
    samples::<ShardResponse>(("of-node", 0), &mut all);
    samples::<LegacyReplicaRequest>(("to-tables", 0), &mut all);
    samples::<MachinePart>(("part", 0), &mut all);
    samples::<JoinRequest>(("to-join", 0), &mut all);
    samples::<JoinResponse>(("of-join", 0), &mut all);
    let known: BTreeSet<String> = RECORDED.lines().map(str::to_owned).collect();
    let gone: Vec<_> = known.difference(&all).take(9).collect();
    assert!(gone.is_empty(), "these messages of earlier releases now decode differently: {gone:#?}");
    let new: Vec<_> = all.difference(&known).cloned().collect();
    let path = std::env::temp_dir().join("kos-messages.txt");
    if !new.is_empty() {
        std::fs::write(&path, new.join("\n")).expect("writes");
    }
    assert!(new.is_empty(), "add {} new samples to messages-1.txt from {}", new.len(), path.display());
}
