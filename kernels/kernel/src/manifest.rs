//! Parses `kernel.toml`, which declares a kernel's parameters and source files.

use serde::Deserialize;

use crate::partition::Axis;

/// The type of a scalar argument or of a file's elements, named as in Rust.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Number {
    U8,
    I32,
    U32,
    I64,
    U64,
    F32,
    F64,
}

impl Number {
    pub(crate) const fn bytes(self) -> u64 {
        match self {
            Self::U8 => 1,
            Self::I32 | Self::U32 | Self::F32 => 4,
            Self::I64 | Self::U64 | Self::F64 => 8,
        }
    }

    pub(crate) const fn c_type(self) -> &'static str {
        match self {
            Self::U8 => "unsigned char",
            Self::I32 => "int",
            Self::U32 => "unsigned",
            Self::I64 => "long long",
            Self::U64 => "unsigned long long",
            Self::F32 => "float",
            Self::F64 => "double",
        }
    }
}

/// Whether a kernel reads a file argument, writes it, or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    In,
    Out,
    InOut,
}

/// One dimension of a file argument's shape.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub(crate) enum Extent {
    Number(u64),
    /// The name of the integer argument whose value gives the dimension.
    Name(String),
}

/// One kernel parameter. It is a file if it has a direction, and a scalar otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Parameter {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) kind: Number,
    pub(crate) direction: Option<Direction>,
    /// The dimensions of a file argument. Their product is the minimum number of elements in the file.
    #[serde(default)]
    pub(crate) shape: Vec<Extent>,
}

/// The names of the kernel's source files, by language.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Source {
    pub(crate) cuda: Option<String>,
    pub(crate) c: Option<String>,
    pub(crate) wasm: Option<String>,
    pub(crate) opencl: Option<String>,
}

impl Source {
    /// Returns true if the kernel can run only on an OpenCL device.
    pub(crate) fn is_opencl_only(&self) -> bool {
        self.opencl.is_some() && self.files().count() == 1
    }

    /// Returns all declared source files. The kernel's version and signature cover these files.
    pub(crate) fn files(&self) -> impl Iterator<Item = &str> {
        let Self { cuda, c, wasm, opencl } = self;
        [cuda, c, wasm, opencl].into_iter().flatten().map(String::as_str)
    }
}

/// The contents of `kernel.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    /// The name of the entry function. It defaults to the name of the kernel's directory.
    #[serde(default)]
    pub(crate) entry: String,
    pub(crate) source: Source,
    /// An axis along which the grid may be split among tasks. Blocks with different indices on this axis must
    /// write to disjoint ranges.
    pub(crate) split: Option<Axis>,
    /// The size of each block's dynamic shared memory on NVIDIA's GPUs.
    pub(crate) shared_bytes: Option<u32>,
    #[serde(default, rename = "args")]
    pub(crate) arguments: Vec<Parameter>,
}

/// Returns whether a kernel's file may have this name. Names appear unescaped in the signed list of checksums.
pub(crate) fn is_file_name(file: &str) -> bool {
    !file.is_empty() && !file.contains(|c: char| c.is_control() || "/\\".contains(c))
}

impl Manifest {
    /// Parses and validates the manifest of the kernel `name`. Syntax errors include the line number.
    pub(crate) fn parse(name: &str, text: &str) -> Result<Self, String> {
        let mut manifest: Self = toml::from_str(text).map_err(|e| e.to_string())?;
        if manifest.entry.is_empty() {
            name.clone_into(&mut manifest.entry);
        }
        let is_word = |word: &str| {
            !word.starts_with(|c: char| c.is_ascii_digit())
                && !word.is_empty()
                && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        if !is_word(&manifest.entry) {
            return Err(format!("entry = {:?}: expected a function name", manifest.entry));
        }
        if let Some(file) = manifest.source.files().find(|file| !is_file_name(file)) {
            return Err(format!(
                "source {file:?}: expected the name of a file in the same directory as kernel.toml"
            ));
        }
        for parameter in &manifest.arguments {
            let name = &parameter.name;
            if parameter.direction.is_none() && !parameter.shape.is_empty() {
                return Err(format!(
                    "{name} has a shape, so it is a file argument: set direction = \"in\", \"out\" or \"inout\""
                ));
            }
            for extent in &parameter.shape {
                let is_count = |other: &Parameter| {
                    matches!(extent, Extent::Name(name) if *name == other.name)
                        && other.direction.is_none()
                        && !matches!(other.kind, Number::F32 | Number::F64)
                };
                if matches!(extent, Extent::Name(_)) && !manifest.arguments.iter().any(is_count) {
                    return Err(format!("shape of {name}: {extent:?} is not an integer argument"));
                }
            }
        }
        Ok(manifest)
    }
}
