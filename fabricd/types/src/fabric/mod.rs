//! The seam between front ends (a mount, a tool) and the fabric (daemon, peers, model), in parts.

mod copies;
mod files;
mod jobs;
mod locks;
mod stripes;

pub use copies::Copies;
pub use files::Files;
pub use jobs::Jobs;
pub use locks::{Locks, LoseLocks};
pub use stripes::Stripes;

use crate::{Attr, Ino, Once, Op, Reply, Result, SessionId, SpaceUsage, StripeId};

/// Where the bytes of a range are.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Source {
    /// A hole: zeros.
    Hole,
    /// In a stripe, from this byte of its user bytes on.
    Stripe(StripeId, u64),
    /// With the metadata: these are the bytes.
    Inline(Vec<u8>),
}

/// One range of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Extent {
    /// First byte in the file.
    pub off: u64,
    /// Bytes.
    pub len: u64,
    /// Where they are.
    pub source: Source,
}

/// The answer to "where are these bytes".
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ExtentMap {
    /// The committed size of the file.
    pub size: u64,
    /// Gap-free from the asked offset, in order, up to the asked end, the end of the file or
    /// [`crate::limits::EXTENTS_MAX`] ranges, or [`crate::limits::INLINE_ANSWER_MAX`] bytes that are
    /// inline, whichever comes first.
    pub extents: Vec<Extent>,
}

/// What an inode is open for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Access {
    /// Reading alone.
    Read,
    /// Writing, whether reading or not.
    Write,
}

/// The answer to a change of a name, and what else a fabric in another process has said with it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Changed {
    /// As of [`Fabric::propose`].
    pub reply: Reply,
    /// The directory's attributes after it.
    pub dir: Option<Attr>,
    /// What was made is [open](Files::open) now, as it was wanted, with these attributes.
    pub opened: Option<Attr>,
}

impl From<Reply> for Changed {
    fn from(reply: Reply) -> Self {
        Self { reply, dir: None, opened: None }
    }
}

/// What a front end can ask of the fabric. All methods may be called from many threads and
/// return within a deadline; none calls back into the front end.
pub trait Fabric: Files + Stripes + Locks + Jobs + Copies {
    /// Apply one change; visible to every later read when it returns, durable after [`Self::sync`].
    ///
    /// # Errors
    /// As the operation says; on an error nothing has changed.
    fn propose(&self, op: Op) -> Result<Reply>;

    /// The same for a request that may be asked again by the next process: it is applied once. A fabric that is another
    /// process sees to that itself.
    ///
    /// # Errors
    /// As [`Self::propose`].
    fn propose_once(&self, op: Op, _once: Option<Once>) -> Result<Reply> {
        self.propose(op)
    }

    /// The same of a name in `dir`. Where that saves round trips, the answer has what the kernel asks for next: the directory's
    /// attributes, and the new file open for `opens`.
    ///
    /// # Errors
    /// As [`Self::propose`].
    fn propose_in(&self, op: Op, once: Option<Once>, _dir: Ino, _opens: Option<Access>) -> Result<Changed> {
        self.propose_once(op, once).map(Changed::from)
    }

    /// The same for several, in order: each is applied or refused by itself. Cheaper than one after the
    /// other where nobody needs the first one's answer to ask for the next.
    fn propose_all(&self, ops: Vec<Op>) -> Vec<Result<Reply>> {
        ops.into_iter().map(|op| self.propose(op)).collect()
    }

    /// Everything proposed before this call is on stable storage when it returns.
    ///
    /// # Errors
    /// `Io`; the fabric refuses changes from then on.
    fn sync(&self) -> Result<()>;

    /// Have all mounts commit what they have buffered, as far as the fabric knows of them.
    ///
    /// # Errors
    /// `TimedOut` when one neither does nor is given up in time.
    fn flush_mounts(&self) -> Result<()> {
        Ok(())
    }

    /// Keep a line about something that the people who run the node should know of; `kind` is one
    /// word. A fabric without such a list says it on standard error.
    fn report(&self, kind: &'static str, text: &str) {
        crate::log!("kosfs: {kind}: {text}");
    }

    /// Reports that the mount has discarded buffered writes of a file. Returns the file's path below the mount point, if known.
    fn report_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        self.report("lost", &format!("inode {}: {reason}", ino.0));
        None
    }

    /// Whether the leader is certain that no client has changed the file's contents since it fenced a session.
    ///
    /// # Errors
    /// `Io` if the leader does not answer.
    fn is_unchanged_since(&self, _fenced: SessionId, _ino: Ino) -> Result<bool> {
        Ok(false)
    }

    /// Space of the pool.
    ///
    /// # Errors
    /// `Io`.
    fn usage(&self) -> Result<SpaceUsage>;

    /// Of that only what can still be written.
    ///
    /// # Errors
    /// `Io`.
    fn bytes_free(&self) -> Result<u64> {
        Ok(self.usage()?.bytes_free)
    }

    /// Whether others change the same tree at the moment: then nothing that was written may
    /// wait in a buffer here, and nothing that was read may be answered from memory.
    fn shared(&self) -> bool {
        false
    }

    /// Have `hear` told of each inode whose [keep](crate::lease::Want::keep) ends, before anybody can change it;
    /// [`TREE`](crate::lease::TREE) stands for all. It must not ask the fabric, nor wait for anybody who does.
    fn on_unkept(&self, _hear: Option<crate::lease::Unkept>) {}

    /// Run `act`, under the same rule, if an inode has these attributes until that is told. It is given the time that the session
    /// has left.
    fn while_kept(&self, _attr: &Attr, _act: &mut dyn FnMut(std::time::Duration)) {}
}
