//! Join tokens, which let machines join a cluster. A token is valid for one day. The leader stores a file for
//! each token, with its number of remaining uses.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use kos_types::atomic_file::write;
use kos_types::{Error, Kind, Result};

use crate::auth::authority::derive_secret;
use crate::auth::certificate::fingerprint;
use crate::auth::identity::Identity;
use crate::auth::rights::GuestRights;
use crate::statedir::tls_files::{DIR, TOKENS};

/// How long a join token is valid.
const TOKEN_LIFETIME: Duration = Duration::from_hours(24);
/// The context string for deriving the rejoin secret from the CA key. A machine can present that secret
/// instead of a join token. A former leader, for example, has the CA key and can rejoin in this way.
const REJOIN_CONTEXT: &str = "kosfs 2026-12-20 joining again";
pub(crate) const TOKEN_PART_BYTES: usize = 16;
/// The number of hexadecimal digits in a token's ID.
const ID_DIGITS: usize = 8;
/// The prefix of the first line in a token file. The line reads `left = N of M`, where N is the number of
/// remaining uses. A file without this line allows one use.
const LEFT: &str = "left = ";
const OF: &str = " of ";

/// A credential that lets machines join one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinToken {
    /// The fingerprint of the cluster's CA certificate. The joining machine uses it to verify that it has
    /// reached the right cluster.
    pub(crate) root: [u8; TOKEN_PART_BYTES],
    pub(crate) secret: [u8; TOKEN_PART_BYTES],
}

/// A token with which machines can still join. It does not contain the secret.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ActiveToken {
    /// The start of the hash of the token's secret.
    pub id: String,
    /// The number of machines that may still join.
    pub left: u32,
    /// The number of machines for which the token was created.
    pub joins: u32,
    /// The seconds until the token expires.
    pub secs_left: u64,
    /// The only directory that the machines may mount, if they join as guests.
    pub share: Option<String>,
}

/// The contents of a token's file on the leader.
#[derive(Debug, PartialEq, Eq)]
struct TokenRecord {
    left: u32,
    joins: u32,
    /// The restricted permissions of the machines that join with this token. `None` if they join as full
    /// members rather than as guests.
    guest: Option<GuestRights>,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.iter().chain(&self.secret).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let text = text.trim();
        let number = (text.len() == 4 * TOKEN_PART_BYTES && text.is_ascii()).then(|| {
            let (root, secret) = text.split_at(2 * TOKEN_PART_BYTES);
            Some((u128::from_str_radix(root, 16).ok()?, u128::from_str_radix(secret, 16).ok()?))
        });
        let (root, secret) =
            number.flatten().ok_or("expected a token of 64 hexadecimal digits, as printed by `kos init`")?;
        Ok(Self { root: root.to_be_bytes(), secret: secret.to_be_bytes() })
    }
}

impl TokenRecord {
    fn parse(text: &str) -> Result<Self> {
        let numbers = |line: &str| {
            let (left, joins) = line.split_once(OF)?;
            left.parse().ok().zip(joins.parse().ok())
        };
        let (numbers, rights) = match text.strip_prefix(LEFT).and_then(|text| text.split_once('\n')) {
            Some((line, rights)) => (numbers(line), rights),
            None => (Some((1, 1)), text),
        };
        let (left, joins) =
            numbers.ok_or_else(|| Error::new(Kind::Invalid, "the token's file is damaged"))?;
        let guest = (!rights.is_empty()).then(|| GuestRights::parse(rights)).transpose()?;
        Ok(Self { left, joins, guest })
    }

    fn text(&self) -> String {
        let Self { left, joins, guest } = self;
        format!("{LEFT}{left}{OF}{joins}\n{}", guest.as_ref().map(GuestRights::text).unwrap_or_default())
    }

    /// Atomically writes this record to the token's file.
    fn save(&self, path: &Path) -> io::Result<()> {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Err(ErrorKind::InvalidInput.into());
        };
        write(dir, name, self.text())
    }
}

/// Returns the path of a token's file. The name is a hash of the secret, so listing the directory does not
/// reveal the token.
fn file_of(state: &Path, secret: [u8; TOKEN_PART_BYTES]) -> PathBuf {
    state.join(DIR).join(TOKENS).join(format!("{:032x}", u128::from_be_bytes(fingerprint(&secret))))
}

impl JoinToken {
    /// Returns the ID under which the token is listed.
    #[must_use]
    pub fn id(&self) -> String {
        id_of(self.secret)
    }

    /// Whether the token comes from the certificate authority that the machine with this identity trusts.
    #[must_use]
    pub fn is_from_authority_of(&self, identity: &Identity) -> bool {
        self.root == identity.root_fingerprint()
    }

