//! The part of libibverbs' stable ABI that kosfs uses. The library is loaded at its first use, so other machines
//! need neither the library nor its headers. A field whose name starts with `_` stands for unused fields.

use std::ffi::{c_char, c_int, c_void};
use std::io;
use std::sync::OnceLock;

/// A library object whose fields kosfs does not read.
pub(super) type Opaque = *mut c_void;
pub(super) type Post = unsafe extern "C" fn(*mut Qp, *mut WorkRequest, *mut *mut WorkRequest) -> c_int;

/// The start of `ibv_context`. The library has no symbols for the functions in this table.
#[repr(C)]
pub(super) struct Context {
    pub(super) _device_and_setup: [usize; 12],
    pub(super) poll_cq: unsafe extern "C" fn(Opaque, c_int, *mut Completion) -> c_int,
    pub(super) req_notify_cq: unsafe extern "C" fn(Opaque, c_int) -> c_int,
    pub(super) _queues: [usize; 12],
    pub(super) post_send: Post,
    pub(super) post_recv: Post,
}

/// The start of `ibv_comp_channel`.
#[repr(C)]
pub(super) struct EventChannel {
    pub(super) _context: usize,
    pub(super) fd: c_int,
}

/// The start of `ibv_mr`.
#[repr(C)]
pub(super) struct MemoryRegion {
    pub(super) _owner_and_range: [usize; 4],
    pub(super) _handle: u32,
    pub(super) lkey: u32,
}

/// The start of `ibv_qp`.
#[repr(C)]
pub(super) struct Qp {
    pub(super) _owners: [usize; 6],
    pub(super) _handle: u32,
    pub(super) qp_num: u32,
}

/// `ibv_port_attr`, with room for the fields that later versions add.
#[derive(Default)]
#[repr(C)]
pub(super) struct PortAttributes {
    pub(super) _state_and_max_mtu: [u32; 2],
    pub(super) active_mtu: u32,
    pub(super) _tables_and_counters: [u16; 11],
    pub(super) lid: u16,
    pub(super) _rest: [u32; 23],
}

/// `ibv_qp_init_attr`.
#[derive(Default)]
#[repr(C)]
pub(super) struct QpOptions {
    pub(super) _qp_context: usize,
    pub(super) send_cq: Opaque,
    pub(super) recv_cq: Opaque,
    pub(super) _srq: usize,
    pub(super) max_send_wr: u32,
    pub(super) max_recv_wr: u32,
    pub(super) max_send_sge: u32,
    pub(super) max_recv_sge: u32,
    pub(super) _max_inline_data: u32,
    pub(super) qp_type: u32,
    pub(super) sq_sig_all: c_int,
}

/// `ibv_ah_attr`.
#[derive(Default)]
#[repr(C, align(8))]
pub(super) struct Route {
    pub(super) dgid: [u8; 16],
    pub(super) _flow_label: u32,
    pub(super) sgid_index: u8,
    pub(super) hop_limit: u8,
    pub(super) _traffic_class: u16,
    pub(super) dlid: u16,
    pub(super) _level_and_rate: [u8; 3],
    pub(super) is_global: u8,
    pub(super) port_num: u8,
}

/// `ibv_qp_attr`.
#[derive(Default)]
#[repr(C)]
pub(super) struct QpAttributes {
    pub(super) qp_state: u32,
    pub(super) _cur_qp_state: u32,
    pub(super) path_mtu: u32,
    pub(super) _migration_and_qkey: [u32; 2],
    pub(super) rq_psn: u32,
    pub(super) sq_psn: u32,
    pub(super) dest_qp_num: u32,
    pub(super) _access_and_capacity: [u32; 6],
    pub(super) ah_attr: Route,
    pub(super) _alt_ah_attr: Route,
    pub(super) _pkeys_and_atomics: [u8; 9],
    pub(super) port_num: u8,
    pub(super) timeout: u8,
    pub(super) retry_cnt: u8,
    pub(super) _rest: [u32; 2],
}

/// `ibv_sge`.
#[repr(C)]
pub(super) struct Segment {
    pub(super) addr: u64,
    pub(super) length: u32,
    pub(super) lkey: u32,
}

