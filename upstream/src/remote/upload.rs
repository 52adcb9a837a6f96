//! Uploads one object, without replacing an object that somebody else has written.
//!
//! Each object's metadata names its writer and its source. An upload can therefore recognise its own earlier
//! work after a crash or a lost response, without any local state.

use super::bucket::Bucket;
use super::retry::Retry;
use crate::error::{Error, Result};
use http::HeaderMap;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, MultipartId, ObjectStore as _, PutMode, PutOptions, PutPayload, UpdateVersion,
};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;
use std::thread;

/// The smallest part of a multipart upload. Files up to this size are uploaded in one request.
pub(crate) const PART_BYTES_MIN: u64 = 8 << 20;
/// The memory budget for the parts that one upload sends concurrently. A single part may exceed it only for a
/// stream, whose total size is unknown.
const BUFFER_BYTES: u64 = 128 << 20;
/// S3's limit on the number of parts.
const PARTS_MAX: u64 = 10_000;
const PART_THREADS: u64 = 8;
const WRITER: Attribute = Attribute::Metadata(Cow::Borrowed("kos-writer"));
const SOURCE: Attribute = Attribute::Metadata(Cow::Borrowed("kos-source"));

pub(crate) struct Upload<'a> {
    pub(crate) bucket: &'a Bucket,
    pub(crate) path: &'a str,
    /// An ID of the uploader, stored in the object's metadata. An existing object is replaced only if it has
    /// the same ID.
    pub(crate) writer: &'a str,
    /// An ID of the contents, stored in the object's metadata. An object that already has this ID is up to
    /// date.
    pub(crate) source: &'a str,
    pub(crate) retry: Retry<'a>,
}

/// Returns the size of a part. If the total size is unknown, the parts grow from 16 MiB to 512 MiB.
fn part_bytes(size: Option<u64>, index: u64) -> u64 {
    match size {
        Some(size) => size.div_ceil(PARTS_MAX).max(PART_BYTES_MIN),
        None => (2 * PART_BYTES_MIN) << (index / 1000).min(5),
    }
}

/// Cuts the input into parts for the uploading threads.
struct PartReader<R> {
    input: R,
    size: Option<u64>,
    /// The index of the next part, or `None` after the last part or an error.
    next: Option<u64>,
}

impl<R: Read> PartReader<R> {
    /// Reads the next part for the upload thread with the index `thread`, and returns the part's index and
    /// data. Returns `None` at the end of the input. To stay within `BUFFER_BYTES`, also returns `None` to
    /// higher-numbered threads if the parts are large.
    fn read(&mut self, thread: u64) -> Result<Option<(u64, PutPayload)>> {
        let has_memory =
            |index: &mut u64| thread == 0 || (thread + 1) * part_bytes(self.size, *index) <= BUFFER_BYTES;
        let Some(index) = self.next.take_if(has_memory) else { return Ok(None) };
        let len = part_bytes(self.size, index);
        let mut data = Vec::with_capacity(len as usize);
        if self.input.by_ref().take(len).read_to_end(&mut data)? == 0 && index > 0 {
            return Ok(None);
        }
        if index == PARTS_MAX {
            return Err(Error::other("the stream exceeds the limit of 2.9 TiB"));
        }
        self.next = Some(index + 1);
        Ok(Some((index, data.into())))
    }
}