    /// Creates a join token and stores it in the leader's data directory. Also deletes expired tokens.
    ///
    /// `joins` is the number of machines that may use the token. If `guest` is set, they join as guests with
    /// those permissions.
    ///
    /// # Errors
    /// `Io`, or `Invalid` if the data directory has no TLS credentials.
    pub fn issue(state: &Path, joins: u32, guest: Option<GuestRights>) -> Result<Self> {
        let failed = |e: io::Error| Error::io("token", &e);
        let mut secret = [0; TOKEN_PART_BYTES];
        rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::empty())
            .map_err(|e| failed(e.into()))?;
        TokenRecord { left: joins, joins, guest }.save(&file_of(state, secret)).map_err(failed)?;
        remove_expired(state).map_err(failed)?;
        Ok(Self { root: Identity::load(state)?.root_fingerprint(), secret })
    }

    /// Returns a human-readable line for each multi-use token that is still valid.
    ///
    /// # Errors
    /// If the token directory cannot be read.
    pub fn describe_active(state: &Path) -> io::Result<Vec<String>> {
        let describe = |ActiveToken { left, joins, secs_left, .. }| {
            let hours = secs_left.div_ceil(3600);
            format!(
                "a token from `kos init` is valid for {hours} h more: {left} \
                 of {joins} machines may still join"
            )
        };
        Ok(list_active(state)?.into_iter().filter(|token| token.joins > 1).map(describe).collect())
    }
}

/// Returns the ID under which `kos token` lists the token with this secret.
pub(crate) fn id_of(secret: [u8; TOKEN_PART_BYTES]) -> String {
    format!("{:032x}", u128::from_be_bytes(fingerprint(&secret)))[..ID_DIGITS].to_owned()
}

/// Returns the file of each token with which machines can still join.
fn active_files(state: &Path) -> io::Result<Vec<(PathBuf, ActiveToken)>> {
    let entries = match fs::read_dir(state.join(DIR).join(TOKENS)) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    // Skip temporary files, and tokens that have expired or were used up.
    let known = entries.iter().filter_map(|entry| {
        let name = entry
            .file_name()
            .into_string()
            .ok()
            .filter(|name| name.bytes().all(|c| c.is_ascii_hexdigit()))?;
        let TokenRecord { left, joins, guest } =
            TokenRecord::parse(&fs::read_to_string(entry.path()).ok()?).ok()?;
        let (id, secs_left) = (name.get(..ID_DIGITS)?.to_owned(), time_left(&entry.path()).ok()??.as_secs());
        let token = ActiveToken { id, left, joins, secs_left, share: guest.map(|rights| rights.path) };
        (left > 0).then_some((entry.path(), token))
    });
    Ok(known.collect())
}

pub(crate) fn list_active(state: &Path) -> io::Result<Vec<ActiveToken>> {
    let mut tokens: Vec<_> = active_files(state)?.into_iter().map(|(_, token)| token).collect();
    tokens.sort_by_key(|token| token.secs_left);
    Ok(tokens)
}

/// Durably deletes the active tokens that `is_selected` accepts, and returns their number.
pub(crate) fn withdraw(state: &Path, is_selected: impl Fn(&ActiveToken) -> bool) -> io::Result<usize> {
    let mut selected = active_files(state)?;
    selected.retain(|(_, token)| is_selected(token));
    for (path, _) in &selected {
        fs::remove_file(path)?;
        fs::File::open(state.join(DIR).join(TOKENS))?.sync_all()?;
    }
    Ok(selected.len())
}

