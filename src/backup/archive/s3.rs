//! A backup destination in an S3-compatible bucket.
//!
//! Requests use presigned URLs. Anyone could use such a URL until it expires, so error messages
//! never include the URL.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Response, StatusCode};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle};
use ureq::tls::TlsConfig;
use ureq::{Agent, Body};

use crate::backup::archive::{
    ObjectStore, is_valid_object_name, not_found_error, operation_error, validate_object_name,
};
use crate::tls::public::external_tls_config;

/// How long a presigned URL is valid. This equals the clock skew that Amazon S3 tolerates.
const SIGNATURE_TTL: Duration = Duration::from_secs(15 * 60);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may be idle during a request. The timeout is generous because SeaweedFS,
/// an S3-compatible server, has been observed to take 20 s to store its first object.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a whole request, including the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Delay before the first retry of a failed S3 request. The delay doubles with each retry, and the
/// last retry waits for `MAX_BACKOFF`. All delays together add up to about 13 s.
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_millis(6400);

/// The HTTP header that carries the checksum of an upload. Buckets with S3 Object Lock reject
/// uploads without a checksum.
const CHECKSUM_HEADER: &str = "x-amz-checksum-crc32c";

/// An object store backed by an S3 bucket.
pub(super) struct S3Store {
    agent: Agent,
    bucket: Bucket,
    credentials: Credentials,
    /// The destination as `s3://BUCKET/PREFIX`, for error messages.
    destination: String,
    /// Prepended to every object name: `PREFIX/`, or empty.
    prefix: String,
}

impl S3Store {
    /// Opens the destination `path`, which has the form `BUCKET/PREFIX`. `env_var` looks up the
    /// environment variables that configure the S3 client.
    pub(super) fn open(
        path: &str,
        env_var: impl Fn(&str) -> Option<String>,
    ) -> Result<S3Store, String> {
        let path = path.trim_end_matches('/');
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        // Reject empty, `.` and `..` path segments. HTTP clients normalize such segments in a URL,
        // so a request could reach another bucket.
        let has_invalid_segment = path.split('/').any(|part| ["", ".", ".."].contains(&part));
        if has_invalid_segment || !is_valid_object_name(name) {
            return Err("invalid bucket or prefix; expected s3://BUCKET/PREFIX".to_owned());
        }
        let AwsSettings { credentials, region, endpoint, ca } = AwsSettings::load(env_var)?;
        let style = match endpoint {
            // On Amazon S3, put the bucket name in the host name, unless the bucket name contains a
            // dot. Amazon's wildcard TLS certificates cover only one DNS label, so a name such as
            // `a.bucket` must go in the URL path instead.
            None if !name.contains('.') => UrlStyle::VirtualHost,
            _ => UrlStyle::Path,
        };
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let url = endpoint.parse().ok();
        let bucket = url.and_then(|url| Bucket::new(url, style, name.to_owned(), region).ok());
        let bucket = bucket.ok_or_else(|| {
            format!(
                "invalid S3 endpoint {endpoint:?}; expected a URL such as https://s3.example.com"
            )
        })?;
        let is_encrypted = bucket.base_url().scheme() == "https";
        let tls = if is_encrypted {
            external_tls_config(ca, "AWS_CA_BUNDLE")?
        } else {
            TlsConfig::default()
        };
        let prefix = format!("{prefix}/").trim_start_matches('/').to_owned();
        let agent = build_http_agent(tls, IDLE_TIMEOUT);
        let destination = format!("s3://{path}");
        Ok(S3Store { agent, bucket, credentials, destination, prefix })
    }

    /// Validates an object name and returns its S3 key, which includes the destination's prefix.
    fn object_key(&self, name: &str) -> Result<String, String> {
        validate_object_name(&self.destination, name)?;
        Ok(format!("{}{name}", self.prefix))
    }

