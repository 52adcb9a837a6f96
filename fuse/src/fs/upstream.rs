//! Connects directories to remote buckets and model hubs. Also forwards messages to the leader from fetchers,
//! the processes that transfer the data of those directories.

use std::sync::atomic::Ordering;

use kos_types::upstream::{
    CALL_XATTR, FetcherCommand, FetcherQuery, LinkDirection, LinkOwner, MESSAGE_BYTES_MAX, UpstreamRequest,
    UpstreamResponse,
};
use kos_types::{Attr, Error, Fabric, FileKind, Ino, Kind, Result, XattrMode};

use super::{Caller, Fs, InodeDomain, is_privileged};
use crate::file::OpenFile;

/// Decodes a query from a fetcher, the process that downloads a directory's data from a bucket or model hub.
/// The query is hex-encoded in the name of an extended attribute. Returns `None` if the name holds no query.
pub(super) fn fetcher_query(name: &[u8]) -> Option<FetcherQuery> {
    let hex = name.strip_prefix(CALL_XATTR.as_bytes())?.strip_prefix(b".")?;
    let bytes = hex.chunks(2).map(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok());
    postcard::from_bytes(&bytes.collect::<Option<Vec<u8>>>()?).ok()
}

impl<F: Fabric> Fs<F> {
    /// Records two facts about a newly opened file: whether it mirrors a file in a bucket or model hub, and
    /// whether it may be the temporary file of a download. A download's zeros must not be stored as holes.
    pub(super) fn note_upstream_open(&self, file: &OpenFile, attr: &Attr) {
        if attr.is_upstream() {
            self.has_upstream_files.store(true, Ordering::Relaxed);
        }
        let users = &mut file.state().users;
        (users.is_upstream, users.keeps_zeros) = (attr.is_upstream(), attr.is_evictable() && attr.nlink == 0);
    }

    /// Whether `ino` is an open file in an upstream directory (one that mirrors a bucket or model hub).
    pub(crate) fn is_open_upstream(&self, ino: Ino) -> bool {
        self.has_upstream_files.load(Ordering::Relaxed)
            && self.files.find(ino).is_some_and(|file| {
                let state = file.state();
                state.users.is_upstream && state.opens.any()
            })
    }

    /// Returns the open files, except those that mirror a bucket or model hub. The
    /// pages of those files may stay locked until a download ends.
    pub(crate) fn inodes_with_droppable_pages(&self) -> Vec<Ino> {
        self.files.open_files().into_iter().filter(|&ino| !self.is_open_upstream(ino)).collect()
    }

    /// Makes `dir` mirror a remote location (`user.kos.upstream`) or upload its files to one
    /// (`user.kos.export`). `direction` selects the attribute, and `value` names the location.
    pub(crate) fn link_dir(
        &self,
        dir: Ino,
        direction: LinkDirection,
        (value, mode): (&[u8], XattrMode),
        caller: Caller,
    ) -> Result<()> {
        InodeDomain::of(dir).check_stored()?;
        match (mode, self.fabric.xattrs(dir)?.iter().any(|name| name == direction.xattr())) {
            (XattrMode::Create, true) => return Err(Error::new(Kind::Exists, "xattr")),
            (XattrMode::Replace, false) => return Err(Error::new(Kind::NoAttr, "xattr")),
            _ => {}
        }
        let (attr, user) = (self.fabric.attr(dir)?, caller.submitter(self.idmapped));
        // The process that transfers the directory's data runs as the directory's owner, even if root sets
        // the attribute. The leader refuses any caller other than root and the owner.
        let owner = if is_privileged(user.uid) && attr.uid != user.uid {
            LinkOwner { uid: attr.uid, gid: attr.gid, groups: Vec::new() }
        } else {
            LinkOwner { uid: user.uid, gid: user.gid, groups: user.groups }
        };
        let remote = String::from_utf8(value.to_vec())
            .map_err(|_| Error::new(Kind::Invalid, "the value is not UTF-8"));
        let linked = remote
            .and_then(|remote| self.fabric.upstream(UpstreamRequest::Link { dir, direction, remote, owner }));
        self.leases.names.forget_attr(dir);
        // The reason may quote the address, and every user can read the event.
        let hidden =
            Error::new(Kind::Invalid, "the value was refused; `kos upstream` and `kos export` explain why");
        linked.map(drop).inspect_err(|e| {
            let is_public =
                e.kind() != Kind::Invalid || attr.mode & 0o004 != 0 && is_privileged(caller.uid());
            self.report_invalid_xattr(direction.xattr(), if is_public { e } else { &hidden });
        })
    }

    pub(crate) fn run_fetcher_command(&self, handle: Ino, command: FetcherCommand) -> Result<()> {
        InodeDomain::of(handle).check_stored()?;
        if matches!(command, FetcherCommand::Fill(_)) {
            self.files.flush(handle)?;
        }
        self.fabric.upstream(UpstreamRequest::Command { handle, command }).map(drop)
    }

    pub(super) fn answer_fetcher_query(&self, ino: Ino, query: FetcherQuery) -> Result<Vec<u8>> {
        if ino.view() != 0 {
            return Err(Error::new(Kind::NoAttr, "xattr"));
        }
        let changes_before = self.fetch_waiters.changes();
        let response = match query {
            FetcherQuery::Contents => UpstreamResponse::Contents(self.read_small_file(ino)?),
            _ => self.fabric.upstream(UpstreamRequest::Query { ino, query })?,
        };
        if let UpstreamResponse::Tasks { changes, .. } = response {
            self.fetch_waiters.polled(changes_before, changes);
        }
        postcard::to_vec(&response)
            .map_err(|e| Error::new(Kind::Io, format!("cannot encode a response: {e}")))
    }

    fn read_small_file(&self, ino: Ino) -> Result<Vec<u8>> {
        let attr = self.attr(ino)?;
        if attr.kind != FileKind::File || attr.size > MESSAGE_BYTES_MAX as u64 {
            return Err(Error::new(Kind::TooLarge, "not a small regular file"));
        }
        let mut contents = vec![0; attr.size as usize];
        let len = self.files.read(ino, 0, &mut contents)?;
        contents.truncate(len);
        Ok(contents)
    }

    /// Returns the value of `user.kos.here`, which reports how much data has been downloaded from a bucket or
    /// model hub.
    pub(super) fn here_xattr(&self, ino: Ino) -> Result<Vec<u8>> {
        let is_upstream = ino.view() == 0 && self.fabric.attr(ino)?.is_upstream();
        match is_upstream.then(|| self.fabric.upstream(UpstreamRequest::Here(ino))).transpose()? {
            Some(UpstreamResponse::Contents(value)) => Ok(value),
            _ => Err(Error::new(Kind::NoAttr, "not in an upstream directory")),
        }
    }
}
