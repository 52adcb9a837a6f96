//! `kos ssh`: connects OpenSSH to a named job. Each connection is a step that runs `sshd -i` as the user, so no port is open.

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use kos_core::job::watchdog::SSH_PREFIX;
use kos_types::atomic_file;
use rustix::process::geteuid;

use super::error::SlurmResult;
use super::shell::{self, AS_THE_JOB, Resources};
use super::step::allocation::Allocation;
use super::step::ledger;
use super::{enter, sbatch};
use crate::cli::{Outcome, print_error, print_line, shell_quote};
use crate::jobs::tree::{JobHandle, JobsDir};
use crate::jobs::{MountSelector, submit};

/// The argument with which `srun`, inside the job, becomes the SSH server.
pub(super) const SERVE: &str = "--serve-ssh";
const SSHD: &str = "/usr/sbin/sshd";
const HOST_ALIAS: &str = "kosfs-job";
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct Ssh {
    /// Name of the session
    #[arg(value_parser = parse_name)]
    name: String,
    /// Additional options for ssh, and a command to run in the job
    #[arg(last = true, value_name = "ARG")]
    words: Vec<String>,
    /// Print an entry for ~/.ssh/config instead of connecting
    #[arg(long, conflicts_with = "words")]
    config: bool,
    /// Carry a connection on the standard input and output
    #[arg(long, hide = true)]
    proxy: bool,
    #[command(flatten)]
    resources: Resources,
    #[command(flatten)]
    place: MountSelector,
}

fn parse_name(name: &str) -> Result<String, &'static str> {
    let is_valid = name.len() <= 64
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    is_valid.then(|| name.to_owned()).ok_or("expected up to 64 letters, digits, dashes and underscores")
}

pub(crate) fn run(args: &Ssh) -> Outcome {
    shell::outcome(connect(&JobsDir::open(&args.place)?, args))
}

fn connect(tree: &JobsDir, args: &Ssh) -> SlurmResult<u8> {
    if geteuid().is_root() {
        return Err(
            "OpenSSH cannot serve root inside a job's sandbox; use an ordinary account, or `kos shell`"
                .into(),
        );
    }
    let header = args.resources.header()?.join("\n");
    let script =
        format!("#!/bin/sh\n{}\n#SBATCH --no-requeue\n{header}\nexec sleep infinity\n", sbatch::MARK);
    kos_core::job::spec::parse(script.as_bytes()).map_err(|e| e.to_string())?;
    let keys = env::home_dir().ok_or("HOME is not set")?.join(".ssh/kosfs");
    let lock = create_keys(&keys)?;
    if args.proxy {
        let job = find_or_submit(tree, &format!("{SSH_PREFIX}{}", args.name), &script, &header)?;
        let private = install_keys(&keys, &job)?;
        drop(lock);
        return proxy(tree, &job, &private);
    }
    let settings = client_settings(tree, args, &keys)?;
    if args.config {
        print_line(format_args!("Host {}\n    {}", args.name, settings.join("\n    ")));
        return Ok(0);
    }
    drop(lock);
    Err(format!(
        "cannot run ssh: {}",
        Command::new("ssh")
            .args(settings.iter().flat_map(|line| ["-o", line]))
            .arg(&args.name)
            .args(&args.words)
            .exec()
    )
    .into())
}

/// Creates the missing keys of the user and of their servers. Returns a lock that excludes other connections.
fn create_keys(dir: &Path) -> SlurmResult<File> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
    let lock = ledger::lock(&dir.join("lock"))?;
    for key in ["user", "host"].map(|name| dir.join(name)).iter().filter(|key| !key.exists()) {
        let status = Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(key)
            .stdin(Stdio::null())
            .status();
        if !status.map_err(|e| format!("cannot run ssh-keygen: {e}"))?.success() {
            return Err(format!("ssh-keygen could not create {}", key.display()).into());
        }
    }
    atomic_file::write(
        dir,
        "known_hosts",
        format!("{HOST_ALIAS} {}", fs::read_to_string(dir.join("host.pub"))?),
    )?;
    Ok(lock)
}

/// Quotes a value for OpenSSH's configuration files.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
}

