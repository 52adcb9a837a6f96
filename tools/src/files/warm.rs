//! `kos warm`: makes nodes cache sealed files in RAM, and waits until the cached copies are complete.

use crate::cli::progress::{Progress, Unit, size};
use crate::cli::{Exit, Failure, Outcome, print_error, print_line, shell_quote};
use crate::files::links::{Target, Tree};
use crate::files::seal::{SEAL, is_lock_file};
use crate::files::sealed_cache::CacheLocations;
use crate::files::skipped::Skipped;
use crate::files::upstream::fetch::fetch_below;
use crate::files::{attribute, cluster_status, locate, walk};
use rustix::fs::{XattrFlags, setxattr};
use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The size of the smallest file that nodes cache. Smaller files are held only by the kernel's page cache.
pub(crate) const CACHED_BYTES_MIN: u64 = 64 << 10;
/// The maximum number of files that one command handles.
const FILES_MAX: usize = 1_000_000;
/// The number of files that are requested at the same time.
const WINDOW: usize = 8;
const POLL: Duration = Duration::from_millis(50);
/// `kos warm` fails if caching makes no progress for this long.
const STALL_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Warm {
    /// Sealed files, or directories to search for sealed files
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Cache the files on all storage nodes. This option sets the policy `near=all` on each PATH. To remove the policy,
    /// run `kos set PATH near=`
    #[arg(long)]
    all: bool,
}

#[derive(Clone)]
pub(crate) struct SealedFile {
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    /// Whether the file is outside the searched directory, and was reached through a symbolic link.
    is_linked: bool,
}

pub(crate) fn run(args: &Warm) -> Outcome {
    let (mut files, mut nodes) = (Vec::new(), Vec::new());
    for path in &args.paths {
        find_sealed(path, &mut files)?;
    }
    let linked = files.iter().filter(|file| file.is_linked).map(|file| &file.path);
    let tops: Vec<_> = args.paths.iter().chain(linked).collect();
    tops.iter().try_for_each(|path| fetch_below(path))?;
    if args.all {
        for path in &args.paths {
            nodes.extend(nodes_up(&locate(path)?.mount)?);
        }
        for path in tops {
            setxattr(path, "user.kos.near", b"all", XattrFlags::empty())
                .map_err(|error| Failure::io("set near=all on", path, &error.into()))?;
        }
        nodes.sort();
        nodes.dedup();
    }
    let (large, small): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| file.size >= CACHED_BYTES_MIN);
    cache(&large, &nodes)?;
    let mut progress = Progress::new("reading small files", Unit::Items("files"));
    for (done, file) in (1..).zip(&small) {
        let read = File::open(&file.path).and_then(|mut opened| io::copy(&mut opened, &mut io::sink()));
        read.map_err(|error| Failure::io("read", &file.path, &error))?;
        progress.update(done, small.len() as u64);
    }
    drop(progress);
    let place = if args.all { nodes.join(", ") } else { "this machine".to_owned() };
    let bytes = size(large.iter().map(|file| file.size).sum());
    print_line(format_args!("files cached on {place}: {} ({bytes})", large.len()));
    if !small.is_empty() {
        print_line(format_args!("files under 64 KiB read into this machine's page cache: {}", small.len()));
    }
    Ok(Exit::Done)
}

