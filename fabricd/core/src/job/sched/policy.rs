//! The scheduling policy and its TOML format. Which keys are valid depends on the chosen scheduling
//! algorithm. Printing a policy produces TOML that the parser accepts.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use kos_types::{Result, quoted};
use toml::de::DeValue;

use super::allocator::PlacementStrategy;
use super::fair::FairShare;
use super::mlfq::Mlfq;
use super::priority::PriorityConfig;
use super::reserve::CpuReservation;
use crate::bounded_toml;
use crate::job::isolation::{self, Isolation};
use crate::quotas::Quotas;
use crate::quotas::value::{Millis, ParseResult, boolean, error_at, millis, number, string};

/// How tasks are ordered and placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchedulingPolicy {
    /// The algorithm that orders and preempts tasks.
    pub order: QueueOrder,
    /// The strategy for choosing a task's node.
    pub placement: PlacementStrategy,
    /// True if short tasks may overtake a task that is waiting for resources at the head of the queue. They
    /// may do so only if they will finish before the waiting task could start.
    pub backfill: bool,
    /// Whether a job's program, WebAssembly module or image must be signed. `None` if the key is absent.
    pub signed_code: Option<bool>,
    /// How long a waiting gang may keep nodes reserved before other tasks get to use them. A gang is a job
    /// whose tasks must start together.
    pub gang_timeout_ms: u64,
    /// The ports that services may open with their `listen` key.
    pub listen_ports: Vec<u16>,
    /// The default of the key `idle` for interactive jobs.
    pub idle_ms: Option<u64>,
    /// The registry of the images that Kubernetes Jobs name.
    pub registry: Option<alloc::string::String>,
    pub isolation: Isolation,
    /// Cores reserved for particular users.
    pub reservations: Vec<CpuReservation>,
    /// Limits on concurrent resource use. They come from a separate file, not from the policy's text.
    pub quotas: Arc<Quotas>,
}

/// The algorithm that orders and preempts tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueOrder {
    /// First come, first served.
    Fifo,
    /// First come, first served, with all tasks of each job starting together.
    Gang,
    /// Tasks with a higher priority run first.
    Priority(PriorityConfig),
    /// Multi-level feedback queues: tasks that have run long go last. With one level this is round-robin.
    Mlfq(Mlfq),
    /// Users with the lowest usage relative to their shares go first.
    Fair(FairShare),
}

impl Default for SchedulingPolicy {
    fn default() -> Self {
        Self {
            order: QueueOrder::Fifo,
            placement: PlacementStrategy::Spread,
            backfill: true,
            signed_code: None,
            gang_timeout_ms: 300_000,
            listen_ports: Vec::new(),
            idle_ms: None,
            registry: None,
            isolation: Isolation::default(),
            reservations: Vec::new(),
            quotas: Arc::default(),
        }
    }
}

const ORDERS: &str = "fifo, round-robin, priority, mlfq, fair, gang";
const KEYS: &str = "policy, placement, backfill, gang_timeout, listen_ports, idle, registry, signed_code, writable, \
     tmp_dir, host_sandbox, reservation; for round-robin quantum; for mlfq levels, \
     quantum, boost, aging; for priority preemptive, aging; for fair half_life, shares";

