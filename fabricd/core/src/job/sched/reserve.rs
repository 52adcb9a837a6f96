//! Reservations, which set cores aside for particular users during a time window.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use kos_types::quoted;
use toml::de::DeValue;

use super::view::{NodeView, Request};
use crate::site::value::{Moment, Said, moment, number, string};

/// The error messages for an incomplete reservation, which later lines of the file could still complete.
pub(crate) const NEEDS_RESOURCES: &str = "set `node`, `cpus` or both";
pub(crate) const NEEDS_END: &str = "`until` is required and must be later than `from`";

/// Cores set aside for particular users during a time window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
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

impl Reservation {
    /// Parses a `[[reservation]]` table of the policy file.
    pub(super) fn read(value: &DeValue<'_>) -> Said<Self> {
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
                key @ "from" => read.from_ms = moment(key, value)?,
                key @ "until" => read.until_ms = moment(key, value)?,
                key @ "uids" => {
                    let uids = value.as_array().ok_or("uids: expected an array of numbers")?.iter();
                    read.uids =
                        uids.map(|uid| number(key, uid.get_ref(), 0..=u32::MAX)).collect::<Said<_>>()?;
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

impl fmt::Display for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "[[reservation]]\nname = {}", quoted(&self.name))?;
        if let Some(node) = &self.node {
            writeln!(f, "node = {}", quoted(node))?;
        }
        if let Some(cpus) = self.cpus {
            writeln!(f, "cpus = {cpus}")?;
        }
        writeln!(f, "from = {}\nuntil = {}", Moment(self.from_ms), Moment(self.until_ms))?;
        writeln!(f, "uids = {:?}", self.uids)
    }
}

/// A reservation whose cores have been assigned to specific nodes for one round.
#[derive(Debug)]
pub(super) struct Hold<'a> {
    of: &'a Reservation,
    /// For each node: the reserved cores, and the cores that the reservation's users already occupy.
    cpus: Vec<(i64, i64)>,
}

impl<'a> Hold<'a> {
    pub(super) fn new(of: &'a Reservation, nodes: &[NodeView]) -> Self {
        let mut left = of.cpus.map_or(i64::MAX, i64::from);
        let share = |node: &NodeView| {
            let here = of.node.as_ref().is_none_or(|name| *name == node.name);
            let cpus = if here { left.min(node.capacity.cpus.into()) } else { 0 };
            left -= cpus;
            (cpus, 0)
        };
        Self { of, cpus: nodes.iter().map(share).collect() }
    }

    fn is_for(&self, request: &Request) -> bool {
        self.of.uids.contains(&request.uid)
    }

    /// Records that a task takes `cpus` cores on `node`, or releases them if negative.
    pub(super) fn settle(&mut self, request: &Request, node: usize, cpus: i64) {
        if self.is_for(request) {
            self.cpus[node].1 += cpus;
        }
    }

    /// Returns the number of cores on `node` that this reservation withholds from a task that starts now.
    pub(super) fn kept_from(&self, request: &Request, node: usize, now_ms: u64) -> i64 {
        let ends = request.limit_ms.map_or(u64::MAX, |limit| now_ms.saturating_add(limit));
        let meets = now_ms < self.of.until_ms && self.of.from_ms < ends;
        let (kept, used) = self.cpus[node];
        if meets && !self.is_for(request) { (kept - used).max(0) } else { 0 }
    }
}
