//! Enforces the quotas of users, groups and job types during a scheduling round.
//!
//! Cores count only while a task runs, so a frozen task uses none. All other resources count until the task
//! finishes. A quota never terminates a task.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use super::resources::Amount;
use super::view::{Item, NodeView, Request, State};
use crate::site::{Owner, Quotas, Sum};

#[derive(Debug, Clone, Copy)]
struct Account {
    most: Sum,
    holds: Sum,
    /// Quota reserved for waiting tasks that are earlier in the queue. Later tasks may not use it.
    kept: Sum,
}

/// The usage and limits of each user, group and job type that has a quota.
#[derive(Debug, Default)]
pub(super) struct Accounts<'a>(BTreeMap<Owner<'a>, Account>);

const fn owners(request: &Request) -> [Owner<'_>; 3] {
    [Owner::User(request.uid), Owner::Group(request.gid), Owner::Type(request.of_type.as_str())]
}

fn sum(Amount([cpus, mem, gpus]): Amount, tasks: i64) -> Sum {
    [cpus, mem, gpus, tasks]
}

/// Returns the total resources that `tasks` tasks of this request need.
fn need_of(request: &Request, tasks: usize) -> Sum {
    let tasks = i64::try_from(tasks).unwrap_or(i64::MAX);
    sum(request.need.amount(), 1).map(|need| need.saturating_mul(tasks))
}

fn add(to: &mut Sum, more: Sum) {
    to.iter_mut().zip(more).for_each(|(to, more)| *to = to.saturating_add(more));
}

impl Account {
    /// Returns the index of the first resource that would exceed its limit if `need` were added to `taken`.
    fn lack(&self, taken: Sum, need: Sum) -> Option<usize> {
        (0..need.len()).find(|&at| need[at] > 0 && taken[at].saturating_add(need[at]) > self.most[at])
    }

    fn taken(&self) -> Sum {
        let mut taken = self.holds;
        add(&mut taken, self.kept);
        taken
    }
}

impl<'a> Accounts<'a> {
    /// Builds the accounts, and charges them for all tasks that are already on nodes.
    pub(super) fn new(quotas: &Quotas, items: &[Item<'a>], nodes: &'a [NodeView]) -> Self {
        let mut accounts = Self::default();
        if quotas.is_open() {
            return accounts;
        }
        let mut whole = Sum::default();
        let held = || nodes.iter().flat_map(|node| &node.held);
        let has = nodes.iter().map(|node| &node.capacity).chain(held().map(|(_, held)| held));
        has.for_each(|has| add(&mut whole, sum(has.amount(), 0)));
        let requests = items.iter().map(|item| item.request).chain(held().map(|(request, _)| &**request));
        for owner in requests.flat_map(owners) {
            if let Some(quota) = quotas.of(owner) {
                let new = || Account { most: quota.most(whole), holds: Sum::default(), kept: Sum::default() };
                accounts.0.entry(owner).or_insert_with(new);
            }
        }
        for (request, held) in held() {
            accounts.hold(request, sum(held.amount(), 1));
        }
        for item in items {
            let need = item.request.need.amount();
            match item.state {
                State::Queued => {}
                State::Running { .. } => accounts.hold(item.request, sum(need, 1)),
                State::Frozen { .. } => accounts.hold(item.request, sum(need - need.cpus(), 1)),
            }
        }
        accounts
    }

    fn hold(&mut self, request: &'a Request, more: Sum) {
        for owner in owners(request) {
            if let Some(account) = self.0.get_mut(&owner) {
                add(&mut account.holds, more);
            }
        }
    }

    /// Charges the owners for starting `tasks` tasks. A negative count undoes the charge.
    pub(super) fn start(&mut self, request: &'a Request, tasks: i64) {
        self.hold(request, sum(request.need.amount(), 1).map(|need| need * tasks));
    }

    /// Charges the owners for a task's cores (with 1), or refunds the cores (with -1).
    pub(super) fn turn(&mut self, request: &'a Request, turns: i64) {
        self.hold(request, [i64::from(request.need.cpus) * turns, 0, 0, 0]);
    }

    /// Returns true if the quotas let an already started task use its cores. An owner that uses no cores may
    /// always run one task, even above a lowered limit, so that started tasks can finish.
    pub(super) fn lets_go_on(&self, request: &Request) -> bool {
        let cpus = [i64::from(request.need.cpus), 0, 0, 0];
        let lets = |account: &Account| account.holds[0] <= 0 || account.lack(account.holds, cpus).is_none();
        owners(request).iter().filter_map(|owner| self.0.get(owner)).all(lets)
    }

    /// Returns true if the quotas would allow `tasks` tasks to run together when nothing else is running.
    pub(super) fn could_hold(&self, request: &Request, tasks: usize) -> bool {
        let need = need_of(request, tasks);
        let mut own = owners(request).into_iter().filter_map(|owner| self.0.get(&owner));
        own.all(|account| account.lack(Sum::default(), need).is_none())
    }

    /// Returns true if the quotas allow `tasks` tasks to start now.
    ///
    /// If the tasks have to wait, their quota is reserved so that smaller tasks cannot starve them. The
    /// accounts are checked in the order user, group, job type, and the reservation stops at the first one
    /// that is short, so that it does not block the wider accounts.
    pub(super) fn let_start(&mut self, request: &'a Request, tasks: usize) -> bool {
        if self.0.is_empty() {
            return true;
        }
        let need = need_of(request, tasks);
        let lacks =
            |owner: &Owner<'_>| self.0.get(owner).is_some_and(|own| own.lack(own.taken(), need).is_some());
        let Some(first) = owners(request).iter().position(lacks) else { return true };
        if self.could_hold(request, tasks) {
            self.keep_for(&owners(request)[..=first], need);
        }
        false
    }

    /// Reserves quota for tasks that are within their limits but are waiting for a free node.
    pub(super) fn keep(&mut self, request: &'a Request, tasks: usize) {
        self.keep_for(&owners(request), need_of(request, tasks));
    }

    /// Reserves quota for the cores of a frozen task that is waiting to resume.
    pub(super) fn keep_turn(&mut self, request: &'a Request) {
        self.keep_for(&owners(request), [request.need.cpus.into(), 0, 0, 0]);
    }

    fn keep_for(&mut self, owners: &[Owner<'a>], need: Sum) {
        for owner in owners {
            if let Some(account) = self.0.get_mut(owner) {
                add(&mut account.kept, need);
            }
        }
    }

    /// Describes the quota that keeps a task, or a gang of `tasks` tasks, from running.
    pub(super) fn why(&self, item: &Item<'_>, tasks: usize) -> Option<String> {
        let need = match item.state {
            State::Queued => need_of(item.request, tasks),
            _ => [item.request.need.cpus.into(), 0, 0, 0],
        };
        owners(item.request).into_iter().find_map(|owner| {
            let account = self.0.get(&owner)?;
            let at = account.lack(account.holds, need)?;
            let whose = match owner {
                Owner::User(uid) => format!("user {uid}"),
                Owner::Group(gid) => format!("group {gid}"),
                Owner::Type(name) => format!("all jobs of type {name}"),
            };
            let unit = ["cpus", "MiB of memory", "gpus", "tasks"][at];
            let [most, holds, need] =
                [account.most, account.holds, need].map(|sum| if at == 1 { sum[at] >> 20 } else { sum[at] });
            Some(format!(
                "sched/quotas: {whose} may use {most} {unit} at once; {holds} are in use, and this job needs {need}"
            ))
        })
    }
}
