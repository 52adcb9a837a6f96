//! The arguments of one launch: numbers, and regions mapped where they lie, without a copy.

use std::ffi::c_void;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use memmap2::{Mmap, MmapMut, MmapOptions};

use super::Failed;
use super::builtin::Element;
use super::manifest::{Direction, Extent, Number, Parameter};

/// One region. A file that several arguments name is mapped once, so that its bytes have one address.
struct Region {
    /// What its file is known by.
    id: (u64, u64),
    file: File,
    map: Map,
}

enum Map {
    Read(Mmap),
    Written(MmapMut),
}

impl Map {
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

/// What a parameter is given.
enum Value {
    /// The bytes of a number, from the first on.
    Number([u8; 8]),
    /// Position among the regions, its address, and its bytes.
    Region(usize, *mut u8, u64),
}

/// The same for devices that have memory of their own.
pub(super) enum Argument<'a> {
    /// The bytes of a number, from the first on.
    Number([u8; 8]),
    /// What its file is known by, the file, where it is mapped, and its bytes.
    Region { id: (u64, u64), file: &'a File, host: *mut u8, bytes: usize },
}

/// The arguments, in the order of the signature.
pub(super) struct Values {
    all: Vec<Value>,
    regions: Vec<Region>,
}

impl Values {
    /// Check the words against the signature, and map what they name.
    pub(super) fn of(parameters: &[Parameter], words: &[String]) -> Result<Self, Failed> {
        if parameters.len() != words.len() {
            let names: Vec<_> = parameters.iter().map(|parameter| parameter.name.as_str()).collect();
            let (wanted, given) = (parameters.len(), words.len());
            return Err(Failed::new(format!(
                "expected {wanted} arguments, not {given}: {}",
                names.join(", ")
            )));
        }
        let mut values = Self { all: Vec::new(), regions: Vec::new() };
        let named = || parameters.iter().zip(words);
        for (parameter, word) in named() {
            let value = match parameter.direction {
                None => Value::Number(number(parameter, word)?),
                Some(_) => {
                    let is_written = named().any(|(other, path)| {
                        path == word && matches!(other.direction, Some(Direction::Out | Direction::InOut))
                    });
                    values.region(parameter, Path::new(word), is_written)?
                }
            };
            values.all.push(value);
        }
        for (at, (parameter, word)) in named().enumerate() {
            values.check(parameters, at, parameter, word)?;
        }
        Ok(values)
    }

    fn region(&mut self, parameter: &Parameter, path: &Path, is_written: bool) -> Result<Value, Failed> {
        let said =
            |e: &dyn std::fmt::Display| Failed::new(format!("{} = {}: {e}", parameter.name, path.display()));
        let file = File::options().read(true).write(is_written).open(path).map_err(|e| said(&e))?;
        let found = file.metadata().map_err(|e| said(&e))?;
        if !found.is_file() {
            return Err(said(&"not a regular file"));
        }
        let (id, length) = ((found.dev(), found.ino()), found.len());
        if length == 0 {
            return Err(said(&format!(
                "the file is empty; set its size with truncate -s BYTES {}",
                path.display()
            )));
        }
        let known = self
            .regions
            .iter()
            .position(|region| region.id == id && (!is_written || matches!(region.map, Map::Written(_))));
        let at = match known {
            Some(at) => at,
            None => {
                // Its length may have changed since.
                let mut options = MmapOptions::new();
                options.len(length as usize);
                #[expect(unsafe_code, reason = "others may change a region while it is mapped")]
                // SAFETY: the bytes are touched through pointers by kernels alone, to which they are plain memory; one
                // that is cut meanwhile ends the process with SIGBUS.
                let map = unsafe {
                    if is_written {
                        options.map_mut(&file).map(Map::Written)
                    } else {
                        options.map(&file).map(Map::Read)
                    }
                };
                let map = map.map_err(|e| said(&e))?;
                self.regions.push(Region { id, file, map });
                self.regions.len() - 1
            }
        };
        let map = &self.regions[at].map;
        Ok(Value::Region(at, map.pointer(), length.min(map.bytes())))
    }

    /// Whether a region holds what its shape says.
    fn check(
        &self,
        parameters: &[Parameter],
        at: usize,
        parameter: &Parameter,
        word: &str,
    ) -> Result<(), Failed> {
        let Value::Region(_, _, length) = self.all[at] else { return Ok(()) };
        match self.shaped(parameters, at) {
            Some(wanted) if wanted <= length => Ok(()),
            Some(wanted) => Err(Failed::new(format!(
                "{} = {word}: the kernel needs {wanted} bytes, but the file has {length}; extend it with \
                 truncate -s {wanted} {word}",
                parameter.name
            ))),
            None => {
                Err(Failed::new(format!("{}: its shape does not give a valid file size", parameter.name)))
            }
        }
    }

