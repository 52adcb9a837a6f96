//! `kos set`: sets the storage policies of a file or directory, which are its `user.kos.*` attributes.

use crate::cli::{Exit, Failure, Outcome, print_error};
use crate::files::{attribute, has_own_attribute, locate};
use kos_types::{Geometry, NodeId};
use rustix::fs::{XattrFlags, removexattr, setxattr};
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// One policy and the values that it accepts.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) key: &'static str,
    accepted: &'static str,
    is_valid: fn(&str) -> bool,
}

#[rustfmt::skip]
pub(crate) const POLICIES: &[Policy] = &[
    Policy { key: "durability", accepted: "disk, memory or scratch", is_valid: |value| ["disk", "memory", "scratch"].contains(&value) },
    Policy { key: "ec", accepted: "K+M with 1 to 16 data shards and 0 to 4 parity shards, such as 4+2", is_valid: is_erasure_code },
    Policy { key: "compress", accepted: "auto, lz4 or none", is_valid: |value| ["auto", "lz4", "none"].contains(&value) },
    Policy { key: "pin", accepted: "ram or none", is_valid: |value| ["ram", "none"].contains(&value) },
    Policy { key: "seal", accepted: "on-close or 0; to seal existing files, run `kos seal`", is_valid: |value| ["on-close", "0"].contains(&value) },
    Policy { key: "near", accepted: "all, readers, or a list such as node-2,node-3", is_valid: is_node_list },
    Policy { key: "tier", accepted: "gpu or none", is_valid: |value| ["gpu", "none"].contains(&value) },
    Policy { key: "consistency", accepted: "strong, release or eventual", is_valid: |value| ["strong", "release", "eventual"].contains(&value) },
    Policy { key: "names", accepted: "committed or buffered", is_valid: |value| ["committed", "buffered"].contains(&value) },
    Policy { key: "type", accepted: "a memory type from /kos/sched/quotas, such as AI_MODEL", is_valid: |_| true },
];

#[derive(Debug, clap::Args)]
pub(crate) struct Set {
    /// File or directory on kosfs
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Policies to set. `KEY=` without a value removes the setting, so that the policy is inherited again
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_setting)]
    settings: Vec<Setting>,
}

#[derive(Debug, Clone)]
struct Setting {
    policy: &'static Policy,
    /// `None` removes the attribute.
    value: Option<String>,
}

impl Policy {
    pub(crate) fn attribute(&self) -> String {
        format!("user.kos.{}", self.key)
    }
}

/// Applies all settings, or none: after a failure, the previous values are restored.
pub(crate) fn run(args: &Set) -> Outcome {
    let path = locate(&args.path)?.path;
    let mut previous = Vec::new();
    for Setting { policy, .. } in &args.settings {
        if policy.key == "seal" && !path.is_dir() {
            return Err(Failure::new(format!(
                "cannot set seal on {}: it is not a directory; run `kos seal` or `kos unseal`",
                path.display()
            )));
        }
        let name = policy.attribute();
        let value = if has_own_attribute(&path, &name)? { attribute(&path, &name)? } else { None };
        previous.push(Setting { policy, value });
    }
    for (applied, setting) in args.settings.iter().enumerate() {
        if let Err(failure) = setting.apply(&path) {
            for unrestored in previous[..applied].iter().rev().filter_map(|old| old.apply(&path).err()) {
                print_error(format_args!("while restoring the previous policy: {}", unrestored.message));
            }
            return Err(failure);
        }
    }
    Ok(Exit::Done)
}

impl Setting {
    fn apply(&self, path: &Path) -> Outcome<()> {
        let (name, key) = (self.policy.attribute(), self.policy.key);
        let applied = match &self.value {
            Some(value) => setxattr(path, name.as_str(), value.as_bytes(), XattrFlags::empty()),
            None => {
                removexattr(path, name.as_str()).or_else(|e| if e == Errno::NODATA { Ok(()) } else { Err(e) })
            }
        };
        let action = format!("set {key}={} on", self.value.as_deref().unwrap_or_default());
        let refused = |why: &str| Failure::new(format!("cannot {action} {}: {why}", path.display()));
        applied.map_err(|error| match error {
            Errno::INVAL if key == "type" => refused(&format!("unknown type; use {}", self.policy.accepted)),
            Errno::INVAL => {
                refused("the daemon rejected the value; sys/events under the mount has the reason")
            }
            Errno::PERM if matches!(key, "pin" | "type") => refused("only root can change this policy"),
            Errno::ROFS => refused("the path is read-only; snapshots cannot be changed"),
            _ => Failure::io(&action, path, &error.into()),
        })
    }
}

fn parse_setting(text: &str) -> Result<Setting, String> {
    let (key, value) = text.split_once('=').ok_or("use the form KEY=VALUE, such as durability=memory")?;
    let policy = POLICIES.iter().find(|policy| policy.key == key).ok_or_else(|| {
        let keys: Vec<&str> = POLICIES.iter().map(|policy| policy.key).collect();
        format!("unknown policy {key:?}; the policies are: {}", keys.join(", "))
    })?;
    if !value.is_empty() && !(policy.is_valid)(value) {
        return Err(format!("{key} must be {}", policy.accepted));
    }
    Ok(Setting { policy, value: (!value.is_empty()).then(|| value.to_owned()) })
}

fn is_erasure_code(value: &str) -> bool {
    let geometry = || {
        let (data, parity) = value.split_once('+')?;
        Geometry::new(data.parse().ok()?, parity.parse().ok()?).ok()
    };
    geometry().is_some()
}

fn is_node_list(value: &str) -> bool {
    ["all", "readers"].contains(&value) || value.split(',').all(|name| NodeId::from_name(name).is_some())
}
