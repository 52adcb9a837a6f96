//! How machines that have copies of the metadata agree. It has no clock, sends nothing and writes nothing: what happened goes
//! in, what is to be done comes out.
//!
//! What all must agree on is small, and a [`Record`] that Raft keeps: its entries are in force once most voters have them on disk.
//! The metadata itself goes from the leader to its copies, in memory before a change is answered and on disk before fsync is, as
//! creates would wait for disks otherwise. Who leads the record leads the filesystem.
//!
//! | rule | where |
//! |---|---|
//! | who has copies, and votes | [`place`] |
//! | which change is which; a copy that went another way | [`History`] |
//! | how a copy adds changes, is made anew, comes back after a reboot | [`Copy`] |
//! | when a change, a read or an fsync is answered; how a leader begins and goes; which copies are in sync | [`Leader`] |
//! | that nobody answers beside another leader | [`Lease`] |
//! | versions side by side | [`Record::raises`] |
//!
//! Times are microseconds of the machine's own clock, which also counts while it sleeps (`CLOCK_BOOTTIME`). Messages between two
//! machines arrive in order or not at all, and none that was sent before one of them started arrives afterwards.

mod copy;
mod entry;
mod history;
mod leader;
mod lease;
pub mod place;
mod record;

pub use copy::{Copy, Has, Replaced, Request, Task};
pub use entry::Entry;
pub use history::{At, History};
pub use leader::{Ask, Effect, Event, Leader, Line};
pub use lease::Lease;
pub use record::{About, Machine, Record, Rights, State, Token, VERSION};

const MS: u64 = 1000;

/// A leader is heard each time that this has passed.
pub const HEARTBEAT: u64 = 100 * MS;
/// Voters elect nobody for so long after they heard a leader, nor after their own start: they may have heard it just before.
pub const SILENCE: u64 = 1000 * MS;
/// A leader answers for so long after it sent what most voters have answered: clocks drift, and it may have stood still for
/// [`STOOD`] without noticing.
pub const LEASE: u64 = 800 * MS;
/// A leader whose clock has lost more than this on another machine's has stood still.
pub const STOOD: u64 = 100 * MS;
/// A copy that owes an answer for longer holds others up.
const LATE: u64 = 250 * MS;
/// One that has held others up for so long is out of sync: programs wait three seconds at most for a machine that ends, and five
/// for one that is slow.
const HELD_MAX: u64 = 2000 * MS;
/// A new leader waits so long for copies that may have more than those which have answered.
const HEAR: u64 = 300 * MS;
/// The same where only those may have everything: a machine starts in less.
const SURE: u64 = 40_000 * MS;
/// All copies are synced so often: a power cut takes no more than this, and a disk that hangs is noticed.
const SYNC: u64 = 500 * MS;
/// A copy that was told nothing for so long is asked where it is.
const PROBE: u64 = 500 * MS;
/// To lead, for a machine that was handed it; then another one is.
const HAND_OVER: u64 = 1000 * MS;
/// One that it has not heard for so long may be heard by another machine, which is to lead then.
pub const MISSED: u64 = 2000 * MS;
/// A machine that the leader has not heard for so long is replaced, so that the next loss stops nothing ([`place::copies`]).
pub const GONE: u64 = 60_000 * MS;
