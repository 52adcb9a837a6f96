//! Sends requests through the metadata cache. A cached query needs no request, and any other request may
//! bring back leases and metadata for the cache.

use std::sync::Weak;
use std::time::Duration;

use kos_types::fabric::DeferredScope;
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Attr, Dirent, Error, ExtentMap, Ino, Kind, Result};

use super::metadata_cache::queried_inode;
use super::{Attachments, Client, answer, unexpected};
use crate::protocol::message::{MountRequest, MountResponse};
use crate::protocol::trailer::{LeasePurpose, ReadLeaseRequest};

/// Whether queued files could not be sent because their session is lost. Passes on any other error.
///
/// A lookup or `stat` must then be answered without sending them. It cannot wait for the next session, which starts
/// only after the caller has released its leases.
fn is_fenced(sent: Result<()>) -> Result<bool> {
    match sent {
        Err(e) if e.kind() == Kind::Fenced => Ok(true),
        sent => sent.map(|()| false),
    }
}

impl Client {
    /// Returns the response from the metadata cache if possible, and otherwise sends the request.
    pub(super) fn call(&self, request: &MountRequest) -> Result<MountResponse> {
        match queried_inode(request) {
            Some(ino) => {
                self.cached(request).unwrap_or_else(|| self.call_about(request, ino, LeasePurpose::Query))
            }
            None => {
                self.send_preceding(request, self.options.timeout)?;
                self.exchange(request, b"", &mut Attachments::default(), self.options.timeout)
            }
        }
    }

    pub(super) fn cached(&self, request: &MountRequest) -> Option<Result<MountResponse>> {
        if let Some(mut deferred) = self.queued() {
            if deferred
                .files
                .iter()
                .any(|file| matches!(request, MountRequest::List { .. }) && file.precedes(request))
            {
                return None;
            }
            if let Some(answer) = deferred.answer(request) {
                return Some(answer);
            }
        }
        self.metadata_cache.read(|cache, now| cache.get(now, request))
    }

    /// Sends a request, and asks for the read lease on one inode.
    pub(super) fn call_about(
        &self,
        request: &MountRequest,
        ino: Ino,
        purpose: LeasePurpose,
    ) -> Result<MountResponse> {
        self.send_preceding(request, self.options.timeout)?;
        let leases = self.metadata_cache.with(|cache, now| cache.request(now, vec![(ino, purpose)]));
        self.call_with_leases(request, leases, self.options.timeout)
    }

    /// Sends a request that gives up or asks for read leases, and adopts the leases in the response.
    pub(super) fn call_with_leases(
        &self,
        request: &MountRequest,
        leases: ReadLeaseRequest,
        timeout: Duration,
    ) -> Result<MountResponse> {
        let mut attached = Attachments { leases, ..Attachments::default() };
        let response = self.exchange(request, b"", &mut attached, timeout);
        let Attachments { leases, mut grants, registration, .. } = attached;
        if let Some(grants) = &mut grants {
            if let Some(offer) = grants.offer.take()
                && let Some(handler) = self.lease_handler.get().and_then(Weak::upgrade)
            {
                handler.offered(offer);
            }
            self.load_small_files(grants);
        }
        self.metadata_cache.with(|cache, now| {
            let grants = grants.filter(|_| registration == cache.registration);
            cache.complete(now, &leases, grants, response.as_ref().ok().map(|response| (request, response)));
        });
        response
    }

    /// Returns an inode's attributes. The times of a directory include its deferred creates.
    pub(super) fn current_attr(&self, ino: Ino) -> Result<Attr> {
        // The link count would depend on whether the leader has applied a queued mkdir yet.
        let has_subdirs = self.queued().is_some_and(|queue| queue.subdirs_of(ino).next().is_some());
        let is_stranded = has_subdirs && is_fenced(self.send_scope(DeferredScope::Inode(ino)))?;
        let changed = self.queued().and_then(|queue| queue.last_change(ino));
        let mut attr = if is_stranded {
            self.attr_with_stranded_subdirs(ino)
        } else {
            self.attributes(&MountRequest::Attr(ino))
        }?;
        if let Some(time) = changed.filter(|&time| time > attr.ctime) {
            (attr.mtime, attr.ctime) = (time, time);
        }
        Ok(attr)
    }

