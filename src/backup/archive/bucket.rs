//! A backup destination in Amazon S3, Google Cloud Storage or Azure Blob Storage, accessed through
//! the `object_store` crate.
//!
//! See `docs/internals/backups.md`.
//!
//! That crate is asynchronous. Each store runs it on a private single-threaded runtime, driven by
//! the blocking threads that call the store. Hashing and TLS for large chunks therefore never run
//! on the worker threads that serve client requests.
//!
//! `object_store` is used because deployments need each cloud's temporary credentials. Only S3 is
//! tested against a server.
//!
//! `SSL_CERT_FILE` names the CA certificates for all services. Google falls back to application
//! default credentials and the metadata server, and Azure to a service principal, workload identity
//! or managed identity. Requests are retried, so an unresponsive service fails a backup only after
//! one to over 20 minutes.

mod aws;
mod transport;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coterie_net::tls::public::trusted_ca_certificates;
use futures_util::TryStreamExt;
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, ClientOptions, GetOptions, ObjectStoreExt, RetryConfig,
};
use tokio::runtime::{self, Runtime};

use self::aws::AwsSettings;
use self::transport::{CONNECT_TIMEOUT, Connector, ObjectDownload};
use crate::archive::destination_error::{DestinationError, ServiceError, xml_element_text};
use crate::archive::{
    ArchiveError, MAX_LISTED_OBJECTS, ObjectStore, ObjectVersion, ObjectVersions, add_to_listing,
    check_listing, check_range_length, is_valid_object_name, not_found_error, operation_error,
    too_large_error, validate_object_name,
};

/// How often a request for temporary AWS credentials is retried. The limit is low so that a node
/// without any credentials reports the problem within seconds.
const MAX_CREDENTIAL_RETRIES: usize = 2;

/// The error codes that mean that an object does not exist, in S3 and GCS, and in Azure. A missing
/// bucket has the same HTTP status but a different code.
const NOT_FOUND_CODES: [&str; 2] = ["NoSuchKey", "BlobNotFound"];

/// The error codes for reading an object in an archive storage class, in S3 and in Azure. Every
/// storage class of GCS can be read directly.
const ARCHIVED_CODES: [&str; 2] = ["InvalidObjectState", "BlobArchived"];

/// The error code for a range that starts after the end of its object, in all three services.
const INVALID_RANGE_CODE: &str = "InvalidRange";

/// A cloud storage service.
#[derive(Clone, Copy)]
pub(super) enum Service {
    S3,
    Gcs,
    Azure,
}

impl Service {
    pub(super) const ALL: [Service; 3] = [Service::S3, Service::Gcs, Service::Azure];

    /// Returns the prefix of this service's destinations.
    pub(super) fn scheme(self) -> &'static str {
        match self {
            Service::S3 => "s3://",
            Service::Gcs => "gs://",
            Service::Azure => "az://",
        }
    }
}

/// The timeout and retry policy for requests to the storage service.
pub(super) struct RequestPolicy {
    /// How long to wait for a response, or for more of its body.
    idle_timeout: Duration,
    retry: RetryConfig,
}

impl Default for RequestPolicy {
    fn default() -> RequestPolicy {
        // The delays are random. Together they take between 9 and about 50 seconds.
        let backoff = BackoffConfig {
            init_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(6),
            base: 2.0,
        };
        RequestPolicy {
            // Generous, because SeaweedFS, an S3-compatible server, has been observed to take 20 s
            // to store its first object.
            idle_timeout: Duration::from_secs(60),
            // A retry reuses the request's signature, which Amazon S3 accepts for 15 minutes.
            retry: RetryConfig { backoff, max_retries: 9, retry_timeout: Duration::from_secs(720) },
        }
    }
}

/// An object store backed by a bucket, which Azure calls a container.
pub(super) struct BucketStore {
    client: Box<dyn object_store::ObjectStore>,
    runtime: PrivateRuntime,
    /// The destination, such as `s3://BUCKET/PREFIX`, for error messages.
    destination: String,
    /// Prepended to every object name: `PREFIX/`, or empty.
    prefix: String,
    has_failed: AtomicBool,
}

