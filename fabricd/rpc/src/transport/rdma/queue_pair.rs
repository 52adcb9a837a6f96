//! A reliable queue pair with its registered buffers. It grants no remote access, so a peer can only fill the
//! receive buffers that this end has posted.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_int};
use std::io::{self, IoSlice, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::null_mut;
use std::slice;
use std::sync::{Arc, Mutex, Weak};

use kos_types::lock;
use memmap2::{Advice, MmapMut, MmapRaw};
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};

use super::ports::Port;
use super::verbs::{
    self, Completion, Context, PortAttributes, QpAttributes, QpOptions, Route, Segment, Transition, Verbs,
    WorkRequest,
};

const BUFFER_BYTES: usize = 64 << 10;
/// The receive buffers have the lowest numbers, and the send buffers follow them.
pub(super) const RECEIVE_BUFFERS: usize = 18;
const SEND_BUFFERS: usize = 6;
/// The most queue pairs that a process has on one adapter. Their buffers lock 768 MiB of memory.
const QUEUE_PAIRS_MAX: usize = 512;
/// The adapter sends a packet again after 4.096 µs times two to this power, which is about half a second.
const ACK_TIMEOUT_EXPONENT: u8 = 17;
const RETRANSMISSIONS: u8 = 7;
const HOP_LIMIT: u8 = 64;

/// What a peer needs to know to connect to a queue pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueuePairAddress {
    gid: [u8; 16],
    lid: u16,
    number: u32,
    /// The first packet sequence number. It is random, so that late packets of an earlier connection do not fit.
    sequence: u32,
    mtu: u32,
}

/// A library object and its destructor.
struct Owned<T>(*mut T, unsafe extern "C" fn(*mut T) -> c_int);

// SAFETY: The objects of libibverbs are thread-safe.
unsafe impl<T> Send for Owned<T> {}
// SAFETY: As for `Send`.
unsafe impl<T> Sync for Owned<T> {}

impl<T> Owned<T> {
    fn new(step: &str, object: *mut T, destroy: unsafe extern "C" fn(*mut T) -> c_int) -> io::Result<Self> {
        if object.is_null() {
            Err(failure(step, &io::Error::last_os_error()))
        } else {
            Ok(Self(object, destroy))
        }
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: The object is valid, and the objects that depend on it have been dropped.
        if let Err(e) = check("free an RDMA resource", unsafe { (self.1)(self.0) }) {
            kos_types::log!("kos-rpc: {e}");
        }
    }
}

fn failure(step: &str, cause: &io::Error) -> io::Error {
    io::Error::other(format!("cannot {step}: {cause}"))
}

/// Some functions return an error number, and others return -1 and set errno.
fn check(step: &str, result: c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        1.. => Err(failure(step, &io::Error::from_raw_os_error(result))),
        _ => Err(failure(step, &io::Error::last_os_error())),
    }
}

/// Opens an adapter, or shares the context that other queue pairs use.
fn open_adapter(verbs: &Verbs, name: &str) -> io::Result<Arc<Owned<Context>>> {
    static OPEN: Mutex<BTreeMap<String, Weak<Owned<Context>>>> = Mutex::new(BTreeMap::new());
    let mut open = lock(&OPEN);
    if let Some(context) = open.get(name).and_then(Weak::upgrade) {
        let is_full = Arc::strong_count(&context) > QUEUE_PAIRS_MAX;
        return if is_full {
            Err(io::Error::other(format!("all {QUEUE_PAIRS_MAX} RDMA connections are in use")))
        } else {
            Ok(context)
        };
    }
    let mut count = 0;
    // SAFETY: The list has `count` devices, which are used only until the list is freed.
    let context = unsafe {
        let list = (verbs.get_device_list)(&raw mut count);
        if list.is_null() {
            return Err(failure("list the RDMA adapters", &io::Error::last_os_error()));
        }
        let mut devices = slice::from_raw_parts(list, count as usize).iter();
        let device = devices
            .find(|&&device| CStr::from_ptr((verbs.get_device_name)(device)).to_bytes() == name.as_bytes());
        let context = device.map(|&device| {
            Owned::new("open the RDMA adapter", (verbs.open_device)(device), verbs.close_device)
        });
        (verbs.free_device_list)(list);
        context
    };
    let context =
        Arc::new(context.ok_or_else(|| io::Error::other(format!("libibverbs has no provider for {name}")))??);
    open.insert(name.to_owned(), Arc::downgrade(&context));
    Ok(context)
}

/// A filled receive buffer, which the adapter does not touch until it is released.
pub(super) struct Message {
    buffer: usize,
    len: usize,
}

