//! The contents of the allowlist: its file format, and the rules for admitting and revoking machines.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use kos_types::{Error, Kind, NodeId, Result};
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, TrustAnchor};
use rustls::server::WebPkiClientVerifier;
use serde::{Deserialize, Serialize};

use crate::auth::certificate::{CertificateClock, PeerRole, has_role};
use crate::auth::verifier::anchor_of;

/// The role of a machine that only runs jobs.
pub(super) const WORKER: &str = "worker";

/// The allowlist entry of a current or revoked machine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct AllowlistEntry {
    /// The machine's role: a node name such as `node-3`, or `mount`, `worker` or `guest`.
    pub(super) who: String,
    /// The IP address from which the machine last connected.
    pub(super) at: Option<IpAddr>,
    /// True if the machine's access was revoked.
    #[serde(default)]
    pub(super) forgotten: bool,
    /// The ID of the token with which the machine joined. Release 0.3.0 did not record it.
    pub(super) token: Option<String>,
    /// The number in the name of a machine that only runs jobs.
    pub(super) worker: Option<u32>,
}

impl AllowlistEntry {
    pub(super) const fn new(who: String, at: Option<IpAddr>) -> Self {
        Self { who, at, forgotten: false, token: None, worker: None }
    }

    /// Whether `target` selects this machine.
    pub(super) fn is_selected(&self, target: RevocationTarget) -> bool {
        match target {
            RevocationTarget::Node(node) => self.who == node.name(),
            RevocationTarget::Mounts(at) => self.at == Some(at) && !self.who.starts_with("node"),
            RevocationTarget::Worker(number) => self.worker == Some(number),
        }
    }
}

/// The stored allowlist. Machines are keyed by the fingerprint of their public key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(super) struct AllowlistData {
    /// If true, an unlisted machine is admitted only if the current CA key signed its certificate. The
    /// `signer` field identifies that key.
    #[serde(default)]
    pub(super) closed: bool,
    /// The current certificate of the certificate authority (CA). No revoked node knows the matching private
    /// key, because that key was created after the last node was revoked.
    #[serde(default)]
    pub(super) signer: Option<String>,
    #[serde(default)]
    pub(super) machine: BTreeMap<String, AllowlistEntry>,
}

/// Selects the machines whose access is to be revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevocationTarget {
    /// The machine that runs this storage node.
    Node(NodeId),
    /// All mount-only machines and guests that last connected from this address.
    Mounts(IpAddr),
    /// The machine that only runs jobs and has this number in its name.
    Worker(u32),
}

