//! Runs and times the workloads. Each is prepared first, so that only the work itself is timed.

use super::plan::MIB;
use super::tcp::{PAGE, SEND_PAGE, SEND_STREAM, Server};
use memmap2::Mmap;
use rustix::fs::{Advice, OFlags, fadvise};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// The size of one sequential read or write.
const BLOCK: usize = MIB as usize;
const SMALL_FILE: usize = 8 << 10;
/// The space allowed for each small file, which includes its copies in the metadata replicas and their logs.
const SMALL_FILE_SPACE: u64 = 128 << 10;
/// The memory from which a machine's threads copy. It is larger than most CPU caches.
const COPY_BYTES_MAX: u64 = 256 * MIB;
/// Page faults touch at most one in this many pages, so that few of them hit data that was fetched before.
const FAULT_SPACING: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Workload {
    MemoryCopy,
    TcpStream,
    TcpRoundTrips,
    WriteMemory,
    WriteDisk,
    PageFaults,
    Read,
    WriteSmall,
    ReadSmall,
    DeleteSmall,
}

impl Workload {
    /// The order in which the workloads run. Later ones use the files of earlier ones.
    pub(super) const ALL: [Self; 10] = [
        Self::MemoryCopy,
        Self::TcpStream,
        Self::TcpRoundTrips,
        Self::WriteMemory,
        Self::WriteDisk,
        Self::PageFaults,
        Self::Read,
        Self::WriteSmall,
        Self::ReadSmall,
        Self::DeleteSmall,
    ];

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::MemoryCopy => "plain memory copy",
            Self::TcpStream => "plain TCP streams",
            Self::TcpRoundTrips => "plain TCP round trips",
            Self::WriteMemory => "write, class memory",
            Self::WriteDisk => "write, class disk",
            Self::PageFaults => "page faults",
            Self::Read => "read",
            Self::WriteSmall => "write small files",
            Self::ReadSmall => "read small files",
            Self::DeleteSmall => "delete small files",
        }
    }

    /// Returns true if the workload counts bytes, and false if it counts operations.
    pub(super) const fn counts_bytes(self) -> bool {
        matches!(self, Self::MemoryCopy | Self::TcpStream | Self::WriteMemory | Self::WriteDisk | Self::Read)
    }

    /// Returns true if the workload reads what another machine has written or sends.
    pub(super) const fn is_reading(self) -> bool {
        matches!(
            self,
            Self::TcpStream | Self::TcpRoundTrips | Self::PageFaults | Self::Read | Self::ReadSmall
        )
    }
}

/// The most space and time that one thread uses.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Limits {
    pub(super) bytes: u64,
    pub(super) time: Duration,
}

/// One machine's part of a measurement.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) workload: Workload,
    pub(super) threads: usize,
    pub(super) limits: Limits,
    /// The start of the names of the task's files, relative to the run's directory.
    pub(super) prefix: String,
    /// The server for the TCP workloads, or why it could not start.
    pub(super) server: Result<Server, String>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    /// The number of bytes or operations.
    pub(super) amount: u64,
    pub(super) seconds: f64,
    /// How busy the cores of the busiest measuring machine were, from 0 to 1.
    pub(super) cpu: f64,
}

impl Sample {
    /// Combines the samples of machines that ran at the same time.
    pub(super) fn merge(self, other: Self) -> Self {
        let (seconds, cpu) = (self.seconds.max(other.seconds), self.cpu.max(other.cpu));
        Self { amount: self.amount + other.amount, seconds, cpu }
    }

    pub(super) fn speed(self) -> f64 {
        self.amount as f64 / self.seconds
    }
}

/// The prepared work of one thread. It returns the number of bytes or operations that it handled.
type Work = Box<dyn FnOnce() -> io::Result<u64> + Send>;

impl Task {
    pub(super) fn run(&self, dir: &Path) -> io::Result<Sample> {
        time_threads((0..self.threads).map(|thread| self.prepare(dir, thread)).collect::<io::Result<_>>()?)
    }

