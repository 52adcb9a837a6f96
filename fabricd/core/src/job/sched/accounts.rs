//! Usage and limits of users, groups and types of jobs during a round. Cores are shared in time: they count while a task runs. All
//! else counts until the task ends, and no limit ends a task.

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
    /// Reserved for tasks that are served first and wait: later ones may not use it.
    kept: Sum,
}

/// Only owners that have a quota.
#[derive(Debug, Default)]
pub(super) struct Accounts<'a>(BTreeMap<Owner<'a>, Account>);

const fn owners(request: &Request) -> [Owner<'_>; 3] {
    [Owner::User(request.uid), Owner::Group(request.gid), Owner::Type(request.of_type.as_str())]
}

fn sum(Amount([cpus, mem, gpus]): Amount, tasks: i64) -> Sum {
    [cpus, mem, gpus, tasks]
}

/// What so many tasks need.
fn need_of(request: &Request, tasks: usize) -> Sum {
    let tasks = i64::try_from(tasks).unwrap_or(i64::MAX);
    sum(request.need.amount(), 1).map(|need| need.saturating_mul(tasks))
}

fn add(to: &mut Sum, more: Sum) {
    to.iter_mut().zip(more).for_each(|(to, more)| *to = to.saturating_add(more));
}

impl Account {
    /// Which resource would exceed its limit, if `taken` is in use: its index in the sums.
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
    /// With all that tasks on nodes have.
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

    /// A task starts, or with -1 does not after all.
    pub(super) fn start(&mut self, request: &'a Request, tasks: i64) {
        self.hold(request, sum(request.need.amount(), 1).map(|need| need * tasks));
    }

    /// Cores that a task on a node uses from now on, or with -1 no more.
    pub(super) fn turn(&mut self, request: &'a Request, turns: i64) {
        self.hold(request, [i64::from(request.need.cpus) * turns, 0, 0, 0]);
    }

    /// Whether a task that has begun may use its cores now. It may when nobody else of its owner does, whatever he may have by now:
    /// what has begun must come to its end.
    pub(super) fn lets_go_on(&self, request: &Request) -> bool {
        let cpus = [i64::from(request.need.cpus), 0, 0, 0];
        let lets = |account: &Account| account.holds[0] <= 0 || account.lack(account.holds, cpus).is_none();
        owners(request).iter().filter_map(|owner| self.0.get(owner)).all(lets)
    }

    /// Whether the limits could ever let so many tasks run together.
    pub(super) fn could_hold(&self, request: &Request, tasks: usize) -> bool {
        let need = need_of(request, tasks);
        let mut own = owners(request).into_iter().filter_map(|owner| self.0.get(&owner));
        own.all(|account| account.lack(Sum::default(), need).is_none())
    }

    /// Whether so many tasks may start. If they have to wait for others to end, what they need is kept for them, or smaller ones
    /// would pass them by for ever: by the first of their owners that has too little, and those before him. The others do not wait.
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

    /// They may start, and there is no room for them yet.
    pub(super) fn keep(&mut self, request: &'a Request, tasks: usize) {
        self.keep_for(&owners(request), need_of(request, tasks));
    }

    /// One that has begun waits for its turn.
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

    /// Which limit keeps a task from running, or so many that start together.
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
