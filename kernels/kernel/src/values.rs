//! The arguments of one kernel launch: scalars, and files that are memory-mapped instead of copied.

use std::ffi::c_void;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use memmap2::{Mmap, MmapMut, MmapOptions};

use super::KernelError;
use super::builtin::Element;
use super::in_place::InPlaceUpdate;
use super::manifest::{Direction, Extent, Number, Parameter};

/// A mapped file argument. If several arguments name the same file, they share one mapping and therefore one
/// address.
struct MappedFile {
    /// The file's device and inode number.
    id: (u64, u64),
    file: File,
    map: FileMapping,
}

enum FileMapping {
    Read(Mmap),
    Written(MmapMut),
}

impl FileMapping {
    fn pointer(&self) -> *mut u8 {
        match self {
            Self::Read(map) => map.as_ptr().cast_mut(),
            Self::Written(map) => map.as_ptr().cast_mut(),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Read(map) => map.len() as u64,
            Self::Written(map) => map.len() as u64,
        }
    }
}

/// The value of one kernel parameter.
enum ArgumentValue {
    /// A scalar in native byte order, padded with trailing zeros.
    Number([u8; 8]),
    /// A file argument: its index in the list of mapped files, its address and its length in bytes.
    MappedFile(usize, *mut u8, u64),
}

/// A view of one argument for the GPU backend, which must copy files to separate memory.
pub(super) enum ArgumentView<'a> {
    /// A scalar in native byte order, padded with trailing zeros.
    Number([u8; 8]),
    /// A file argument, with its device and inode number, the open file, its mapped address and its length.
    MappedFile { id: (u64, u64), file: &'a File, host: *mut u8, bytes: usize },
}

/// A kernel's arguments, in the order of its parameters.
pub(super) struct KernelArguments {
    all: Vec<ArgumentValue>,
    files: Vec<MappedFile>,
    /// Set if the kernel writes a file that it also reads.
    in_place: Option<InPlaceUpdate>,
}

impl KernelArguments {
    /// Validates command-line arguments against the kernel's parameters, and maps the files that they name.
    pub(super) fn of(parameters: &[Parameter], words: &[String]) -> Result<Self, KernelError> {
        if parameters.len() != words.len() {
            let names: Vec<_> = parameters.iter().map(|parameter| parameter.name.as_str()).collect();
            let (expected, given) = (parameters.len(), words.len());
            return Err(KernelError::new(format!(
                "expected {expected} arguments, not {given}: {}",
                names.join(", ")
            )));
        }
        let mut values = Self { all: Vec::new(), files: Vec::new(), in_place: None };
        let named = || parameters.iter().zip(words);
        for (parameter, word) in named() {
            let value = match parameter.direction {
                None => ArgumentValue::Number(number(parameter, word)?),
                Some(_) => {
                    let is_written = named().any(|(other, path)| {
                        path == word && matches!(other.direction, Some(Direction::Out | Direction::InOut))
                    });
                    values.map_file(parameter, Path::new(word), is_written)?
                }
            };
            values.all.push(value);
        }
        for (at, (parameter, word)) in named().enumerate() {
            values.check(parameters, at, parameter, word)?;
        }
        if let Some(at) = (0..words.len()).find(|&at| values.is_modified_in_place(parameters, at)) {
            values.in_place = InPlaceUpdate::check(&words[at])?;
        }
        Ok(values)
    }

    /// Whether the kernel writes the argument at index `at`, and reads the same file through this or another argument.
    fn is_modified_in_place(&self, parameters: &[Parameter], at: usize) -> bool {
        let file = |at: usize| match self.all[at] {
            ArgumentValue::MappedFile(index, ..) => Some(self.files[index].id),
            ArgumentValue::Number(_) => None,
        };
        let is_read = |at: usize| matches!(parameters[at].direction, Some(Direction::In | Direction::InOut));
        matches!(parameters[at].direction, Some(Direction::Out | Direction::InOut))
            && (0..parameters.len()).any(|other| is_read(other) && file(other) == file(at))
    }

    /// Every backend calls this once, immediately before the files can change.
    pub(super) fn begin_writes(&self) -> Result<(), KernelError> {
        self.in_place.as_ref().map_or(Ok(()), InPlaceUpdate::begin)
    }