impl QueueOrder {
    /// Returns the scheduling algorithm with the given name, with its default settings.
    fn named(name: &str) -> ParseResult<Self> {
        Ok(match name {
            "fifo" => Self::Fifo,
            "gang" => Self::Gang,
            "round-robin" => Self::Mlfq(Mlfq { levels: 1, quantum_ms: 1000, boost_ms: 0, aging_ms: 0 }),
            "mlfq" => Self::Mlfq(Mlfq { levels: 3, quantum_ms: 1000, boost_ms: 60_000, aging_ms: 0 }),
            "priority" => Self::Priority(PriorityConfig { preemptive: true, aging_ms: 0 }),
            "fair" => Self::Fair(FairShare { half_life_ms: 3_600_000, shares: BTreeMap::new() }),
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

impl SchedulingPolicy {
    /// Parses a policy from TOML. Empty text gives the default policy.
    ///
    /// # Errors
    /// `Invalid`, with the line number and the problem.
    pub fn parse(text: &str) -> Result<Self> {
        let refused = |at: usize, why: &str| error_at(text, at, why);
        let table = bounded_toml::parse(text).map_err(|e| refused(e.at, &e.why))?;
        let mut policy = Self::default();
        // Parse `policy` first, because it determines which other keys are valid.
        if let Some(value) = table.get_ref().get("policy") {
            let order = string("policy", value.get_ref()).and_then(QueueOrder::named);
            policy.order = order.map_err(|why| refused(value.span().start, &why))?;
        }
        for (key, value) in table.get_ref() {
            let done = set(&mut policy, key.get_ref(), value.get_ref());
            done.map_err(|why| refused(key.span().start, &why))?;
        }
        Ok(policy)
    }
}

fn set(policy: &mut SchedulingPolicy, key: &str, value: &DeValue<'_>) -> ParseResult<()> {
    match (key, &mut policy.order) {
        ("policy", _) => {}
        _ if isolation::KEYS.contains(&key) => policy.isolation.set(key, value)?,
        ("placement", _) => {
            policy.placement = match string(key, value)? {
                "spread" => PlacementStrategy::Spread,
                "pack" => PlacementStrategy::Pack,
                "best-fit" => PlacementStrategy::BestFit,
                other => {
                    return Err(format!("unknown placement {other:?}; use one of spread, pack, best-fit"));
                }
            }
        }
        ("backfill", _) => policy.backfill = boolean(key, value)?,
        ("signed_code", _) => policy.signed_code = Some(boolean(key, value)?),
        ("gang_timeout", _) => policy.gang_timeout_ms = millis(key, value, 1)?,
        ("idle", _) => policy.idle_ms = Some(millis(key, value, 1000)?),
        ("registry", _) => {
            let name = string(key, value)?.trim_end_matches('/');
            if name.contains("//")
                || crate::job::spec::container::image(&[kos_types::image::REGISTRY_SCHEME, name].concat())
                    .is_err()
            {
                return Err("registry: expected a host name, such as registry.example.com".into());
            }
            policy.registry = Some(name.into());
        }
        ("listen_ports", _) => {
            let ports = value.as_array().ok_or("listen_ports: expected a list, such as [8000, 8443]")?;
            let ports = ports.iter().map(|port| Ok(number(key, port.get_ref(), 1..=u16::MAX.into())? as u16));
            policy.listen_ports = ports.collect::<ParseResult<_>>()?;
        }
        ("reservation", _) => {
            let tables =
                value.as_array().ok_or("reservation: start each reservation with a [[reservation]] line")?;
            let tables = tables.iter().map(|value| CpuReservation::parse(value.get_ref()));
            policy.reservations = tables.collect::<ParseResult<_>>()?;
        }
        // Require a time slice of at least 10 ms. Switching from one task to another is costly, because it
        // sends a signal to every process of both tasks.
        ("quantum", QueueOrder::Mlfq(config)) => config.quantum_ms = millis(key, value, 10)?,
        ("levels", QueueOrder::Mlfq(config)) if config.levels > 1 => {
            config.levels = number(key, value, 2..=16)?
        }
        ("boost", QueueOrder::Mlfq(config)) if config.levels > 1 => config.boost_ms = millis(key, value, 0)?,
        ("aging", QueueOrder::Mlfq(config)) if config.levels > 1 => config.aging_ms = millis(key, value, 0)?,
        ("aging", QueueOrder::Priority(config)) => config.aging_ms = millis(key, value, 0)?,
        ("preemptive", QueueOrder::Priority(config)) => config.preemptive = boolean(key, value)?,
        ("half_life", QueueOrder::Fair(config)) => config.half_life_ms = millis(key, value, 0)?,
        ("shares", QueueOrder::Fair(config)) => {
            let table =
                value.as_table().ok_or("shares: expected a table that starts with a [shares] line")?;
            for (key, value) in table {
                let shares = number(key.get_ref(), value.get_ref(), 1..=1_000_000)?;
                config.shares.insert(key.get_ref().to_string(), shares.into());
            }
        }
        (_, order) => {
            return Err(format!("{key:?} is not a key of the policy {}; keys: {KEYS}", order.name()));
        }
    }
    Ok(())
}

impl fmt::Display for SchedulingPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let placement = match self.placement {
            PlacementStrategy::Spread => "spread",
            PlacementStrategy::Pack => "pack",
            PlacementStrategy::BestFit => "best-fit",
        };
        writeln!(f, "policy = \"{}\"", self.order.name())?;
        match &self.order {
            QueueOrder::Fifo | QueueOrder::Gang => {}
            QueueOrder::Priority(config) => {
                writeln!(f, "preemptive = {}\naging = {}", config.preemptive, Millis(config.aging_ms))?;
            }
            QueueOrder::Mlfq(config) => {
                writeln!(f, "quantum = {}", Millis(config.quantum_ms))?;
                if config.levels > 1 {
                    let (boost, aging) = (Millis(config.boost_ms), Millis(config.aging_ms));
                    writeln!(f, "levels = {}\nboost = {boost}\naging = {aging}", config.levels)?;
                }
            }
            QueueOrder::Fair(config) => writeln!(f, "half_life = {}", Millis(config.half_life_ms))?,
        }
        writeln!(f, "placement = \"{placement}\"\nbackfill = {}", self.backfill)?;
        writeln!(f, "gang_timeout = {}", Millis(self.gang_timeout_ms))?;
        self.idle_ms.iter().try_for_each(|&ms| writeln!(f, "idle = {}", Millis(ms)))?;
        self.registry.iter().try_for_each(|name| writeln!(f, "registry = {}", quoted(name)))?;
        if self.signed_code == Some(true) {
            writeln!(f, "signed_code = true")?;
        }
        if !self.listen_ports.is_empty() {
            writeln!(f, "listen_ports = {:?}", self.listen_ports)?;
        }
        write!(f, "{}", self.isolation)?;
        // TOML requires tables to come after all top-level keys.
        if let QueueOrder::Fair(FairShare { shares, .. }) = &self.order
            && !shares.is_empty()
        {
            writeln!(f, "\n[shares]")?;
            shares.iter().try_for_each(|(key, shares)| writeln!(f, "{} = {shares}", quoted(key)))?;
        }
        self.reservations.iter().try_for_each(|reservation| write!(f, "\n{reservation}"))
    }
}