/// `ibv_send_wr`, whose first four fields are also an `ibv_recv_wr`.
#[derive(Default)]
#[repr(C)]
pub(super) struct WorkRequest {
    pub(super) wr_id: u64,
    pub(super) _next: usize,
    pub(super) sg_list: *mut Segment,
    pub(super) num_sge: c_int,
    pub(super) opcode: u32,
    pub(super) _rest: [u64; 12],
}

/// `ibv_wc`.
#[derive(Default)]
#[repr(C)]
pub(super) struct Completion {
    pub(super) wr_id: u64,
    pub(super) status: u32,
    pub(super) _opcode_and_vendor_error: [u32; 2],
    pub(super) byte_len: u32,
    pub(super) _rest: [u32; 6],
}

const _: () = assert!(size_of::<QpOptions>() == 64 && size_of::<QpAttributes>() == 144);
const _: () = assert!(size_of::<WorkRequest>() == 128 && size_of::<Completion>() == 48);

pub(super) const ACCESS_LOCAL_WRITE: c_int = 1;
pub(super) const RELIABLE_CONNECTION: u32 = 2;
pub(super) const SEND: u32 = 2;

/// A state of a queue pair, and the mask of the attributes that the transition to that state must set.
pub(super) type Transition = (u32, c_int);
/// Sets the access rights, the partition and the port.
pub(super) const TO_INIT: Transition = (1, 1 | 1 << 3 | 1 << 4 | 1 << 5);
/// Sets the route, the MTU, the first sequence number, the RNR timer, the limit of atomics and the peer's number.
pub(super) const TO_RECEIVE: Transition = (2, 1 | 1 << 7 | 1 << 8 | 1 << 12 | 1 << 15 | 1 << 17 | 1 << 20);
/// Sets the timeout, both retry counts, the limit of atomics and the first sequence number.
pub(super) const TO_SEND: Transition = (3, 1 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 13 | 1 << 16);

macro_rules! functions {
    ($($name:ident($($argument:ty),*) -> $result:ty;)*) => {
        /// The library's functions, without their prefix `ibv_`.
        pub(super) struct Verbs {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) -> $result,)*
        }

        fn load() -> Option<Verbs> {
            // SAFETY: The names end with NUL, each symbol has the declared signature, and the library stays loaded.
            unsafe {
                let library = std::ptr::NonNull::new(libc::dlopen(c"libibverbs.so.1".as_ptr(), libc::RTLD_NOW))?;
                Some(Verbs {
                    $($name: std::mem::transmute::<Opaque, Option<unsafe extern "C" fn($($argument),*) -> $result>>(
                        libc::dlsym(library.as_ptr(), concat!("ibv_", stringify!($name), "\0").as_ptr().cast()),
                    )?,)*
                })
            }
        }
    };
}

functions! {
    get_device_list(*mut c_int) -> *mut Opaque;
    free_device_list(*mut Opaque) -> ();
    get_device_name(Opaque) -> *const c_char;
    open_device(Opaque) -> *mut Context;
    close_device(*mut Context) -> c_int;
    query_port(*mut Context, u8, *mut PortAttributes) -> c_int;
    alloc_pd(*mut Context) -> Opaque;
    dealloc_pd(Opaque) -> c_int;
    reg_mr(Opaque, *mut c_void, usize, c_int) -> *mut MemoryRegion;
    dereg_mr(*mut MemoryRegion) -> c_int;
    create_comp_channel(*mut Context) -> *mut EventChannel;
    destroy_comp_channel(*mut EventChannel) -> c_int;
    create_cq(*mut Context, c_int, Opaque, *mut EventChannel, c_int) -> Opaque;
    destroy_cq(Opaque) -> c_int;
    get_cq_event(*mut EventChannel, *mut Opaque, *mut Opaque) -> c_int;
    ack_cq_events(Opaque, u32) -> ();
    create_qp(Opaque, *mut QpOptions) -> *mut Qp;
    modify_qp(*mut Qp, *mut QpAttributes, c_int) -> c_int;
    destroy_qp(*mut Qp) -> c_int;
    wc_status_str(u32) -> *const c_char;
}

pub(super) fn library() -> io::Result<&'static Verbs> {
    static LIBRARY: OnceLock<Verbs> = OnceLock::new();
    let loaded = LIBRARY.get().or_else(|| load().map(|verbs| LIBRARY.get_or_init(|| verbs)));
    loaded.ok_or_else(|| io::Error::other("libibverbs is not installed"))
}
