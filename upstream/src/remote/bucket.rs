//! Lists and reads the objects below a prefix of an S3 bucket, using `object_store`.

use super::bucket_page;
use super::object::{PAGE_BYTES_MAX, Page, escape, piece_range};
use super::transport::{SILENCE_MAX, Transport, block_on, read_document, read_piece, within};
use crate::error::{Error, Result};
use http::HeaderMap;
use kos_link::keys::{INSTANCE, Keys};
use kos_types::Time;
use kos_types::upstream::{FetchFailure, PATH_BYTES_MAX, Remote, RemoteObject};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::HttpRequestBody;
use object_store::path::Path;
use object_store::{
    Attributes, ClientOptions, GetOptions, GetResult, ObjectStore as _, RetryConfig, StaticCredentialProvider,
};
use parking_lot::Mutex;
use std::sync::Arc;

pub(crate) struct Bucket {
    transport: Transport,
    name: String,
    /// The prefix that turns a file's path into its object key. It is empty, or ends with a slash.
    prefix: String,
    endpoint: Option<String>,
    region: Mutex<String>,
    /// The credentials with which requests are signed, or `None` for anonymous access.
    credentials: Option<AwsCredentialProvider>,
}

/// Returns a builder for an S3 client. The retries of `object_store` are disabled, because they ignore
/// `Retry-After` and cannot report warnings.
fn builder(bucket: &str, transport: Transport) -> AmazonS3Builder {
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    AmazonS3Builder::new().with_bucket_name(bucket).with_http_connector(transport).with_retry(retry)
}

fn static_credentials(key_id: &str, secret_key: &str, token: Option<&str>) -> AwsCredentialProvider {
    let (key_id, secret_key, token) = (key_id.into(), secret_key.into(), token.map(Into::into));
    Arc::new(StaticCredentialProvider::new(AwsCredential { key_id, secret_key, token }))
}

fn version(result: &GetResult) -> Result<&str> {
    let etag =
        result.meta.e_tag.as_deref().map(|etag| etag.trim_matches('"')).filter(|etag| !etag.is_empty());
    etag.ok_or_else(|| Error::other("the server's response has no ETag"))
}

