//! Stores the sessions of mounts in the metadata. This serves two purposes:
//! - Commands are rejected if their session has been fenced.
//! - The reply to each command is stored, so that a retried command is applied only once.

use alloc::vec::Vec;

use kos_types::{
    Attr, Error, IdempotencyKey, Ino, JobId, Kind, Op, Origin, Reply, Result, Seq, SessionId, Snapshot,
    limits,
};

use crate::record::{RecordReader, SessionRecord};
use crate::txn::Txn;
use crate::{MetadataRead, fences, job, keys, record};

/// The maximum number of stored replies that one command deletes, which keeps commands short.
const DELETE_BATCH: usize = 64;

/// Decides whether a command may run. If the command is a retry and was already applied, returns the stored
/// reply. Any other command is rejected if the sender's session has been fenced (cut off).
pub(crate) fn admit<T: MetadataRead>(txn: &mut Txn<'_, T>, origin: &Origin) -> Result<Option<Reply>> {
    if origin.session == SessionId::default() {
        return origin.idempotency_key.map_or(Ok(None), |once| stored_reply(txn, once));
    }
    // Look for a stored reply first: an applied command must report success even if its session has since
    // ended.
    if origin.seq > 0
        && let Some(bytes) = txn.tables.get(&keys::reply(origin.session, origin.seq))?
    {
        return decode_reply(&bytes).map(Some);
    }
    let session = get(txn, origin.session)?.ok_or_else(|| Error::new(Kind::Fenced, "session: unknown"))?;
    if session.ended || session.epoch != origin.epoch {
        return Err(Error::new(Kind::Fenced, "session: ended or fenced"));
    }
    if origin.seq > 0 {
        if origin.seq <= session.answered {
            return Err(Error::new(
                Kind::Fenced,
                "session: a command that was already answered was sent again",
            ));
        }
        if origin.seq.saturating_sub(origin.answered) > limits::STORED_REPLIES_MAX {
            return Err(Error::new(Kind::Busy, "session: too many answers are outstanding"));
        }
    }
    Ok(None)
}

/// Stores the reply to a command, in case the client retries the command. Also deletes earlier replies if the
/// client has confirmed that it received them.
pub(crate) fn store_reply<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    origin: &Origin,
    reply: &Reply,
) -> Result<()> {
    if let Some(once) = origin.idempotency_key {
        let stored = [request_tag(once).as_slice(), &encode_reply(reply)].concat();
        txn.tables.put(once_key(once), stored);
    }
    if origin.session == SessionId::default() || origin.seq == 0 {
        return Ok(());
    }
    txn.tables.put(keys::reply(origin.session, origin.seq), encode_reply(reply));
    let Some(mut session) = get(txn, origin.session)? else { return Ok(()) };
    if origin.answered > session.answered {
        // Start the scan after the replies that were already deleted. Each deleted key leaves a tombstone in
        // the store, and a scan from the beginning would have to skip all of those.
        let from = session.answered.saturating_add(1);
        session.answered = delete_replies(txn, origin.session, from, origin.answered, DELETE_BATCH)?;
        txn.tables.put(keys::session(origin.session), session.encode());
    }
    Ok(())
}

/// Stores the reply to a repeated command under the command's original session and sequence number, so that
/// [`outcome_of_fenced`] reports the command as applied from now on.
pub(crate) fn store_repeated_reply<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    original: Option<(SessionId, u64)>,
    reply: &Reply,
) -> Result<()> {
    if let Some((id, seq)) = original
        && get(txn, id)?.is_some()
    {
        txn.tables.put(keys::reply(id, seq), encode_reply(reply));
    }
    Ok(())
}

/// Finds out whether a command from a fenced session was applied. Returns the command's reply if so. Returns
/// `None` if the command was not applied and never will be.
///
/// # Errors
/// `Io` if the outcome is unknown, because the session is still alive or has been deleted.
pub fn outcome_of_fenced<T: MetadataRead>(
    tables: &T,
    (id, epoch): (SessionId, u64),
    seq: u64,
) -> Result<Option<Reply>> {
    let is_final = || -> Result<bool> {
        let session =
            tables.get(&keys::session(id))?.map(|bytes| SessionRecord::decode(&bytes)).transpose()?;
        Ok(session.is_some_and(|session| (session.ended || session.epoch != epoch) && session.answered < seq))
    };
    // Check the session's state both before and after reading the stored reply. A missing reply proves that
    // the command was not applied, but only under two conditions:
    // - Before the read, the session was already fenced. Otherwise the command could still be applied after
    //   the read.
    // - After the read, the session still exists. Otherwise the reply could have been deleted with the
    //   session.
    let (was_final, reply) = (is_final()?, tables.get(&keys::reply(id, seq))?);
    match reply {
        Some(bytes) => decode_reply(&bytes).map(Some),
        None if was_final && is_final()? => Ok(None),
        None => Err(Error::new(Kind::Io, "the outcome of the command is unknown")),
    }
}

fn once_key(once: IdempotencyKey) -> Vec<u8> {
    keys::reply(SessionId::default(), once.slot.into())
}

fn request_tag(once: IdempotencyKey) -> [u8; 16] {
    let mut name = [0; 16];
    name[..8].copy_from_slice(&once.mount.to_le_bytes());
    name[8..].copy_from_slice(&once.request.to_le_bytes());
    name
}

/// Looks up a request by its idempotency key, and returns the stored reply if the request was already
/// applied. These keys are used by the embedded mount, which runs inside the daemon.
fn stored_reply<T: MetadataRead>(txn: &Txn<'_, T>, once: IdempotencyKey) -> Result<Option<Reply>> {
    let stored = txn.tables.get(&once_key(once))?;
    let matching = stored.as_deref().and_then(|stored| stored.strip_prefix(&request_tag(once)));
    matching.map(decode_reply).transpose()
}