fn client_settings(tree: &JobsDir, args: &Ssh, keys: &Path) -> SlurmResult<[String; 6]> {
    let [program, mount] =
        [env::current_exe()?, sbatch::mount(tree)].map(|path| shell_quote(path.as_os_str()));
    let options: Vec<_> =
        args.resources.options()?.iter().map(|option| shell_quote(option.as_ref())).collect();
    let [identity, known] = ["user", "known_hosts"].map(|name| quoted(&keys.join(name).to_string_lossy()));
    Ok([
        format!("ProxyCommand {program} ssh --proxy --mount {mount} {} {}", args.name, options.join(" ")),
        format!("IdentityFile {identity}"),
        "IdentitiesOnly yes".to_owned(),
        format!("HostKeyAlias {HOST_ALIAS}"),
        format!("UserKnownHostsFile {known}"),
        "StrictHostKeyChecking yes".to_owned(),
    ]
    .map(|line| line.trim_end().replace('%', "%%")))
}

fn find_or_submit(tree: &JobsDir, name: &str, script: &str, header: &str) -> SlurmResult<JobHandle> {
    if let Some(job) = tree.named(name.as_ref())
        && job.dir.metadata()?.uid() == geteuid().as_raw()
        && !job.status()?.has_ended()
    {
        let text = job.read("spec")?;
        if header.lines().all(|line| text.lines().any(|own| own == line)) {
            return Ok(job);
        }
        return Err(format!(
            "{name} is job {}, which has other options; omit yours, or run `kos cancel {name}`",
            job.id
        )
        .into());
    }
    let job = submit::submit(tree, name.as_ref(), script.as_bytes(), 0o666)?;
    print_error(format_args!("submitted job {}; end it with `kos cancel {name}`", job.id));
    Ok(job)
}

/// Copies what the server needs into a private directory of the job. Each of the user's machines may have its own keys.
fn install_keys(keys: &Path, job: &JobHandle) -> SlurmResult<PathBuf> {
    let files = [("host", fs::read(keys.join("host"))?), ("user.pub", fs::read(keys.join("user.pub"))?)];
    let name = PathBuf::from(format!(
        "ssh-{:.16}",
        blake3::hash(&[&files[0].1[..], &files[1].1].concat()).to_hex().as_str()
    ));
    DirBuilder::new().recursive(true).mode(0o700).create(job.dir.join(&name))?;
    for (file, bytes) in files {
        ledger::lock(&job.dir.join(&name).join(file))?.write_all(&bytes)?;
    }
    Ok(name)
}

fn proxy(tree: &JobsDir, job: &JobHandle, private: &Path) -> SlurmResult<u8> {
    for polls in 0_u64..u64::MAX {
        if !matches!(&*job.status()?.display("state"), "new" | "ready") {
            break;
        }
        if polls == 5 {
            print_error(format_args!("job {} is queued: {}", job.id, job.read("why")?.trim_end()));
        }
        thread::sleep(POLL);
    }
    let line = format!(
        r#"cd "$KOS_MOUNT/jobs/$KOS_JOB_ID/{}" && exec "$KOS_MOUNT"/bin/srun {SERVE}"#,
        private.display()
    );
    shell::open_with(
        &enter::attach(tree, &job.id.to_string())?,
        &AS_THE_JOB,
        &["/bin/sh".into(), "-c".into(), line],
    )
}

/// Becomes the SSH server of one connection, with the keys in the current directory. Sessions get the job's variables.
pub(super) fn serve(job: &Allocation) -> SlurmResult<u8> {
    let dir = env::current_dir()?;
    let [host, user] = ["host", "user.pub"].map(|name| quoted(&dir.join(name).to_string_lossy()));
    let variables = env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .filter(|(name, value)| {
            !value.contains('\n')
                && !name.starts_with("SSH_")
                && !["TERM", "PWD", "OLDPWD", "SHLVL", "_"].contains(&&**name)
        });
    let variables: Vec<_> = variables.map(|(name, value)| quoted(&format!("{name}={value}"))).collect();
    let settings = "AuthenticationMethods publickey\nStrictModes no\nLogLevel FATAL\nPrintLastLog no\nSubsystem sftp internal-sftp";
    let draft = format!("config.{}", process::id());
    fs::write(
        &draft,
        format!(
            "HostKey {host}\nAuthorizedKeysFile {}\n{settings}\nSetEnv {}\n",
            user.replace('%', "%%"),
            variables.join(" ")
        ),
    )?;
    fs::rename(draft, "config")?;
    let error = Command::new(SSHD).args(["-i", "-e", "-f"]).arg(dir.join("config")).exec();
    Err(format!("error: cannot run {SSHD} in job {}; install the OpenSSH server on its machine or in its image: {error}", job.job.id).into())
}
