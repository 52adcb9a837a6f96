//! The commands that connect a directory to remote storage, disconnect it, and start its fetcher (the job
//! that transfers its files).

use alloc::format;
use alloc::string::String;

use kos_types::limits::SharedLimit;
use kos_types::units;
use kos_types::upstream::{LINKS_MAX, LinkDirection, LinkOwner, Remote, RemoteAddress};
use kos_types::{
    Attr, CACHE_ROOT, EVICTABLE, Error, HOMES, Ino, Kind, ROOT, Result, SetAttr, UPSTREAM, xattr,
};

use super::read::subtree;
use super::record::LinkRecord;
use crate::txn::Txn;
use crate::{MetadataRead, job, keys, namespace, quota, read};

/// The shortest allowed interval between automatic listings of the remote storage.
const REFRESH_SECS_MIN: u64 = 10;
/// The maximum number of inodes in an upstream directory that is converted to an ordinary directory. A single
/// command has to rewrite them all.
pub const DETACHED_MAX: usize = 100_000;

/// Validates a remote address and its options. Returns the seconds between automatic
/// listings of the remote storage, if the options set an interval.
fn parse_refresh(direction: LinkDirection, remote: Remote) -> core::result::Result<Option<u64>, String> {
    let is_hub = matches!(remote.address, RemoteAddress::Hub { .. });
    if direction == LinkDirection::Export && is_hub {
        return Err("an export needs an s3:// address".into());
    }
    if direction == LinkDirection::Upstream && !remote.exclude.is_empty() {
        return Err("exclude: this option applies only to exports".into());
    }
    let secs = remote.refresh.filter(|text| text != "never").map(|text| units::seconds(&text)).transpose()?;
    if secs.is_some_and(|secs| secs < REFRESH_SECS_MIN) {
        return Err(format!("refresh: the shortest interval is {REFRESH_SECS_MIN}s"));
    }
    // An export is scanned when it changes. Its interval concerns only the fetcher.
    Ok(secs.filter(|_| direction == LinkDirection::Upstream))
}

/// Connects the directory `root` to remote storage. If it is already connected, changes the remote address or
/// the options.
pub(super) fn set<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    root: Ino,
    direction: LinkDirection,
    remote: &str,
    owner: &LinkOwner,
) -> Result<()> {
    let invalid = |why: String| Error::new(Kind::Invalid, why);
    let parsed: Remote = remote.parse().map_err(invalid)?;
    let has_keys = parsed.keys.is_some();
    let refresh_secs = parse_refresh(direction, parsed).map_err(invalid)?;
    let (dir, all) = (txn.live_dir(root)?, LinkRecord::all(&txn.tables)?);
    if dir.attr.uid != owner.uid {
        return Err(Error::new(Kind::NotPermitted, "only the directory's owner can set this attribute"));
    }
    let previous = all.iter().find(|link| link.root == root && link.direction == direction);
    if previous.is_none() {
        if dir.attr.is_in_cache_tree() {
            return Err(Error::new(Kind::Invalid, "the directory is already part of a cache or an upstream"));
        }
        if !read::is_below(&txn.tables, root, ROOT)? && !read::is_below(&txn.tables, root, HOMES)? {
            return Err(Error::new(Kind::Invalid, "the directory must be below mem/ or home/"));
        }
        let held = all.iter().filter(|link| link.owner.uid == owner.uid).count();
        SharedLimit { max: LINKS_MAX, used: all.len() }
            .admit(owner.uid, held, "upstreams and exports")
            .map_err(|why| Error::new(Kind::NoSpace, why))?;
        if direction == LinkDirection::Upstream {
            namespace::make_upstream_cache(txn, dir)?;
        }
    }
    txn.state.has_cache_format = true;
    txn.put_xattr(root, direction.xattr(), remote.as_bytes());
    let (job, extra_job) = previous.map_or((None, None), |link| (link.job, link.extra_job));
    let (since, remote, owner) =
        (Ino(txn.seq().0 + namespace::INO_BASE), remote.trim().into(), owner.clone());
    LinkRecord { root, direction, remote, owner, since, refresh_secs, job, extra_job, synced: None }
        .store(txn);
    if !has_keys {
        txn.tables.delete(keys::xattr(root, xattr::CLOSED));
    }
    close_once(txn, root)
}

/// Whether `link` is an upstream directory that uses credentials and has never been closed to other users.
pub fn needs_closing<T: MetadataRead>(tables: &T, link: &LinkRecord) -> Result<bool> {
    Ok(link.direction == LinkDirection::Upstream
        && link.remote.parse::<Remote>().is_ok_and(|remote| remote.keys.is_some())
        && read::own_xattr(tables, link.root, xattr::CLOSED)?.is_none())
}

/// Keeps other users from downloading with the owner's credentials. The owner may open the directory again, and the
/// mark makes that decision last.
pub(super) fn close_once<T: MetadataRead>(txn: &mut Txn<'_, T>, root: Ino) -> Result<()> {
    if !needs_closing(&txn.tables, &LinkRecord::load(&txn.tables, root)?)? {
        return Ok(());
    }
    let mode = Some(txn.inode(root)?.attr.mode & 0o7700);
    namespace::set_attr(txn, root, &SetAttr { mode, ..SetAttr::default() })?;
    txn.put_xattr(root, xattr::CLOSED, b"1");
    Ok(())
}

/// Handles the removal of the extended attribute `name`. If that attribute connected the directory to remote
/// storage, disconnects the directory.
pub(crate) fn attribute_removed<T: MetadataRead>(txn: &mut Txn<'_, T>, root: Ino, name: &[u8]) -> Result<()> {
    let Some(direction) = LinkDirection::of_xattr(name) else { return Ok(()) };
    txn.tables.delete(keys::link(root));
    if direction == LinkDirection::Upstream { detach(txn, root) } else { Ok(()) }
}

/// Turns an upstream directory (a mirror of remote storage) into an ordinary directory whose files stay
/// sealed (immutable). Fails unless all data has been downloaded. The directory then inherits its policy, and
/// the recoder converts the data.
fn detach<T: MetadataRead>(txn: &mut Txn<'_, T>, root: Ino) -> Result<()> {
    let too_many = || {
        Error::new(Kind::TooLarge, format!("the directory has over {DETACHED_MAX} entries; copy it instead"))
    };
    let all = subtree(&txn.tables, root, DETACHED_MAX)?.ok_or_else(too_many)?;
    if all.iter().any(Attr::has_unfetched_data) {
        return Err(Error::new(Kind::InUse, "some files are not fetched; run `kos fetch` first"));
    }
    for attr in all {
        let mut inode = txn.inode(attr.ino)?;
        inode.attr.mode &= !(UPSTREAM | EVICTABLE | CACHE_ROOT);
        inode.target.clear();
        txn.put_inode(inode);
    }
    txn.tables.delete(keys::xattr(root, xattr::CACHE));
    txn.tables.delete(keys::xattr(root, xattr::CLOSED));
    txn.tables.delete(keys::cache_dir(root));
    quota::limit_tree(txn, root, (u64::MAX, u64::MAX))
}

pub(super) fn start_fetcher<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    root: Ino,
    path: &str,
    extra: Option<u32>,
) -> Result<()> {
    let mut link = LinkRecord::load(&txn.tables, root)?;
    let (job, suffix) = if extra.is_some() { (&mut link.extra_job, "-extra") } else { (&mut link.job, "") };
    let name = format!("upstream-{}{suffix}", root.0);
    *job = Some(job::submit_fetcher(txn, *job, &name, &link.owner, path, extra.unwrap_or(1))?);
    link.store(txn);
    Ok(())
}
