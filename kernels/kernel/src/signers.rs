//! Verifies kernel signatures. If the registry's owner has created `/kos/kernels/.signers`, only kernels
//! signed with one of the listed SSH keys may run. The check covers the kernel's contents in memory and never
//! rereads its files.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ssh_key::{HashAlg, PublicKey, SshSig};

use crate::{KernelError, registry};

const POLICY: &str = ".signers";
const NAMESPACE: &str = "kosfs";

/// Fails if a signing policy exists and the kernel has no valid signature from a trusted key.
pub(crate) fn check(dir: &Path, checksums: &str, signature: Option<&[u8]>) -> Result<(), KernelError> {
    let registry = registry::dir();
    let path = registry.join(POLICY);
    let error = |e: &dyn std::fmt::Display| KernelError::new(format!("{}: {e}", path.display()));
    match (fs::symlink_metadata(&path), fs::metadata(&registry)) {
        (Err(e), _) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        // Ignore the signing policy file unless it belongs to the owner of the registry directory. Any user
        // can create files in that directory.
        (Ok(policy), Ok(registry)) if policy.uid() != registry.uid() => return Ok(()),
        (Err(e), _) | (_, Err(e)) => return Err(error(&e)),
        (Ok(_), Ok(_)) => (),
    }
    let keys = keys(&fs::read_to_string(&path).map_err(|e| error(&e))?).map_err(|e| error(&e))?;
    verify(&keys, checksums, signature).map_err(|why| {
        let files: Vec<_> = checksums.lines().filter_map(|line| line.split("  ").nth(1)).collect();
        KernelError::new(format!(
            "{}: {why}, and {} allows only kernels from trusted signers. To sign it: cd {0} && sha256sum \
             {} | ssh-keygen -Y sign -n {NAMESPACE} -f ~/.ssh/id_ed25519 >kernel.sig",
            dir.display(),
            path.display(),
            files.join(" ")
        ))
    })
}

/// Parses the policy. Each line has a signer's name, followed by a public key in the format of
/// `id_ed25519.pub`.
fn keys(policy: &str) -> Result<Vec<PublicKey>, String> {
    let lines =
        policy.lines().enumerate().filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
    let key = |(at, line): (usize, &str)| {
        let words: Vec<_> = line.split_whitespace().collect();
        let key = match words[..] {
            [_, kind @ "ssh-ed25519", key, ..] => PublicKey::from_openssh(&format!("{kind} {key}")).ok(),
            _ => None,
        };
        // Report an invalid line instead of skipping it, because it may contain the key that signed the
        // kernel.
        key.ok_or_else(|| format!("line {}: expected NAME ssh-ed25519 KEY", at + 1))
    };
    lines.map(key).collect()
}

fn verify(keys: &[PublicKey], checksums: &str, signature: Option<&[u8]>) -> Result<(), String> {
    let Some(signature) = signature else { return Err("it is not signed".into()) };
    let signature =
        SshSig::from_pem(signature).map_err(|e| format!("kernel.sig is not a valid signature ({e})"))?;
    let Some(key) = keys.iter().find(|key| key.key_data() == signature.public_key()) else {
        let key = signature.public_key().fingerprint(HashAlg::Sha256);
        return Err(format!("it is signed by the untrusted key {key}"));
    };
    key.verify(NAMESPACE, checksums.as_bytes(), &signature)
        .map_err(|_| "it has changed since it was signed, or was signed for something else".into())
}
