//! Reservations, which set cores aside for particular users during a time window.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use kos_types::quoted;
use toml::de::DeValue;

use super::view::{NodeView, SchedRequest};
use crate::quotas::value::{ParseResult, UtcTimestamp, number, string, timestamp};

/// The error messages for a reservation that lacks required keys. The `settings` module ignores these errors
/// while a policy file is only partly written, because later lines may still supply the keys.
pub(crate) const NEEDS_RESOURCES: &str = "set `node`, `cpus` or both";
pub(crate) const NEEDS_END: &str = "`until` is required and must be later than `from`";

/// Cores set aside for particular users during a time window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuReservation {
    /// A label that describes the reservation's purpose.
    pub name: String,
    /// The node whose cores are reserved. If `None`, cores are taken from the nodes in order.
    pub node: Option<String>,
    /// The number of reserved cores, or `None` for all cores of the node.
    pub cpus: Option<u32>,
    /// The start of the reservation, in Unix milliseconds.
    pub from_ms: u64,
    /// The end of the reservation, in Unix milliseconds.
    pub until_ms: u64,
    /// The users who may use the reserved cores.
    pub uids: Vec<u32>,
}

impl CpuReservation {
    /// Parses a `[[reservation]]` table of the policy file.
    pub(super) fn parse(value: &DeValue<'_>) -> ParseResult<Self> {
        let table =
            value.as_table().ok_or("reservation: start each reservation with a [[reservation]] line")?;
        let mut read =
            Self { name: String::new(), node: None, cpus: None, from_ms: 0, until_ms: 0, uids: Vec::new() };
        for (key, value) in table {
            let value = value.get_ref();
            match &**key.get_ref() {
                key @ "name" => read.name = string(key, value)?.into(),
                key @ "node" => read.node = Some(string(key, value)?.into()),
                key @ "cpus" => read.cpus = Some(number(key, value, 1..=u32::MAX)?),
                key @ "from" => read.from_ms = timestamp(key, value)?,
                key @ "until" => read.until_ms = timestamp(key, value)?,
                key @ "uids" => {
                    let uids = value.as_array().ok_or("uids: expected an array of numbers")?.iter();
                    read.uids = uids
                        .map(|uid| number(key, uid.get_ref(), 0..=u32::MAX))
                        .collect::<ParseResult<_>>()?;
                }
                key => {
                    return Err(format!(
                        "reservation: unknown key {key:?}; keys: name, node, cpus, from, until, uids"
                    ));
                }
            }
        }
        if read.node.is_none() && read.cpus.is_none() {
            return Err(format!("reservation {:?}: {NEEDS_RESOURCES}", read.name));
        }
        if read.from_ms >= read.until_ms {
            return Err(format!("reservation {:?}: {NEEDS_END}", read.name));
        }
        Ok(read)
    }
}

impl fmt::Display for CpuReservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "[[reservation]]\nname = {}", quoted(&self.name))?;
        if let Some(node) = &self.node {
            writeln!(f, "node = {}", quoted(node))?;
        }
        if let Some(cpus) = self.cpus {
            writeln!(f, "cpus = {cpus}")?;
        }
        writeln!(f, "from = {}\nuntil = {}", UtcTimestamp(self.from_ms), UtcTimestamp(self.until_ms))?;
        writeln!(f, "uids = {:?}", self.uids)
    }
}

/// A reservation whose cores have been assigned to specific nodes for one scheduling round.
#[derive(Debug)]
pub(super) struct PlacedReservation<'a> {
    reservation: &'a CpuReservation,
    /// One pair per node: `(reserved cores, cores in use)`. The second number counts only tasks of the users
    /// named in the reservation.
    cpus: Vec<(i64, i64)>,
}

impl<'a> PlacedReservation<'a> {
    pub(super) fn new(of: &'a CpuReservation, nodes: &[NodeView]) -> Self {
        let mut left = of.cpus.map_or(i64::MAX, i64::from);
        let share = |node: &NodeView| {
            let applies = of.node.as_ref().is_none_or(|name| super::hosts::is_named(node, name));
            let cpus = if applies { left.min(node.capacity.cpus.into()) } else { 0 };
            left -= cpus;
            (cpus, 0)
        };
        Self { reservation: of, cpus: nodes.iter().map(share).collect() }
    }

    fn is_for(&self, request: &SchedRequest) -> bool {
        self.reservation.uids.contains(&request.uid)
    }

    /// Counts a task's cores as used, if this reservation is for the task's user. `cpus` is the number of
    /// cores that the task takes on the node. It is negative if the task releases cores.
    pub(super) fn charge(&mut self, request: &SchedRequest, node: usize, cpus: i64) {
        if self.is_for(request) {
            self.cpus[node].1 += cpus;
        }
    }

    /// Returns the number of cores on the node that this reservation makes unavailable to a task. Assumes
    /// that the task starts now and runs until its time limit.
    pub(super) fn withheld_from(&self, request: &SchedRequest, node: usize, now_ms: u64) -> i64 {
        let ends = request.limit_ms.map_or(u64::MAX, |limit| now_ms.saturating_add(limit));
        let overlaps = now_ms < self.reservation.until_ms && self.reservation.from_ms < ends;
        let (reserved, used) = self.cpus[node];
        if overlaps && !self.is_for(request) { (reserved - used).max(0) } else { 0 }
    }
}