    fn prepare(&self, dir: &Path, thread: usize) -> io::Result<Work> {
        let [large, small] =
            ["large", "small"].map(|kind| dir.join(format!("{}-{kind}-{thread}", self.prefix)));
        let connect = || self.server.clone().map_err(io::Error::other)?.connect();
        let Limits { bytes, time } = self.limits;
        match self.workload {
            Workload::MemoryCopy => Ok(copy_memory(bytes.min(COPY_BYTES_MAX / self.threads as u64), time)),
            Workload::TcpStream => Ok(receive_stream(connect()?, time)),
            Workload::TcpRoundTrips => Ok(request_pages(connect()?, time)),
            Workload::WriteMemory | Workload::WriteDisk => {
                Ok(write_large(File::create_new(large)?, self.limits))
            }
            Workload::PageFaults => fault_pages(&open_uncached(&large)?, time),
            Workload::Read => read_large(open_uncached(&large)?, time),
            Workload::WriteSmall => write_small(small, self.limits),
            Workload::ReadSmall => Ok(for_each_file(small, time, read_small)),
            // Delete all files, because the final cleanup would do so with only one thread.
            Workload::DeleteSmall => Ok(for_each_file(small, Duration::MAX, |path, _| fs::remove_file(path))),
        }
    }
}

/// Writes to all the directories at once, without kosfs, and returns the total bytes per second. The files
/// have no names, so they vanish even if the process is killed.
pub(super) fn time_disks(dirs: &[PathBuf], limits: Limits) -> io::Result<f64> {
    if dirs.is_empty() {
        return Err(io::Error::other("this machine stores no data"));
    }
    // A second descriptor keeps each file until the end, so that freeing its blocks is not timed.
    let mut files = Vec::new();
    let prepare = |dir: &PathBuf| {
        let file = kos_types::unnamed_file::create(rustix::fs::CWD, dir, OFlags::WRONLY)
            .map_err(|error| io::Error::other(format!("cannot write in {}: {error}", dir.display())))?;
        files.push(file.try_clone()?);
        Ok(write_large(file.into(), limits))
    };
    Ok(time_threads(dirs.iter().map(prepare).collect::<io::Result<_>>()?)?.speed())
}

fn time_threads(threads: Vec<Work>) -> io::Result<Sample> {
    let ((busy_before, total_before), start) = (cpu_ticks()?, Instant::now());
    let amount = thread::scope(|scope| {
        let spawn = |work| thread::Builder::new().spawn_scoped(scope, work);
        let running = threads.into_iter().map(spawn).collect::<io::Result<Vec<_>>>()?;
        let results = running.into_iter().map(|thread| thread.join().expect("a workload has panicked"));
        results.sum::<io::Result<u64>>()
    })?;
    let (seconds, (busy, total)) = (start.elapsed().as_secs_f64(), cpu_ticks()?);
    let cpu = (busy - busy_before) / (total - total_before).max(1.0);
    Ok(Sample { amount, seconds, cpu: cpu.clamp(0.0, 1.0) })
}

/// Returns the busy time and the total time of all the machine's cores.
fn cpu_ticks() -> io::Result<(f64, f64)> {
    let text = fs::read_to_string("/proc/stat")?;
    let ticks: Vec<f64> = text.split_whitespace().skip(1).map_while(|word| word.parse().ok()).collect();
    let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = ticks[..] else {
        return Err(io::Error::other("/proc/stat has an unknown format"));
    };
    let busy = user + nice + system + irq + softirq + steal;
    Ok((busy, busy + idle + iowait))
}

/// Calls `operation` with 0, 1, 2 and so on until `count` or `time` is reached, but at least once. Returns the
/// number of calls.
fn repeat(count: u64, time: Duration, mut operation: impl FnMut(u64) -> io::Result<()>) -> io::Result<u64> {
    let (start, mut done) = (Instant::now(), 0);
    loop {
        operation(done)?;
        done += 1;
        if done >= count || start.elapsed() >= time {
            return Ok(done);
        }
    }
}

