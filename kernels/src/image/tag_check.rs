//! Asks a registry for the digest of a tag with a `HEAD` request, which registries do not count as a pull. skopeo cannot
//! send one. This is only a shortcut: the caller asks skopeo whenever the answer is missing or new.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, iter};

use kos_types::image::REGISTRY_SCHEME;

const ACCEPT: &str = "Accept: application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

fn manifest_url(address: &str) -> Option<String> {
    let name = address.strip_prefix(REGISTRY_SCHEME)?;
    let (host, name) = match name.split_once('/') {
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => (host, rest),
        _ => ("docker.io", name),
    };
    let (name, tag) = name.split_once(':').unwrap_or((name, "latest"));
    let is_hub = host == "docker.io";
    let (host, prefix) = (
        if is_hub { "registry-1.docker.io" } else { host },
        if is_hub && !name.contains('/') { "library/" } else { "" },
    );
    Some(format!("https://{host}/v2/{prefix}{name}/manifests/{tag}"))
}

/// Whether skopeo's settings may send requests elsewhere or forbid them. `chosen` is a file that replaces the usual ones.
pub(super) fn has_redirections(home: &Path, chosen: Option<&str>) -> bool {
    let dirs = [PathBuf::from("/etc/containers"), home.join(".config/containers")];
    let parts = dirs.iter().flat_map(|dir| fs::read_dir(dir.join("registries.conf.d"))).flatten().flatten();
    let files = dirs.iter().map(|dir| dir.join("registries.conf")).chain(parts.map(|entry| entry.path()));
    let mut texts = files.chain(chosen.map(PathBuf::from)).flat_map(fs::read_to_string);
    texts.any(|text| {
        text.lines()
            .any(|line| line.trim_start().starts_with("[[registry") || line.contains("[registries.block]"))
    })
}

fn header<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = response.lines().filter_map(|line| line.split_once(':'));
    headers.find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}

/// Returns the digest that an anonymous request gets for `address`. `curl` creates the command with its environment.
pub(super) fn current_digest(address: &str, curl: impl Fn() -> Command) -> Option<String> {
    let run = |args: &[&str]| {
        let mut command = curl();
        command.args([
            "-q",
            "--silent",
            "--globoff",
            "--proto",
            "=https",
            "--max-time",
            "10",
            "--max-filesize",
            "1000000",
        ]);
        String::from_utf8(command.args(args).stdin(Stdio::null()).output().ok()?.stdout).ok()
    };
    let url = manifest_url(address)?;
    let mut response = run(&["--head", "--header", ACCEPT, "--url", &url])?;
    if let Some(challenge) = header(&response, "www-authenticate") {
        let value = |key: &str| challenge.split_once(&format!("{key}=\""))?.1.split('"').next();
        let query = ["service", "scope"].map(|key| format!("{key}={}", value(key).unwrap_or_default()));
        let query = query.iter().flat_map(|pair| ["--data-urlencode", pair]);
        let args: Vec<_> = iter::once("--get").chain(query).chain(["--url", value("realm")?]).collect();
        let answer: serde_json::Value = serde_json::from_str(&run(&args)?).ok()?;
        let token = answer.get("token").or_else(|| answer.get("access_token"))?.as_str()?;
        let authorization = format!("Authorization: Bearer {token}");
        response = run(&["--head", "--header", ACCEPT, "--header", &authorization, "--url", &url])?;
    }
    header(&response, "docker-content-digest").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_name_the_same_manifests_as_in_skopeo() {
        for (name, url) in [
            ("debian", "registry-1.docker.io/v2/library/debian/manifests/latest"),
            ("docker.io/team/app:1", "registry-1.docker.io/v2/team/app/manifests/1"),
            ("myhost:5000/app:1.2", "myhost:5000/v2/app/manifests/1.2"),
        ] {
            assert_eq!(manifest_url(&format!("docker://{name}")), Some(format!("https://{url}")));
        }
    }
}