impl AllowlistData {
    pub(super) fn parse(text: &str) -> Result<Self> {
        toml::from_str(text)
            .map_err(|e| Error::new(Kind::Invalid, format!("invalid list of allowed machines: {e}")))
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "# Machines that may come in, by their public keys; kos forget takes one off.\nclosed = {}\n",
            self.closed
        );
        // Writing to a string does not fail.
        if let Some(signer) = &self.signer {
            let _ = writeln!(text, "signer = {signer:?}");
        }
        for (key, AllowlistEntry { who, at, forgotten, token, worker }) in &self.machine {
            let _ = write!(text, "\n[machine.{key}]\nwho = {who:?}\n");
            if let Some(at) = at {
                let _ = writeln!(text, "at = \"{at}\"");
            }
            if let Some(token) = token {
                let _ = writeln!(text, "token = {token:?}");
            }
            if let Some(worker) = worker {
                let _ = writeln!(text, "worker = {worker}");
            }
            if *forgotten {
                text.push_str("forgotten = true\n");
            }
        }
        text
    }

    pub(super) fn admits(&self, key: &str) -> bool {
        self.machine.get(key).map_or(!self.closed, |entry| !entry.forgotten)
    }

    pub(super) fn signer_anchor(&self) -> Option<TrustAnchor<'static>> {
        anchor_of(&CertificateDer::from_pem_slice(self.signer.as_ref()?.as_bytes()).ok()?)
    }

    /// Returns true if the peer's certificate was signed with the current key of the certificate authority
    /// (CA). This check admits a newly joined machine that is not in the local copy of the allowlist yet.
    ///
    /// Always returns false if the peer claims to be node 1. The real node 1 is always listed, so it never
    /// needs this check.
    pub(super) fn is_signed_by_current_ca(&self, peer: &[CertificateDer<'_>]) -> bool {
        let (Some(signer), Some(own)) = (self.signer_anchor(), peer.first()) else { return false };
        let roots = Arc::new(RootCertStore { roots: vec![signer] });
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots, Arc::new(default_provider())).build();
        let is_signed = verifier
            .is_ok_and(|verifier| verifier.verify_client_cert(own, &[], CertificateClock::now()).is_ok());
        is_signed && !has_role(Some(peer), PeerRole::Node(NodeId::FIRST))
    }

    /// Marks the selected machines as revoked. Revoking a storage node also sets `closed`, so that unlisted
    /// machines are no longer admitted automatically.
    pub(super) fn revoke(&mut self, target: RevocationTarget, own: &[String]) -> Result<()> {
        let mut count = 0;
        for (key, entry) in self.machine.iter_mut().filter(|(_, entry)| !entry.forgotten) {
            // Never revoke the leader's own keys. A standalone leader can have the same node name as an
            // earlier leader that was removed.
            entry.forgotten = entry.is_selected(target) && !own.contains(key);
            count += usize::from(entry.forgotten);
        }
        match target {
            // Stop admitting unlisted machines automatically. If the revoked node held a metadata replica, it
            // knows the key of the certificate authority (CA). It could use that key to issue new
            // certificates.
            RevocationTarget::Node(_) => (self.closed, self.signer) = (true, None),
            RevocationTarget::Mounts(at) if count == 0 => {
                let others =
                    self.machine.values().filter(|entry| !entry.forgotten && !entry.who.starts_with("node"));
                let others: Vec<_> = others.filter_map(|entry| Some(entry.at?.to_string())).collect();
                let what = format!(
                    "no mount-only machine joined from {at}; known addresses of such machines: {}",
                    others.join(", ")
                );
                return Err(Error::new(Kind::NotFound, what));
            }
            RevocationTarget::Worker(_) if count == 0 => {
                return Err(Error::new(
                    Kind::NotFound,
                    "no machine of this name is known; give its address instead",
                ));
            }
            RevocationTarget::Mounts(_) | RevocationTarget::Worker(_) => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(who: &str, at: Option<&str>) -> AllowlistEntry {
        let entry = AllowlistEntry::new(who.into(), at.map(|at| at.parse().expect("an address")));
        AllowlistEntry { token: Some("0a".into()), worker: (who == "mount").then_some(7), ..entry }
    }

    fn list() -> AllowlistData {
        let machines = [
            ("a1", known("node-1", None)),
            ("b2", known("node-2", Some("10.0.0.2"))),
            ("c3", known("mount", Some("10.0.0.2"))),
            ("d4", known("guest", Some("fe80::4"))),
        ];
        AllowlistData {
            closed: false,
            signer: None,
            machine: machines.map(|(key, entry)| (key.to_owned(), entry)).into(),
        }
    }

    #[test]
    fn allowlist_round_trips() {
        let mut list = list();
        assert_eq!(AllowlistData::parse(&list.text()), Ok(list.clone()));
        list.revoke(RevocationTarget::Node(NodeId(2)), &[]).expect("forgets");
        list.signer = Some("-----BEGIN\nMII=\n".to_owned());
        assert_eq!(AllowlistData::parse(&list.text()), Ok(list));
        assert_eq!(AllowlistData::parse(""), Ok(AllowlistData::default()));
        assert!(AllowlistData::parse("[machine.a1]\nwho = 1").is_err());
    }

    #[test]
    fn revoked_machine_is_refused_and_revoked_node_closes_list() {
        let mut list = list();
        let admitted = |list: &AllowlistData| ["a1", "b2", "c3", "d4", "new"].map(|key| list.admits(key));
        assert_eq!(admitted(&list), [true; 5]);
        let refused = list
            .revoke(RevocationTarget::Mounts([10, 0, 0, 9].into()), &[])
            .expect_err("the address is unknown");
        assert!(refused.to_string().contains("10.0.0.2, fe80::4"), "{refused}");
        list.revoke(RevocationTarget::Mounts([10, 0, 0, 2].into()), &[]).expect("forgets");
        assert_eq!(admitted(&list), [true, true, false, true, true], "the node stays allowed");
        list.revoke(RevocationTarget::Node(NodeId(2)), &[]).expect("forgets");
        assert_eq!(admitted(&list), [true, false, false, true, false]);
        list.revoke(RevocationTarget::Node(NodeId::FIRST), &["a1".to_owned()]).expect("forgets");
        assert!(list.admits("a1"), "until it has another key");
        list.revoke(RevocationTarget::Node(NodeId::FIRST), &[]).expect("forgets");
        assert!(!list.admits("a1"), "another leader can revoke node 1");
    }
}
