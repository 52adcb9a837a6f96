//! The settings that tell `kos` where to find the mount, the data directories and the configuration file.

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use std::path::PathBuf;

pub(crate) const MOUNT_DEFAULT: &str = "/kos";

/// The environment variable that selects a different configuration file.
pub(crate) const CONFIG_VARIABLE: &str = "KOS_CONFIG";

/// The `--state` option, which gives a node's data directories.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct DataDirArgs {
    /// Data directory of the node. For a node with several disks, repeat the option; the first directory identifies the node
    #[arg(long = "state", value_name = "DIR", env = "KOS_STATE", default_value = "/var/lib/kosfs", value_hint = clap::ValueHint::AnyPath, value_parser = PathBufValueParser::new().try_map(one_directory))]
    pub(crate) states: Vec<PathBuf>,
    /// Whether the configuration file names the first directory.
    #[arg(skip)]
    pub(crate) is_configured: bool,
}

/// Refuses `/a,/b`, which is a valid path but is meant as two, unless an earlier release has already created it.
fn one_directory(path: PathBuf) -> Result<PathBuf, &'static str> {
    let is_list = path.to_string_lossy().split(',').skip(1).any(|rest| rest.trim_start().starts_with('/'));
    if is_list && !path.exists() {
        return Err("give each directory as a separate value, not as a list with commas");
    }
    Ok(path)
}

const CONFIG_DEFAULT: &str = "/etc/kosfs.toml";

/// Returns the configuration file that the environment names.
pub(crate) fn named_config_file() -> Option<PathBuf> {
    std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

pub(crate) fn config_file() -> PathBuf {
    named_config_file().unwrap_or_else(|| CONFIG_DEFAULT.into())
}
