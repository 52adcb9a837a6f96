//! Exposes the leader's control files on this mount. Opening a file fetches its contents from the leader.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_fuse::{
    ControlFile, FIND, PersonalControl, QueryControl, SETTINGS, SetControl, SettingsEdit, WriteControl,
};
use kos_kernels::gpu_memory;
use kos_rpc::{Client, ControlInfo, cluster_files};
use kos_types::{PERSONAL_FILES, Result, Viewer, lock};

/// The interval at which the mount checks for a new leader. On a cluster member, the mount also checks for
/// new nodes at this interval.
const PERIOD: Duration = Duration::from_secs(1);
/// The interval at which every mount of a cluster refreshes its list of nodes. It is long, because a cluster
/// can have many machines that only mount.
const REFRESH_PERIOD: Duration = Duration::from_secs(30);

/// Beyond this number of departed job-only machines, a new machine takes over the place of a departed one in the list.
const DEPARTED_MAX: usize = 64;

/// The control files on this mount. A file's position in the list determines its inode number.
pub(crate) type ControlFileList = Arc<Mutex<Vec<ControlInfo>>>;

pub(crate) fn files(client: &Arc<Client>, data_dir: &Path, files: &[ControlInfo]) -> Vec<ControlFile> {
    let file = |info: ControlInfo| {
        let (reader, name) = (Arc::clone(client), info.path.clone());
        let read = move || read_control(&reader, &name);
        let (writer, name) = (Arc::clone(client), info.path.clone());
        // Forward writes to the leader. A write to a settings file edits the settings. A write to any other
        // control file is a command.
        //
        // A command does not need to sync this mount, because the leader makes the command's effects durable.
        // The `_sync` callback is therefore unused.
        let write = if SETTINGS.contains(&name.as_str()) {
            WriteControl::Settings(Box::new(move |edit, bytes| edit_settings(&writer, &name, edit, bytes)))
        } else {
            WriteControl::Commands(Box::new(move |bytes, _sync| writer.write_control(&name, bytes)))
        };
        let write = info.writable.then_some(write);
        if info.path == gpu_memory::FILE {
            // This file describes the local GPUs, so it is not fetched from the leader.
            let data_dir = data_dir.to_owned();
            let read = Box::new(move || gpu_memory::control_file_text(&data_dir).into_bytes());
            return ControlFile {
                path: info.path,
                read,
                live: info.live,
                write,
                query: None,
                personal: None,
            };
        }
        let ask = (info.path == FIND).then(|| {
            let client = Arc::clone(client);
            Box::new(move |name: &str| read_control(&client, &FIND.replace("help", name))) as QueryControl
        });
        let personal = PERSONAL_FILES.contains(&info.path.as_str()).then(|| {
            let (client, path) = (Arc::clone(client), info.path.clone());
            Box::new(move |viewer: &Viewer| read_personal(&client, &path, viewer)) as PersonalControl
        });
        ControlFile { path: info.path, read: Box::new(read), live: info.live, write, query: ask, personal }
    };
    files.iter().cloned().map(file).collect()
}

/// Returns the directory names of the machines that only run jobs.
fn job_machines(files: &[ControlInfo]) -> HashSet<String> {
    let names = files.iter().filter_map(|info| info.path.strip_prefix("nodes/")?.strip_suffix("/status"));
    names.filter(|name| name.starts_with(kos_rpc::WORKER_PREFIX)).map(str::to_owned).collect()
}

/// Adds files to the list without moving any. New job-only machines take the places of `departed` ones if there are many.
fn extend(shown: &mut Vec<ControlInfo>, mut new: Vec<ControlInfo>, departed: &HashSet<String>) {
    for (old, machine) in departed.iter().skip(DEPARTED_MAX).zip(job_machines(&new)) {
        let prefix = format!("nodes/{old}/");
        for info in shown.iter_mut() {
            if let Some(file) = info.path.strip_prefix(&prefix) {
                info.path = format!("nodes/{machine}/{file}");
                new.retain(|other| other.path != info.path);
            }
        }
    }
    shown.extend(new);
}

fn edit_settings(client: &Client, path: &str, edit: SettingsEdit, bytes: &[u8]) -> Result<()> {
    client.write_control(&edit.path(path), bytes)
}

fn read_control(client: &Client, path: &str) -> Vec<u8> {
    client.control(path).unwrap_or_else(|e| format!("error {e}\n").into_bytes())
}

fn read_personal(client: &Client, path: &str, viewer: &Viewer) -> Vec<u8> {
    read_control(client, &viewer.path(path))
}

/// Starts a thread that adds new control files to this mount, such as the files of newly joined nodes. The
/// thread also keeps the nodes' addresses up to date, because the mount needs them to find the next leader.
pub(crate) fn watch_for_new_files(
    client: Arc<Client>,
    data_dir: PathBuf,
    shown: ControlFileList,
    set: Arc<SetControl>,
) {
    thread::spawn(move || {
        let (mut known, mut refreshed, mut has_grown) = (None, Instant::now(), false);
        let mut hidden = HashSet::new();
        loop {
            let term = client.session().map(|(_, term)| term).ok();
            let is_due = has_grown || refreshed.elapsed() >= REFRESH_PERIOD;
            let reconnects = is_due && data_dir.join(cluster_files::JOINED).exists();
            if term.is_some()
                && (term != known || reconnects || data_dir.join(cluster_files::REPLICA_DIR).exists())
                && let Ok(mut new) = client.poll_control_files(reconnects)
            {
                let mut shown = lock(&shown);
                let departed = &job_machines(&shown) - &job_machines(&new);
                // A new leader does not list a machine until that machine has reconnected.
                let now_hidden = if term == known { departed } else { &departed & &hidden };
                new.retain(|info| shown.iter().all(|old| old.path != info.path));
                has_grown = !new.is_empty();
                // These names were hidden a period ago, so the kernel no longer caches them.
                extend(&mut shown, new, &(&now_hidden & &hidden));
                if has_grown || now_hidden != hidden {
                    hidden = &now_hidden & &job_machines(&shown);
                    set(files(&client, &data_dir, &shown), hidden.clone());
                }
                if reconnects {
                    refreshed = Instant::now();
                }
                known = term;
            }
            thread::sleep(PERIOD);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_stops_growing_as_job_only_machines_come_and_go() {
        let info = |path| ControlInfo { path, live: false, writable: false };
        let mut shown = vec![info("sys/health".to_owned())];
        for number in 0..10 * DEPARTED_MAX {
            let new = ["status", "labels"].map(|file| info(format!("nodes/worker-{number}/{file}")));
            let departed = job_machines(&shown);
            extend(&mut shown, new.to_vec(), &departed);
            assert!(shown.windows(2).any(|pair| pair == new), "machine {number}");
        }
        assert_eq!((shown.len(), shown[0].path.as_str()), (1 + 2 * (DEPARTED_MAX + 1), "sys/health"));
    }
}
