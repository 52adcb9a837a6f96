//! Attribute changes that wait for a new file's first commit.
//!
//! Programs such as tar set a file's times, owner and mode between writing and closing it. A client mount
//! buffers these changes, which saves a round trip for each. Other mounts still see them at once, because
//! their stat(2) recalls the file's lease and so forces the commit.

use kos_types::{Attr, SetAttr, Time, TimeChange};

const PERMISSION_BITS: u32 = 0o777;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BufferedAttrs {
    mode: Option<u32>,
    gid: Option<u32>,
    atime: Option<Time>,
    pub(super) mtime: Option<Time>,
    ctime: Time,
}

impl BufferedAttrs {
    /// Merges `set` into the buffered changes of a file whose current attributes are `attr`. Returns `None`
    /// if the change cannot be buffered and must go to the leader. That applies to a new size, a new owner,
    /// and any mode with the setuid, setgid or sticky bit.
    pub(super) fn with(self, set: &SetAttr, attr: &Attr, now: Time) -> Option<Self> {
        let mode = set.mode.map(|mode| mode & 0o7777);
        let is_plain = (attr.mode | mode.unwrap_or(0)) & !PERMISSION_BITS == 0;
        let time = |change| if let TimeChange::Set(time) = change { time } else { now };
        (is_plain && set.size.is_none() && set.uid.is_none_or(|uid| uid == attr.uid)).then(|| Self {
            mode: mode.or(self.mode),
            gid: set.gid.or(self.gid),
            atime: set.atime.map(time).or(self.atime),
            mtime: set.mtime.map(time).or(self.mtime),
            ctime: now,
        })
    }

    pub(super) fn apply(&self, attr: &mut Attr) {
        attr.mode = self.mode.map_or(attr.mode, |mode| attr.mode & !PERMISSION_BITS | mode);
        attr.gid = self.gid.unwrap_or(attr.gid);
        attr.atime = self.atime.unwrap_or(attr.atime);
        attr.mtime = self.mtime.unwrap_or(attr.mtime);
        attr.ctime = attr.ctime.max(self.ctime);
    }

    /// Formats the changes as `MODE GID ATIME MTIME CTIME`. A dash stands for an attribute that is unchanged.
    pub(super) fn to_words(self) -> String {
        let ids = [self.mode, self.gid].map(|id| id.map(|id| id.to_string()));
        let times = [self.atime, self.mtime, Some(self.ctime)]
            .map(|time| time.map(|time| format!("{}:{}", time.secs, time.nanos)));
        ids.iter().chain(&times).map(|word| word.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn from_words(words: &str) -> Option<Self> {
        let [mode, gid, atime, mtime, ctime] = words.split(' ').collect::<Vec<_>>()[..] else { return None };
        let time = |word: &str| {
            let (secs, nanos) = word.split_once(':')?;
            Some(Time { secs: secs.parse().ok()?, nanos: nanos.parse().ok()? })
        };
        Some(Self {
            mode: mode.parse().ok(),
            gid: gid.parse().ok(),
            atime: time(atime),
            mtime: time(mtime),
            ctime: time(ctime)?,
        })
    }

    pub(super) fn to_change(self) -> SetAttr {
        let (atime, mtime) = (self.atime.map(TimeChange::Set), self.mtime.map(TimeChange::Set));
        SetAttr { mode: self.mode, gid: self.gid, atime, mtime, ..SetAttr::default() }
    }
}
