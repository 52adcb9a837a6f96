//! The names of the files and subdirectories that hold credentials in a data directory.

/// The subdirectory of a data directory that holds the TLS credentials.
pub(crate) const DIR: &str = "tls";
/// The file with the certificates of the cluster's CA.
pub(crate) const ROOT: &str = "ca.pem";
pub(crate) const CERTIFICATE: &str = "cert.pem";
pub(crate) const KEY: &str = "key.pem";

/// The subdirectory of `tls/` that holds one permissions file per guest.
pub(crate) const GUESTS: &str = "guests";

/// The subdirectory of `tls/` that holds the token files.
pub(crate) const TOKENS: &str = "tokens";