fn incompressible(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// Starts each page with its inverted offset, so that a reader detects zeros and misplaced data.
fn stamp(data: &mut [u8], offset: u64) {
    for (page, offset) in data.as_chunks_mut::<PAGE>().0.iter_mut().zip((offset..).step_by(PAGE)) {
        page[..8].copy_from_slice(&(!offset).to_le_bytes());
    }
}

fn verify(data: &[u8], offset: u64) -> io::Result<()> {
    for (page, offset) in data.as_chunks::<PAGE>().0.iter().zip((offset..).step_by(PAGE)) {
        if !page.starts_with(&(!offset).to_le_bytes()) {
            return Err(io::Error::other(format!("wrong data at offset {offset}")));
        }
    }
    Ok(())
}

fn copy_memory(bytes: u64, time: Duration) -> Work {
    let (source, mut block) = (vec![1_u8; bytes as usize], vec![1; BLOCK]);
    Box::new(move || {
        let blocks = repeat(u64::MAX, time, |number| {
            block.copy_from_slice(&source[(number % (bytes / MIB)) as usize * BLOCK..][..BLOCK]);
            black_box(&mut block);
            Ok(())
        })?;
        Ok(blocks * MIB)
    })
}

fn receive_stream(mut stream: TcpStream, time: Duration) -> Work {
    let mut block = vec![1; BLOCK];
    Box::new(move || {
        stream.write_all(&[SEND_STREAM])?;
        Ok(repeat(u64::MAX, time, |_| stream.read_exact(&mut block))? * MIB)
    })
}

fn request_pages(mut stream: TcpStream, time: Duration) -> Work {
    let mut page = [0; PAGE];
    Box::new(move || {
        repeat(u64::MAX, time, |_| stream.write_all(&[SEND_PAGE]).and_then(|()| stream.read_exact(&mut page)))
    })
}

fn write_large(mut file: File, limits: Limits) -> Work {
    let mut block = incompressible(BLOCK);
    Box::new(move || {
        let blocks = repeat(limits.bytes / MIB, limits.time, |number| {
            stamp(&mut block, number * MIB);
            file.write_all(&block)
        })?;
        file.sync_all()?;
        Ok(blocks * MIB)
    })
}

fn open_uncached(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    if file.metadata()?.len() < MIB {
        return Err(io::Error::other(format!("{} is shorter than what was written", path.display())));
    }
    fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(file)
}

fn read_large(mut file: File, time: Duration) -> io::Result<Work> {
    let (blocks, mut block) = (file.metadata()?.len() / MIB, vec![1; BLOCK]);
    Ok(Box::new(move || {
        let read = |number| file.read_exact(&mut block).and_then(|()| verify(&block, number * MIB));
        Ok(repeat(blocks, time, read)? * MIB)
    }))
}

#[expect(unsafe_code, reason = "page faults need a mapped file")]
fn fault_pages(file: &File, time: Duration) -> io::Result<Work> {
    /// Multiplying by a large prime scatters the positions without repeating any.
    const PRIME: u64 = 2_654_435_761;
    // SAFETY: The file is in the run's private directory, and its only writer has finished.
    let mapping = unsafe { Mmap::map(file) }?;
    mapping.advise(memmap2::Advice::Random)?;
    let stride = FAULT_SPACING * PAGE as u64;
    let positions = mapping.len() as u64 / stride;
    Ok(Box::new(move || {
        repeat(positions, time, |number| {
            let offset = number * PRIME % positions * stride;
            verify(&mapping[offset as usize..][..PAGE], offset)
        })
    }))
}

fn write_small(dir: PathBuf, limits: Limits) -> io::Result<Work> {
    fs::create_dir(&dir)?;
    let mut data = incompressible(SMALL_FILE);
    Ok(Box::new(move || {
        repeat(limits.bytes / SMALL_FILE_SPACE, limits.time, |number| {
            stamp(&mut data, number * SMALL_FILE as u64);
            fs::write(small_path(&dir, number), &data)
        })
    }))
}

fn small_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:08}"))
}

fn read_small(path: &Path, number: u64) -> io::Result<()> {
    let mut data = [0; SMALL_FILE];
    File::open(path)?.read_exact(&mut data)?;
    verify(&data, number * SMALL_FILE as u64)
}

/// Visits the small files in a directory. Listing them is timed too, because it prefetches their metadata.
fn for_each_file(dir: PathBuf, time: Duration, visit: fn(&Path, u64) -> io::Result<()>) -> Work {
    Box::new(move || {
        let count = fs::read_dir(&dir)?.try_fold(0, |count, entry| entry.map(|_| count + 1))?;
        repeat(count, time, |number| visit(&small_path(&dir, number), number))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn readers_report_wrong_data() {
        let dir = tempfile::tempdir().expect("a directory");
        let run = |workload| {
            let limits = Limits { bytes: 2 * MIB, time: Duration::MAX };
            let task = Task { workload, threads: 2, limits, prefix: "a".into(), server: Err(String::new()) };
            task.run(dir.path()).map(|sample| sample.amount).map_err(|error| error.to_string())
        };
        assert_eq!([Workload::WriteDisk, Workload::WriteSmall].map(run), [Ok(4 * MIB), Ok(32)]);
        let readers = [Workload::Read, Workload::PageFaults, Workload::ReadSmall];
        assert_eq!(readers.map(run), [Ok(4 * MIB), Ok(64), Ok(32)]);
        for name in ["a-large-1", "a-small-1/00000000"] {
            let file = File::options().write(true).open(dir.path().join(name)).expect("open");
            file.write_all_at(&[0; PAGE], 0).expect("write");
        }
        for reader in readers {
            assert_eq!(run(reader), Err("wrong data at offset 0".to_owned()));
        }
    }
}
