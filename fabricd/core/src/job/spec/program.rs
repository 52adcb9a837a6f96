//! Handles binaries that are submitted directly as job files: WebAssembly modules and Linux executables. Such
//! a file cannot contain job options.

use alloc::format;
use alloc::vec;

use kos_types::{Error, Kind, Result};

use super::Spec;

/// The magic number of a WebAssembly module.
const WASM_MAGIC: &[u8] = b"\0asm";
/// The first bytes of a 64-bit little-endian ELF file, the only kind of executable that jobs can run.
const ELF64_MAGIC: &[u8] = b"\x7fELF\x02\x01";
/// The supported CPU architectures, as `(ELF machine type, name)`. Nodes use the same name in their `arch`
/// label.
const ARCHITECTURES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

/// Returns true if the file is a WebAssembly or ELF binary, which must not be normalized as text.
pub(super) fn is_program(file: &[u8]) -> bool {
    file.starts_with(WASM_MAGIC) || file.starts_with(&ELF64_MAGIC[..4])
}

/// Returns the specification for running a binary. An executable is restricted to nodes of its architecture.
///
/// # Errors
/// `Invalid` for an unsupported architecture, a library or an object file.
pub(super) fn parse(file: &[u8]) -> Result<Spec> {
    if file.starts_with(WASM_MAGIC) {
        return Ok(Spec { is_wasm: true, ..Spec::default() });
    }
    let refused = |why| Err(Error::new(Kind::Invalid, why));
    let word = |at: usize| file.get(at..at + 2).map(|word| u16::from_le_bytes([word[0], word[1]]));
    let machine = word(18).filter(|_| file.starts_with(ELF64_MAGIC));
    let Some((_, arch)) = ARCHITECTURES.into_iter().find(|&(number, _)| Some(number) == machine) else {
        return refused(
            "the program was built for an unsupported platform: build it for x86_64 or aarch64 Linux",
        );
    };
    // Accept only executables. Their ELF type is `ET_EXEC` (2) or `ET_DYN` (3). Shared libraries are `ET_DYN`
    // too, so also require an entry point, which libraries lack.
    let has_entry_point = file.get(24..32).is_some_and(|entry| entry != [0; 8]);
    if !(matches!(word(16), Some(2 | 3)) && has_entry_point) {
        return refused("the file is a library or an object file: submit a linked executable instead");
    }
    Ok(Spec { on: vec![format!("arch={arch}")], ..Spec::default() })
}