    /// Returns the attributes of a directory whose queued subdirectories must wait for the next session.
    fn attr_with_stranded_subdirs(&self, dir: Ino) -> Result<Attr> {
        // The next session may apply a mkdir at any moment, so repeat until the same ones are missing before and after
        // the query. The loop ends because nothing is queued until that session has emptied the queue.
        let mut missing = self.uncounted_subdirs(dir)?;
        loop {
            let attr = self.attributes(&MountRequest::Attr(dir))?;
            let before = std::mem::replace(&mut missing, self.uncounted_subdirs(dir)?);
            if before == missing {
                return Ok(Attr { nlink: attr.nlink.saturating_add(missing.len() as u32), ..attr });
            }
        }
    }

    /// Returns the queued subdirectories that the link count in an `Attr` response for `dir` leaves out.
    fn uncounted_subdirs(&self, dir: Ino) -> Result<Vec<Ino>> {
        let queued: Vec<_> = self.deferred().subdirs_of(dir).collect();
        if self.is_queued(dir) {
            return Ok(queued);
        }
        let mut missing = Vec::new();
        for ino in queued {
            match self.exchange(
                &MountRequest::Attr(ino),
                b"",
                &mut Attachments::default(),
                self.options.timeout,
            ) {
                Err(e) if e.kind() == Kind::Stale => missing.push(ino),
                response => drop(response?),
            }
        }
        Ok(missing)
    }

    /// Looks up a name. Also leases the inode that is found, unless other mounts keep changing the directory.
    pub(super) fn look_up(&self, dir: Ino, name: &[u8]) -> Result<Attr> {
        if let Some(attr) = self.queued().and_then(|queue| queue.lookup(dir, name)) {
            return self.with_queued_entries(attr);
        }
        let request = MountRequest::Lookup(dir, name.to_vec());
        let is_stranded = is_fenced(self.send_preceding(&request, self.options.timeout))?;
        let leases = self.metadata_cache.with(|cache, now| ReadLeaseRequest {
            for_result: cache.is_wanted(now, dir).then_some(LeasePurpose::Stat),
            ..cache.request(now, Vec::new())
        });
        match self.call_with_leases(&request, leases, self.options.timeout) {
            // The leader does not know the directory yet, so its only entries are the queued ones.
            Err(e) if is_stranded && e.kind() == Kind::Stale => Err(Error::new(Kind::NotFound, "lookup")),
            response => self.with_queued_entries(answer!(Attr, response)?),
        }
    }

    /// Updates a directory's attributes if it has entries that the leader does not know yet.
    fn with_queued_entries(&self, attr: Attr) -> Result<Attr> {
        let has_entries = self.queued().is_some_and(|queue| queue.last_change(attr.ino).is_some());
        if has_entries { self.current_attr(attr.ino) } else { Ok(attr) }
    }

    /// Lists a directory. If the listing can be cached, this fetches a full page even if fewer entries are
    /// wanted.
    pub(super) fn list_entries(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
        let request = |max: usize| MountRequest::List { dir, after, max: max.min(LIST_ENTRIES_MAX) as u32 };
        if let Some(response) = self.cached(&request(max)) {
            return answer!(Entries, response);
        }
        let is_cacheable = self.metadata_cache.read(|cache, now| cache.is_wanted(now, dir));
        let mut entries =
            answer!(Entries, self.call(&request(if is_cacheable { LIST_ENTRIES_MAX } else { max })))?;
        if is_cacheable {
            self.siblings.record(&entries);
        }
        entries.truncate(max);
        Ok(entries)
    }

    /// Returns the extents of a file range. After a few cache misses on the file, this also fetches the
    /// extents of a much larger range, to avoid further requests.
    pub(super) fn file_extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        let request = MountRequest::Extents { ino, off, len };
        if let Some(response) = self.cached(&request) {
            return answer!(Extents, response);
        }
        if let Some(window) = self.metadata_cache.with(|cache, _| cache.extent_window(ino)) {
            let start = off / window * window;
            let len = (off - start).saturating_add(len).div_ceil(window).saturating_mul(window);
            self.call(&MountRequest::Extents { ino, off: start, len })?;
        }
        answer!(Extents, self.call(&request))
    }
}
