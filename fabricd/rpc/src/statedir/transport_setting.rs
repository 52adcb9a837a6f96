//! The `shard-transport` setting, which says whether this machine sends file data over RDMA.

use std::path::Path;
use std::str::FromStr;
use std::sync::OnceLock;
use std::{fmt, fs, io};

use kos_types::{Error, Result, atomic_file};

const FILE: &str = "shard-transport";
/// The kernel's limit for the name of an RDMA device.
const DEVICE_NAME_BYTES_MAX: usize = 63;

static CURRENT: OnceLock<TransportSetting> = OnceLock::new();

/// The transport between mounts and storage nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TransportSetting {
    #[default]
    Tcp,
    /// RDMA, through the named adapter if there is a name.
    Rdma(Option<String>),
}

impl TransportSetting {
    pub(crate) fn current() -> &'static Self {
        CURRENT.get().unwrap_or(&Self::Tcp)
    }

    /// Makes this process use the setting of a data directory. Only the first call has an effect.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn load(state: &Path) -> Result<()> {
        let stored = Self::read(state)?;
        CURRENT.get_or_init(|| stored);
        Ok(())
    }

    /// # Errors
    /// If the data directory has a setting that is unreadable or invalid.
    pub fn read(state: &Path) -> Result<Self> {
        let path = state.join(FILE);
        match fs::read_to_string(&path).and_then(|text| text.parse().map_err(io::Error::other)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Self::Tcp),
            stored => stored.map_err(|e| Error::io(&path.to_string_lossy(), &e)),
        }
    }

    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, state: &Path) -> io::Result<()> {
        atomic_file::write(state, FILE, format!("{self}\n"))
    }
}

impl fmt::Display for TransportSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp => f.write_str("tcp"),
            Self::Rdma(None) => f.write_str("rdma"),
            Self::Rdma(Some(device)) => write!(f, "rdma:{device}"),
        }
    }
}

impl FromStr for TransportSetting {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let (kind, device) =
            text.split_once(':').map_or((text, None), |(kind, device)| (kind, Some(device.trim())));
        let is_name = |name: &str| {
            (1..=DEVICE_NAME_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        };
        match kind.trim().to_ascii_lowercase().as_str() {
            "tcp" if device.is_none() => Ok(Self::Tcp),
            "rdma" if device.is_none_or(is_name) => Ok(Self::Rdma(device.map(str::to_owned))),
            _ => Err(format!(
                "{text:?} is not a transport; use tcp, rdma, or rdma:ADAPTER, such as rdma:mlx5_0"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_is_parsed_as_people_type_it() {
        for (text, stored) in [("TCP\n", "tcp"), (" rdma", "rdma"), ("RDMA: mlx5_0", "rdma:mlx5_0")] {
            assert_eq!(text.parse::<TransportSetting>().expect("valid").to_string(), stored);
        }
        for text in ["", "on", "tcp:eth0", "rdma:", "rdma:mlx5_0:1", "rdma:a,b"] {
            assert!(text.parse::<TransportSetting>().is_err(), "{text}");
        }
    }
}
