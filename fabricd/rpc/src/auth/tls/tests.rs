//! Tests of connections between machines that know different keys of the certificate authority (CA).

use std::net::TcpListener;
use std::{fs, thread};

use kos_types::atomic_file::write;
use rcgen::{CertificateParams, Issuer, KeyPair};
use tempfile::TempDir;

use super::*;
use crate::auth::allowlist::RevocationTarget;
use crate::auth::authority::{CertificateAuthority, REPLACED_KEYS_MAX, save_credentials};
use crate::auth::certificate::{ANY_NODE_ID, PeerRole, names_of};
use crate::auth::keys;
use crate::statedir::members::MemberList;
use crate::statedir::tls_files::KEY;

const TIMEOUT: Duration = Duration::from_mins(1);

/// The data directories of nodes 1 to 4. Node 1 has the CA, whose first key uses P-384 as in release 0.1.0.
struct Cluster(TempDir);

impl Cluster {
    fn new() -> Self {
        let cluster = Self(tempfile::tempdir().expect("a directory"));
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("a key");
        cluster.write(1, "ca.key", &key.serialize_pem());
        MemberList::default().write(&cluster.dir(1)).expect("a member list");
        for node in 1..=4 {
            cluster.authority().issue_credentials(NodeId(node), &cluster.dir(node)).expect("credentials");
            cluster.allowlist().add(cluster.identity(node).chain(), None, "0a".into()).expect("listed");
        }
        cluster
    }

    fn dir(&self, node: u16) -> PathBuf {
        self.0.path().join(node.to_string())
    }

    fn read(&self, node: u16, name: &str) -> String {
        fs::read_to_string(self.dir(node).join(DIR).join(name)).expect(name)
    }

    fn write(&self, node: u16, name: &str, text: &str) {
        write(&self.dir(node).join(DIR), name, text).expect(name);
    }

    fn authority(&self) -> CertificateAuthority {
        CertificateAuthority::open_or_create(&self.dir(1)).expect("an authority")
    }

    fn allowlist(&self) -> Arc<Allowlist> {
        Allowlist::load(&self.dir(1)).expect("an allowlist")
    }

    fn identity(&self, node: u16) -> Identity {
        Identity::load(&self.dir(node)).expect("an identity")
    }

    fn forget(&self, node: u16) {
        self.allowlist().revoke(RevocationTarget::Node(NodeId(node))).expect("revoked");
        self.allowlist().rotate_ca_key(&MemberList::default()).expect("a new CA key");
    }

    fn renew(&self, node: u16) {
        self.authority().reissue_certificate(NodeId(node), &self.dir(node)).expect("a certificate");
    }

    /// Whether both ends accept a connection from `client` to `server`, which the client takes for node `name`.
    fn connects(&self, client: u16, server: u16, name: u16) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("an address");
        let config = self.identity(server).server_config(&[b"test"]).expect("a configuration");
        let connector =
            TlsConnector::new(&self.identity(client), b"test", NodeId(name)).expect("a connector");
        let accepted = thread::spawn(move || TlsStream::accept(listener.accept()?.0, &config, TIMEOUT));
        let connected = connector.connect(addr, TIMEOUT, TIMEOUT);
        accepted.join().expect("no panic").is_ok() && connected.is_ok()
    }
}

#[test]
fn client_without_a_renewal_connects_up_to_the_documented_number_of_removals() {
    let cluster = Cluster::new();
    for removals in 1..=REPLACED_KEYS_MAX {
        cluster.forget(100);
        assert!(cluster.connects(2, 1, 1), "after {removals} removals");
        if removals == 1 {
            cluster.renew(3);
        }
    }
    assert!(!cluster.connects(2, 1, 4), "the server's name is not checked");
    cluster.forget(100);
    assert_eq!(cluster.identity(1).chain().len(), 1 + REPLACED_KEYS_MAX);
    assert_eq!([2, 3].map(|client| cluster.connects(client, 1, 1)), [false, true]);
}

#[test]
fn only_a_ca_key_that_the_cluster_has_certified_can_sign_for_a_server() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let key = KeyPair::from_pem(&cluster.read(3, KEY)).expect("a key");
    assert!(cluster.connects(2, 3, 3));

    other.forget(4);
    cluster.write(3, CERTIFICATE, &other.authority().sign(PeerRole::Node(NodeId(3)), &key).expect("a chain"));
    assert!(!cluster.connects(2, 3, 3), "another cluster's chain is accepted");

    let guest_key = keys::generate().expect("a key");
    let link = cluster.authority().sign(PeerRole::Guest, &guest_key).expect("a certificate");
    let mut guest = CertificateParams::default();
    guest
        .distinguished_name
        .push(rcgen::DnType::CommonName, format!("kosfs {}", names_of(PeerRole::Guest)[0]));
    let forged = CertificateParams::new(&names_of(PeerRole::Node(NodeId(3)))[..])
        .and_then(|params| params.signed_by(&key, &Issuer::new(guest, guest_key)));
    cluster.write(3, CERTIFICATE, &(forged.expect("a certificate").pem() + &link));
    assert!(!cluster.connects(2, 3, 3), "a guest's certificate is accepted as a link");
}

#[test]
fn certificate_from_a_replaced_key_needs_an_entry_in_a_current_allowlist() {
    let cluster = Cluster::new();
    let replaced = cluster.authority();
    cluster.forget(100);
    cluster.write(2, "keys", &cluster.allowlist().text());
    cluster.forget(4);
    cluster.renew(2);
    assert!(!cluster.connects(2, 4, 4), "an outdated list confirms the removed node");

    cluster.write(2, "keys", &cluster.allowlist().text());
    assert!(cluster.connects(2, 3, 3), "a member that missed the removal is refused");
    assert!(!cluster.connects(2, 4, 4), "the removed node is accepted");
    replaced.issue_credentials(NodeId(3), &cluster.dir(5)).expect("credentials");
    assert!(!cluster.connects(2, 5, 3), "an unlisted key is accepted");
    replaced.reissue_certificate(NodeId::FIRST, &cluster.dir(3)).expect("a certificate");
    assert!(!cluster.connects(2, 3, 1), "a listed key is accepted in another role");
}

#[test]
fn replaced_key_cannot_turn_a_listed_mount_into_a_node() {
    let cluster = Cluster::new();
    let (replaced, key) = (cluster.authority(), keys::generate().expect("a key"));
    let ca_key = KeyPair::from_pem(&cluster.read(1, "ca.key")).expect("a key");
    let mount = replaced.sign(PeerRole::Mount, &key).expect("a certificate");
    save_credentials(&cluster.dir(5).join(DIR), replaced.certificate(), &key, &mount).expect("credentials");
    cluster.allowlist().add(cluster.identity(5).chain(), None, "0a".into()).expect("listed");
    // This certificate has the name that all nodes share, but no node ID.
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "kosfs cluster");
    let forged = CertificateParams::new([name_of(ANY_NODE_ID).expect("a name").to_str().into_owned()])
        .and_then(|params| params.signed_by(&key, &Issuer::new(ca, ca_key)));
    cluster.write(5, CERTIFICATE, &forged.expect("a certificate").pem());
    assert!(cluster.connects(2, 5, ANY_NODE_ID.0), "the certificate is valid while its CA key is current");

    cluster.forget(4);
    cluster.renew(2);
    cluster.write(2, "keys", &cluster.allowlist().text());
    assert_eq!([3, 5].map(|server| cluster.connects(2, server, ANY_NODE_ID.0)), [true, false]);
}