    /// Sends a request, retrying on network errors, server errors and throttling. Returns the
    /// response body, or `None` if the object does not exist.
    #[allow(
        clippy::disallowed_methods,
        reason = "blocking is safe because object stores are only called on blocking threads"
    )]
    fn send_with_retries(
        &self,
        operation: &str,
        name: &str,
        send: impl Fn() -> Result<Response<Body>, ureq::Error>,
    ) -> Result<Option<Vec<u8>>, String> {
        let mut backoff = MIN_BACKOFF;
        loop {
            let response = send().and_then(|mut response| {
                let body = response.body_mut().with_config().read_to_vec()?;
                Ok((response.status(), body))
            });
            let (is_retryable, cause) = match response {
                Ok((status, body)) if status.is_success() => return Ok(Some(body)),
                Ok((status, body)) => {
                    let body = String::from_utf8_lossy(&body);
                    let code = xml_element_text(&body, "Code");
                    let message = xml_element_text(&body, "Message");
                    if code == "NoSuchKey" {
                        return Ok(None);
                    }
                    let is_busy =
                        status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
                    let cause = format!("{status}: {code}: {message}");
                    (is_busy, cause.trim_end_matches(": ").to_owned())
                }
                Err(error) => {
                    (true, format!("request to {} failed: {error}", self.bucket.base_url()))
                }
            };
            if !is_retryable || backoff > MAX_BACKOFF {
                return Err(operation_error(&self.destination, operation, name, &cause));
            }
            tracing::debug!(destination = %self.destination, error = %cause, "retrying an S3 request");
            thread::sleep(backoff);
            backoff *= 2;
        }
    }
}

impl ObjectStore for S3Store {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        let key = self.object_key(name)?;
        let checksum = STANDARD.encode(crc32c::crc32c(bytes).to_be_bytes());
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert(CHECKSUM_HEADER, checksum.as_str());
        let send = || {
            let request = self.agent.put(action.sign(SIGNATURE_TTL).as_str());
            // `Expect: 100-continue` lets the server reject the request before the body is
            // uploaded.
            let request = request.header("expect", "100-continue");
            request.header(CHECKSUM_HEADER, checksum.as_str()).send(bytes)
        };
        self.send_with_retries("store", name, send)?
            .map(drop)
            .ok_or_else(|| not_found_error(&self.destination, name))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, String> {
        let key = self.object_key(name)?;
        let action = self.bucket.get_object(Some(&self.credentials), &key);
        let send = || self.agent.get(action.sign(SIGNATURE_TTL).as_str()).call();
        self.send_with_retries("read", name, send)?
            .ok_or_else(|| not_found_error(&self.destination, name))
    }

    fn list(&self, prefix: &str) -> Result<Vec<String>, String> {
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        // List the whole enclosing directory and filter by prefix locally. SeaweedFS, an
        // S3-compatible server, omits names at page boundaries if the requested prefix ends in the
        // middle of a path segment.
        let directory = &prefix[..prefix.rfind('/').map_or(0, |slash| slash + 1)];
        action.with_prefix(format!("{}{directory}", self.prefix));
        let mut names = Vec::new();
        loop {
            let send = || self.agent.get(action.sign(SIGNATURE_TTL).as_str()).call();
            let page = self.send_with_retries("list", prefix, send)?.unwrap_or_default();
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&page));
            let page =
                page.map_err(|error| operation_error(&self.destination, "list", prefix, &error))?;
            let keys =
                page.contents.iter().filter_map(|object| object.key.strip_prefix(&self.prefix));
            let found = keys.filter(|name| name.starts_with(prefix) && is_valid_object_name(name));
            names.extend(found.map(str::to_owned));
            let Some(token) = page.next_continuation_token else { break };
            action.with_continuation_token(token);
        }
        // Sort the names here, because some servers list directory by directory. They return `a/b`
        // before `a-b`, which is not byte order.
        names.sort_unstable();
        Ok(names)
    }

    fn delete(&self, name: &str) -> Result<(), String> {
        let key = self.object_key(name)?;
        let action = self.bucket.delete_object(Some(&self.credentials), &key);
        let send = || self.agent.delete(action.sign(SIGNATURE_TTL).as_str()).call();
        self.send_with_retries("delete", name, send).map(drop)
    }
}

