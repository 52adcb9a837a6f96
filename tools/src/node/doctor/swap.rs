//! Warns if this machine encrypts its data directories, but can write file data to unencrypted swap.

use super::finding::{Finding, Level};
use crate::cli::settings;
use crate::node::encryption::devices::plain_swap;
use std::io::ErrorKind;

pub(super) fn check(host: &str) -> Vec<Finding> {
    let warning = |message: String| Finding::new(Level::Warning, "swap", host, message);
    let swaps = match (settings::key_command(), kos_types::procfs::read("/proc/swaps")) {
        (Ok(None), _) => return Vec::new(),
        (Err(failure), _) => return vec![warning(format!("not checked: {}", failure.message))],
        (_, Ok(swaps)) => swaps,
        (_, Err(error)) if error.kind() == ErrorKind::NotFound => String::new(),
        (_, Err(error)) => return vec![warning(format!("not checked: cannot read /proc/swaps: {error}"))],
    };
    let (areas, advice) = (plain_swap(&swaps), "can receive file data; encrypt it or turn it off");
    if areas.is_empty() {
        return vec![Finding::new(Level::Ok, "swap", host, "no unencrypted swap")];
    }
    areas
        .iter()
        .map(|area| warning(format!("the unencrypted swap area {} {advice}", area.display())))
        .collect()
}
