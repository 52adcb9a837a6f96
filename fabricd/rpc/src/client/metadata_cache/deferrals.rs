//! Remembers the directories in which the leader has recently allowed this mount to defer creates.

use std::collections::HashMap;

use kos_types::{FileKind, Ino, Op};

use super::MetadataCache;
use super::inode::SettingsAge;
use crate::protocol::trailer::{InheritedSettings, InodeMetadata};

/// The maximum number of directories. A full table is emptied.
const DIRS_MAX: usize = 4096;

/// For each directory: the user who may defer creates, and the settings that the files get.
#[derive(Debug, Default)]
pub(super) struct Deferrals(HashMap<Ino, (u32, InheritedSettings, SettingsAge)>);

impl Deferrals {
    pub(super) fn record(&mut self, created: &InodeMetadata, age: SettingsAge) {
        if let Some(settings @ InheritedSettings { deferral: Some(deferral), .. }) = created.inherited {
            if self.0.len() >= DIRS_MAX {
                self.0.clear();
            }
            self.0.insert(deferral.dir, (created.attr.uid, settings, age));
        }
    }
}

impl MetadataCache {
    /// Returns the settings of a file that `uid` creates in `dir`, or `None` if the create must not be deferred.
    pub(crate) fn settings_for_create(&self, now: u64, dir: Ino, uid: u32) -> Option<InheritedSettings> {
        self.deferral(now, dir).and_then(|(owner, settings)| (owner == uid).then_some(settings))
    }

    /// Returns the user who may defer creates in `dir`, and the settings of the new files.
    pub(crate) fn deferral(&self, now: u64, dir: Ino) -> Option<(u32, InheritedSettings)> {
        let &(owner, settings, age) = self.deferrals.0.get(&dir)?;
        let is_current = age.generation == self.settings_generation && age.has_credit(self.settings_age(now));
        (is_current && self.is_live(now)).then_some((owner, settings))
    }

    /// Extends a directory's permission to a subdirectory whose own creation is deferred.
    pub(crate) fn inherit_deferral(&mut self, parent: Ino, dir: Ino) {
        let dirs = &mut self.deferrals.0;
        if let Some(&permission) = dirs.get(&parent).filter(|_| dirs.len() < DIRS_MAX) {
            dirs.insert(dir, permission);
        }
    }

    /// Drops a directory's permission before a change that may end it, or whose response will replace it.
    pub(crate) fn end_deferral(&mut self, op: &Op) {
        if let Op::Create { parent: ino, kind: FileKind::File, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. } = op
        {
            self.deferrals.0.remove(ino);
        }
    }
}
