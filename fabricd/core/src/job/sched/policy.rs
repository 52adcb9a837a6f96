//! The scheduling policy and its TOML format. The valid keys depend on the chosen ordering. A printed policy
//! can be parsed again.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use kos_types::{Result, quoted};
use toml::de::{DeTable, DeValue};

use super::fair::Fair;
use super::mlfq::Mlfq;
use super::place::Placement;
use super::priority::Priority;
use super::reserve::Reservation;
use crate::site::Quotas;
use crate::site::value::{Millis, Said, millis, number, refused, string, yes};

/// How tasks are ordered and placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The algorithm that orders and preempts tasks.
    pub order: Order,
    /// The strategy for choosing a task's node.
    pub placement: Placement,
    /// True if short tasks may overtake the first task that does not fit, provided that they finish before it
    /// could start.
    pub backfill: bool,
    /// How long a waiting gang may reserve nodes before it lets other tasks use them.
    pub gang_timeout_ms: u64,
    /// Cores reserved for particular users.
    pub reservations: Vec<Reservation>,
    /// Limits on concurrent resource use. They come from a separate file, not from the policy's text.
    pub quotas: Arc<Quotas>,
}

/// The algorithm that orders and preempts tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// First come, first served.
    Fifo,
    /// First come, first served, with all tasks of each job starting together.
    Gang,
    /// Tasks with a higher priority run first.
    Priority(Priority),
    /// Multi-level feedback queues: tasks that have run long go last. With one level this is round-robin.
    Mlfq(Mlfq),
    /// Users with the lowest usage relative to their shares go first.
    Fair(Fair),
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            order: Order::Fifo,
            placement: Placement::Spread,
            backfill: true,
            gang_timeout_ms: 300_000,
            reservations: Vec::new(),
            quotas: Arc::default(),
        }
    }
}

const ORDERS: &str = "fifo, round-robin, priority, mlfq, fair, gang";
const KEYS: &str = "policy, placement, backfill, gang_timeout, reservation; for round-robin quantum; for mlfq levels, \
     quantum, boost, aging; for priority preemptive, aging; for fair half_life, shares";

impl Order {
    /// Returns the ordering called `name`, with its default settings.
    fn named(name: &str) -> Said<Self> {
        Ok(match name {
            "fifo" => Self::Fifo,
            "gang" => Self::Gang,
            "round-robin" => Self::Mlfq(Mlfq { levels: 1, quantum_ms: 1000, boost_ms: 0, aging_ms: 0 }),
            "mlfq" => Self::Mlfq(Mlfq { levels: 3, quantum_ms: 1000, boost_ms: 60_000, aging_ms: 0 }),
            "priority" => Self::Priority(Priority { preemptive: true, aging_ms: 0 }),
            "fair" => Self::Fair(Fair { half_life_ms: 3_600_000, shares: BTreeMap::new() }),
            _ => return Err(format!("unknown policy {name:?}; use one of {ORDERS}")),
        })
    }

    const fn name(&self) -> &'static str {
        match self {
            Self::Fifo => "fifo",
            Self::Gang => "gang",
            Self::Mlfq(Mlfq { levels: 1, .. }) => "round-robin",
            Self::Mlfq(_) => "mlfq",
            Self::Priority(_) => "priority",
            Self::Fair(_) => "fair",
        }
    }
}

impl Policy {
    /// Parses a policy from TOML. Empty text gives the default policy.
    ///
    /// # Errors
    /// `Invalid`, with the line number and the problem.
    pub fn parse(text: &str) -> Result<Self> {
        let refused = |at: usize, why: &str| refused(text, at, why);
        let table =
            DeTable::parse(text).map_err(|e| refused(e.span().map_or(0, |span| span.start), e.message()))?;
        let mut policy = Self::default();
        // Parse `policy` first, because it determines which other keys are valid.
        if let Some(value) = table.get_ref().get("policy") {
            let order = string("policy", value.get_ref()).and_then(Order::named);
            policy.order = order.map_err(|why| refused(value.span().start, &why))?;
        }
        for (key, value) in table.get_ref() {
            let done = set(&mut policy, key.get_ref(), value.get_ref());
            done.map_err(|why| refused(key.span().start, &why))?;
        }
        Ok(policy)
    }
}