/// Deletes the files of expired tokens.
pub(crate) fn remove_expired(state: &Path) -> io::Result<()> {
    let dir = state.join(DIR).join(TOKENS);
    if !dir.try_exists()? {
        return Ok(());
    }
    for old in fs::read_dir(dir)? {
        let old = old?.path();
        match time_left(&old) {
            Ok(Some(_)) => {}
            Ok(None) => fs::remove_file(old)?,
            // Ignore a file that has disappeared. Redeeming a token briefly creates a temporary file in
            // this directory.
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Derives the rejoin secret from the CA key. A machine can present this secret instead of a join token.
pub(crate) fn rejoin_secret(state: &Path) -> io::Result<[u8; TOKEN_PART_BYTES]> {
    derive_secret(state, REJOIN_CONTEXT).map(|secret| fingerprint(&secret))
}

/// Returns the time until a token expires, or `None` if it has expired.
fn time_left(token: &Path) -> io::Result<Option<Duration>> {
    if let Ok(age) = fs::metadata(token)?.modified()?.elapsed() {
        return Ok(TOKEN_LIFETIME.checked_sub(age).filter(|left| !left.is_zero()));
    }
    // The token file's mtime is in the future, so the clock was set back. Treat the token as if it had been
    // created just now.
    fs::File::open(token)?.set_modified(SystemTime::now())?;
    Ok(Some(TOKEN_LIFETIME))
}

/// Consumes one use of a join token. If the token admits guests (machines with restricted access), returns
/// their permissions. Otherwise returns `None`. A storage node cannot join as a guest.
pub(crate) fn redeem(
    state: &Path,
    secret: [u8; TOKEN_PART_BYTES],
    is_node: bool,
) -> Result<Option<GuestRights>> {
    // Accept the rejoin secret in place of a join token. Only a machine that has the CA key can compute this
    // secret. There is no token file to update in this case.
    if rejoin_secret(state).is_ok_and(|own| own == secret) {
        return Ok(None);
    }
    let refused = |why: &str| Error::new(Kind::NotPermitted, why);
    let again = "run `kos init` on a member of the cluster to create a new one";
    let path = file_of(state, secret);
    let text = fs::read_to_string(&path).ok().filter(|_| time_left(&path).is_ok_and(|left| left.is_some()));
    let text = text.ok_or_else(|| {
        refused(&format!(
            "the token is older than a day or belongs to another cluster, or it was withdrawn; {again}"
        ))
    })?;
    let mut waiting = TokenRecord::parse(&text)?;
    if is_node && waiting.guest.is_some() {
        return Err(refused(
            "this token only allows mounting one directory, not storing data; add --only-mount",
        ));
    }
    waiting.left = waiting.left.checked_sub(1).ok_or_else(|| match waiting.joins {
        1 => refused(&format!("the token was already used; {again}")),
        joins => {
            refused(&format!("the token was already used by all {joins} machines that it allows; {again}"))
        }
    })?;
    let issued = fs::metadata(&path).and_then(|metadata| metadata.modified());
    let saved = issued.and_then(|issued| {
        waiting.save(&path)?;
        fs::File::open(&path)?.set_modified(issued)
    });
    saved.map_err(|e| Error::io("token", &e))?;
    Ok(waiting.guest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authority::CertificateAuthority;
    use kos_types::NodeId;

    fn authority() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        CertificateAuthority::open_or_create(dir.path())
            .and_then(|own| own.issue_credentials(NodeId::FIRST, dir.path()))
            .expect("an authority");
        dir
    }

    #[test]
    fn token_round_trips_and_expires_after_a_day() {
        let dir = authority();
        let token = JoinToken::issue(dir.path(), 9, None).expect("a token");
        let text = format!(" {}\n", token.to_string().to_uppercase());
        assert_eq!(text.parse(), Ok(token));
        for bad in ["", "12", &"g".repeat(64), &"+".repeat(64)] {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
        let join = || redeem(dir.path(), token.secret, true).map_err(|e| e.kind());
        let path = file_of(dir.path(), token.secret);
        let modified = || fs::metadata(&path).and_then(|metadata| metadata.modified()).expect("a time");
        let set = |time| fs::File::open(&path).and_then(|file| file.set_modified(time)).expect("a time");
        let now = SystemTime::now();
        let early = now - TOKEN_LIFETIME / 2;
        set(early);
        assert_eq!((join(), modified()), (Ok(None), early), "use does not extend the lifetime");
        set(now + 3 * TOKEN_LIFETIME);
        assert_eq!(join(), Ok(None), "the token survives a clock step backwards");
        assert!(modified() < now + TOKEN_LIFETIME, "the lifetime restarts now");
        set(now - TOKEN_LIFETIME);
        assert_eq!(join(), Err(Kind::NotPermitted));
        JoinToken::issue(dir.path(), 1, None).expect("a token");
        assert!(!path.exists(), "expired tokens are deleted");
    }

    #[test]
    fn token_admits_only_its_number_of_machines() {
        let dir = authority();
        let join = |token: JoinToken, is_node| redeem(dir.path(), token.secret, is_node);
        for (joins, used) in [(1, "the token was already used; "), (3, "used by all 3 machines")] {
            let token = JoinToken::issue(dir.path(), joins, None).expect("a token");
            for left in (0..joins).rev() {
                assert_eq!(join(token, true), Ok(None));
                let waiting = list_active(dir.path()).expect("tokens");
                let numbers: Vec<_> = waiting.into_iter().map(|token| (token.left, token.joins)).collect();
                assert_eq!(numbers, if left > 0 { vec![(left, joins)] } else { vec![] });
            }
            let why = join(token, true).expect_err("one more").to_string();
            assert!(why.contains(used), "{why}");
        }
        let rights = GuestRights { path: "/mem".into(), dir: 5, root: true };
        let guest = JoinToken::issue(dir.path(), 2, Some(rights.clone())).expect("a token");
        assert_eq!(join(guest, true).map_err(|e| e.kind()), Err(Kind::NotPermitted), "refused without use");
        assert_eq!(
            [join(guest, false), join(guest, false)],
            [Ok(Some(rights.clone())), Ok(Some(rights.clone()))]
        );
        assert!(join(guest, false).is_err());
        let own = rejoin_secret(dir.path()).expect("a key");
        assert_eq!([redeem(dir.path(), own, true), redeem(dir.path(), own, true)], [Ok(None), Ok(None)]);
        // Older versions wrote token files without the `left` line.
        let known = |text: &str| TokenRecord::parse(text).expect("known");
        assert_eq!(known(""), TokenRecord { left: 1, joins: 1, guest: None });
        assert_eq!(known(&rights.text()), TokenRecord { left: 1, joins: 1, guest: Some(rights) });
        assert!(TokenRecord::parse("left = 3\n").is_err());
    }
}
