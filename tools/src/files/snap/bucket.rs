//! Passes a snapshot stream to or from an S3 object, through a child process that runs `kos-upstream`. The child
//! prints its own warnings and errors.

use super::age;
use crate::cli::progress::{Progress, Unit};
use crate::cli::{Failure, Outcome};
use crate::files::upstream::options::ServerOptions;
use kos_link::chunks::ChunkWriter;
use kos_types::upstream::RemoteAddress;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

const PROGRAM: &str = "kos-upstream";

/// Shows how many bytes have passed through a pipe.
struct CountedPipe<P> {
    pipe: P,
    bytes: u64,
    progress: Progress,
}

impl<P> CountedPipe<P> {
    fn new(label: &str, pipe: P) -> Self {
        Self { pipe, bytes: 0, progress: Progress::new(label, Unit::Bytes) }
    }

    fn count(&mut self, len: usize) {
        self.bytes += len as u64;
        self.progress.update(self.bytes, 0);
    }
}

impl<P: Write> Write for CountedPipe<P> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.pipe.write(data).inspect(|&len| self.count(len))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pipe.flush()
    }
}

impl<P: Read> Read for CountedPipe<P> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.pipe.read(buffer).inspect(|&len| self.count(len))
    }
}

fn command(verb: &str, mount: &Path, address: &str, server: &ServerOptions) -> Outcome<Command> {
    let (value, remote) = server.remote(address, &[])?;
    let has_key = matches!(remote.address, RemoteAddress::Bucket { prefix, .. } if !prefix.is_empty());
    if !has_key || address.ends_with('/') {
        return Err(Failure::new(format!("{address} does not name an object; use s3://BUCKET/KEY")));
    }
    let mut command = crate::files::upstream::helper::command_for(verb, &value).map_err(cannot_run)?;
    command.arg("--mount").arg(mount);
    Ok(command)
}

fn cannot_run(error: io::Error) -> Failure {
    Failure::new(format!("cannot run {PROGRAM}: {error}"))
}

/// Uploads the output of the callback `write` as a new S3 object at `address`. If the callback fails or this
/// process dies, no object is created. `data_bytes` is an upper bound on the file data in the stream.
pub(super) fn upload(
    mount: &Path,
    address: &str,
    server: &ServerOptions,
    data_bytes: u64,
    write: impl FnOnce(&mut dyn Write) -> Outcome,
) -> Outcome {
    let (reader, writer) = io::pipe().map_err(cannot_run)?;
    // Give the child its own process group, so that it survives Ctrl-C and can discard its incomplete upload.
    let mut child = command("put", mount, address, server)?
        .arg(data_bytes.to_string())
        .stdin(reader)
        .process_group(0)
        .spawn()
        .map_err(cannot_run)?;
    let mut out = ChunkWriter(CountedPipe::new("uploading", writer));
    let failed = || Failure::new(format!("the upload to {address} has failed"));
    let written = write(&mut out).and_then(|exit| out.finish().map(|()| exit).map_err(|_closed| failed()));
    let status = child.wait().map_err(cannot_run)?;
    written.and_then(|exit| if status.success() { Ok(exit) } else { Err(failed()) })
}

/// Passes an object's contents to `read`, which must itself detect a truncated stream.
pub(super) fn download(
    mount: &Path,
    address: &str,
    server: &ServerOptions,
    identity: Option<&Path>,
    read: impl FnOnce(Box<dyn Read + '_>) -> Outcome,
) -> Outcome {
    let (reader, writer) = io::pipe().map_err(cannot_run)?;
    let mut child = command("get", mount, address, server)?.stdout(writer).spawn().map_err(cannot_run)?;
    let count =
        |input: &mut dyn Read| read(Box::new(io::BufReader::new(CountedPipe::new("downloading", input))));
    let result = match identity {
        Some(identity) => reader
            .try_clone()
            .map_err(cannot_run)
            .and_then(|input| age::decrypt(identity, input.into(), count)),
        None => count(&mut &reader),
    };
    child.kill().and_then(|()| child.wait()).map_err(cannot_run)?;
    result
}
