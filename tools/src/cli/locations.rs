//! The settings that tell `kos` where to find the mount, the data directories and the configuration file.

use std::path::PathBuf;

pub(crate) const MOUNT_DEFAULT: &str = "/kos";

/// The environment variable that selects a different configuration file.
pub(crate) const CONFIG_VARIABLE: &str = "KOS_CONFIG";

/// The `--state` option, which gives a node's data directories.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct DataDirArgs {
    /// Data directory of the node. For a node with several disks, repeat the option; the first directory identifies the node
    #[arg(long = "state", value_name = "DIR", env = "KOS_STATE", default_value = "/var/lib/kosfs")]
    pub(crate) states: Vec<PathBuf>,
    /// Whether the configuration file names the first directory.
    #[arg(skip)]
    pub(crate) is_configured: bool,
}

const CONFIG_DEFAULT: &str = "/etc/kosfs.toml";

/// Returns the configuration file that the environment names.
pub(crate) fn named_config_file() -> Option<PathBuf> {
    std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

pub(crate) fn config_file() -> PathBuf {
    named_config_file().unwrap_or_else(|| CONFIG_DEFAULT.into())
}