impl BucketStore {
    /// Opens the destination `path`, which has the form `BUCKET/PREFIX`. `env_var` looks up the S3
    /// settings, the CA bundle and Google's credentials file. Other settings always come from the
    /// process's environment.
    pub(super) fn open(
        service: Service,
        path: &str,
        env_var: impl Fn(&str) -> Option<String>,
        policy: RequestPolicy,
    ) -> Result<BucketStore, DestinationError> {
        let scheme = service.scheme();
        let path = path.trim_end_matches('/');
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        // Reject empty, `.` and `..` path segments. HTTP clients normalize such segments in a URL,
        // so a request could reach another bucket.
        if !is_valid_object_name(bucket) || Path::parse(path).is_err() {
            return Err(DestinationError::InvalidBucket { scheme });
        }
        let runtime = PrivateRuntime::new()?;
        let connector = || -> Result<Connector, DestinationError> {
            let roots = trusted_ca_certificates(env_var("SSL_CERT_FILE"), "SSL_CERT_FILE");
            let roots = roots.map_err(|error| DestinationError::Tls(error.into()))?;
            Ok(Connector { roots, idle_timeout: policy.idle_timeout })
        };
        let connect_timeout = humantime::format_duration(CONNECT_TIMEOUT).to_string();
        let client: Box<dyn object_store::ObjectStore> = match service {
            Service::S3 => {
                Box::new(open_s3(bucket, &AwsSettings::load(&env_var)?, &policy, &runtime)?)
            }
            Service::Gcs => {
                let mut builder = GoogleCloudStorageBuilder::from_env()
                    .with_bucket_name(bucket)
                    .with_config(
                        GoogleConfigKey::Client(ClientConfigKey::ConnectTimeout),
                        connect_timeout,
                    )
                    .with_http_connector(connector()?)
                    .with_retry(policy.retry.clone());
                if let Some(path) = env_var("GOOGLE_APPLICATION_CREDENTIALS") {
                    builder = builder.with_application_credentials(path);
                }
                Box::new(builder.build()?)
            }
            Service::Azure => Box::new(
                MicrosoftAzureBuilder::from_env()
                    .with_container_name(bucket)
                    .with_config(
                        AzureConfigKey::Client(ClientConfigKey::ConnectTimeout),
                        connect_timeout,
                    )
                    .with_http_connector(connector()?)
                    .with_retry(policy.retry.clone())
                    .build()?,
            ),
        };
        let prefix = format!("{prefix}/").trim_start_matches('/').to_owned();
        let destination = format!("{scheme}{path}");
        Ok(BucketStore { client, runtime, destination, prefix, has_failed: AtomicBool::new(false) })
    }

    /// Returns the full path of an object or directory, including the destination's prefix.
    fn full_path(&self, name: &str) -> object_store::Result<Path> {
        Ok(Path::parse(format!("{}{name}", self.prefix))?)
    }

    /// Runs `request` to completion. `operation` and `name` describe it in an error.
    fn run<T>(
        &self,
        operation: &'static str,
        name: &str,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, ArchiveError> {
        self.runtime.block_on(request).map_err(|error| {
            let error = ServiceError::from(error);
            match xml_element_text(&error.root_cause(), "Code") {
                code if NOT_FOUND_CODES.contains(&code) => not_found_error(&self.destination, name),
                code if ARCHIVED_CODES.contains(&code) => ArchiveError::Archived {
                    destination: self.destination.clone(),
                    name: name.to_owned(),
                },
                _ => {
                    self.has_failed.store(true, Ordering::Relaxed);
                    operation_error(&self.destination, operation, name, error)
                }
            }
        })
    }

    /// Reads an object, or the part of `range` that exists. Fails if that exceeds `max_bytes`.
    fn download(
        &self,
        name: &str,
        range: Option<Range<u64>>,
        max_bytes: u64,
    ) -> Result<Vec<u8>, ArchiveError> {
        validate_object_name(&self.destination, name)?;
        let bytes = self.run("read", name, async {
            let mut options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
            options.extensions.insert(ObjectDownload);
            let response = match self.client.get_opts(&self.full_path(name)?, options).await {
                Err(error)
                    if xml_element_text(&error.to_string(), "Code") == INVALID_RANGE_CODE =>
                {
                    return Ok(Some(Vec::new()));
                }
                response => response?,
            };
            let announced = response.range.end - response.range.start;
            if announced > max_bytes {
                return Ok(None);
            }
            let mut bytes = Vec::with_capacity(announced as usize);
            let mut body = response.into_stream();
            while let Some(received) = body.try_next().await? {
                // The server may send more than it announced.
                if (bytes.len() + received.len()) as u64 > max_bytes {
                    return Ok(None);
                }
                bytes.extend_from_slice(&received);
            }
            Ok(Some(bytes))
        })?;
        bytes.ok_or_else(|| too_large_error(&self.destination, name, max_bytes))
    }
}

impl ObjectStore for BucketStore {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), ArchiveError> {
        validate_object_name(&self.destination, name)?;
        self.run("store", name, async {
            self.client.put(&self.full_path(name)?, bytes.to_vec().into()).await.map(drop)
        })
    }

