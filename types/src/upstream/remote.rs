//! Parses the values of `user.kos.upstream` and `user.kos.export`.

use std::str::FromStr;

use super::is_valid_path;

/// The maximum length of an attribute's value.
const VALUE_BYTES_MAX: usize = 4096;

/// A part of a bucket, or a repository on a model hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteAddress {
    /// `s3://BUCKET[/PREFIX]`. The prefix has no slash at either end.
    Bucket { bucket: String, prefix: String },
    /// `hf://[TYPE/][OWNER/]NAME[@REVISION][/PATH]`.
    Hub(HubAddress),
}

/// A repository on a model hub, or a folder or file in one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubAddress {
    /// One of `models`, `datasets`, `spaces` and `kernels`.
    pub kind: &'static str,
    pub repo: String,
    /// The possible pairs of a revision and a path, in the order in which to try them. `@a/b` names the branch `a/b`
    /// if that exists, and otherwise the folder `b` of the branch `a`. The revisions may be percent-encoded.
    pub readings: Vec<(String, String)>,
}

impl HubAddress {
    /// Parses the text after `hf://`.
    fn parse(text: &str) -> Option<Self> {
        let mut kinds = ["models", "datasets", "spaces", "kernels"].into_iter();
        let typed = kinds.find_map(|kind| Some((kind, text.strip_prefix(kind)?.strip_prefix('/')?)));
        let (kind, rest) = typed.unwrap_or(("models", text));
        let (repo, readings) = match rest.split_once('@').filter(|(repo, _)| repo.matches('/').count() < 2) {
            Some((repo, tail)) => {
                let mut readings =
                    vec![(tail, ""), split_after(tail, if tail.starts_with("refs/") { 3 } else { 1 })];
                readings.dedup();
                (repo, readings)
            }
            None => {
                let (repo, path) = split_after(rest, 2);
                (repo, vec![("main", path)])
            }
        };
        let is_valid =
            is_valid_path(rest) && repo.split('/').all(is_identifier) && is_valid_path(readings[0].0);
        let readings = readings.into_iter().map(|(revision, path)| (revision.into(), path.into())).collect();
        is_valid.then(|| Self { kind, repo: repo.into(), readings })
    }
}

/// Splits a path after the given number of components.
fn split_after(path: &str, components: usize) -> (&str, &str) {
    path.match_indices('/').nth(components - 1).map_or((path, ""), |(at, _)| (&path[..at], &path[at + 1..]))
}

fn is_identifier(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && text.len() <= crate::limits::NAME_BYTES_MAX
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

impl FromStr for RemoteAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bare = text.strip_suffix('/').unwrap_or(text);
        if let Some(rest) = bare.strip_prefix("s3://") {
            let (bucket, prefix) =
                rest.split_once('/').map_or((rest, None), |(bucket, prefix)| (bucket, Some(prefix)));
            if is_identifier(bucket) && prefix.is_none_or(is_valid_path) {
                return Ok(Self::Bucket { bucket: bucket.into(), prefix: prefix.unwrap_or_default().into() });
            }
        } else if bare.starts_with("hf://buckets/") {
            return Err(format!(
                "{text:?}: use the Hub's S3 gateway for a bucket: s3://NAME with the endpoint https://s3.hf.co/OWNER"
            ));
        } else if let Some(address) = bare.strip_prefix("hf://").and_then(HubAddress::parse) {
            return Ok(Self::Hub(address));
        }
        Err(format!("{text:?}: expected s3://BUCKET[/PREFIX] or hf://[TYPE/]OWNER/NAME[@REVISION][/PATH]"))
    }
}

/// An address, followed by options of the form `NAME=VALUE`. An address with spaces needs double quotes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    pub address: RemoteAddress,
    /// The server's URL, without a final slash. `None` selects AWS or huggingface.co.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// The name of the file with the credentials, or `instance` for the machine's cloud role. Without it, requests
    /// are unsigned.
    pub keys: Option<String>,
    /// The interval between listings, or between uploads of a growing file, such as `10m`. The leader validates it.
    pub refresh: Option<String>,
    /// `virtual` if the bucket's name is part of the host name, or `path`.
    pub addressing: Option<String>,
    /// `requester` if the user agrees to pay for the requests.
    pub payer: Option<String>,
    /// The patterns of the paths that an export leaves out.
    pub exclude: Vec<String>,
}

