//! The file `sched/quotas`, which the site edits: TOML with a table for each type of jobs and of memory, each user and group, and
//! one for the shares of memory.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{Class, Pin, Result, limits};
use toml::de::{DeTable, DeValue};

use super::value::{Said, number, refused, string};
use crate::{Tables, attributes, keys, units};

/// The default text.
pub const PRESETS: &str = include_str!("quotas.toml");
/// The default type of jobs.
pub const USER: &str = "USER";

/// Cores, bytes, GPUs and tasks.
pub(crate) type Sum = [i64; 4];

/// Whose quota it is. Where several apply, they are checked in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner<'a> {
    /// Of a user.
    User(u32),
    /// Of a group: of those whose first group it is.
    Group(u32),
    /// Of all jobs of a type.
    Type(&'a str),
}

/// The whole text.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Quotas {
    types: BTreeMap<String, Quota>,
    memory: BTreeMap<String, Preset>,
    shares: BTreeMap<String, Most>,
    users: Members,
    groups: Members,
}

/// Defaults that a type of memory sets for files.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Preset {
    /// Their durability class.
    pub class: Option<Class>,
    /// Whether they stay in memory.
    pub pin: Option<Pin>,
    /// The name of the share that they count for.
    pub share: Option<String>,
}

/// By number; `None` is the default for all without a table.
type Members = BTreeMap<Option<u32>, Quota>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Quota {
    priority: Option<u8>,
    most: [Option<Most>; 4],
    queued: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Most {
    Count(i64),
    /// Of what all workers have, or the whole tier.
    Percent(u32),
}

impl Quotas {
    /// Read the text.
    ///
    /// # Errors
    /// `Invalid`, with the line and what is wrong with it.
    pub fn parse(text: &str) -> Result<Self> {
        let table = DeTable::parse(text)
            .map_err(|e| refused(text, e.span().map_or(0, |span| span.start), e.message()))?;
        let mut quotas = Self::default();
        // Types of memory name them.
        if let Some(value) = table.get_ref().get("shares") {
            let keys = value.get_ref().as_table();
            let keys =
                keys.ok_or_else(|| refused(text, value.span().start, "shares: expected a table, [shares]"))?;
            quotas.shares = read(text, keys, set_share)?;
        }
        for (part, value) in table.get_ref() {
            let at = |why: &str| refused(text, part.span().start, why);
            let part = &**part.get_ref();
            if part == "shares" {
                continue;
            }
            let tables = value.get_ref().as_table();
            for (name, value) in tables.ok_or_else(|| {
                at("expected tables named [jobs.TYPE], [memory.TYPE], [users.NAME] or [groups.NAME]")
            })? {
                let at = |why: &str| refused(text, name.span().start, why);
                let name = &**name.get_ref();
                let keys = value
                    .get_ref()
                    .as_table()
                    .ok_or_else(|| at("expected a table with keys such as cpus = 4"))?;
                if part == "memory" {
                    let shares = &quotas.shares;
                    let preset =
                        read(text, keys, |preset: &mut Preset, key, value| preset.set(shares, key, value))?;
                    quotas.memory.insert(name.to_string(), preset);
                    continue;
                }
                let quota =
                    read(text, keys, |quota: &mut Quota, key, value| quota.set(part == "jobs", key, value))?;
                let members = match part {
                    "jobs" => {
                        quotas.types.insert(name.to_string(), quota);
                        continue;
                    }
                    "users" => &mut quotas.users,
                    "groups" => &mut quotas.groups,
                    _ => {
                        return Err(at(&format!(
                            "unknown table {part:?}; tables: jobs, memory, shares, users, groups"
                        )));
                    }
                };
                members.insert(member(name).map_err(|why| at(&format!("{part}: {why}")))?, quota);
            }
        }
        Ok(quotas)
    }

    pub(crate) fn of(&self, owner: Owner<'_>) -> Option<&Quota> {
        match owner {
            Owner::User(uid) => self.users.get(&Some(uid)).or_else(|| self.users.get(&None)),
            Owner::Group(gid) => self.groups.get(&Some(gid)).or_else(|| self.groups.get(&None)),
            Owner::Type(name) => self.types.get(name),
        }
    }

    /// Whether jobs may be of that type.
    #[must_use]
    pub fn has_type(&self, name: &str) -> bool {
        name == USER || self.types.contains_key(name)
    }

    /// The names of all types.
    pub fn types(&self) -> impl Iterator<Item = &str> {
        self.types.keys().map(String::as_str)
    }

    /// What a type of memory says; none where there is no such type.
    #[must_use]
    pub fn memory(&self, name: &str) -> Option<Preset> {
        self.memory.get(name).cloned()
    }

    /// The names of the shares of memory, and the bytes of each where the whole tier has so many.
    pub fn shares(&self, tier_bytes: u64) -> impl Iterator<Item = (&str, u64)> {
        let whole = i64::try_from(tier_bytes).unwrap_or(i64::MAX);
        // Never below 0.
        self.shares.iter().map(move |(name, most)| (name.as_str(), most.of(whole).cast_unsigned()))
    }

    /// Of jobs of a type that name none.
    #[must_use]
    pub fn priority(&self, of_type: &str) -> Option<u8> {
        self.of(Owner::Type(of_type))?.priority
    }

    /// How many jobs of an owner may wait.
    #[must_use]
    pub fn queued(&self, owner: Owner<'_>) -> Option<u32> {
        self.of(owner)?.queued
    }

    /// Whether no quota limits what runs.
    pub(crate) fn is_open(&self) -> bool {
        let all = self.types.values().chain(self.users.values()).chain(self.groups.values());
        all.into_iter().all(|quota| quota.most == [None; 4])
    }
}

/// The text of the quotas in force.
///
/// # Errors
/// `Io`.
pub fn quotas_text<T: Tables>(tables: &T) -> Result<String> {
    let text = tables.get(keys::QUOTAS)?;
    Ok(text.map_or_else(|| PRESETS.into(), |text| String::from_utf8_lossy(&text).into_owned()))
}

/// The quotas in force.
///
/// # Errors
/// `Io`; `Invalid` when another version wrote it.
pub fn quotas<T: Tables>(tables: &T) -> Result<Quotas> {
    Quotas::parse(&quotas_text(tables)?)
}

/// Read a table, each key by `set`.
fn read<T: Default>(
    text: &str,
    keys: &DeTable<'_>,
    set: impl Fn(&mut T, &str, &DeValue<'_>) -> Said<()>,
) -> Result<T> {
    let mut table = T::default();
    for (key, value) in keys {
        let done = set(&mut table, key.get_ref(), value.get_ref());
        done.map_err(|why| refused(text, key.span().start, &why))?;
    }
    Ok(table)
}

fn set_share(shares: &mut BTreeMap<String, Most>, name: &str, value: &DeValue<'_>) -> Said<()> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_plain || !(1..=32).contains(&name.len()) {
        return Err(format!("{name:?}: expected a name of at most 32 letters, digits, - and _"));
    }
    shares.insert(name.to_string(), most(name, true, value)?);
    Ok(())
}

impl Preset {
    fn set(&mut self, shares: &BTreeMap<String, Most>, key: &str, value: &DeValue<'_>) -> Said<()> {
        let word = || string(key, value).map(str::as_bytes);
        let said = |e: kos_types::Error| e.step().to_string();
        match key {
            "durability" => self.class = Some(attributes::class(word()?).map_err(said)?),
            "pin" => self.pin = Some(attributes::pin(word()?).map_err(said)?),
            "share" => {
                let name = string(key, value)?;
                if !shares.contains_key(name) {
                    return Err(format!("share: there is no {name:?} in [shares]"));
                }
                self.share = Some(name.to_string());
            }
            _ => return Err(format!("unknown key {key:?}; keys: durability, pin, share")),
        }
        Ok(())
    }
}

impl Quota {
    fn set(&mut self, is_type: bool, key: &str, value: &DeValue<'_>) -> Said<()> {
        match key {
            "cpus" => self.most[0] = Some(most(key, false, value)?),
            "mem" => self.most[1] = Some(most(key, true, value)?),
            "gpus" => self.most[2] = Some(most(key, false, value)?),
            "running" => self.most[3] = Some(Most::Count(number(key, value, 0..=u32::MAX)?.into())),
            // The range fits.
            "priority" if is_type => self.priority = Some(number(key, value, 1..=10)? as u8),
            "queued" if !is_type => self.queued = Some(number(key, value, 0..=limits::JOBS_MAX as u32)?),
            _ => {
                let own = if is_type { "priority" } else { "queued" };
                return Err(format!("unknown key {key:?}; keys: cpus, mem, gpus, running, {own}"));
            }
        }
        Ok(())
    }

    /// What may be held, if all workers have that.
    pub(crate) fn most(&self, whole: Sum) -> Sum {
        let most = |at: usize| self.most[at].map_or(i64::MAX, |most| most.of(whole[at]));
        [most(0), most(1), most(2), most(3)]
    }
}

impl Most {
    /// The limit, given the whole. A percentage is rounded up, so that a small one lets one task run.
    fn of(self, whole: i64) -> i64 {
        match self {
            Self::Count(count) => count,
            Self::Percent(part) => {
                let part = (i128::from(whole) * i128::from(part) + 99) / 100;
                i64::try_from(part).unwrap_or(i64::MAX)
            }
        }
    }
}

/// A number, `"50%"`, and of bytes `"16G"`.
fn most(key: &str, is_bytes: bool, value: &DeValue<'_>) -> Said<Most> {
    let Some(text) = value.as_str() else {
        return number(key, value, 0..=u32::MAX).map(|count| Most::Count(count.into()));
    };
    if let Some(part) = text.strip_suffix('%') {
        let part = part.parse().ok().filter(|part| *part <= 100 && !text.starts_with('+'));
        return part
            .map(Most::Percent)
            .ok_or_else(|| format!("{key}: expected a percentage from 0% to 100%"));
    }
    let bytes = if is_bytes { units::bytes(text).ok() } else { None };
    let bytes = bytes.and_then(|bytes| i64::try_from(bytes).ok()).map(Most::Count);
    bytes.ok_or_else(|| {
        format!(
            "{key}: expected a number{}, or a percentage such as \"50%\"",
            if is_bytes { " such as \"16G\"" } else { "" }
        )
    })
}

fn member(name: &str) -> Said<Option<u32>> {
    match name {
        "*" => Ok(None),
        _ => name.parse().map(Some).map_err(|_| {
            format!("unknown user or group {name:?}: expected a name, a numeric id, or \"*\" for all others")
        }),
    }
}

/// The text with the names of users and groups replaced by their numbers, and kept as comments: it then means the same on every
/// node, even if a name is given to somebody else. `number` looks a name up in the table `users` or `groups`; names that it does not
/// know stay, and [`Quotas::parse`] refuses them.
#[must_use]
pub fn with_numbers(text: &str, number: impl Fn(&str, &str) -> Option<u32>) -> String {
    let mut text = text.to_string();
    let mut found = Vec::new();
    if let Ok(table) = DeTable::parse(&text) {
        for (part, value) in table.get_ref() {
            for (name, _) in value.get_ref().as_table().into_iter().flatten() {
                let id = if member(name.get_ref()).is_err() {
                    number(part.get_ref(), name.get_ref())
                } else {
                    None
                };
                found.extend(id.map(|id| (name.span(), name.get_ref().to_string(), id)));
            }
        }
    }
    // From the end, so that the spans before stay valid.
    found.sort_by_key(|(span, ..)| core::cmp::Reverse(span.start));
    for (span, name, id) in found {
        let line_ends = text[span.end..].find('\n').map_or(text.len(), |at| span.end + at);
        text.insert_str(line_ends, &format!("  # {name}"));
        text.replace_range(span, &id.to_string());
    }
    text
}
