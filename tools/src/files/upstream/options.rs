//! The command-line options for connecting to an S3 bucket or the Hugging Face Hub.

use crate::cli::{Failure, Outcome};
use kos_types::upstream::{Remote, RemoteAddress};

/// A command that includes these options must have an argument with the ID `address`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ServerOptions {
    /// URL of the server [default: AWS_ENDPOINT_URL or Amazon S3; for hf://, HF_ENDPOINT or huggingface.co]
    #[arg(long, value_name = "URL", requires = "address")]
    endpoint: Option<String>,
    /// Region in which to look for the bucket first [default: AWS_REGION, AWS_DEFAULT_REGION or us-east-1]
    #[arg(long, value_name = "REGION", requires = "address")]
    region: Option<String>,
    /// Use the credentials in /kos/home/UID/.kos-upstream/NAME. The name `instance` selects the machine's cloud role
    #[arg(long, value_name = "NAME", requires = "address")]
    keys: Option<String>,
}

impl ServerOptions {
    /// Returns the address and the options in the format of `user.kos.upstream`, and also in parsed form.
    pub(crate) fn remote(&self, address: &str, refresh: Option<&str>) -> Outcome<(String, Remote)> {
        self.resolve(address, refresh, |name| std::env::var(name).ok()).map_err(Failure::new)
    }

    fn resolve(
        &self,
        address: &str,
        refresh: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<(String, Remote), String> {
        let first_set =
            |names: &[&str]| names.iter().filter_map(|name| variable(name)).find(|value| !value.is_empty());
        let (endpoint, region) = match address.parse()? {
            RemoteAddress::Bucket { .. } => (
                first_set(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
                first_set(&["AWS_REGION", "AWS_DEFAULT_REGION"]),
            ),
            RemoteAddress::Hub { .. } => (first_set(&["HF_ENDPOINT"]), None),
        };
        if address.contains(|c: char| c == '"' || c.is_control()) {
            return Err(format!(
                "{address:?}: an address cannot contain double quotes or control characters"
            ));
        }
        let mut text =
            if address.contains(char::is_whitespace) { format!("\"{address}\"") } else { address.to_owned() };
        let (endpoint, region) = (self.endpoint.clone().or(endpoint), self.region.clone().or(region));
        let values = [endpoint.as_deref(), region.as_deref(), refresh, self.keys.as_deref()];
        for (name, value) in ["endpoint", "region", "refresh", "keys"].into_iter().zip(values) {
            match value {
                Some(value) if value.contains(char::is_whitespace) => {
                    return Err(format!("{name} cannot contain spaces"));
                }
                Some(value) => text += &format!(" {name}={value}"),
                None => {}
            }
        }
        let remote = text.parse()?;
        Ok((text, remote))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_defaults_for_their_own_scheme() {
        let variable = |name: &str| match name {
            "AWS_ENDPOINT_URL" => Some("http://s3".to_owned()),
            "AWS_REGION" => Some("west".to_owned()),
            _ => Some(String::new()),
        };
        let text = |region: Option<&str>, address| {
            let options = ServerOptions { region: region.map(Into::into), ..ServerOptions::default() };
            options.resolve(address, None, variable).ok().map(|(text, _)| text)
        };
        assert_eq!(
            text(Some("east"), "s3://b/a b").as_deref(),
            Some("\"s3://b/a b\" endpoint=http://s3 region=east")
        );
        assert_eq!(text(None, "hf://a/b").as_deref(), Some("hf://a/b"));
        assert_eq!(text(Some("east"), "hf://a/b"), None);
        assert_eq!(text(Some("east keys=other"), "s3://b"), None);
    }
}
