//! Decides which machines may connect. Each cluster has its own certificate `authority`. A machine redeems a
//! `token` for a certificate (`joining`), and presents that certificate on every later TLS connection
//! (`tls`). The `allowlist` excludes machines that were removed (`revocation`), `renewal` reissues
//! certificates after the authority's key has changed, and `rights` confines guests to one directory.

pub(crate) mod allowlist;
pub(crate) mod authority;
pub(crate) mod joining;
pub(crate) mod renewal;
pub(crate) mod revocation;
pub(crate) mod rights;
pub(crate) mod tls;
pub(crate) mod token;
