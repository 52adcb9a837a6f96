//! Fuzzes the RPC message decoders. Any message that decodes must round-trip, and a length field must not be
//! trusted unless that many bytes are present.

use kos_rpc::DECODERS;

pub(crate) fn run(data: &[u8]) {
    let Some((which, bytes)) = data.split_first() else { return };
    let decode = DECODERS[usize::from(*which) % DECODERS.len()];
    if let Ok(again) = decode(bytes) {
        assert_eq!(decode(&again).as_ref(), Ok(&again));
    }
}
