//! `kos dedup`: finds identical sealed files by size and hash, and replaces the duplicates with clones.

mod replace;

use crate::cli::progress::{Progress, Unit, size};
use crate::cli::{Exit, Failure, Outcome, print_error, print_line};
use crate::files::beneath;
use crate::files::skipped::Skipped;
use crate::files::snapshot_paths::is_missing;
use crate::files::{locate, walk_past_errors};
use kos_types::xattr::{CACHE, COMPRESS, DURABILITY, EC, EXPORT, PIN, UPSTREAM};
use replace::{SealedFile, value};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Smaller files are stored inline or packed into common stripes, where a clone frees little.
const FILE_BYTES_MIN: u64 = 64 << 10;
/// Each file needs its path and 48 bytes in memory.
const FILES_MAX: usize = 10_000_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Dedup {
    /// Directory to search, with its subdirectories
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Files sort by size. Those with several links come first, because they can only serve as originals.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    len: u64,
    links: Reverse<u64>,
    ino: u64,
    path: PathBuf,
}

/// The first file with each combination of contents and policies.
type Originals<'a> = HashMap<(blake3::Hash, Vec<Option<Vec<u8>>>), &'a Candidate>;

pub(crate) fn run(args: &Dedup) -> Outcome {
    let mut exit = Exit::Done;
    let mut report = |failure: Failure| {
        print_error(failure.message);
        exit = Exit::Failed;
    };
    let files = candidates(&args.dir, &mut report)?;
    let mut progress = Progress::new("comparing", Unit::Items("files"));
    let (mut compared, mut replaced, mut saved) = (0, 0_u64, 0);
    for same_size in files.chunk_by(|one, other| one.len == other.len).filter(|files| files.len() > 1) {
        let mut originals = Originals::new();
        for file in same_size {
            match deduplicate(file, &mut originals) {
                Ok(bytes) => {
                    replaced += u64::from(bytes > 0);
                    saved += bytes;
                }
                Err(error) => {
                    progress.clear();
                    report(Failure::io("deduplicate", &file.path, &error));
                }
            }
            compared += 1;
            progress.update(compared, 0);
        }
    }
    progress.clear();
    print_line(format_args!("replaced {replaced} files with clones, which saves up to {}", size(saved)));
    Ok(exit)
}

fn candidates(dir: &Path, report: &mut impl FnMut(Failure)) -> Outcome<Vec<Candidate>> {
    let top = locate(dir)?;
    if !top.path.is_dir() {
        return Err(Failure::new(format!("{} is not a directory", dir.display())));
    }
    for above in top.path.ancestors().take_while(|above| above.starts_with(&top.mount)) {
        if is_special(above) {
            return Err(Failure::new(format!(
                "cannot deduplicate in {}: it is a cache, upstream or export directory",
                above.display()
            )));
        }
    }
    let (mut files, mut skipped) = (Vec::new(), HashSet::<PathBuf>::new());
    let mut skip_report = Skipped::default();
    walk_past_errors(
        &top.path,
        |path, found| {
            if path.ancestors().any(|above| skipped.contains(above)) {
                return Ok(());
            }
            if found.is_dir() && is_special(path) {
                skip_report.add(path, "it is a cache, upstream or export directory");
                skipped.insert(path.to_owned());
            } else if found.is_file() && found.len() >= FILE_BYTES_MIN {
                files.push(Candidate {
                    len: found.len(),
                    links: Reverse(found.nlink()),
                    ino: found.ino(),
                    path: path.to_owned(),
                });
            }
            if files.len() > FILES_MAX {
                return Err(Failure::new(format!(
                    "cannot compare more than {FILES_MAX} files; choose a subdirectory"
                )));
            }
            Ok(())
        },
        |failure| {
            report(failure);
            Ok(())
        },
    )?;
    files.sort_unstable();
    files.dedup_by_key(|file| file.ino);
    Ok(files)
}

/// Whether replacing the directory's files could cause evictions, downloads or uploads. An unreadable directory
/// counts as ordinary, and the walk reports it.
fn is_special(dir: &Path) -> bool {
    beneath::canonical_entry(dir).is_ok_and(|dir| {
        [CACHE, UPSTREAM, EXPORT].into_iter().any(|name| matches!(value(&dir, name), Ok(Some(_))))
    })
}

/// Opens a file, unless it is unsealed or has been deleted or replaced since the walk.
fn open(file: &Candidate) -> io::Result<Option<SealedFile>> {
    match SealedFile::open(&file.path, file.ino) {
        Err(error) if is_missing(&error) => Ok(None),
        opened => opened,
    }
}

/// Returns the number of bytes that the file has begun to share.
fn deduplicate<'a>(file: &'a Candidate, originals: &mut Originals<'a>) -> io::Result<u64> {
    let Some(duplicate) = open(file)? else { return Ok(0) };
    // Files with different policies must not share stripes, which have only one class and code.
    let policies = [DURABILITY, EC, COMPRESS, PIN]
        .into_iter()
        .map(|name| duplicate.value(name))
        .collect::<io::Result<Vec<_>>>()?;
    let first = *originals.entry((duplicate.hash()?, policies)).or_insert(file);
    if first.ino == file.ino {
        return Ok(0);
    }
    open(first)?.map_or(Ok(0), |original| duplicate.replace_with_clone(&original))
}
