//! Parses SIF, the image format of Apptainer and Singularity. A SIF file has a table of data objects, one of
//! which is the root filesystem in SquashFS format.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::config::host_architecture;
use super::squash::number;

/// The magic string, which follows the file's 32-byte shebang line.
const MAGIC: &[u8] = b"SIF_MAGIC";
const HEADER_BYTES: usize = 128;
const DESCRIPTOR_BYTES: usize = 585;
/// The maximum number of object descriptors that are examined. Apptainer allocates 48.
const DESCRIPTORS_MAX: u64 = 4096;
/// The SIF object type that marks a filesystem partition. The next two constants identify the root partition:
/// its format is SquashFS, and its role is primary.
const PARTITION: u64 = 0x4004;
const SQUASH: u64 = 1;
const PRIMARY: u64 = 2;
/// SIF's architecture codes and the corresponding OCI names.
const ARCHITECTURES: [(&[u8], &str); 5] =
    [(b"01", "386"), (b"02", "amd64"), (b"03", "arm"), (b"04", "arm64"), (b"06", "ppc64le")];
/// The script that sets an Apptainer image's environment and runs its default command. `EXEC` does the same
/// for any other command.
const RUN: &str = "/.singularity.d/actions/run";
pub(super) const EXEC: &str = "/.singularity.d/actions/exec";

/// Returns the JSON configuration for an Apptainer image. With this configuration, programs are started
/// through the image's own startup scripts.
pub(super) fn config() -> Vec<u8> {
    serde_json::json!({ "config": { "Entrypoint": [RUN] }, "starter": EXEC }).to_string().into()
}

/// Returns the offset of the root SquashFS, or `None` if the file is not a SIF image.
pub(super) fn root_offset(file: &File) -> io::Result<Option<u64>> {
    let mut header = [0; HEADER_BYTES];
    if file.read_at(&mut header, 0)? < HEADER_BYTES || !header[32..].starts_with(MAGIC) {
        return Ok(None);
    }
    if let Some((_, architecture)) = ARCHITECTURES
        .iter()
        .find(|(code, architecture)| *code == &header[45..47] && *architecture != host_architecture())
    {
        return Err(io::Error::other(format!(
            "the image is for {architecture}, but this machine is {}",
            host_architecture()
        )));
    }
    let (count, first) = (number(&header[88..96]), number(&header[96..104]));
    for at in 0..count.min(DESCRIPTORS_MAX) {
        let mut descriptor = [0; DESCRIPTOR_BYTES];
        file.read_exact_at(&mut descriptor, first.saturating_add(at * DESCRIPTOR_BYTES as u64))?;
        let (kind, is_used, form, role) =
            (&descriptor[..4], descriptor[4] != 0, &descriptor[201..205], &descriptor[205..209]);
        if is_used && [kind, form, role].map(number) == [PARTITION, SQUASH, PRIMARY] {
            return Ok(Some(number(&descriptor[17..25])));
        }
    }
    Err(io::Error::other(
        "the image's root filesystem is encrypted or is not SquashFS: convert it with apptainer build \
         --sandbox DIR FILE",
    ))
}
