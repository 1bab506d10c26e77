//! A bucket that speaks S3, reached by HTTP.
//!
//! Requests are signed in their address. Others could use such an address for a while, so no error
//! shows one.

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

use crate::backup::archive::{Archive, check_name, failed, is_name, missing};
use crate::tls::public::trust;

/// How long a signature is good. Amazon lets clocks differ by as much.
const SIGNATURE_LIFE: Duration = Duration::from_secs(15 * 60);

const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a connection may stand still. SeaweedFS was seen to take 20 s for its first object.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// How long one request may take, with its answer.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// The pauses before a request is tried again double from the first to the last: 13 s in all.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_millis(6400);

/// Buckets with a lock take no object without a checksum.
const CHECKSUM: &str = "x-amz-checksum-crc32c";

pub(super) struct S3 {
    agent: Agent,
    bucket: Bucket,
    credentials: Credentials,
    /// As in `s3://BUCKET/PREFIX`.
    place: String,
    /// Stands before each name: `PREFIX/`, or nothing.
    prefix: String,
}

impl S3 {
    /// The place `BUCKET/PREFIX`, with the settings that variables have or name.
    pub(super) fn open(
        path: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<S3, String> {
        let path = path.trim_end_matches('/');
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        // Clients of HTTP take `..` out of an address, which would lead to another bucket.
        let leads_away = path.split('/').any(|part| ["", ".", ".."].contains(&part));
        if leads_away || !is_name(name) {
            return Err("names no bucket and prefix: give s3://BUCKET/PREFIX".to_owned());
        }
        let Settings { credentials, location, endpoint, ca } = Settings::load(variable)?;
        let style = match endpoint {
            // Amazon's certificates are good for `bucket.s3…`, but not for `a.bucket.s3…`.
            None if !name.contains('.') => UrlStyle::VirtualHost,
            _ => UrlStyle::Path,
        };
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{location}.amazonaws.com"));
        let url = endpoint.parse().ok();
        let bucket = url.and_then(|url| Bucket::new(url, style, name.to_owned(), location).ok());
        let bucket = bucket.ok_or_else(|| {
            format!("needs an endpoint such as https://s3.example.com, not {endpoint:?}")
        })?;
        let is_encrypted = bucket.base_url().scheme() == "https";
        let tls = if is_encrypted { trust(ca, "AWS_CA_BUNDLE")? } else { TlsConfig::default() };
        let prefix = format!("{prefix}/").trim_start_matches('/').to_owned();
        let agent = agent(tls, SILENCE_MAX);
        let place = format!("s3://{path}");
        Ok(S3 { agent, bucket, credentials, place, prefix })
    }

    fn key(&self, name: &str) -> Result<String, String> {
        check_name(&self.place, name)?;
        Ok(format!("{}{name}", self.prefix))
    }

    /// Sends a request, and again while its server is not reached or has too much to do. Returns
    /// the body of the answer; `None` where there is no such object.
    #[allow(clippy::disallowed_methods, reason = "archives are called on threads that may wait")]
    fn call(
        &self,
        tried: &str,
        name: &str,
        send: impl Fn() -> Result<Response<Body>, ureq::Error>,
    ) -> Result<Option<Vec<u8>>, String> {
        let mut pause = PAUSE_MIN;
        loop {
            let answer = send().and_then(|mut answer| {
                let body = answer.body_mut().with_config().read_to_vec()?;
                Ok((answer.status(), body))
            });
            let (may_pass, why) = match answer {
                Ok((status, body)) if status.is_success() => return Ok(Some(body)),
                Ok((status, body)) => {
                    let body = String::from_utf8_lossy(&body);
                    let code = element(&body, "Code");
                    let message = element(&body, "Message");
                    if code == "NoSuchKey" {
                        return Ok(None);
                    }
                    let is_busy =
                        status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
                    let why = format!("{status}: {code}: {message}");
                    (is_busy, why.trim_end_matches(": ").to_owned())
                }
                Err(error) => {
                    (true, format!("{} does not answer: {error}", self.bucket.base_url()))
                }
            };
            if !may_pass || pause > PAUSE_MAX {
                return Err(failed(&self.place, tried, name, &why));
            }
            tracing::debug!(place = %self.place, %why, "a request is tried again");
            thread::sleep(pause);
            pause *= 2;
        }
    }
}

impl Archive for S3 {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        let key = self.key(name)?;
        let checksum = STANDARD.encode(crc32c::crc32c(bytes).to_be_bytes());
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert(CHECKSUM, checksum.as_str());
        let send = || {
            let request = self.agent.put(action.sign(SIGNATURE_LIFE).as_str());
            // A server that refuses says so before the bytes are sent.
            let request = request.header("expect", "100-continue");
            request.header(CHECKSUM, checksum.as_str()).send(bytes)
        };
        self.call("store", name, send)?.map(drop).ok_or_else(|| missing(&self.place, name))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, String> {
        let key = self.key(name)?;
        let action = self.bucket.get_object(Some(&self.credentials), &key);
        let send = || self.agent.get(action.sign(SIGNATURE_LIFE).as_str()).call();
        self.call("read", name, send)?.ok_or_else(|| missing(&self.place, name))
    }

