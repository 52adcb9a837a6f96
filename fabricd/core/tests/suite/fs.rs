//! An in-memory filesystem for tests, with helper methods that each apply one command.

use kos_core::{CommandEffect, InMemoryMetadata, apply, initialise};
use kos_types::{
    Attr, Command, Cred, ExtentPut, FileKind, Ino, Op, Origin, Placement, Policy, RenameMode, Reply, Result,
    StripeId, Time, XattrMode,
};

#[derive(Debug)]
pub(crate) struct Fs {
    pub(crate) tables: InMemoryMetadata,
    /// The stripes that the last command freed.
    pub(crate) freed: Vec<StripeId>,
    pub(crate) clock: i64,
}

impl Fs {
    pub(crate) fn new() -> Self {
        let mut tables = InMemoryMetadata::default();
        tables.write(initialise(Time::default()));
        Self { tables, freed: Vec::new(), clock: 0 }
    }

    pub(crate) fn run(&mut self, op: Op) -> Result<Reply> {
        self.run_as(Origin::default(), op)
    }

    pub(crate) fn run_as(&mut self, origin: Origin, op: Op) -> Result<Reply> {
        self.run_placed(origin, op, Vec::new())
    }

    /// Applies a command, like `run_as`. The caller also specifies which nodes store the shards of each new
    /// stripe.
    pub(crate) fn run_placed(
        &mut self,
        origin: Origin,
        op: Op,
        placed: Vec<(StripeId, Placement)>,
    ) -> Result<Reply> {
        self.clock += 1;
        let now = Time { secs: self.clock, nanos: 0 };
        let applied = apply(&self.tables, &Command { now, origin, op, placements: placed })?;
        self.tables.write(applied.changes);
        self.freed = applied.effects.iter().map(|&CommandEffect::Free(id)| id).collect();
        Ok(applied.reply)
    }

    pub(crate) fn attr_of(&mut self, op: Op) -> Attr {
        match self.run(op) {
            Ok(Reply::Attr(attr)) => attr,
            other => panic!("expected attributes: {other:?}"),
        }
    }

    pub(crate) fn create(&mut self, parent: Ino, name: &str, kind: FileKind) -> Ino {
        let cred = Cred { uid: 7, gid: 8 };
        let (name, target) = (name.into(), Vec::new());
        self.attr_of(Op::Create { parent, name, kind, mode: 0o755, umask: 0, cred, rdev: 0, target }).ino
    }

    pub(crate) fn unlink(&mut self, parent: Ino, name: &str) -> Result<Reply> {
        self.run(Op::Unlink { parent, name: name.into() })
    }

    pub(crate) fn rename(&mut self, from: (Ino, &str), to: (Ino, &str), mode: RenameMode) -> Result<Reply> {
        self.run(Op::Rename {
            parent: from.0,
            name: from.1.into(),
            new_parent: to.0,
            new_name: to.1.into(),
            mode,
        })
    }

    pub(crate) fn set_xattr(&mut self, ino: Ino, name: &[u8], value: &[u8]) -> Result<Reply> {
        self.run(Op::SetXattr { ino, name: name.into(), value: value.into(), mode: XattrMode::Any })
    }

    /// Commits a new stripe of `len` bytes, with extents given as `(file offset, length, stripe offset)`.
    pub(crate) fn commit(
        &mut self,
        ino: Ino,
        id: StripeId,
        len: u64,
        at: &[(u64, u64, u64)],
    ) -> Result<Reply> {
        let extents = at.iter().map(|&(off, len, at)| ExtentPut { off, len, stripe: id, at }).collect();
        self.put(ino, vec![(id, Policy::default(), len)], extents, Vec::new())
    }

    /// Commits inline data, which is stored in the metadata.
    pub(crate) fn inline(&mut self, ino: Ino, inline: &[(u64, &[u8])]) -> Result<Reply> {
        let inline = inline.iter().map(|&(off, bytes)| (off, bytes.to_vec())).collect();
        self.put(ino, Vec::new(), Vec::new(), inline)
    }

    pub(crate) fn put(
        &mut self,
        ino: Ino,
        stripes: Vec<(StripeId, Policy, u64)>,
        extents: Vec<ExtentPut>,
        inline: Vec<(u64, Vec<u8>)>,
    ) -> Result<Reply> {
        let (holes, size_min, mtime, promised) = (Vec::new(), 0, None, false);
        self.run(Op::Commit {
            ino,
            stripes,
            holes,
            extents,
            inline,
            size_min,
            mtime,
            may_exceed_quota: promised,
        })
    }
}
