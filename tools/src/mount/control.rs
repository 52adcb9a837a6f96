//! The leader's control files, as a mount shows them: each is read there when it is opened here.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use kos_fuse::{AddControl, AskControl, ControlFile, Edit, FIND, SETTINGS, WriteControl};
use kos_kernels::gpu_memory;
use kos_rpc::{Client, ControlInfo};
use kos_types::{Kind, Result, lock};

/// Between two looks whether another daemon answers.
const PERIOD: Duration = Duration::from_secs(1);

/// All that are shown, in the order that gave them their inodes.
pub(crate) type Shown = Arc<Mutex<Vec<ControlInfo>>>;

pub(crate) fn files(client: &Arc<Client>, state: &Path, files: &[ControlInfo]) -> Vec<ControlFile> {
    let file = |info: ControlInfo| {
        let (reader, name) = (Arc::clone(client), info.path.clone());
        let read = move || read_control(&reader, &name);
        let (writer, name) = (Arc::clone(client), info.path.clone());
        // What is to be stable then is stable with the daemon: nothing waits here.
        let write = if SETTINGS.contains(&name.as_str()) {
            WriteControl::Settings(Box::new(move |edit, bytes| edit_settings(&writer, &name, edit, bytes)))
        } else {
            WriteControl::Commands(Box::new(move |bytes, _sync| writer.write_control(&name, bytes)))
        };
        let write = info.writable.then_some(write);
        if info.path == gpu_memory::FILE {
            // Of this machine, wherever the others are.
            let state = state.to_owned();
            let read = Box::new(move || gpu_memory::line(&state).into_bytes());
            return ControlFile { path: info.path, read, live: info.live, write, ask: None };
        }
        let ask = (info.path == FIND).then(|| {
            let client = Arc::clone(client);
            Box::new(move |name: &str| read_control(&client, &FIND.replace("help", name))) as AskControl
        });
        ControlFile { path: info.path, read: Box::new(read), live: info.live, write, ask }
    };
    files.iter().cloned().map(file).collect()
}

fn edit_settings(client: &Client, path: &str, edit: Edit, bytes: &[u8]) -> Result<()> {
    match client.write_control(&edit.path(path), bytes) {
        Err(e) if e.kind() == Kind::NotFound => {}
        done => return done,
    }
    // A leader of 0.1.0 can only replace the whole text, so a bad line fails the close. It ignores an empty text.
    if edit.only_checks {
        return Ok(());
    }
    let text = [if edit.appends { client.control(path)? } else { Vec::new() }, bytes.to_vec()].concat();
    client.write_control(path, if text.is_empty() { b"\n" } else { &text })
}

fn read_control(client: &Client, path: &str) -> Vec<u8> {
    client.control(path).unwrap_or_else(|e| format!("error {e}\n").into_bytes())
}

/// Nodes that belong to the cluster later have files, too: the daemon that knows them is another one.
pub(crate) fn follow(client: Arc<Client>, state: PathBuf, shown: Shown, add: Arc<AddControl>) {
    thread::spawn(move || {
        let mut known = None;
        loop {
            let term = client.session().map(|(_, term)| term).ok();
            if term.is_some()
                && term != known
                && let Ok(mut new) = client.control_files()
            {
                let mut shown = lock(&shown);
                new.retain(|info| shown.iter().all(|old| old.path != info.path));
                add(files(&client, &state, &new));
                shown.extend(new);
                known = term;
            }
            thread::sleep(PERIOD);
        }
    });
}