    fn get(&self, name: &str, max_bytes: u64) -> Result<Vec<u8>, ArchiveError> {
        self.download(name, None, max_bytes)
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, ArchiveError> {
        // HTTP cannot express an empty range.
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let bytes = self.download(name, Some(range.clone()), range.end - range.start)?;
        check_range_length(&self.destination, name, &range, bytes)
    }

    fn list_versions(
        &self,
        prefix: &str,
        filter: fn(&str) -> bool,
    ) -> Result<ObjectVersions, ArchiveError> {
        // `object_store` matches whole path segments, so list the enclosing directory and filter by
        // prefix locally.
        let directory = prefix.rsplit_once('/').map_or("", |(directory, _)| directory);
        let mut objects = ObjectVersions::new();
        if !directory.is_empty() && !is_valid_object_name(directory) {
            return Ok(objects);
        }
        let is_match =
            |name: &&str| name.starts_with(prefix) && is_valid_object_name(name) && filter(name);
        self.run("list", prefix, async {
            let mut listing = self.client.list(Some(&self.full_path(directory)?));
            while objects.len() <= MAX_LISTED_OBJECTS
                && let Some(object) = listing.try_next().await?
            {
                let name = object.location.as_ref().strip_prefix(&self.prefix).filter(is_match);
                if let Some(name) = name {
                    let version =
                        ObjectVersion::new(object.size, (&object.e_tag, object.last_modified));
                    add_to_listing(&mut objects, prefix, name, version);
                }
            }
            Ok(())
        })?;
        check_listing(&self.destination, objects)
    }

    fn delete(&self, name: &str) -> Result<(), ArchiveError> {
        validate_object_name(&self.destination, name)?;
        let request = async {
            match self.client.delete(&self.full_path(name)?).await {
                // Azure reports a missing blob within a batch response, without an error code.
                Err(object_store::Error::NotFound { source, .. })
                    if !source.to_string().contains("<Code>") =>
                {
                    Ok(())
                }
                result => result,
            }
        };
        match self.run("delete", name, request) {
            Err(ArchiveError::NotFound { .. }) => Ok(()),
            result => result,
        }
    }

    fn needs_reopening(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }
}

/// Creates an S3 client. Without an access key, it also obtains the first temporary credentials.
fn open_s3(
    bucket: &str,
    settings: &AwsSettings,
    policy: &RequestPolicy,
    runtime: &PrivateRuntime,
) -> Result<object_store::aws::AmazonS3, DestinationError> {
    let is_plaintext = settings.endpoint.as_ref().is_some_and(|url| url.starts_with("http://"));
    let builder = settings.client_builder(bucket)?;
    let roots = match trusted_ca_certificates(settings.ca.clone(), "AWS_CA_BUNDLE") {
        Ok(roots) => roots,
        Err(_) if is_plaintext => Vec::new(),
        Err(error) => return Err(DestinationError::Tls(error.into())),
    };
    let mut builder = builder
        .with_client_options(ClientOptions::new().with_connect_timeout(CONNECT_TIMEOUT))
        .with_http_connector(Connector { roots, idle_timeout: policy.idle_timeout });
    if settings.credentials.is_none() {
        let retry = RetryConfig { max_retries: MAX_CREDENTIAL_RETRIES, ..policy.retry.clone() };
        let provider = builder.clone().with_retry(retry).build()?.credentials().clone();
        runtime.block_on(provider.get_credential()).map_err(|error| {
            let profile = settings.profile.clone();
            DestinationError::NoCredentials { profile, cause: error.into() }
        })?;
        builder = builder.with_credentials(provider);
    }
    Ok(builder.with_retry(policy.retry.clone()).build()?)
}

/// A single-threaded runtime that, unlike [`Runtime`], can be dropped in asynchronous code.
struct PrivateRuntime(Option<Runtime>);

impl PrivateRuntime {
    fn new() -> Result<PrivateRuntime, DestinationError> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        Ok(PrivateRuntime(Some(runtime.map_err(DestinationError::Runtime)?)))
    }

    /// Runs a request to completion.
    ///
    /// `object_store` panics if a setting or a credential is not valid in a URL or a header. Some
    /// of those values come from files and servers while the store is open, so they cannot all be
    /// validated in advance. Such a panic is returned as an error.
    fn block_on<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        let runtime = self.0.as_ref().expect("invariant: only `drop` takes the runtime");
        catch_unwind(AssertUnwindSafe(|| runtime.block_on(request))).unwrap_or_else(|_| {
            let source = "cannot build the request; check the endpoint and the credentials for \
                spaces and line breaks";
            Err(object_store::Error::Generic { store: "storage", source: source.into() })
        })
    }
}

impl Drop for PrivateRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl From<object_store::Error> for DestinationError {
    fn from(error: object_store::Error) -> DestinationError {
        // The library does not export its configuration errors, so recognize them by their text.
        let text = error.to_string();
        if text.ends_with("Account must be specified") {
            return DestinationError::NoAzureAccount;
        }
        if let Some((_, rest)) = text.split_once("unknown variant `")
            && let Some((kind, _)) = rest.split_once("`, expected `service_account`")
        {
            return DestinationError::UnsupportedGoogleCredentials { kind: kind.to_owned() };
        }
        DestinationError::Client(error.into())
    }
}

#[cfg(test)]
mod tests;