    fn map_file(
        &mut self,
        parameter: &Parameter,
        path: &Path,
        is_written: bool,
    ) -> Result<ArgumentValue, KernelError> {
        let error = |e: &dyn std::fmt::Display| {
            KernelError::new(format!("{} = {}: {e}", parameter.name, path.display()))
        };
        let file = File::options().read(true).write(is_written).open(path).map_err(|e| error(&e))?;
        let found = file.metadata().map_err(|e| error(&e))?;
        if !found.is_file() {
            return Err(error(&"not a regular file"));
        }
        let (id, length) = ((found.dev(), found.ino()), found.len());
        if length == 0 {
            return Err(error(&format!(
                "the file is empty; set its size with truncate -s BYTES {}",
                path.display()
            )));
        }
        let known = self.files.iter().position(|mapped| {
            mapped.id == id && (!is_written || matches!(mapped.map, FileMapping::Written(_)))
        });
        let at = match known {
            Some(at) => at,
            None => {
                // Map exactly the length that was checked above, because the file may have been resized
                // since.
                let mut options = MmapOptions::new();
                options.len(length as usize);
                #[expect(unsafe_code, reason = "other processes may change the mapped file")]
                // SAFETY: only compute kernels access the mapping, and they treat it as plain memory. If the
                // file is truncated concurrently, the process dies with SIGBUS.
                let map = unsafe {
                    if is_written {
                        options.map_mut(&file).map(FileMapping::Written)
                    } else {
                        options.map(&file).map(FileMapping::Read)
                    }
                };
                let map = map.map_err(|e| error(&e))?;
                self.files.push(MappedFile { id, file, map });
                self.files.len() - 1
            }
        };
        let map = &self.files[at].map;
        Ok(ArgumentValue::MappedFile(at, map.pointer(), length.min(map.bytes())))
    }

    /// Checks that a file argument is large enough for its declared shape.
    fn check(
        &self,
        parameters: &[Parameter],
        at: usize,
        parameter: &Parameter,
        word: &str,
    ) -> Result<(), KernelError> {
        let ArgumentValue::MappedFile(_, _, length) = self.all[at] else { return Ok(()) };
        match self.required_bytes(parameters, at) {
            Some(expected) if expected <= length => Ok(()),
            Some(expected) => Err(KernelError::new(format!(
                "{} = {word}: the kernel needs {expected} bytes, but the file has {length}; extend it with \
                 truncate -s {expected} {word}",
                parameter.name
            ))),
            None => Err(KernelError::new(format!(
                "{}: its shape does not give a valid file size",
                parameter.name
            ))),
        }
    }

    /// Returns the minimum file size in bytes for the parameter at index `at`, computed from its declared
    /// shape. Returns `None` on overflow.
    fn required_bytes(&self, parameters: &[Parameter], at: usize) -> Option<u64> {
        let extent = |extent: &Extent| match extent {
            Extent::Number(count) => Some(*count),
            Extent::Name(name) => {
                let at = parameters.iter().position(|other| other.name == *name)?;
                self.count(at)
            }
        };
        let Parameter { kind, shape, .. } = &parameters[at];
        shape.iter().try_fold(kind.bytes(), |product, next| product.checked_mul(extent(next)?))
    }

    /// Returns the scalar argument at index `at` as an unsigned integer, for use as a dimension.
    pub(super) fn count(&self, at: usize) -> Option<u64> {
        // Narrower integers are zero-extended, so a negative value turns into a very large size.
        match self.all.get(at)? {
            ArgumentValue::Number(bytes) => Some(u64::from_le_bytes(*bytes)),
            ArgumentValue::MappedFile(..) => None,
        }
    }

    /// Returns the scalar argument at index `at`. Built-in kernels use this.
    pub(super) fn number<T: Element>(&self, at: usize) -> T {
        match self.all.get(at) {
            Some(ArgumentValue::Number(bytes)) => T::of(*bytes),
            _ => T::of([0; 8]),
        }
    }

    /// Returns the contents of the file argument at index `at`. Built-in kernels use this.
    pub(super) fn read<T: Element>(&self, at: usize) -> Result<&[T], KernelError> {
        let (pointer, length) = self.exclusive_slice::<T>(at)?;
        #[expect(unsafe_code, reason = "a mapped file is accessed as a slice")]
        // SAFETY: the mapping lives as long as `self` and is page-aligned, and every bit pattern is a valid
        // `T`. No other argument refers to the same file. Other processes can still write to the file, as
        // with any shared mapping.
        Ok(unsafe { std::slice::from_raw_parts(pointer, length) })
    }