/// Appends the sealed files at or below `top`, and those to which its symbolic links lead. Fails if there are none.
pub(crate) fn find_sealed(top: &Path, files: &mut Vec<SealedFile>) -> Outcome<()> {
    locate(top)?;
    let (known, mut unsealed) = (files.len(), 0);
    let mut progress = Progress::new("listing", Unit::Items("files"));
    let tree = Tree::new(top).map_err(|error| Failure::io("access", top, &error))?;
    let (mut skipped, mut linked) = (Skipped::default(), HashSet::new());
    walk(top, |path, metadata| {
        let target = metadata.is_symlink().then(|| tree.follow(path)).transpose();
        let target = target.map_err(|error| Failure::io("follow", path, &error))?;
        let (path, metadata) = match &target {
            None if metadata.is_file() => (path, metadata),
            Some(Target::File(file)) if linked.insert(file.metadata.ino()) => (&*file.path, &file.metadata),
            Some(Target::Skipped(why)) => {
                progress.clear();
                skipped.add(path, why);
                return Ok(());
            }
            _ => return Ok(()),
        };
        if attribute(path, SEAL)?.as_deref() != Some("1") {
            unsealed += u64::from(!is_lock_file(path));
        } else if files.len() < FILES_MAX {
            files.push(SealedFile {
                path: path.to_owned(),
                size: metadata.len(),
                is_linked: target.is_some(),
            });
        } else {
            return Err(Failure::new(format!("found more than {FILES_MAX} files; name smaller directories")));
        }
        progress.update((files.len() - known) as u64 + unsealed, 0);
        Ok(())
    })?;
    drop((progress, skipped));
    let (shown, word) = (top.display(), shell_quote(top.as_os_str()));
    if files.len() == known {
        return Err(Failure::new(match top.is_dir() {
            true => format!("{shown} contains no sealed files; run `kos seal -r {word}` first"),
            false => format!("{shown} is not sealed, so it cannot be cached; run `kos seal {word}` first"),
        }));
    }
    if unsealed > 0 {
        print_error(format_args!(
            "{shown}: skipped {unsealed} unsealed files; run `kos seal -r {word}` to include them"
        ));
    }
    Ok(())
}

/// Waits until the files are cached on `nodes`, or on this machine's node if `nodes` is empty.
pub(crate) fn cache(files: &[SealedFile], nodes: &[String]) -> Outcome<()> {
    let copies_wanted = nodes.len().max(1) as u64;
    let total = files.iter().map(|file| file.size * copies_wanted).sum();
    let mut progress = Progress::new("caching", Unit::Bytes);
    let (mut waiting, mut active) = (files.iter(), Vec::new());
    let (mut finished, mut highest, mut last_progress) = (0, 0, Instant::now());
    loop {
        active.extend(waiting.by_ref().take(WINDOW - active.len()));
        let (mut partial, mut incomplete) = (0, Vec::new());
        for file in active {
            let copies = CacheLocations::read(&file.path)?;
            let cached = cached_bytes(file, &copies, nodes)?;
            if cached >= file.size * copies_wanted {
                finished += cached;
                continue;
            }
            if copies.local_node.is_some() && copies.local_bytes() == 0 {
                // Open the file to trigger caching on this machine. A node starts to cache a sealed file once
                // the file has been opened repeatedly.
                File::open(&file.path).map_err(|error| Failure::io("open", &file.path, &error))?;
            }
            partial += cached;
            incomplete.push(file);
        }
        active = incomplete;
        if finished + partial > highest {
            (highest, last_progress) = (finished + partial, Instant::now());
        }
        progress.update(highest, total);
        match active.first() {
            None if waiting.len() == 0 => break,
            None => {}
            Some(file) if last_progress.elapsed() > STALL_MAX => {
                return Err(not_cached(file, "caching made no progress for 10 seconds"));
            }
            Some(_) => thread::sleep(POLL),
        }
    }
    for file in files {
        if cached_bytes(file, &CacheLocations::read(&file.path)?, nodes)? < file.size * copies_wanted {
            return Err(not_cached(file, "it was evicted while other files were cached"));
        }
    }
    Ok(())
}

fn cached_bytes(file: &SealedFile, copies: &CacheLocations, nodes: &[String]) -> Outcome<u64> {
    if !nodes.is_empty() {
        let wanted = copies.nodes.iter().filter(|(node, _)| nodes.contains(node));
        return Ok(wanted.map(|&(_, bytes)| bytes.min(file.size)).sum());
    }
    match copies.local_node {
        Some(_) => Ok(copies.local_bytes().min(file.size)),
        None => Err(Failure::new(format!(
            "cannot cache {} here: this machine only mounts the cluster; run the command on a storage node",
            file.path.display()
        ))),
    }
}

fn not_cached(file: &SealedFile, why: &str) -> Failure {
    Failure::new(format!(
        "cannot cache {}: {why}. The cache can use half of a node's memory tier; check sys/memory under the mount, \
         and cache fewer files or raise --tier-ram",
        file.path.display()
    ))
}

fn nodes_up(mount: &Path) -> Outcome<Vec<String>> {
    let status = cluster_status(mount)?;
    let nodes = status["nodes"].as_array().into_iter().flatten().filter(|node| node["state"] == "up");
    Ok(nodes.map(|node| format!("node-{}", node["id"])).collect())
}
