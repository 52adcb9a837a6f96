//! `kos snap send`: writes each step of a plan to the stream, with the data and attributes from the snapshot.

use super::plan::{Step, plan};
use super::stream::{Hash, Head, Op, Position, Snapshot, Writer};
use super::tree::Tree;
use super::{Send, attributes, bytes};
use crate::cli::{Exit, Failure, Outcome, shell_word};
use crate::past::{SNAPSHOTS, no_such_snapshot};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

/// The size of the output buffer, which combines small frames into one write.
const BUFFER_BYTES: usize = 64 << 10;

pub(super) fn run(mount: &Path, args: &Send) -> Outcome {
    let (snapshot, top) = find(mount, &args.name)?;
    let since = args.since.as_ref().map(|name| find(mount, name)).transpose()?;
    if io::stdout().is_terminal() {
        let name = shell_word(&args.name);
        let how =
            format!("kos snap send {name} > FILE, or kos snap send {name} | ssh HOST kos snap receive DIR");
        return Err(Failure::new(format!("refusing to write a binary stream to a terminal; use: {how}")));
    }
    let old = since.as_ref().map(|(_, top)| Tree::read(top)).transpose()?.unwrap_or_default();
    let new = Tree::read(&top)?;
    let steps = plan(&old.entries, &new.entries);
    let (from, since) = (args.resume.unwrap_or_default(), since.map(|(since, _)| since));
    if from.step > steps.len() as u64 {
        return Err(Failure::new(
            "the --resume position belongs to another stream; run the exact command that `kos snap receive` printed",
        ));
    }
    let head = Head { plan: hash(&snapshot, since.as_ref(), &steps), snapshot, since, from };
    let unwritten = |error: io::Error| Failure::new(format!("cannot write the stream: {error}"));
    // Write to the descriptor directly, to avoid the line buffering of `Stdout`.
    let out = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(unwritten)?);
    let out = Writer::begin(BufWriter::with_capacity(BUFFER_BYTES, out), &head).map_err(unwritten)?;
    let mut sender = Sender { old, new, out, at: from, is_unheard: false };
    for &step in &steps[from.step as usize..] {
        sender.step(step).map_err(|error| match step {
            Step::Make(nth) | Step::Change(nth, _) | Step::Attributes(nth) if !sender.is_unheard => {
                Failure::at("read", &sender.new.path(nth), &error)
            }
            _ => unwritten(error),
        })?;
        sender.at = Position { step: sender.at.step + 1, byte: 0 };
    }
    // If a snapshot was deleted and recreated under the same name during the transfer, the stream may mix
    // data from both.
    for sent in head.since.iter().chain([&head.snapshot]) {
        if find(mount, OsStr::from_bytes(&sent.name))?.0 != *sent {
            return Err(Failure::new(format!(
                "the snapshot {sent} was replaced during the transfer; send it again, into a new directory"
            )));
        }
    }
    sender.say(&Op::End).and_then(|()| sender.out.end()).map_err(unwritten)?;
    Ok(Exit::Done)
}

