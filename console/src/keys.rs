//! Login keys and API tokens, which authenticate an HTTP client as a Unix user.
//!
//! Each key has a file in the user's home directory on the mount, named after the key's hash. Only the user
//! can write there, so the file proves who created the key. A key is valid on all machines, and removing its
//! file revokes it.

use crate::jobs::now;
use crate::source::{self, MountAccess, MountDirectory};
use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, unlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::str::FromStr;

const DIR: &str = ".kos-keys";
/// The maximum number of login keys and API tokens that one user may have in total.
const KEYS_MAX: usize = 256;
const FILE_BYTES_MAX: u64 = 1024;
const SECRET_DIGITS: usize = 40;
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// A login key or API token, written as `kos_UID_SECRET`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct AuthKey {
    pub(crate) uid: u32,
    secret: String,
}

impl AuthKey {
    fn new(uid: u32) -> io::Result<Self> {
        let mut bytes = [0; SECRET_DIGITS / 2];
        // getrandom(2) never returns a short read for a buffer this small.
        getrandom(&mut bytes, GetRandomFlags::empty())?;
        Ok(Self { uid, secret: bytes.iter().map(|byte| format!("{byte:02x}")).collect() })
    }

    /// Returns the key's hash, which is the name of its file.
    fn hash(&self) -> String {
        blake3::hash(self.to_string().as_bytes()).to_hex().to_string()
    }

    /// Derives a subdomain from the key, for login URLs with the host name `SUBDOMAIN.localhost`. The
    /// subdomain cannot be guessed without the key, and reveals nothing about the key.
    pub(crate) fn label(&self) -> String {
        blake3::hash(format!("label {self}").as_bytes()).to_hex()[..16].to_owned()
    }
}

impl fmt::Display for AuthKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kos_{}_{}", self.uid, self.secret)
    }
}

/// Omits the secret, so that it never reaches a log.
impl fmt::Debug for AuthKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a key of {}", self.uid)
    }
}

impl FromStr for AuthKey {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (uid, secret) = text.strip_prefix("kos_").and_then(|rest| rest.split_once('_')).ok_or(())?;
        // Reject `u32::MAX`, which setresuid(2) interprets as "leave the user ID unchanged".
        let uid = uid.parse().ok().filter(|&uid| uid != u32::MAX).ok_or(())?;
        let is_secret = secret.len() == SECRET_DIGITS && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_secret.then(|| Self { uid, secret: secret.to_owned() }).ok_or(())
    }
}

/// The purpose of a key, which determines how a client must present it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KeyKind {
    /// A one-time key in a login URL, which is exchanged for a `Browser` key.
    Login,
    /// A key stored in a browser's cookie.
    Browser,
    /// An API token, sent in the `Authorization` header.
    Token,
}

/// The contents of a key's file: the key's purpose, name and expiry time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeyGrant {
    pub(crate) kind: KeyKind,
    /// The name of an API token. Empty for other kinds of key.
    pub(crate) name: String,
    /// The expiry time in Unix seconds.
    pub(crate) ends: u64,
    /// The inode number of the key's file. A copy of the file, such as a restored one, must not bring back a revoked
    /// key. The keys of release 0.4.0 have no such number.
    inode: Option<u64>,
}

impl KeyGrant {
    pub(crate) fn new(kind: KeyKind, name: &str, seconds: u64) -> Self {
        Self { kind, name: name.to_owned(), ends: now() + seconds, inode: None }
    }
}

/// One user's key directory. It must be used from a thread that has that user's credentials.
#[derive(Debug)]
pub(crate) struct KeyStore<'a> {
    source: &'a MountAccess,
    uid: u32,
    dir: MountDirectory,
}

impl<'a> KeyStore<'a> {
    /// Opens a user's key directory. Fails with `NotFound` if the user has never created a key.
    pub(crate) fn open(source: &'a MountAccess, uid: u32) -> io::Result<Self> {
        open_owned_dir(source, &format!("home/{uid}"), uid)?;
        Ok(Self { source, uid, dir: open_owned_dir(source, &format!("home/{uid}/{DIR}"), uid)? })
    }

    /// Opens a user's key directory, creating it if necessary. Fails with `NotFound` if the user has no home
    /// directory.
    pub(crate) fn open_or_create(source: &'a MountAccess, uid: u32) -> io::Result<Self> {
        match mkdirat(open_owned_dir(source, &format!("home/{uid}"), uid)?.0, DIR, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => Self::open(source, uid),
            Err(e) => Err(e.into()),
        }
    }

    /// Returns the key's stored purpose, name and expiry time, or `None` if the key is unknown or has
    /// expired.
    pub(crate) fn grant(&self, key: &AuthKey) -> io::Result<Option<KeyGrant>> {
        Ok(self.read(&key.hash())?.filter(|grant| grant.ends > now()))
    }