/// Each of the library's objects is declared, and therefore dropped, before the objects that it depends on.
pub(super) struct QueuePair {
    qp: Owned<verbs::Qp>,
    completions: Owned<std::ffi::c_void>,
    events: Owned<verbs::EventChannel>,
    region: Owned<verbs::MemoryRegion>,
    _domain: Owned<std::ffi::c_void>,
    context: Arc<Owned<Context>>,
    buffers: MmapRaw,
    free_send_buffers: Vec<usize>,
    verbs: &'static Verbs,
    port: Port,
    pub(super) address: QueuePairAddress,
}

impl QueuePair {
    pub(super) fn new(port: &Port) -> io::Result<Self> {
        const BUFFERS: usize = RECEIVE_BUFFERS + SEND_BUFFERS;
        let verbs = verbs::library()?;
        let context = open_adapter(verbs, &port.device)?;
        let buffers = MmapRaw::from(MmapMut::map_anon(BUFFERS * BUFFER_BYTES)?);
        // Copy-on-write after a fork would separate this process's pages from the adapter's.
        buffers.advise(Advice::DontFork)?;
        let (mut link, mut sequence) = (PortAttributes::default(), [0; 4]);
        getrandom(&mut sequence[..3], GetRandomFlags::empty())?;
        // SAFETY: Each call gets valid objects, and the buffers outlive their registration.
        let own = unsafe {
            check("query the RDMA port", (verbs.query_port)(context.0, port.number, &raw mut link))?;
            let domain =
                Owned::new("allocate a protection domain", (verbs.alloc_pd)(context.0), verbs.dealloc_pd)?;
            let region = (verbs.reg_mr)(
                domain.0,
                buffers.as_mut_ptr().cast(),
                buffers.len(),
                verbs::ACCESS_LOCAL_WRITE,
            );
            let region = Owned::new("lock memory for RDMA", region, verbs.dereg_mr)?;
            let events = (verbs.create_comp_channel)(context.0);
            let events = Owned::new("create a completion channel", events, verbs.destroy_comp_channel)?;
            let completions = (verbs.create_cq)(context.0, BUFFERS as c_int, null_mut(), events.0, 0);
            let completions = Owned::new("create a completion queue", completions, verbs.destroy_cq)?;
            let mut options = QpOptions {
                send_cq: completions.0,
                recv_cq: completions.0,
                max_send_wr: SEND_BUFFERS as u32,
                max_recv_wr: RECEIVE_BUFFERS as u32,
                max_send_sge: 1,
                max_recv_sge: 1,
                qp_type: verbs::RELIABLE_CONNECTION,
                sq_sig_all: 1,
                ..QpOptions::default()
            };
            let qp = Owned::new(
                "create a queue pair",
                (verbs.create_qp)(domain.0, &raw mut options),
                verbs.destroy_qp,
            )?;
            let address = QueuePairAddress {
                gid: port.gid.octets(),
                lid: link.lid,
                number: (*qp.0).qp_num,
                sequence: u32::from_le_bytes(sequence),
                mtu: link.active_mtu,
            };
            let (free_send_buffers, port) = ((RECEIVE_BUFFERS..BUFFERS).collect(), port.clone());
            Self {
                qp,
                completions,
                events,
                region,
                _domain: domain,
                context,
                buffers,
                free_send_buffers,
                verbs,
                port,
                address,
            }
        };
        own.advance(verbs::TO_INIT, QpAttributes { port_num: port.number, ..QpAttributes::default() })?;
        (0..RECEIVE_BUFFERS).try_for_each(|buffer| own.post(buffer, BUFFER_BYTES))?;
        Ok(own)
    }

    pub(super) fn connect(&self, peer: &QueuePairAddress) -> io::Result<()> {
        let ah_attr = Route {
            dgid: peer.gid,
            sgid_index: self.port.gid_index,
            hop_limit: HOP_LIMIT,
            dlid: peer.lid,
            // RoCE and some virtual InfiniBand ports require a global route header, and all other ports accept one.
            is_global: 1,
            port_num: self.port.number,
            ..Route::default()
        };
        let (path_mtu, rq_psn, dest_qp_num) = (peer.mtu.min(self.address.mtu), peer.sequence, peer.number);
        self.advance(
            verbs::TO_RECEIVE,
            QpAttributes { path_mtu, rq_psn, dest_qp_num, ah_attr, ..QpAttributes::default() },
        )?;
        let (sq_psn, timeout, retry_cnt) = (self.address.sequence, ACK_TIMEOUT_EXPONENT, RETRANSMISSIONS);
        self.advance(verbs::TO_SEND, QpAttributes { sq_psn, timeout, retry_cnt, ..QpAttributes::default() })
    }

