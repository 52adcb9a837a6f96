//! What a guest may: a machine that mounts one directory, or whose root is not trusted. Written beside the authority, under
//! a name made of the certificate by which the guest is known: without the file it is let in no more.

use std::io;
use std::path::{Path, PathBuf};

use kos_types::whole_file::write;
use kos_types::{Error, Kind, Result};
use rustls::pki_types::CertificateDer;
use serde::Deserialize;

use crate::tls::{DIR, Who, fingerprint, is_a};

/// Where they are.
pub(crate) const GUESTS: &str = "guests";

/// How far a guest is let in.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rights {
    /// The path of its directory when it was let in, for people.
    pub path: String,
    /// The inode of that.
    pub dir: u64,
    /// Whether its root is root there.
    pub root: bool,
}

/// A guest that is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Guest {
    /// Of its certificate.
    pub(crate) name: [u8; 16],
    pub(crate) rights: Rights,
}

impl Rights {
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

    /// Let in whoever has this certificate.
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
    /// The guest that proves itself with this; none for another member.
    ///
    /// # Errors
    /// `NotPermitted` for one that is let in no more.
    pub(crate) fn of(state: &Path, chain: Option<&[CertificateDer<'_>]>) -> Result<Option<Self>> {
        let Some(own) = chain.and_then(<[_]>::first).filter(|_| is_a(chain, Who::Guest)) else {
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
        Ok(Some(Self { name, rights: Rights::parse(&text)? }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_are_read_as_they_were_written() {
        let rights = Rights { path: "/mem/a \"b\"".into(), dir: 77, root: false };
        assert_eq!(Rights::parse(&rights.text()), Ok(rights));
        assert!(Rights::parse("").is_err());
    }
}