fn build_http_agent(tls: TlsConfig, idle_timeout: Duration) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        // Do not follow redirects, because a presigned URL is valid for only one host.
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(idle_timeout))
        .timeout_per_write(Some(idle_timeout))
        .timeout_global(Some(REQUEST_TIMEOUT))
        .tls_config(tls);
    config.build().into()
}

/// Returns the text of an XML element, or an empty string if it is missing.
fn xml_element_text<'a>(xml: &'a str, name: &str) -> &'a str {
    let inside = xml.split_once(format!("<{name}>").as_str()).map_or("", |(_, inside)| inside);
    inside.split("</").next().unwrap_or_default()
}

/// The standard AWS client settings, from environment variables and profile files.
struct AwsSettings {
    credentials: Credentials,
    /// The AWS region.
    region: String,
    /// The server URL, or `None` for Amazon S3.
    endpoint: Option<String>,
    /// The path of the CA bundle, or `None` to use the operating system's trusted CAs.
    ca: Option<String>,
}

impl AwsSettings {
    /// Loads the settings. Environment variables take precedence over the profile.
    fn load(env_var: impl Fn(&str) -> Option<String>) -> Result<AwsSettings, String> {
        let lookup = |name: &str| env_var(name).filter(|value| !value.trim().is_empty());
        let name = lookup("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let profile = read_profile(&name, &lookup);
        let in_profile = |key: &str| profile.get(key).cloned();
        let first = |names: [&str; 2], key: &str| {
            names.into_iter().find_map(&lookup).or_else(|| in_profile(key))
        };
        let found = read_credentials(|key| lookup(&key.to_uppercase()));
        let credentials = found.or_else(|| read_credentials(in_profile)).ok_or_else(|| {
            format!(
                "no S3 credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                 add them to profile {name:?} in ~/.aws/credentials"
            )
        })?;
        let region = first(["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        Ok(AwsSettings {
            credentials,
            // Default to `us-east-1`, the conventional region for S3-compatible servers that have
            // no regions.
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
            endpoint: first(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url"),
            ca: first(["AWS_CA_BUNDLE", "SSL_CERT_FILE"], "ca_bundle"),
        })
    }
}

/// Reads the AWS access key ID, secret and session token through `setting`. All three come from one
/// source, either the environment or a profile, because a key ID works only with its own secret.
fn read_credentials(setting: impl Fn(&str) -> Option<String>) -> Option<Credentials> {
    let token = setting("aws_session_token").unwrap_or_default();
    let secret = setting("aws_secret_access_key")?;
    Some(Credentials::new_with_token(setting("aws_access_key_id")?, secret, token))
}

/// Reads the settings of the AWS profile `name` from the AWS config and credentials files. The
/// credentials file takes precedence.
fn read_profile(name: &str, lookup: &impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let file = |env_var: &str, default_path: &str| {
        let explicit_path = lookup(env_var).map(PathBuf::from);
        explicit_path.or_else(|| Some(Path::new(&lookup("HOME")?).join(default_path)))
    };
    let files = [
        file("AWS_CONFIG_FILE", ".aws/config"),
        file("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials"),
    ];
    let mut settings = BTreeMap::new();
    for text in files.into_iter().flatten().filter_map(|path| fs::read_to_string(path).ok()) {
        let mut is_in_profile = false;
        // Skip comments, and indented lines, which are nested under the preceding setting.
        for line in text.lines().filter(|line| !line.starts_with([' ', '\t', '#', ';'])) {
            if let Some(header) = line.strip_prefix('[') {
                let header = header.trim_end().trim_end_matches(']');
                is_in_profile = header.strip_prefix("profile ").unwrap_or(header).trim() == name;
            } else if let Some((key, value)) = line.split_once('=').filter(|_| is_in_profile) {
                settings.insert(key.trim().to_owned(), value.trim().to_owned());
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests;