    fn advance(&self, (qp_state, mask): Transition, attributes: QpAttributes) -> io::Result<()> {
        let mut attributes = QpAttributes { qp_state, ..attributes };
        // SAFETY: The queue pair and the attributes are valid.
        check("connect a queue pair", unsafe { (self.verbs.modify_qp)(self.qp.0, &raw mut attributes, mask) })
    }

    fn start_of(&self, buffer: usize) -> *mut u8 {
        self.buffers.as_mut_ptr().wrapping_add(buffer * BUFFER_BYTES)
    }

    /// Hands a buffer to the adapter, which owns it until its completion.
    fn post(&self, buffer: usize, len: usize) -> io::Result<()> {
        // SAFETY: The objects are valid, and the segment is registered. The library copies the request.
        check("post an RDMA request", unsafe {
            let mut segment = Segment {
                addr: self.start_of(buffer) as u64,
                length: len as u32,
                lkey: (*self.region.0).lkey,
            };
            // Some adapters take a segment of length 0 for 2 GiB, so an empty message has no segment.
            let mut request = WorkRequest {
                wr_id: buffer as u64,
                sg_list: &raw mut segment,
                num_sge: (len > 0).into(),
                opcode: verbs::SEND,
                ..WorkRequest::default()
            };
            let post = if buffer < RECEIVE_BUFFERS {
                (*self.context.0).post_recv
            } else {
                (*self.context.0).post_send
            };
            post(self.qp.0, &raw mut request, &mut null_mut())
        })
    }

    pub(super) const fn can_send(&self) -> bool {
        !self.free_send_buffers.is_empty()
    }

    /// Sends the start of `parts` as one message, and returns the message's length.
    pub(super) fn send(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let buffer = self.free_send_buffers.pop().ok_or(io::ErrorKind::WouldBlock)?;
        // SAFETY: The buffer is mapped, and the adapter has finished with it.
        let len = unsafe { slice::from_raw_parts_mut(self.start_of(buffer), BUFFER_BYTES) }
            .write_vectored(parts)?;
        self.post(buffer, len).map(|()| len)
    }

    /// Returns the next message that has arrived, and takes back the buffers of finished sends.
    pub(super) fn next_message(&mut self) -> io::Result<Option<Message>> {
        loop {
            let mut done = Completion::default();
            // SAFETY: The queue is valid, and `done` has room for one completion.
            let count = unsafe { ((*self.context.0).poll_cq)(self.completions.0, 1, &raw mut done) };
            if count <= 0 {
                return check("poll a completion queue", count).map(|()| None);
            }
            if done.status != 0 {
                // SAFETY: The function returns a static string for every value.
                let cause = unsafe { CStr::from_ptr((self.verbs.wc_status_str)(done.status)) };
                return Err(io::Error::other(format!(
                    "an RDMA transfer failed: {}",
                    cause.to_string_lossy()
                )));
            }
            let buffer = done.wr_id as usize;
            if buffer < RECEIVE_BUFFERS {
                return Ok(Some(Message { buffer, len: BUFFER_BYTES.min(done.byte_len as usize) }));
            }
            self.free_send_buffers.push(buffer);
        }
    }

    pub(super) fn bytes<'a>(&'a self, message: &'a Message) -> &'a [u8] {
        // SAFETY: The range is mapped, and the buffer is not posted while its message exists.
        unsafe { slice::from_raw_parts(self.start_of(message.buffer), message.len) }
    }

    pub(super) fn release(&self, message: Message) -> io::Result<()> {
        self.post(message.buffer, BUFFER_BYTES)
    }

    /// Makes the descriptor readable at the next completion.
    pub(super) fn request_event(&self) -> io::Result<()> {
        // SAFETY: The queue is valid.
        check("request a completion event", unsafe {
            ((*self.context.0).req_notify_cq)(self.completions.0, 0)
        })
    }

    /// Consumes an event. The descriptor must be readable.
    pub(super) fn take_event(&self) -> io::Result<()> {
        // SAFETY: The channel is valid, and has only this one queue.
        unsafe {
            check(
                "read a completion event",
                (self.verbs.get_cq_event)(self.events.0, &mut null_mut(), &mut null_mut()),
            )?;
            (self.verbs.ack_cq_events)(self.completions.0, 1);
        }
        Ok(())
    }
}

impl AsFd for QueuePair {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: The channel keeps its descriptor open until it is destroyed.
        unsafe { BorrowedFd::borrow_raw((*self.events.0).fd) }
    }
}
