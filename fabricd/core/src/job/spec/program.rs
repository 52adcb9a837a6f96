//! Programs that are dropped as they are, without any key: modules of WebAssembly, and executables of Linux.

use alloc::format;
use alloc::vec;

use kos_types::{Error, Kind, Result};

use super::Spec;

/// How modules of WebAssembly begin.
const MODULE: &[u8] = b"\0asm";
/// How executables of Linux begin that are of 64 bits, the lower byte first. Jobs run no others.
const EXECUTABLE: &[u8] = b"\x7fELF\x02\x01";
/// The machines that nodes are, as their label `arch` says it.
const MACHINES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

/// Whether a file is one. It stays as it is, byte by byte.
pub(super) fn is_program(file: &[u8]) -> bool {
    file.starts_with(MODULE) || file.starts_with(&EXECUTABLE[..4])
}

/// # Errors
/// `Invalid` for an executable that no node could run, and for libraries and parts of programs.
pub(super) fn parse(file: &[u8]) -> Result<Spec> {
    if file.starts_with(MODULE) {
        return Ok(Spec { is_wasm: true, ..Spec::default() });
    }
    let refused = |why| Err(Error::new(Kind::Invalid, why));
    let word = |at: usize| file.get(at..at + 2).map(|word| u16::from_le_bytes([word[0], word[1]]));
    let machine = word(18).filter(|_| file.starts_with(EXECUTABLE));
    let Some((_, arch)) = MACHINES.into_iter().find(|&(number, _)| Some(number) == machine) else {
        return refused(
            "the program was built for an unsupported platform: build it for x86_64 or aarch64 Linux",
        );
    };
    // As it is loaded: at its own address or at any. Libraries are too, and begin nowhere.
    let begins = file.get(24..32).is_some_and(|entry| entry != [0; 8]);
    if !(matches!(word(16), Some(2 | 3)) && begins) {
        return refused("the file is a library or an object file: submit a linked executable instead");
    }
    Ok(Spec { on: vec![format!("arch={arch}")], ..Spec::default() })
}
