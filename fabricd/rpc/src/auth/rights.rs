//! The permissions of guests. A guest is a machine with restricted access: it may mount only one directory,
//! or its root user is not trusted.
//!
//! Each guest has a permissions file in the CA's directory. The file's name is the fingerprint of the guest's
//! certificate. Deleting the file revokes the guest's access.

use std::io;
use std::path::{Path, PathBuf};

use kos_types::atomic_file::write;
use kos_types::{Error, Kind, Result};
use rustls::pki_types::CertificateDer;
use serde::Deserialize;

use crate::auth::certificate::{PeerRole, fingerprint, has_role};
use crate::statedir::tls_files::{DIR, GUESTS};

/// The access permissions of a guest machine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GuestRights {
    /// The path of the directory that the guest may mount. It was recorded when access was granted, and is
    /// used only for display.
    pub path: String,
    /// The inode number of the directory that the guest may mount.
    pub dir: u64,
    /// Whether the guest's root user has root privileges in the directory that the guest mounts.
    pub root: bool,
}

/// An authenticated guest and its permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Guest {
    /// The fingerprint of the guest's certificate.
    pub(crate) fingerprint: [u8; 16],
    pub(crate) rights: GuestRights,
}

impl GuestRights {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        toml::from_str(text)
            .map_err(|e| Error::new(Kind::Invalid, format!("cannot parse a guest's permissions: {e}")))
    }

    pub(crate) fn text(&self) -> String {
        let Self { path, dir, root } = self;
        format!(
            "# A machine that is a guest; remove this file, and it is let in no more.\npath = {path:?}\ndir = {dir}\nroot = {root}\n"
        )
    }

    /// Grants these permissions to the holder of `certificate`.
    pub(crate) fn grant(&self, state: &Path, certificate: &CertificateDer<'_>) -> io::Result<()> {
        let path = file_of(state, fingerprint(certificate));
        let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        write(dir, name, self.text())
    }
}

fn file_of(state: &Path, name: [u8; 16]) -> PathBuf {
    state.join(DIR).join(GUESTS).join(format!("{:032x}", u128::from_be_bytes(name)))
}

impl Guest {
    /// Looks up the guest that presented this certificate chain. Returns `None` if the peer is not a guest.
    ///
    /// # Errors
    /// `NotPermitted` if the guest's access was revoked.
    pub(crate) fn from_chain(state: &Path, chain: Option<&[CertificateDer<'_>]>) -> Result<Option<Self>> {
        let Some(own) = chain.and_then(<[_]>::first).filter(|_| has_role(chain, PeerRole::Guest)) else {
            return Ok(None);
        };
        let name = fingerprint(own);
        let gone = |_| {
            Error::new(
                Kind::NotPermitted,
                "this guest's access was revoked; create a new token with `kos init`",
            )
        };
        let text = std::fs::read_to_string(file_of(state, name)).map_err(gone)?;
        Ok(Some(Self { fingerprint: name, rights: GuestRights::parse(&text)? }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_rights_round_trip() {
        let rights = GuestRights { path: "/mem/a \"b\"".into(), dir: 77, root: false };
        assert_eq!(GuestRights::parse(&rights.text()), Ok(rights));
        assert!(GuestRights::parse("").is_err());
    }
}
