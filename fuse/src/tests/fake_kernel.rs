//! Tests of FUSE requests that not every kernel sends. The test plays the kernel's role over a socket.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use super::{create, unmounted};
use crate::backend::{FuseBackend, NativeBackend};

/// The timeout for a reply, with a wide margin for a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);
const INIT: u32 = 26;
const SYNCFS: u32 = 50;

/// Sends a FUSE request for the root inode, and returns the reply's errno and length.
fn send_request(kernel: &mut UnixStream, opcode: u32, body: &[u8]) -> (i32, usize) {
    let header = [[40 + body.len() as u32, opcode], [7, 0], [1, 0], [0, 0], [77, 0]];
    let mut request: Vec<u8> = header.as_flattened().iter().flat_map(|word| word.to_ne_bytes()).collect();
    request.extend(body);
    kernel.write_all(&request).expect("a request");
    let mut reply = [0; 256];
    let len = kernel.read(&mut reply).expect("an answer");
    (i32::from_ne_bytes(*reply[4..].first_chunk().expect("a header")), len)
}

/// A `SYNCFS` request must flush buffered writes. The test sends the request itself, because only Linux 6.18
/// and later do.
#[test]
fn syncfs_flushes() {
    let (model, fs) = unmounted();
    let file = create(&fs, "file");
    fs.write(file, Some(0), &[1; 1 << 20], false).expect("write");
    let (mut kernel, device) = UnixStream::pair().expect("sockets");
    kernel.set_read_timeout(Some(DEADLINE)).expect("timeout");
    let serve =
        move || NativeBackend::<_, false>::init(Arc::new(fs), device.into(), 1).and_then(FuseBackend::serve);
    let served = thread::spawn(serve);
    let mut init: Vec<u8> = [7_u32, 45, 4096, 0].iter().flat_map(|word| word.to_ne_bytes()).collect();
    init.resize(64, 0);
    assert_eq!(send_request(&mut kernel, INIT, &init).0, 0);
    assert_eq!((model.stripes(), model.syncs.load(Ordering::Relaxed)), (0, 0));
    assert_eq!(send_request(&mut kernel, SYNCFS, &[0; 8]), (0, 16));
    assert!(
        model.stripes() > 0 && model.syncs.load(Ordering::Relaxed) > 0,
        "it is answered when all is flushed"
    );
    drop(kernel);
    served.join().expect("no panic").expect_err("the end of a socket is no unmount");
}
