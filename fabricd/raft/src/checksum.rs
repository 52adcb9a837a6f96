//! The checksum of `raft.json`. It is stored as the last JSON field, and is the BLAKE3 hash of all bytes
//! before that field. Release 0.1.0 ignores the field and writes files without it.

const FIELD: &[u8] = br#","checksum":""#;
const END: &[u8] = br#""}"#;
const HASH_CHARS: usize = 2 * blake3::OUT_LEN;

/// Appends a checksum field to a serialized JSON object, which must already have at least one field.
pub(crate) fn append(mut object: Vec<u8>) -> Vec<u8> {
    assert_eq!(object.pop(), Some(b'}'), "the state is a JSON object");
    let hash = blake3::hash(&object).to_hex();
    [&object[..], FIELD, hash.as_bytes(), END].concat()
}

/// The result of [`check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checksum {
    Missing,
    Matches,
    Differs,
}

/// Verifies a file's contents against the checksum field at its end.
pub(crate) fn check(file: &[u8]) -> Checksum {
    let (covered, trailer) = file.split_at(file.len().saturating_sub(FIELD.len() + HASH_CHARS + END.len()));
    match trailer.strip_prefix(FIELD) {
        None => Checksum::Missing,
        Some(hash) if hash == [blake3::hash(covered).to_hex().as_bytes(), END].concat() => Checksum::Matches,
        Some(_) => Checksum::Differs,
    }
}
