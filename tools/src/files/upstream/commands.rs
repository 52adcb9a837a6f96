//! `kos upstream` and `kos export`.

use super::link::{self, LinkTarget};
use super::options::ServerOptions;
use super::wait::LinkWatcher;
use crate::cli::progress::size;
use crate::cli::{Exit, Failure, Outcome, print_line, shell_quote};
use crate::jobs::{MountSelector, table};
use kos_link::{EXPORT_XATTR, UPSTREAM_XATTR};
use kos_types::upstream::{RemoteAddress, SyncSummary};
use kos_view::status::{StatusFields, format_span};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, iter};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("action").requires("dir"))]
#[command(
    override_usage = "kos upstream [OPTIONS] [DIR <ADDRESS|--refresh|--renew|--remove>]\n       kos upstream [OPTIONS] --check <ADDRESS>"
)]
pub(crate) struct Upstream {
    /// Directory on kosfs. It is created if necessary, and must be empty or already be an upstream directory
    #[arg(value_name = "DIR", requires = "action")]
    dir: Option<PathBuf>,
    /// `s3://BUCKET[/PREFIX]` or `hf://[TYPE/]OWNER/NAME[@REVISION][/PATH]`
    #[arg(value_name = "ADDRESS", groups = ["action", "remote"])]
    address: Option<String>,
    #[command(flatten)]
    server: ServerOptions,
    /// Check the server for added, changed and deleted files at this interval, such as 10m. The minimum is 10s
    /// [default: never]
    #[arg(long, value_name = "DURATION", requires = "address")]
    every: Option<String>,
    /// Check the server for changes now, and wait until the directory is up to date
    #[arg(long, group = "action", conflicts_with_all = ["ServerOptions", "every"])]
    refresh: bool,
    /// Delete DIR and its fetched data. Nothing changes on the server
    #[arg(long, group = "action", conflicts_with_all = ["ServerOptions", "every"])]
    remove: bool,
    /// Replace the saved credentials of an upstream or export directory with your current ones, and keep renewing them from this machine
    #[arg(long, group = "action", conflicts_with_all = ["ServerOptions", "every"])]
    renew: bool,
    /// Test whether kosfs can use a server, and print a report. For a bucket, the test writes and then deletes one
    /// object under the prefix in ADDRESS
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["dir", "every"], group = "remote")]
    check: Option<String>,
    #[command(flatten)]
    place: MountSelector,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("action").required(true))]
#[command(override_usage = "kos export [OPTIONS] <DIR> <ADDRESS|--wait|--remove>")]
pub(crate) struct Export {
    /// Directory on kosfs. It is created if necessary
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// `s3://BUCKET[/PREFIX]`
    #[arg(value_name = "ADDRESS", groups = ["action", "remote"])]
    address: Option<String>,
    #[command(flatten)]
    server: ServerOptions,
    /// Leave out the names or paths that match a pattern, such as '*.tmp' or logs/debug. You can repeat the option
    #[arg(long, value_name = "PATTERN", requires = "address", conflicts_with_all = ["wait", "remove"])]
    exclude: Vec<String>,
    /// Interval between uploads of files that stay open and keep growing, such as logs. The value `never` turns these
    /// uploads off [default: 1m]
    #[arg(long, value_name = "DURATION", requires = "address", conflicts_with_all = ["wait", "remove"])]
    every: Option<String>,
    /// Upload the current contents of DIR, and wait until the uploads have finished
    #[arg(long, group = "action", conflicts_with = "ServerOptions")]
    wait: bool,
    /// Stop exporting DIR. Its files and the uploaded objects remain
    #[arg(long, group = "action", conflicts_with = "ServerOptions")]
    remove: bool,
}

