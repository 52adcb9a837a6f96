//! The control files of the audit log and the operator role.

use std::sync::Arc;

use kos_core::keys;
use kos_fuse::{ControlFile, WriteControl};
use kos_types::{Error, Kind, Result, admin};

use super::view::DaemonView;
use crate::MetadataServer;

impl DaemonView {
    pub(super) fn admin_files(self: &Arc<Self>) -> Vec<ControlFile> {
        vec![
            self.admin_file(admin::AUDIT_FILE, MetadataServer::audit_log, MetadataServer::record_action),
            self.admin_file(
                admin::SYSLOG_FILE,
                |node| node.admin_setting(keys::SYSLOG),
                MetadataServer::set_syslog,
            ),
            self.admin_file(
                admin::OPERATORS_FILE,
                |node| node.admin_setting(keys::OPERATORS),
                MetadataServer::set_operators,
            ),
            // Mounts execute these commands themselves. Only the mount of an older release forwards them.
            self.admin_file(
                admin::COMMANDS_FILE,
                |_| Ok(admin::COMMANDS_HELP.to_owned()),
                |_, _| Err(kos_types::version::too_old("this mount")),
            ),
        ]
    }

    fn admin_file(
        self: &Arc<Self>,
        path: &'static str,
        read: fn(&MetadataServer) -> Result<String>,
        write: fn(&MetadataServer, &str) -> Result<()>,
    ) -> ControlFile {
        self.command_file(path, read, move |view, text| write(&view.node, text))
    }

    /// Creates a file that executes each write as one command, and logs why a command was refused.
    pub(super) fn command_file(
        self: &Arc<Self>,
        path: &'static str,
        read: fn(&MetadataServer) -> Result<String>,
        write: impl Fn(&Self, &str) -> Result<()> + Send + Sync + 'static,
    ) -> ControlFile {
        let view = Arc::clone(self);
        let execute = move |bytes: &[u8], _: &dyn Fn() -> Result<()>| {
            let done = match str::from_utf8(bytes.trim_ascii()) {
                // The handler receives an empty write when a program opens the file with `O_TRUNC`.
                Ok("") => Ok(()),
                Ok(text) => write(&view, text),
                Err(_) => Err(Error::new(Kind::Invalid, "expected UTF-8")),
            };
            done.inspect_err(|e| view.node.events().add("refused", &format!("{path}: {e}")))
        };
        ControlFile {
            write: Some(WriteControl::Commands(Box::new(execute))),
            ..self.file(path.into(), move |view| read(&view.node).unwrap_or_else(|e| format!("error {e}\n")))
        }
    }
}