    fn list(&self, prefix: &str) -> Result<Vec<String>, String> {
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        // From a prefix within a name, SeaweedFS loses names where a page ends.
        let folder = &prefix[..prefix.rfind('/').map_or(0, |slash| slash + 1)];
        action.with_prefix(format!("{}{folder}", self.prefix));
        let mut names = Vec::new();
        loop {
            let send = || self.agent.get(action.sign(SIGNATURE_LIFE).as_str()).call();
            let page = self.call("list", prefix, send)?.unwrap_or_default();
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&page));
            let page = page.map_err(|error| failed(&self.place, "list", prefix, &error))?;
            let keys = page.contents.iter().filter_map(|it| it.key.strip_prefix(&self.prefix));
            let found = keys.filter(|name| name.starts_with(prefix) && is_name(name));
            names.extend(found.map(str::to_owned));
            let Some(token) = page.next_continuation_token else { break };
            action.with_continuation_token(token);
        }
        // Some servers list folder by folder, and so `a/b` before `a-b`.
        names.sort_unstable();
        Ok(names)
    }

    fn delete(&self, name: &str) -> Result<(), String> {
        let key = self.key(name)?;
        let action = self.bucket.delete_object(Some(&self.credentials), &key);
        let send = || self.agent.delete(action.sign(SIGNATURE_LIFE).as_str()).call();
        self.call("delete", name, send).map(drop)
    }
}

fn agent(tls: TlsConfig, silence_max: Duration) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        // An address is signed for one server.
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIME_MAX))
        .timeout_per_read(Some(silence_max))
        .timeout_per_write(Some(silence_max))
        .timeout_global(Some(REQUEST_TIME_MAX))
        .tls_config(tls);
    config.build().into()
}

/// The text of an element of XML; nothing where there is none.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let inside = xml.split_once(format!("<{name}>").as_str()).map_or("", |(_, inside)| inside);
    inside.split("</").next().unwrap_or_default()
}

/// The usual settings of programs that use S3: variables, and the files with profiles.
struct Settings {
    credentials: Credentials,
    /// A "region", as Amazon says.
    location: String,
    /// The address of the server; `None` for Amazon's.
    endpoint: Option<String>,
    /// The file with the authorities that sign for servers; `None` for that of the system.
    ca: Option<String>,
}

impl Settings {
    /// Reads the settings. A variable wins over the profile.
    fn load(variable: impl Fn(&str) -> Option<String>) -> Result<Settings, String> {
        let set = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let name = set("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let profile = profile(&name, &set);
        let in_profile = |key: &str| profile.get(key).cloned();
        let first = |names: [&str; 2], key: &str| {
            names.into_iter().find_map(&set).or_else(|| in_profile(key))
        };
        let found = credentials(|key| set(&key.to_uppercase()));
        let credentials = found.or_else(|| credentials(in_profile)).ok_or_else(|| {
            format!(
                "needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or put them \
                 into the profile {name:?} of ~/.aws/credentials"
            )
        })?;
        let location = first(["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        Ok(Settings {
            credentials,
            // The usual one where a server has none.
            location: location.unwrap_or_else(|| "us-east-1".to_owned()),
            endpoint: first(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url"),
            ca: first(["AWS_CA_BUNDLE", "SSL_CERT_FILE"], "ca_bundle"),
        })
    }
}

/// A key and its secret belong together, so both are of one source.
fn credentials(setting: impl Fn(&str) -> Option<String>) -> Option<Credentials> {
    let token = setting("aws_session_token").unwrap_or_default();
    let secret = setting("aws_secret_access_key")?;
    Some(Credentials::new_with_token(setting("aws_access_key_id")?, secret, token))
}

/// The settings of a profile. Those in the file of credentials win over those in the other one.
fn profile(name: &str, set: &impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let file = |variable: &str, usual: &str| {
        let named = set(variable).map(PathBuf::from);
        named.or_else(|| Some(Path::new(&set("HOME")?).join(usual)))
    };
    let files = [
        file("AWS_CONFIG_FILE", ".aws/config"),
        file("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials"),
    ];
    let mut settings = BTreeMap::new();
    for text in files.into_iter().flatten().filter_map(|path| fs::read_to_string(path).ok()) {
        let mut is_in_profile = false;
        // Lines that are indented belong to the setting above them.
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