impl Upload<'_> {
    /// Whether the object already has these contents. Fails if it belongs to another writer.
    pub(crate) fn is_done(&self) -> Result<bool> {
        Ok(self.retry.run(|| self.condition())?.is_none())
    }

    /// Returns the precondition that keeps the upload from overwriting a concurrent change, or `None` if the
    /// object is already up to date.
    fn condition(&self) -> Result<Option<PutMode>> {
        let Some((object, metadata)) = self.bucket.stat(self.path)? else { return Ok(Some(PutMode::Create)) };
        let has = |name, value: &str| metadata.get(&name).is_some_and(|found| found.as_ref() == value);
        if !has(WRITER, self.writer) {
            return Err(Error::other(
                "the existing object was not written by this export, so it is not replaced",
            ));
        }
        let version = UpdateVersion { e_tag: Some(format!("\"{}\"", object.version)), version: None };
        Ok((!has(SOURCE, self.source)).then_some(PutMode::Update(version)))
    }

    /// Runs `request`, the conditional write that makes the object visible. Each attempt first checks who
    /// wrote the existing object. This protects other writers' objects even if the server ignores
    /// preconditions, unless they are written between the check and the request.
    fn commit<T>(&self, request: impl Fn(PutMode) -> Result<T>) -> Result<()> {
        self.retry.run(|| self.condition()?.map(&request).transpose()).map(drop)
    }

    fn metadata(&self) -> Attributes {
        Attributes::from_iter([(WRITER, self.writer.to_owned()), (SOURCE, self.source.to_owned())])
    }

    /// Uploads the object in one request.
    pub(crate) fn send(&self, data: Vec<u8>) -> Result<()> {
        let (key, data) = (self.bucket.key(self.path)?, PutPayload::from(data));
        self.commit(|mode| {
            let options = PutOptions { mode, attributes: self.metadata(), ..PutOptions::default() };
            self.bucket.call(async |store| store.put_opts(&key, data.clone(), options.clone()).await)
        })
    }

    /// Uploads the object in parts. It appears only if all of `input` has been read without an error.
    pub(crate) fn send_parts(&self, input: impl Read + Send, size: Option<u64>) -> Result<()> {
        if part_bytes(size, 0) > BUFFER_BYTES {
            return Err(Error::other(format_args!(
                "the file exceeds {} GiB",
                (BUFFER_BYTES * PARTS_MAX) >> 30
            )));
        }
        let (bucket, key) = (self.bucket, self.bucket.key(self.path)?);
        let create =
            || bucket.call(async |store| store.create_multipart_opts(&key, self.metadata().into()).await);
        let id = self.retry.run(create)?;
        let parts = self.put_parts(&key, &id, PartReader { input, size, next: Some(0) });
        parts.and_then(|parts| self.complete(&key, &id, &parts)).map_err(|error| {
            match bucket.call(async |store| store.abort_multipart(&key, &id).await) {
                Ok(()) => error,
                Err(abort) => {
                    Error::new(error.failure, format!("{error}; cannot discard the uploaded parts: {abort}"))
                }
            }
        })
    }

    fn put_parts(
        &self,
        key: &Path,
        id: &MultipartId,
        reader: PartReader<impl Read + Send>,
    ) -> Result<Vec<PartId>> {
        let (reader, parts, failure) = (Mutex::new(reader), Mutex::new(BTreeMap::new()), Mutex::new(None));
        let work = |thread| -> Result<()> {
            while failure.lock().is_none() {
                let Some((index, data)) = reader.lock().read(thread)? else { break };
                let put = || {
                    self.bucket
                        .call(async |store| store.put_part(key, id, index as usize, data.clone()).await)
                };
                let part = self.retry.run(put)?;
                parts.lock().insert(index, part);
            }
            Ok(())
        };
        thread::scope(|scope| {
            for thread in 0..PART_THREADS {
                let (work, failure) = (&work, &failure);
                scope.spawn(move || work(thread).unwrap_or_else(|error| *failure.lock() = Some(error)));
            }
        });
        failure.into_inner().map_or_else(|| Ok(parts.into_inner().into_values().collect()), Err)
    }

    fn complete(&self, key: &Path, id: &MultipartId, parts: &[PartId]) -> Result<()> {
        self.commit(|mode| {
            // Set the precondition header directly, because `object_store` has no parameter for it in a
            // multipart upload.
            let (name, value) = match &mode {
                PutMode::Update(UpdateVersion { e_tag: Some(etag), .. }) => (IF_MATCH, etag.as_str()),
                _ => (IF_NONE_MATCH, "*"),
            };
            let headers = HeaderMap::from_iter([(name, value.parse().map_err(Error::other)?)]);
            self.bucket.call_with_headers(&headers, async |store| {
                store.complete_multipart(key, id, parts.to_vec()).await
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_documented_sizes() {
        let capacity = |size| (0..PARTS_MAX).map(|index| part_bytes(size, index)).sum::<u64>();
        assert_eq!((capacity(None) * 10) >> 40, 29);
        for size in [1, PART_BYTES_MIN * PARTS_MAX + 1, 1250 << 30] {
            assert!(capacity(Some(size)) >= size && part_bytes(Some(size), 0) <= BUFFER_BYTES);
        }
    }

    #[test]
    fn large_parts_are_left_to_the_first_thread() {
        let mut reader = PartReader { input: &b"data"[..], size: Some(1 << 40), next: Some(0) };
        let lengths =
            [1, 0, 0].map(|thread| reader.read(thread).expect("read").map(|part| part.1.content_length()));
        assert_eq!(lengths, [None, Some(4), None]);
    }
}