fn get<T: MetadataRead>(txn: &Txn<'_, T>, id: SessionId) -> Result<Option<SessionRecord>> {
    txn.tables.get(&keys::session(id))?.map(|bytes| SessionRecord::decode(&bytes)).transpose()
}

pub(crate) fn run<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &Op) -> Result<Reply> {
    let known =
        |txn: &Txn<'_, T>, id| get(txn, id)?.ok_or_else(|| Error::new(Kind::NotFound, "session: unknown"));
    match *op {
        Op::EndSession { session: id } => {
            let session = SessionRecord { ended: true, ..known(txn, id)? };
            txn.tables.put(keys::session(id), session.encode());
            Ok(Reply::Done)
        }
        // Delete the stored replies of the embedded mount, which has been unmounted. The embedded mount is
        // the mount that runs inside the daemon. It uses the default session ID.
        Op::ForgetSession { session: id } if id == SessionId::default() => {
            delete_replies(txn, id, 0, u64::MAX, usize::MAX)?;
            Ok(Reply::Done)
        }
        Op::ForgetSession { session: id } => {
            if let Some(session) = get(txn, id)? {
                if !session.ended {
                    return Err(Error::new(Kind::Busy, "session: still active"));
                }
                delete_replies(txn, id, 0, u64::MAX, usize::MAX)?;
                txn.tables.delete(keys::session(id));
            }
            Ok(Reply::Done)
        }
        Op::FenceSession { session: id } => {
            let mut session = known(txn, id)?;
            // Record the fence only if this is the first time that the session is fenced. The record is used
            // to find the files that other clients have changed since then. If a second fence overwrote the
            // record, the changes between the two fences would be missed.
            if session.epoch == 1 {
                fences::record_fence(txn, id)?;
            }
            session.epoch += 1;
            txn.tables.put(keys::session(id), session.encode());
            Ok(Reply::Session(id, session.epoch))
        }
        _ => {
            txn.state.session += 1;
            let id = SessionId(txn.state.session);
            let session = SessionRecord { epoch: 1, answered: 0, ended: false };
            txn.tables.put(keys::session(id), session.encode());
            Ok(Reply::Session(id, session.epoch))
        }
    }
}

/// Deletes a session's stored replies to the commands numbered `from..=upto`. One call deletes at most `max`
/// replies. Returns the command number up to which all replies are now deleted. That number is `upto` if the
/// whole range is done.
fn delete_replies<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: SessionId,
    from: u64,
    upto: u64,
    max: usize,
) -> Result<u64> {
    let end = keys::reply(id, upto.saturating_add(1));
    let found = txn.tables.scan(&keys::reply(id, from), &end, max)?;
    let last = found.last().filter(|_| found.len() == max).map_or(upto, |(key, _)| keys::field(key, 9));
    for (key, _) in found {
        txn.tables.delete(key);
    }
    Ok(last)
}

fn put_attr(out: &mut Vec<u8>, attr: &Attr) {
    out.extend_from_slice(&attr.ino.0.to_le_bytes());
    record::put_attr(out, attr);
}

fn attr(r: &mut RecordReader<'_>) -> Result<Attr> {
    let ino = Ino(r.u64()?);
    r.attr(ino)
}

fn encode_reply(reply: &Reply) -> Vec<u8> {
    let mut out = Vec::new();
    match reply {
        Reply::Done => out.push(0),
        Reply::Attr(attr) => {
            out.push(1);
            put_attr(&mut out, attr);
        }
        Reply::Unlinked(attr) => {
            out.push(2);
            put_attr(&mut out, attr);
        }
        Reply::Renamed { moved, replaced } => {
            out.push(3);
            put_attr(&mut out, moved);
            if let Some(replaced) = replaced {
                put_attr(&mut out, replaced);
            }
        }
        Reply::Batch(batch) => {
            out.push(4);
            out.extend_from_slice(&batch.to_le_bytes());
        }
        Reply::Session(id, epoch) => {
            out.push(5);
            out.extend_from_slice(&id.0.to_le_bytes());
            out.extend_from_slice(&epoch.to_le_bytes());
        }
        Reply::Snapshot(Snapshot { name, view, taken }) => {
            out.push(6);
            out.extend_from_slice(&view.to_le_bytes());
            record::put_time(&mut out, *taken);
            out.extend_from_slice(name);
        }
        Reply::Pruned(next) => {
            out.push(7);
            out.extend_from_slice(next.as_deref().unwrap_or_default());
        }
        Reply::Job(found) => {
            out.push(8);
            out.extend_from_slice(&found.id.0.to_le_bytes());
            out.extend_from_slice(&job::encode(Seq(0), found));
        }
    }
    out
}

fn decode_reply(bytes: &[u8]) -> Result<Reply> {
    let mut r = RecordReader(bytes);
    Ok(match r.u8()? {
        0 => Reply::Done,
        1 => Reply::Attr(attr(&mut r)?),
        2 => Reply::Unlinked(attr(&mut r)?),
        3 => {
            let moved = attr(&mut r)?;
            let replaced = if r.0.is_empty() { None } else { Some(attr(&mut r)?) };
            Reply::Renamed { moved, replaced }
        }
        4 => Reply::Batch(r.u64()?),
        5 => Reply::Session(SessionId(r.u64()?), r.u64()?),
        6 => Reply::Snapshot(Snapshot { view: r.u64()?, taken: r.time()?, name: r.0.to_vec() }),
        7 => Reply::Pruned(Some(r.0.to_vec()).filter(|next| !next.is_empty())),
        8 => Reply::Job(job::decode(JobId(r.u64()?), r.0)?),
        _ => return Err(Error::new(Kind::Io, "answer record: unknown")),
    })
}
