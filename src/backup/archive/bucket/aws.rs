//! The settings of the S3 client.
//!
//! `object_store` does not read AWS profile files or `AWS_CA_BUNDLE`, so this module resolves the
//! standard settings and passes them to its builder. The builder uses the instance's role whenever it
//! has no complete identity, so an identity that is incomplete or unsupported is rejected here.
//!
//! Without an access key, the identity is a web identity (`AWS_ROLE_ARN`,
//! `AWS_WEB_IDENTITY_TOKEN_FILE`), or else the role of the ECS task, EKS pod or EC2 instance.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use http::{HeaderValue, Uri};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, Checksum};
use reqwest::Url;

use crate::archive::destination_error::DestinationError;

/// The environment variables that configure temporary credentials: web identity tokens, ECS task
/// roles, EKS Pod Identity and EC2 instance profiles.
const ROLE_VARIABLES: [(&str, AmazonS3ConfigKey); 8] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", AmazonS3ConfigKey::StsEndpoint),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", AmazonS3ConfigKey::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", AmazonS3ConfigKey::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", AmazonS3ConfigKey::ContainerAuthorizationTokenFile),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", AmazonS3ConfigKey::MetadataEndpoint),
];

/// The settings of a profile that configure a web identity.
const WEB_IDENTITY_SETTINGS: [(&str, AmazonS3ConfigKey); 3] = [
    ("web_identity_token_file", AmazonS3ConfigKey::WebIdentityTokenFile),
    ("role_arn", AmazonS3ConfigKey::RoleArn),
    ("role_session_name", AmazonS3ConfigKey::RoleSessionName),
];

/// The settings of a profile that obtain credentials in a way that `object_store` lacks.
const UNSUPPORTED_SETTINGS: [&str; 6] = [
    "credential_process",
    "sso_session",
    "sso_start_url",
    "sso_account_id",
    "sso_role_name",
    "login_session",
];