    /// Bytes that the region has by its shape; none when no region can be so large.
    pub(super) fn shaped(&self, parameters: &[Parameter], at: usize) -> Option<u64> {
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

    /// A whole number among the arguments that is not negative.
    pub(super) fn count(&self, at: usize) -> Option<u64> {
        // Shorter ones are followed by zeros, and a negative one is no size of anything.
        match self.all.get(at)? {
            Value::Number(bytes) => Some(u64::from_le_bytes(*bytes)),
            Value::Region(..) => None,
        }
    }

    /// A number, for built-in kernels.
    pub(super) fn number<T: Element>(&self, at: usize) -> T {
        match self.all.get(at) {
            Some(Value::Number(bytes)) => T::of(*bytes),
            _ => T::of([0; 8]),
        }
    }

    /// A region's numbers, for built-in kernels.
    pub(super) fn read<T: Element>(&self, at: usize) -> Result<&[T], Failed> {
        let (pointer, length) = self.alone::<T>(at)?;
        #[expect(unsafe_code, reason = "a region is plain memory")]
        // SAFETY: the region is mapped as long as self lives, from an address that fits every number on; any bytes are
        // one. No other argument of the kernel is the same region. Other programs that write there are as with any map.
        Ok(unsafe { std::slice::from_raw_parts(pointer, length) })
    }

    /// The same, to be changed; a kernel asks for each region once.
    #[expect(clippy::mut_from_ref, reason = "each argument is borrowed by itself")]
    pub(super) fn write<T: Element>(&self, at: usize) -> Result<&mut [T], Failed> {
        let (pointer, length) = self.alone::<T>(at)?;
        #[expect(unsafe_code, reason = "a region is plain memory")]
        // SAFETY: as in `read`; it is mapped to be written, because the signature says so.
        Ok(unsafe { std::slice::from_raw_parts_mut(pointer, length) })
    }

    /// Address and length of a region that no other argument is.
    fn alone<T: Element>(&self, at: usize) -> Result<(*mut T, usize), Failed> {
        let id = |value: &Value| match value {
            Value::Region(at, ..) => self.regions.get(*at).map(|region| region.id),
            Value::Number(_) => None,
        };
        let Some(value @ &Value::Region(_, pointer, length)) = self.all.get(at) else {
            return Err(Failed::new(format!("argument {at} is not a file")));
        };
        if self.all.iter().filter(|other| id(other) == id(value)).count() > 1 {
            return Err(Failed::new("a built-in kernel cannot use the same file for two arguments"));
        }
        Ok((pointer.cast(), length as usize / size_of::<T>()))
    }

    /// All of them, in order.
    pub(super) fn arguments(&self) -> impl Iterator<Item = Argument<'_>> {
        self.all.iter().map(|value| match *value {
            Value::Number(bytes) => Argument::Number(bytes),
            Value::Region(at, host, bytes) => {
                let Region { id, file, .. } = &self.regions[at];
                Argument::Region { id: *id, file, host, bytes: bytes as usize }
            }
        })
    }

    /// Address and bytes of a region, for those who map it once more.
    pub(super) fn place(&self, at: usize) -> Option<(usize, usize)> {
        match self.all.get(at)? {
            Value::Number(_) => None,
            Value::Region(_, pointer, length) => Some((pointer.expose_provenance(), *length as usize)),
        }
    }

    /// Where each value lies, as a compiled kernel takes them.
    pub(super) fn pointers(&self) -> Vec<*mut c_void> {
        let place = |value: &Value| match value {
            Value::Number(bytes) => bytes.as_ptr().cast_mut().cast(),
            Value::Region(_, pointer, _) => (&raw const *pointer).cast_mut().cast(),
        };
        self.all.iter().map(place).collect()
    }

    /// Have everything that was written reach the files.
    pub(super) fn sync(&self) -> Result<(), Failed> {
        self.regions.iter().try_for_each(|region| match &region.map {
            Map::Read(_) => Ok(()),
            Map::Written(map) => {
                map.flush().map_err(|e| Failed::new(format!("cannot write the output files: {e}")))
            }
        })
    }
}

fn number(parameter: &Parameter, word: &str) -> Result<[u8; 8], Failed> {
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
        Failed::new(format!("{} = {word}: expected a number of type {:?}", parameter.name, parameter.kind))
    })
}