pub(crate) fn upstream(args: &Upstream) -> Outcome {
    if let Some(address) = &args.check {
        let (value, mount) = (args.server.remote(address, &[])?.0, args.place.dir()?);
        let status = super::helper::command_for("check", &value)
            .and_then(|mut command| command.arg("--mount").arg(mount).status());
        return Ok(if status.map_err(|error| Failure::new(error.to_string()))?.success() {
            Exit::Done
        } else {
            Exit::Failed
        });
    }
    let Some(dir) = &args.dir else { return list(&args.place.dir()?) };
    if let Some(address) = &args.address {
        let (value, remote) =
            args.server.remote(address, args.every.as_deref().map(|every| ("refresh", every)).as_slice())?;
        print_summary("listed", link::create(dir, UPSTREAM_XATTR, &value, &remote)?);
        return Ok(Exit::Done);
    }
    if args.renew {
        let target = LinkTarget::open_linked(dir, EXPORT_XATTR)
            .or_else(|_| LinkTarget::open_linked(dir, UPSTREAM_XATTR))?;
        print_line(format_args!(
            "using {}",
            target.renew().map_err(|error| Failure::io("renew the credentials of", dir, &error))?
        ));
        return Ok(Exit::Done);
    }
    let target = LinkTarget::open_linked(dir, UPSTREAM_XATTR)?;
    if args.remove {
        let removed = target.unlink().and_then(|()| fs::remove_dir(&target.path));
        removed.map_err(|error| Failure::io("remove", dir, &error))?;
    } else {
        let summary = LinkWatcher::new(&target.dir).and_then(|mut watcher| watcher.refresh());
        print_summary("listed", summary.map_err(|error| Failure::io("refresh", dir, &error))?);
    }
    Ok(Exit::Done)
}

pub(crate) fn export(args: &Export) -> Outcome {
    let dir = &args.dir;
    if let Some(address) = &args.address {
        let excluded = args.exclude.iter().map(|pattern| ("exclude", pattern.as_str()));
        let more: Vec<_> = excluded.chain(args.every.as_deref().map(|every| ("refresh", every))).collect();
        let (value, remote) = args.server.remote(address, &more)?;
        if !matches!(remote.address, RemoteAddress::Bucket { .. }) {
            return Err(Failure::new(format!("cannot export to {address}; use s3://BUCKET[/PREFIX]")));
        }
        link::create(dir, EXPORT_XATTR, &value, &remote)?;
        let word = shell_quote(dir.as_os_str());
        print_line(format_args!("exporting to {address}; `kos export --wait {word}` waits for the uploads"));
        return Ok(Exit::Done);
    }
    let target = LinkTarget::open_linked(dir, EXPORT_XATTR)?;
    if args.remove {
        target.unlink().map_err(|error| Failure::io("stop exporting", dir, &error))?;
    } else {
        let summary = LinkWatcher::new(&target.dir).and_then(|watcher| watcher.flush(&target));
        print_summary("exported", summary.map_err(|error| Failure::io("export", dir, &error))?);
    }
    Ok(Exit::Done)
}

fn print_summary(verb: &str, summary: SyncSummary) {
    let skipped = if summary.skipped > 0 { format!("; skipped: {}", summary.skipped) } else { String::new() };
    print_line(format_args!("files {verb}: {} ({}){skipped}", summary.files, size(summary.bytes)));
}

fn list(mount: &Path) -> Outcome {
    let path = mount.join("sys/upstreams");
    let text = fs::read_to_string(&path).map_err(|error| match mount.join("sys").exists() {
        true => Failure::io("read", &path, &error),
        false => Failure::not_mounted(mount),
    })?;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let rows = StatusFields::rows(&text).map(|row| {
        let [path, kind, address, files, state, error] =
            ["path", "kind", "address", "files", "state", "error"].map(|key| row.display(key));
        let path = path
            .strip_prefix('/')
            .map_or_else(|| path.clone(), |below| mount.join(below).display().to_string());
        let here = if kind == "upstream" { size(row.count("bytes_here")) } else { "-".to_owned() };
        let synced = match row.count("synced") {
            0 => "never".to_owned(),
            time => format!("{} ago", format_span(now.saturating_sub(time))),
        };
        [path, kind, address, files, size(row.count("bytes")), here, synced, state, error]
    });
    let head =
        ["PATH", "KIND", "ADDRESS", "FILES", "SIZE", "HERE", "SYNCED", "STATE", "ERROR"].map(str::to_owned);
    print_line(table::render(&iter::once(head).chain(rows).collect::<Vec<_>>(), None));
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    #[test]
    fn options_without_an_effect_are_refused() {
        let lines = [
            "upstream d",
            "upstream --refresh",
            "upstream --keys k",
            "upstream d s3://b --remove",
            "upstream d --refresh --keys k",
            "upstream d --refresh --every 1m",
            "export d",
            "export d --wait --region r",
            "snap send one --keys k",
            "snap send one --resume 1:0 --keys k",
            "snap send one --resume 1:0 --to s3://b/k",
        ];
        for line in lines {
            assert!(
                crate::command().try_get_matches_from(format!("kos {line}").split(' ')).is_err(),
                "{line}"
            );
        }
    }
}