/// The environment variables that select an identity only together.
const PAIRED_VARIABLES: [[&str; 2]; 3] = [
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    ["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"],
    ["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];

/// The settings of a profile that select an identity only together.
const PAIRED_SETTINGS: [[&str; 2]; 2] =
    [["aws_access_key_id", "aws_secret_access_key"], ["role_arn", "web_identity_token_file"]];

/// The standard AWS client settings, from environment variables and profile files.
pub(super) struct AwsSettings {
    /// The name of the profile.
    pub(super) profile: String,
    /// The access key, or `None` to use the role of the pod, container or instance.
    pub(super) credentials: Option<AwsCredential>,
    pub(super) region: String,
    /// The server URL, or `None` for Amazon S3.
    pub(super) endpoint: Option<String>,
    /// The path of the CA bundle, or `None` to use the operating system's trusted CAs.
    pub(super) ca: Option<String>,
    /// The [`WEB_IDENTITY_SETTINGS`] and [`ROLE_VARIABLES`] that are set. A later one overrides an
    /// earlier one.
    role: Vec<(AmazonS3ConfigKey, String)>,
}

impl AwsSettings {
    /// Loads the settings. Environment variables take precedence over the profile.
    pub(super) fn load(
        env_var: impl Fn(&str) -> Option<String>,
    ) -> Result<AwsSettings, DestinationError> {
        let lookup = |name: &str| {
            env_var(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        let requested_profile = lookup("AWS_PROFILE");
        let name = requested_profile.clone().unwrap_or_else(|| "default".to_owned());
        let profile = read_profile(&name, &lookup)?;
        let in_profile = |key: &str| profile.get(key).cloned();
        let first = |names: [&str; 2], key: &str| {
            names.into_iter().find_map(&lookup).or_else(|| in_profile(key))
        };
        let mut credentials = read_credentials(|key| lookup(&key.to_uppercase()));
        if credentials.is_none() {
            if requested_profile.is_some() && profile.is_empty() {
                return Err(DestinationError::UnknownProfile { profile: name });
            }
            // An access key next to a role is only the means to assume that role.
            credentials =
                read_credentials(in_profile).filter(|_| !profile.contains_key("role_arn"));
        }
        if credentials.is_none() {
            if let Some(setting) = unsupported_setting(&profile) {
                return Err(DestinationError::UnsupportedProfile { profile: name, setting });
            }
            check_pairs(&PAIRED_SETTINGS, in_profile)?;
            check_pairs(&PAIRED_VARIABLES, lookup)?;
        }
        let region = first(["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        let role = ROLE_VARIABLES.into_iter().filter_map(|(name, key)| Some((key, lookup(name)?)));
        let web_identity = WEB_IDENTITY_SETTINGS
            .into_iter()
            .filter_map(|(name, key)| Some((key, in_profile(name)?)));
        Ok(AwsSettings {
            profile: name,
            credentials,
            // Default to `us-east-1`, the conventional region for S3-compatible servers that have
            // no regions.
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
            endpoint: first(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url"),
            ca: first(["AWS_CA_BUNDLE", "SSL_CERT_FILE"], "ca_bundle"),
            role: web_identity.chain(role).collect(),
        })
    }

    /// Returns a builder for a client of `bucket`.
    pub(super) fn client_builder(&self, bucket: &str) -> Result<AmazonS3Builder, DestinationError> {
        self.validate()?;
        let builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&self.region)
            // Buckets with S3 Object Lock reject uploads without a checksum.
            .with_checksum_algorithm(Checksum::SHA256)
            // Not every S3-compatible server implements `DeleteObjects`.
            .with_disable_bulk_delete(true);
        let mut builder = match &self.endpoint {
            Some(endpoint) => builder.with_endpoint(endpoint),
            // On Amazon S3, put the bucket name in the host name, unless the bucket name contains a
            // dot. Amazon's wildcard TLS certificates cover only one DNS label, so a name such as
            // `a.bucket` must go in the URL path instead.
            None => builder.with_virtual_hosted_style_request(!bucket.contains('.')),
        };
        for (key, value) in &self.role {
            builder = builder.with_config(*key, value);
        }
        if let Some(AwsCredential { key_id, secret_key, token }) = &self.credentials {
            builder = builder.with_access_key_id(key_id).with_secret_access_key(secret_key);
            if let Some(token) = token {
                builder = builder.with_token(token);
            }
        }
        Ok(builder)
    }

    /// Checks the settings that become part of a URL or a header, because `object_store` panics if
    /// it cannot build a request.
    fn validate(&self) -> Result<(), DestinationError> {
        let amazon = || format!("https://s3.{}.amazonaws.com", self.region);
        let endpoint = self.endpoint.clone().unwrap_or_else(amazon);
        if endpoint.contains('@') {
            return Err(DestinationError::CredentialsInEndpoint);
        }
        let is_http =
            Url::parse(&endpoint).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
        if !is_http || !endpoint.contains("://") || endpoint.parse::<Uri>().is_err() {
            return Err(DestinationError::InvalidEndpoint { endpoint });
        }
        let keys = self.credentials.iter().flat_map(|keys| keys.token.iter().chain([&keys.key_id]));
        if keys.chain([&self.region]).any(|value| HeaderValue::from_str(value).is_err()) {
            return Err(DestinationError::ControlCharacter);
        }
        let token_file = self
            .role
            .iter()
            .find(|(key, _)| *key == AmazonS3ConfigKey::ContainerAuthorizationTokenFile);
        if let Some((_, path)) = token_file
            && self.credentials.is_none()
            && fs::read_to_string(path).is_ok_and(|token| HeaderValue::from_str(&token).is_err())
        {
            return Err(DestinationError::InvalidTokenFile);
        }
        Ok(())
    }
}

/// Returns the setting with which `profile` selects an identity that cannot be used.
fn unsupported_setting(profile: &BTreeMap<String, String>) -> Option<&'static str> {
    let has = |setting: &str| profile.contains_key(setting);
    if has("role_arn") {
        return (!has("web_identity_token_file")).then_some("role_arn");
    }
    UNSUPPORTED_SETTINGS.into_iter().find(|setting| has(setting))
}

/// Checks that `setting` has both values of each pair, or neither.
fn check_pairs(
    pairs: &[[&'static str; 2]],
    setting: impl Fn(&str) -> Option<String>,
) -> Result<(), DestinationError> {
    let mut both_ways = pairs.iter().flat_map(|&[a, b]| [[a, b], [b, a]]);
    match both_ways.find(|[a, b]| setting(a).is_some() && setting(b).is_none()) {
        Some([present, missing]) => Err(DestinationError::IncompleteIdentity { present, missing }),
        None => Ok(()),
    }
}

/// Reads the AWS access key ID, secret and session token through `setting`. All three come from one
/// source, either the environment or a profile, because a key ID works only with its own secret.
fn read_credentials(setting: impl Fn(&str) -> Option<String>) -> Option<AwsCredential> {
    Some(AwsCredential {
        key_id: setting("aws_access_key_id")?,
        secret_key: setting("aws_secret_access_key")?,
        token: setting("aws_session_token").filter(|token| !token.is_empty()),
    })
}

/// Reads the settings of the AWS profile `name` from the AWS config and credentials files. The
/// credentials file takes precedence.
fn read_profile(
    name: &str,
    lookup: &impl Fn(&str) -> Option<String>,
) -> Result<BTreeMap<String, String>, DestinationError> {
    let read = |variable: &'static str, default_path: &str| match lookup(variable) {
        Some(path) => match fs::read_to_string(path) {
            Err(cause) if cause.kind() != ErrorKind::NotFound => {
                Err(DestinationError::UnreadableProfileFile { variable, cause })
            }
            text => Ok(text.ok()),
        },
        // A service often has no access to its home directory.
        None => Ok(lookup("HOME")
            .and_then(|home| fs::read_to_string(Path::new(&home).join(default_path)).ok())),
    };
    let files = [
        read("AWS_CONFIG_FILE", ".aws/config")?,
        read("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")?,
    ];
    let mut settings = BTreeMap::new();
    for text in files.into_iter().flatten() {
        let mut is_in_profile = false;
        // Skip comments, and indented lines, which are nested under the preceding setting.
        for line in text.lines().filter(|line| !line.starts_with([' ', '\t', '#', ';'])) {
            if let Some(header) = line.strip_prefix('[') {
                let header = header.split(']').next().unwrap_or_default();
                is_in_profile = header.strip_prefix("profile ").unwrap_or(header).trim() == name;
            } else if let Some((key, value)) = line.split_once('=').filter(|_| is_in_profile) {
                settings.insert(key.trim().to_owned(), value.trim().to_owned());
            }
        }
    }
    Ok(settings)
}