/// Whether `url` is an HTTP or HTTPS URL without credentials. Credentials are rejected because the URL is
/// stored in an extended attribute that other users can read.
fn is_endpoint(url: &str) -> bool {
    let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    host.is_some_and(|host| !host.is_empty() && !host.starts_with('/') && !host.contains(['@', '?', '#']))
}

impl FromStr for Remote {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.len() > VALUE_BYTES_MAX || text.contains(|c: char| c.is_control() && c != '\t') {
            return Err(format!("expected one line of at most {VALUE_BYTES_MAX} bytes"));
        }
        let (address, options) = match text.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').ok_or("the address has no closing quote")?,
            None => text.split_once([' ', '\t']).unwrap_or((text, "")),
        };
        let mut remote = Self {
            address: address.parse()?,
            endpoint: None,
            region: None,
            keys: None,
            refresh: None,
            addressing: None,
            payer: None,
            exclude: Vec::new(),
        };
        let is_bucket = matches!(remote.address, RemoteAddress::Bucket { .. });
        for word in options.split_ascii_whitespace() {
            let (option, value) = match word.split_once('=') {
                Some(("endpoint", url)) if is_endpoint(url) => {
                    (&mut remote.endpoint, url.trim_end_matches('/'))
                }
                Some(("endpoint", _)) => {
                    return Err("endpoint: expected an http or https URL without credentials".into());
                }
                Some(("region" | "addressing" | "payer" | "exclude", _) | ("keys", "instance"))
                    if !is_bucket =>
                {
                    return Err(format!("{word}: this option applies only to s3:// addresses"));
                }
                Some(("region", name)) if is_identifier(name) => (&mut remote.region, name),
                Some(("keys", name)) if is_identifier(name) => (&mut remote.keys, name),
                Some(("refresh", interval)) => (&mut remote.refresh, interval),
                Some(("addressing", style @ ("virtual" | "path"))) => (&mut remote.addressing, style),
                Some(("payer", payer @ "requester")) => (&mut remote.payer, payer),
                Some(("exclude", pattern)) if !pattern.is_empty() => {
                    remote.exclude.push(pattern.into());
                    continue;
                }
                _ => {
                    return Err(format!(
                        "{word}: expected endpoint=URL, region=NAME, keys=NAME, refresh=DURATION, \
                         addressing=virtual|path, payer=requester or exclude=PATTERN"
                    ));
                }
            };
            if option.replace(value.into()).is_some() {
                return Err(format!("{word}: this option is given twice"));
            }
        }
        Ok(remote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_options_are_parsed() {
        let remote: Remote = "\"s3://b/my set/\" endpoint=http://h:9/\tkeys=k\r\n".parse().expect("valid");
        assert_eq!(remote.address, RemoteAddress::Bucket { bucket: "b".into(), prefix: "my set".into() });
        assert_eq!((remote.endpoint.as_deref(), remote.keys.as_deref()), (Some("http://h:9"), Some("k")));
    }

    #[test]
    fn hub_addresses_have_a_type_a_revision_and_a_path() {
        for (text, expected) in [
            ("gpt2", r#"models gpt2 [("main", "")]"#),
            ("models/a/b/c@d/e", r#"models a/b [("main", "c@d/e")]"#),
            ("spaces/a/b@v1/c", r#"spaces a/b [("v1/c", ""), ("v1", "c")]"#),
            ("datasets/a/b@refs/pr/1", r#"datasets a/b [("refs/pr/1", "")]"#),
            ("datasets/a@refs/pr/1/c", r#"datasets a [("refs/pr/1/c", ""), ("refs/pr/1", "c")]"#),
        ] {
            let HubAddress { kind, repo, readings } = HubAddress::parse(text).expect("valid");
            assert_eq!(format!("{kind} {repo} {readings:?}"), expected);
        }
    }

    #[test]
    fn malformed_values_are_refused() {
        let addresses =
            ["", "gs://b", "s3://", "s3://b//", "s3://b/../c", "hf://a/b/../c", "hf://a/b@", "\"s3://b"];
        let options = [
            "keys=../k",
            "keys=a keys=b",
            "endpoint=h",
            "endpoint=http://u:p@h",
            "x=1",
            "region=r",
            "\nkeys=k",
        ];
        for text in
            addresses.map(String::from).into_iter().chain(options.map(|words| format!("hf://a/b {words}")))
        {
            assert!(text.parse::<Remote>().is_err(), "{text:?}");
        }
    }
}