/// Returns the identity and root directory of the snapshot `name`.
fn find(mount: &Path, name: &OsStr) -> Outcome<(Snapshot, PathBuf)> {
    let (all, mut parts) = (mount.join(SNAPSHOTS), Path::new(name).components());
    let none = || no_such_snapshot(name);
    let (Some(Component::Normal(name)), None) = (parts.next(), parts.next()) else { return Err(none()) };
    let top = all.join(name);
    match fs::metadata(&top) {
        Ok(found) => {
            Ok((Snapshot { name: name.as_bytes().to_vec(), taken: (found.ctime(), found.ctime_nsec()) }, top))
        }
        Err(_) if !all.exists() => Err(Failure::new(format!(
            "{} is not a full kosfs mount; give the mount point with --mount",
            mount.display()
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(none()),
        Err(error) => Err(Failure::at("access", &top, &error)),
    }
}

fn hash(snapshot: &Snapshot, since: Option<&Snapshot>, steps: &[Step]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(format!("{snapshot:?} {since:?}").as_bytes());
    for step in steps {
        hasher.update(format!("{step:?}").as_bytes());
    }
    hasher.finalize().into()
}

struct Sender {
    old: Tree,
    new: Tree,
    out: Writer<BufWriter<File>>,
    at: Position,
    /// True if writing the stream failed, as opposed to reading a file.
    is_unheard: bool,
}

impl Sender {
    fn say(&mut self, op: &Op) -> io::Result<()> {
        self.say_with(op, &[])
    }

    fn say_with(&mut self, op: &Op, data: &[u8]) -> io::Result<()> {
        self.out.frame(&(self.at.step, op), data).inspect_err(|_| self.is_unheard = true)
    }

    fn step(&mut self, step: Step) -> io::Result<()> {
        let op = match step {
            Step::Hold(nth) => Op::Hold(self.old.below(nth), self.old.entries[nth].ino),
            Step::Remove(nth) => Op::Remove(self.old.below(nth)),
            Step::Turn => Op::Turn,
            Step::Place(nth) => Op::Place(self.new.below(nth), self.new.entries[nth].ino),
            Step::Link(nth, first) => Op::Link(self.new.below(nth), self.new.below(first)),
            Step::Make(nth) if self.new.entries[nth].is_dir => Op::Directory(self.new.below(nth)),
            Step::Make(nth) => return self.inode(nth, None),
            Step::Change(nth, was) => return self.inode(nth, Some(was)),
            Step::Attributes(nth) => return self.inode(nth, Some(nth)),
            Step::Tidy => Op::Tidy,
        };
        self.say(&op)
    }

    /// Sends the new or changed contents of entry `nth`, then its attributes. `was` is `None` for a new
    /// inode. For an existing file, it is the file's index in the old tree.
    fn inode(&mut self, nth: usize, was: Option<usize>) -> io::Result<()> {
        let (path, below) = (self.new.path(nth), self.new.below(nth));
        let found = fs::symlink_metadata(&path)?;
        if found.is_file() {
            let old = was.map(|was| File::open(self.old.path(was))).transpose()?;
            self.say(&Op::File { path: below.clone(), size: found.len(), is_new: old.is_none() })?;
            self.bytes(&File::open(&path)?, old.as_ref())?;
        } else if was.is_none() && found.is_symlink() {
            self.say(&Op::Symlink(below.clone(), fs::read_link(&path)?.into_os_string().into_vec()))?;
        } else if was.is_none() {
            self.say(&Op::Special(below.clone(), found.mode(), found.rdev()))?;
        }
        self.say(&Op::Attributes(below, attributes::read(&path, &found)?))
    }

    /// Sends the ranges of `new` that differ from `old`, in order of offset.
    fn bytes(&mut self, new: &File, old: Option<&File>) -> io::Result<()> {
        let (size, old_size) =
            (new.metadata()?.len(), old.map_or(Ok(0), |old| old.metadata().map(|old| old.len()))?);
        let mut at = self.at.byte;
        let mut differs = at > 0 || size != old_size;
        while at < size {
            let data = bytes::data(new, at, size)?.unwrap_or(size..size);
            if let Some(old) = old
                && bytes::data(old, at, data.start)?.is_some()
            {
                self.say(&Op::Hole(at, data.start - at))?;
                differs = true;
            }
            at = data.end;
            for piece in bytes::pieces(data) {
                let has = bytes::read(new, size, piece)?;
                let ranges = match old {
                    Some(old) => bytes::differences(&bytes::read(old, old_size, piece)?, &has),
                    None => std::iter::once(0..has.len()).collect(),
                };
                for range in ranges {
                    self.say_with(&Op::Write(piece.0 + range.start as u64), &has[range])?;
                    differs = true;
                }
            }
        }
        // Send a checksum, because the unsent ranges are correct only if the file was not modified at the
        // destination.
        if old.is_some() && differs { self.say(&Op::Sum(bytes::sum(new)?)) } else { Ok(()) }
    }
}