    /// Returns the contents of the file argument at index `at` as a mutable slice. A kernel must call this at
    /// most once per argument.
    #[expect(clippy::mut_from_ref, reason = "each argument is a separate mapping")]
    pub(super) fn write<T: Element>(&self, at: usize) -> Result<&mut [T], KernelError> {
        let (pointer, length) = self.exclusive_slice::<T>(at)?;
        #[expect(unsafe_code, reason = "a mapped file is accessed as a slice")]
        // SAFETY: the reasoning in `read` applies, and the mapping is writable because the parameter is
        // declared as an output.
        Ok(unsafe { std::slice::from_raw_parts_mut(pointer, length) })
    }

    /// Returns the address and element count of a file argument. Fails if another argument refers to the same
    /// file.
    fn exclusive_slice<T: Element>(&self, at: usize) -> Result<(*mut T, usize), KernelError> {
        let id = |value: &ArgumentValue| match value {
            ArgumentValue::MappedFile(at, ..) => self.files.get(*at).map(|mapped| mapped.id),
            ArgumentValue::Number(_) => None,
        };
        let Some(value @ &ArgumentValue::MappedFile(_, pointer, length)) = self.all.get(at) else {
            return Err(KernelError::new(format!("argument {at} is not a file")));
        };
        if self.all.iter().filter(|other| id(other) == id(value)).count() > 1 {
            return Err(KernelError::new("a built-in kernel cannot use the same file for two arguments"));
        }
        Ok((pointer.cast(), length as usize / size_of::<T>()))
    }

    /// Iterates over the arguments in parameter order.
    pub(super) fn arguments(&self) -> impl Iterator<Item = ArgumentView<'_>> {
        self.all.iter().map(|value| match *value {
            ArgumentValue::Number(bytes) => ArgumentView::Number(bytes),
            ArgumentValue::MappedFile(at, host, bytes) => {
                let MappedFile { id, file, .. } = &self.files[at];
                ArgumentView::MappedFile { id: *id, file, host, bytes: bytes as usize }
            }
        })
    }

    /// Returns the address and length of a file argument, so that it can be remapped into WebAssembly memory.
    pub(super) fn mapping(&self, at: usize) -> Option<(usize, usize)> {
        match self.all.get(at)? {
            ArgumentValue::Number(_) => None,
            ArgumentValue::MappedFile(_, pointer, length) => {
                Some((pointer.expose_provenance(), *length as usize))
            }
        }
    }

    /// Returns a pointer to each argument's value, which is the form that a compiled kernel expects.
    pub(super) fn pointers(&self) -> Vec<*mut c_void> {
        let pointer_to = |value: &ArgumentValue| match value {
            ArgumentValue::Number(bytes) => bytes.as_ptr().cast_mut().cast(),
            ArgumentValue::MappedFile(_, pointer, _) => (&raw const *pointer).cast_mut().cast(),
        };
        self.all.iter().map(pointer_to).collect()
    }

    /// Flushes all writable mappings to their files.
    pub(super) fn sync(&self) -> Result<(), KernelError> {
        self.files.iter().try_for_each(|mapped| match &mapped.map {
            FileMapping::Read(_) => Ok(()),
            FileMapping::Written(map) => {
                map.flush().map_err(|e| KernelError::new(format!("cannot write the output files: {e}")))
            }
        })
    }
}

fn number(parameter: &Parameter, word: &str) -> Result<[u8; 8], KernelError> {
    fn bytes<T: std::str::FromStr, const N: usize>(word: &str, of: impl Fn(T) -> [u8; N]) -> Option<[u8; 8]> {
        let mut all = [0; 8];
        all[..N].copy_from_slice(&of(word.parse().ok()?));
        Some(all)
    }
    let found = match parameter.kind {
        Number::U8 => bytes(word, u8::to_ne_bytes),
        Number::I32 => bytes(word, i32::to_ne_bytes),
        Number::U32 => bytes(word, u32::to_ne_bytes),
        Number::I64 => bytes(word, i64::to_ne_bytes),
        Number::U64 => bytes(word, u64::to_ne_bytes),
        Number::F32 => bytes(word, f32::to_ne_bytes),
        Number::F64 => bytes(word, f64::to_ne_bytes),
    };
    found.ok_or_else(|| {
        KernelError::new(format!(
            "{} = {word}: expected a number of type {:?}",
            parameter.name, parameter.kind
        ))
    })
}
