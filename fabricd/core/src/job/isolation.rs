//! The administrator's settings for the sandbox, which are keys of the scheduling policy.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use kos_types::{Error, Kind, Result, Sandbox, quoted};
use toml::de::DeValue;

use super::spec::Spec;
use crate::quotas::value::{ParseResult, string};

pub(super) const KEYS: [&str; 3] = ["writable", "tmp_dir", "host_sandbox"];
const WRITABLE_MAX: usize = 64;
const PATH_BYTES_MAX: usize = 1024;
/// The top-level directories that the sandbox replaces or protects.
const RESERVED: [&str; 7] = ["/dev", "/etc", "/kos", "/proc", "/run", "/sys", "/tmp"];
/// The directories that `tmp_dir` replaces in a job.
const TEMPORARY: [&str; 2] = ["/tmp", "/var/tmp"];

/// Which jobs get [`Sandbox::Host`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HostSandbox {
    #[default]
    Deny,
    /// Those that ask for it.
    Allow,
    /// Also those that ask for no sandbox, and for nothing that needs the full one.
    Default,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Isolation {
    /// The directories outside kosfs that jobs may write to.
    pub writable: Vec<String>,
    /// The directory in which each task gets its `/tmp`. Without one, `/tmp` is in memory.
    pub tmp_dir: Option<String>,
    pub host_sandbox: HostSandbox,
}

fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn directory(key: &str, value: &DeValue<'_>) -> ParseResult<String> {
    let given = string(key, value)?;
    let path = given.trim_end_matches('/');
    let is_plain = |names: &str| names.split('/').all(|name| !matches!(name, "" | "." | ".."));
    if path.len() > PATH_BYTES_MAX
        || path.contains(char::is_control)
        || !path.strip_prefix('/').is_some_and(is_plain)
    {
        return Err(format!(
            "{key}: {given:?}: expected the absolute path of a directory, such as \"/scratch\""
        ));
    }
    Ok(path.to_string())
}

impl Isolation {
    /// Sets one of the [`KEYS`].
    pub(super) fn set(&mut self, key: &str, value: &DeValue<'_>) -> ParseResult<()> {
        match key {
            "writable" => {
                let dirs = value.as_array().filter(|dirs| dirs.len() <= WRITABLE_MAX).ok_or_else(|| {
                    format!("writable: expected a list of at most {WRITABLE_MAX} directories, such as [\"/scratch\"]")
                })?;
                self.writable =
                    dirs.iter().map(|dir| directory(key, dir.get_ref())).collect::<ParseResult<_>>()?;
                let is_reserved =
                    |dir: &&String| RESERVED.iter().chain(&TEMPORARY).any(|own| is_within(dir, own));
                if let Some(dir) = self.writable.iter().find(is_reserved) {
                    return Err(format!("writable: {dir} belongs to the sandbox; see the key host_sandbox"));
                }
            }
            "tmp_dir" => self.tmp_dir = Some(directory(key, value)?),
            _ => {
                self.host_sandbox = match string(key, value)? {
                    "deny" => HostSandbox::Deny,
                    "allow" => HostSandbox::Allow,
                    "default" => HostSandbox::Default,
                    other => return Err(format!("{key}: {other:?}: expected deny, allow or default")),
                }
            }
        }
        Ok(())
    }

    /// Chooses a job's sandbox.
    ///
    /// # Errors
    /// `Invalid` if the job asks for a sandbox that is not allowed.
    pub fn sandbox_of(&self, spec: &Spec) -> Result<Sandbox> {
        match (spec.sandbox, self.host_sandbox) {
            (Some(Sandbox::Host), HostSandbox::Deny) => Err(Error::new(
                Kind::Invalid,
                "sandbox=host is not allowed; an administrator can set host_sandbox = \"allow\" in sched/policy",
            )),
            (Some(sandbox), _) => Ok(sandbox),
            (None, HostSandbox::Default) if !spec.needs_isolation() => Ok(Sandbox::Host),
            (None, _) => Ok(Sandbox::Full),
        }
    }

    /// Whether a job can write to a directory outside kosfs, as far as its sandbox is concerned.
    #[must_use]
    pub fn lets_write(&self, spec: &Spec, dir: &str) -> bool {
        if self.sandbox_of(spec).is_ok_and(|sandbox| sandbox == Sandbox::Host) {
            return self.tmp_dir.is_none() || !TEMPORARY.iter().any(|own| is_within(dir, own));
        }
        spec.image.is_none() && !spec.is_restricted() && self.writable.iter().any(|own| is_within(dir, own))
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.writable.is_empty() {
            let dirs: Vec<_> = self.writable.iter().map(|dir| quoted(dir).to_string()).collect();
            writeln!(f, "writable = [{}]", dirs.join(", "))?;
        }
        self.tmp_dir.iter().try_for_each(|dir| writeln!(f, "tmp_dir = {}", quoted(dir)))?;
        match self.host_sandbox {
            HostSandbox::Deny => Ok(()),
            HostSandbox::Allow => writeln!(f, "host_sandbox = \"allow\""),
            HostSandbox::Default => writeln!(f, "host_sandbox = \"default\""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::sched::SchedulingPolicy;
    use crate::job::spec;

    fn isolation(text: &str) -> Isolation {
        let policy = SchedulingPolicy::parse(text).expect("valid");
        assert_eq!(SchedulingPolicy::parse(&policy.to_string()).expect("valid"), policy);
        policy.isolation
    }

    fn job(options: &str) -> Spec {
        spec::parse(format!("#!/bin/sh\n#KOS {options}\n").as_bytes()).expect("valid")
    }

    #[test]
    fn host_sandbox_needs_permission_and_never_replaces_requested_isolation() {
        let sandboxes = |setting| {
            let isolation = isolation(&format!("host_sandbox = \"{setting}\""));
            [
                "",
                "--sandbox=host",
                "--sandbox=light",
                "--network=no",
                "--reads=/kos/mem",
                "--image=/kos/mem/a",
            ]
            .map(|options| isolation.sandbox_of(&job(options)).ok())
        };
        let (full, light, host) = (Some(Sandbox::Full), Some(Sandbox::Light), Some(Sandbox::Host));
        assert_eq!(sandboxes("deny"), [full, None, light, full, full, full]);
        assert_eq!(sandboxes("allow"), [full, host, light, full, full, full]);
        assert_eq!(sandboxes("default"), [host, host, light, full, full, full]);
        for other in ["--network=no", "--writes=/kos/mem", "--image=/kos/mem/a", "--port=80"] {
            let text = format!("#!/bin/sh\n#KOS --sandbox=host {other}\n");
            assert!(spec::parse(text.as_bytes()).is_err(), "{other}");
        }
    }

    #[test]
    fn only_listed_directories_are_writable() {
        let listed = isolation("writable = [\"/scratch/\", \"/nfs/old share\"]\ntmp_dir = \"/scratch\"");
        let dirs = ["/scratch", "/nfs/old share/a", "/scratch2", "/nfs"];
        assert_eq!(dirs.map(|dir| listed.lets_write(&job(""), dir)), [true, true, false, false]);
        assert!(!listed.lets_write(&job("--reads=/kos/mem"), "/scratch"));
        for wrong in
            ["\"/a\"", "[\"/\"]", "[\"a\"]", "[\"/a/../etc\"]", "[\"/etc\"]", "[\"/var/tmp/a\"]", "[1]"]
        {
            assert!(SchedulingPolicy::parse(&format!("writable = {wrong}")).is_err(), "{wrong}");
        }
    }
}