    fn path(&self, hash: &str) -> String {
        format!("home/{}/{DIR}/{hash}", self.uid)
    }

    fn read(&self, hash: &str) -> io::Result<Option<KeyGrant>> {
        let file = match self.source.open(&self.path(hash)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let (inode, text) = (file.metadata()?.ino(), source::bytes(&file, FILE_BYTES_MAX)?);
        let expire_copy = |grant: KeyGrant| match grant.inode {
            Some(original) if original != inode => KeyGrant { ends: 0, ..grant },
            _ => grant,
        };
        Ok(serde_json::from_slice(&text).ok().map(expire_copy))
    }

    /// Returns the name and contents of every key file, including the files of expired keys.
    pub(crate) fn all(&self) -> io::Result<Vec<(String, KeyGrant)>> {
        let mut all = Vec::new();
        // Allow for more than `KEYS_MAX` key files. A user can exceed that limit by creating several keys
        // concurrently.
        for name in self.dir.names()?.take(2 * KEYS_MAX) {
            let name = name?.to_string_lossy().into_owned();
            all.extend(self.read(&name)?.map(|grant| (name, grant)));
        }
        Ok(all)
    }

    pub(crate) fn add(&self, grant: &KeyGrant) -> io::Result<AuthKey> {
        self.remove_all(|grant| grant.ends <= now())?;
        if self.all()?.len() >= KEYS_MAX {
            return Err(io::Error::other(format!(
                "you have reached the limit of {KEYS_MAX} logins and tokens; revoke some with `kos logout`"
            )));
        }
        let key = AuthKey::new(self.uid)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = self.source.open_as(self.path(&key.hash()), flags, 0o600)?;
        let grant = KeyGrant { inode: Some(file.metadata()?.ino()), ..grant.clone() };
        file.write_all((serde_json::to_string(&grant)? + "\n").as_bytes())?;
        file.sync_all()?;
        Ok(key)
    }

    /// Revokes a key and returns whether it existed. Of several concurrent callers, only one gets `true`.
    pub(crate) fn remove(&self, key: &AuthKey) -> io::Result<bool> {
        self.unlink(&key.hash())
    }

    /// Revokes all keys that match the predicate, and returns their number.
    pub(crate) fn remove_all(&self, matches: impl Fn(&KeyGrant) -> bool) -> io::Result<usize> {
        let matching = self.all()?.into_iter().filter(|(_, grant)| matches(grant));
        matching.map(|(hash, _)| self.unlink(&hash).map(usize::from)).sum()
    }

    fn unlink(&self, hash: &str) -> io::Result<bool> {
        match unlinkat(&self.dir.0, hash, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(false),
            Err(e) => Err(e.into()),
            // Sync the directory, so that a power failure cannot restore the revoked key.
            Ok(()) => self.dir.0.sync_all().map(|()| true),
        }
    }
}

/// Opens a directory, and checks that `uid` owns it and that no other user can write to it.
fn open_owned_dir(source: &MountAccess, path: &str, uid: u32) -> io::Result<MountDirectory> {
    let dir = source.dir(path)?;
    let found = dir.0.metadata()?;
    if found.uid() == uid && found.mode() & WRITABLE_BY_OTHERS == 0 {
        return Ok(dir);
    }
    let why = format!(
        "{} must be owned by user {uid}, and must not be writable by other users",
        source.mount.join(path).display()
    );
    Err(io::Error::new(ErrorKind::PermissionDenied, why))
}

/// Creates a user's home directory on the mount. Otherwise it is created when the user's first job runs. The
/// caller needs write access to `home/`.
pub(crate) fn make_home(source: &MountAccess, uid: u32, gid: u32) -> io::Result<()> {
    if !geteuid().is_root() && geteuid().as_raw() != uid {
        return Err(ErrorKind::PermissionDenied.into());
    }
    match mkdirat(source.dir("home")?.0, uid.to_string(), Mode::RWXU) {
        Ok(()) => std::os::unix::fs::fchown(source.dir(&format!("home/{uid}"))?.0, Some(uid), Some(gid)),
        Err(Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_and_malformed_keys_are_rejected() {
        let key = AuthKey::new(1000).expect("a key");
        assert_eq!(key.to_string().parse(), Ok(key.clone()));
        assert_ne!(key, AuthKey::new(1000).expect("a key"));
        assert!(!format!("{key:?}").contains(&key.secret));
        let secret = &key.secret;
        let short = &secret[1..];
        for wrong in
            [format!("kos_4294967295_{secret}"), format!("kos_-1_{secret}"), format!("kos_0_{short}/")]
        {
            assert!(wrong.parse::<AuthKey>().is_err(), "{wrong}");
        }
        assert!(["", "kos_0_", "kos_0", secret].iter().all(|wrong| wrong.parse::<AuthKey>().is_err()));
    }
}