fn set(policy: &mut Policy, key: &str, value: &DeValue<'_>) -> Said<()> {
    match (key, &mut policy.order) {
        ("policy", _) => {}
        ("placement", _) => {
            policy.placement = match string(key, value)? {
                "spread" => Placement::Spread,
                "pack" => Placement::Pack,
                "best-fit" => Placement::BestFit,
                other => {
                    return Err(format!("unknown placement {other:?}; use one of spread, pack, best-fit"));
                }
            }
        }
        ("backfill", _) => policy.backfill = yes(key, value)?,
        ("gang_timeout", _) => policy.gang_timeout_ms = millis(key, value, 1)?,
        ("reservation", _) => {
            let tables =
                value.as_array().ok_or("reservation: start each reservation with a [[reservation]] line")?;
            let tables = tables.iter().map(|value| Reservation::read(value.get_ref()));
            policy.reservations = tables.collect::<Said<_>>()?;
        }
        // Require at least 10 ms, because each switch signals all processes of two tasks.
        ("quantum", Order::Mlfq(terms)) => terms.quantum_ms = millis(key, value, 10)?,
        ("levels", Order::Mlfq(terms)) if terms.levels > 1 => terms.levels = number(key, value, 2..=16)?,
        ("boost", Order::Mlfq(terms)) if terms.levels > 1 => terms.boost_ms = millis(key, value, 0)?,
        ("aging", Order::Mlfq(terms)) if terms.levels > 1 => terms.aging_ms = millis(key, value, 0)?,
        ("aging", Order::Priority(terms)) => terms.aging_ms = millis(key, value, 0)?,
        ("preemptive", Order::Priority(terms)) => terms.preemptive = yes(key, value)?,
        ("half_life", Order::Fair(terms)) => terms.half_life_ms = millis(key, value, 0)?,
        ("shares", Order::Fair(terms)) => {
            let table =
                value.as_table().ok_or("shares: expected a table that starts with a [shares] line")?;
            for (key, value) in table {
                let shares = number(key.get_ref(), value.get_ref(), 1..=1_000_000)?;
                terms.shares.insert(key.get_ref().to_string(), shares.into());
            }
        }
        (_, order) => {
            return Err(format!("{key:?} is not a key of the policy {}; keys: {KEYS}", order.name()));
        }
    }
    Ok(())
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let placement = match self.placement {
            Placement::Spread => "spread",
            Placement::Pack => "pack",
            Placement::BestFit => "best-fit",
        };
        writeln!(f, "policy = \"{}\"", self.order.name())?;
        match &self.order {
            Order::Fifo | Order::Gang => {}
            Order::Priority(terms) => {
                writeln!(f, "preemptive = {}\naging = {}", terms.preemptive, Millis(terms.aging_ms))?;
            }
            Order::Mlfq(terms) => {
                writeln!(f, "quantum = {}", Millis(terms.quantum_ms))?;
                if terms.levels > 1 {
                    let (boost, aging) = (Millis(terms.boost_ms), Millis(terms.aging_ms));
                    writeln!(f, "levels = {}\nboost = {boost}\naging = {aging}", terms.levels)?;
                }
            }
            Order::Fair(terms) => writeln!(f, "half_life = {}", Millis(terms.half_life_ms))?,
        }
        writeln!(f, "placement = \"{placement}\"\nbackfill = {}", self.backfill)?;
        writeln!(f, "gang_timeout = {}", Millis(self.gang_timeout_ms))?;
        // TOML requires tables to come after all top-level keys.
        if let Order::Fair(Fair { shares, .. }) = &self.order
            && !shares.is_empty()
        {
            writeln!(f, "\n[shares]")?;
            shares.iter().try_for_each(|(key, shares)| writeln!(f, "{} = {shares}", quoted(key)))?;
        }
        self.reservations.iter().try_for_each(|reservation| write!(f, "\n{reservation}"))
    }
}