impl Bucket {
    pub(crate) fn new(name: &str, prefix: &str, remote: &Remote, keys: &Keys) -> Result<Self> {
        let credentials = if remote.keys.as_deref() == Some(INSTANCE) {
            // Get the credentials from the EC2 instance metadata service, which a builder uses if it is given
            // none. Create the transport with empty settings, because that service must be reached without a
            // proxy.
            let mut builder = builder(name, Transport::new(&Keys::default())?);
            if let Some(endpoint) = keys.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
                builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
            }
            Some(Arc::clone(builder.build()?.credentials()))
        } else {
            let pair = keys.get("AWS_ACCESS_KEY_ID").zip(keys.get("AWS_SECRET_ACCESS_KEY"));
            pair.map(|(id, secret)| static_credentials(id, secret, keys.get("AWS_SESSION_TOKEN")))
        };
        Ok(Self {
            transport: Transport::new(keys)?,
            name: name.to_owned(),
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            endpoint: remote.endpoint.clone(),
            region: Mutex::new(remote.region.as_deref().unwrap_or("us-east-1").to_owned()),
            credentials,
        })
    }

    /// Returns the key for a path. Fails if it is too long or contains control characters.
    pub(crate) fn key(&self, path: &str) -> Result<Path> {
        if self.prefix.len() + path.len() > PATH_BYTES_MAX {
            return Err(Error::other(format_args!("the key is longer than {PATH_BYTES_MAX} bytes")));
        }
        Path::parse(format!("{}{path}", self.prefix)).map_err(Error::other)
    }

    fn endpoint(&self, region: &str) -> String {
        self.endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"))
    }

    /// Runs `request` with the bucket's region and the current credentials. Repeats it once if the server says
    /// that the bucket is in another region.
    fn in_region<T>(&self, request: impl Fn(&str, Option<&AwsCredential>) -> Result<T>) -> Result<T> {
        let credential = match &self.credentials {
            Some(provider) => {
                Some(block_on(within(SILENCE_MAX, provider.get_credential()))?.map_err(|error| {
                    let error = Error::from(error).context("cannot get the machine's cloud role");
                    if error.is_transient() { error } else { Error::new(FetchFailure::Denied, error) }
                })?)
            }
            None => None,
        };
        let region = self.region.lock().clone();
        match request(&region, credential.as_deref()) {
            Err(Error { region: Some(actual), .. }) if actual != region => {
                self.region.lock().clone_from(&actual);
                request(&actual, credential.as_deref())
            }
            result => result,
        }
    }

    /// Runs `call` with an `object_store` client for this bucket, and waits for the result.
    pub(super) fn call<T>(&self, call: impl AsyncFn(AmazonS3) -> object_store::Result<T>) -> Result<T> {
        self.call_with_headers(&HeaderMap::new(), call)
    }

    pub(super) fn call_with_headers<T>(
        &self,
        headers: &HeaderMap,
        call: impl AsyncFn(AmazonS3) -> object_store::Result<T>,
    ) -> Result<T> {
        self.in_region(|region, credential| {
            // Always give the builder credentials, so that it never falls back to the EC2 instance metadata
            // service. Building a client for each call is cheap, because the shared transport owns the
            // connections.
            let store = builder(&self.name, self.transport.clone())
                .with_credentials(
                    self.credentials.clone().unwrap_or_else(|| static_credentials("", "", None)),
                )
                .with_skip_signature(credential.is_none())
                .with_region(region)
                .with_endpoint(self.endpoint(region))
                .with_client_options(ClientOptions::new().with_default_headers(headers.clone()));
            Ok(block_on(call(store.build()?))?)
        })
    }

    /// Requests one page of the bucket's listing. `token` comes from the previous page. `object_store` is
    /// used only to sign the request, because its own listing fails entirely at a key such as `a//b`, and
    /// omits the storage class.
    pub(crate) fn page(&self, token: Option<&str>) -> Result<Page> {
        let token = token.map(|token| format!("continuation-token={}&", escape(token))).unwrap_or_default();
        let query = format!("{token}encoding-type=url&list-type=2&prefix={}", escape(&self.prefix));
        let response = self.in_region(|region, credential| {
            let request = http::Request::get(format!("{}/{}?{query}", self.endpoint(region), self.name));
            let mut request = request.body(HttpRequestBody::empty()).map_err(Error::other)?;
            if let Some(credential) = credential {
                AwsAuthorizer::new(credential, "s3", region).try_authorize(&mut request, None)?;
            }
            block_on(self.transport.send_to_bucket(request))
        })?;
        bucket_page::parse(&block_on(read_document(response.into_body(), PAGE_BYTES_MAX))?, &self.prefix)
    }

    fn get(&self, path: &str, options: &GetOptions) -> Result<GetResult> {
        let key = self.key(path)?;
        self.call(async |store| store.get_opts(&key, options.clone()).await)
    }

    /// Returns an object's current version and its metadata, or `None` if it does not exist.
    pub(crate) fn stat(&self, path: &str) -> Result<Option<(RemoteObject, Attributes)>> {
        let result = match self.get(path, &GetOptions::new().with_head(true)) {
            Err(error) if error.failure == FetchFailure::Changed => return Ok(None),
            // Repeat the failed HEAD request as a GET, because only a response with a body explains the
            // error.
            Err(error) if !error.is_transient() => {
                return Err(self.get(path, &GetOptions::new()).err().unwrap_or(error));
            }
            result => result?,
        };
        let object = RemoteObject {
            path: path.to_owned(),
            size: result.meta.size,
            mtime: Time { secs: result.meta.last_modified.timestamp(), nanos: 0 },
            version: version(&result)?.to_owned(),
            commit: String::new(),
        };
        Ok(Some((object, result.attributes)))
    }

    /// Downloads up to `PIECE_BYTES` of `object`, starting at byte `off`. The data replaces the contents of
    /// `buffer`.
    pub(crate) fn read(&self, object: &RemoteObject, off: u64, buffer: &mut Vec<u8>) -> Result<()> {
        let range = piece_range(object, off);
        let len = range.end - off;
        let options = GetOptions::new()
            .with_if_match(Some(format!("\"{}\"", object.version)))
            .with_range((len < object.size).then_some(range));
        // Check that the object has not changed, because some servers ignore `If-Match`. `object_store`
        // already checks the response's byte range.
        let result = self.get(&object.path, &options)?;
        if version(&result)? != object.version || result.meta.size != object.size {
            return Err(Error::new(FetchFailure::Changed, "the object has changed since it was listed"));
        }
        read_piece(result.into_stream(), len, buffer)
    }
}
