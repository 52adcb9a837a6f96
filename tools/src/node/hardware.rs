//! Stores the choice of cores and devices for jobs in the data directory, where the machine's agents read it.

use kos_kernels::HardwareSettings;

use crate::cli::hardware::HardwareArgs;
use crate::cli::{Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::process::daemon::DaemonProcess;

/// Updates the stored settings with the options that were given.
pub(crate) fn store(data_dir: &DataDir, args: &HardwareArgs) -> Outcome<()> {
    let path = data_dir.path.join(HardwareSettings::FILE);
    let stored =
        HardwareSettings::load(&data_dir.path).map_err(|error| Failure::io("read", &path, &error))?;
    let mut settings = stored.clone();
    args.apply(&mut settings);
    if settings == stored {
        return Ok(());
    }
    if let Some(cpus) = settings.cpus.filter(|_| settings.cpus != stored.cpus)
        && let Ok(cores) = std::thread::available_parallelism()
        && cpus > cores
    {
        return Err(Failure::new(format!("--cpus {cpus}: this machine has only {cores} usable cores")));
    }
    let written = serde_json::to_vec(&settings)
        .map_err(Into::into)
        .and_then(|json| data_dir.write(HardwareSettings::FILE, &json));
    written.map_err(|error| Failure::io("write to", &path, &error))?;
    if DaemonProcess::find(data_dir)?.is_some() || DaemonProcess::find_store(data_dir)?.is_some() {
        print_line(
            "the new choice of cores and devices takes effect when the node restarts; run kos down, then kos up",
        );
    }
    Ok(())
}
