//! Why a destination cannot be opened, or its service has failed a request.

use std::error::Error;
use std::{fmt, io};

/// Why a destination cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum DestinationError {
    /// The destination is neither an absolute path nor a supported URL.
    #[error(
        "expected an absolute directory path, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or \
         az://CONTAINER/PREFIX"
    )]
    Unrecognized,
    /// The destination contains a user name, a password or a query, which would appear in errors.
    #[error("it must not contain credentials or a query; set them in each node's environment")]
    Credentials,
    /// The destination is not under any of these allowed destinations.
    #[error("--backup-destinations allows only destinations under {}", .0.join(", "))]
    NotAllowed(Vec<String>),
    /// The destination is the node's data directory or is inside it.
    #[error("it is in the node's data directory; choose a directory outside of it")]
    InDataDirectory,
    /// The bucket name or the prefix is malformed.
    #[error("invalid bucket or prefix; expected {scheme}BUCKET/PREFIX")]
    InvalidBucket {
        /// The start of the destination, such as `s3://`.
        scheme: &'static str,
    },
    /// The S3 endpoint is not an HTTP or HTTPS URL.
    #[error("invalid S3 endpoint {endpoint:?}; expected a URL such as https://s3.example.com")]
    InvalidEndpoint {
        /// The configured endpoint, or the one derived from the region.
        endpoint: String,
    },
    /// The S3 endpoint contains a user name or a password, which would appear in errors.
    #[error(
        "the S3 endpoint must not contain credentials; set AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY instead"
    )]
    CredentialsInEndpoint,
    /// The token for the container credentials service cannot be sent in an HTTP header.
    #[error(
        "the file in AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE contains a line break or another \
         control character; it must contain only the token"
    )]
    InvalidTokenFile,
    /// An Azure destination has no storage account.
    #[error("no Azure storage account is configured; set AZURE_STORAGE_ACCOUNT_NAME")]
    NoAzureAccount,
    /// An S3 setting cannot be sent in an HTTP header.
    #[error("the AWS access key ID, session token or region is not printable ASCII")]
    ControlCharacter,
    /// `AWS_PROFILE` names a profile that does not exist, and there is no other access key.
    #[error(
        "no S3 credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or add them to \
         profile {profile:?} in ~/.aws/credentials"
    )]
    UnknownProfile {
        /// The name of the profile.
        profile: String,
    },
    /// The profile selects an identity in a way that is not supported.
    #[error(
        "AWS profile {profile:?} uses {setting}, which is not supported, and no other identity is \
         used in its place; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or select a profile \
         that has an access key or a web_identity_token_file, or remove the setting to use the \
         role of the instance or pod"
    )]
    UnsupportedProfile {
        /// The name of the profile.
        profile: String,
        /// The key of the setting.
        setting: &'static str,
    },
    /// One of two settings that select an identity together is missing.
    #[error("{present} is set, but {missing} is not; set both or neither")]
    IncompleteIdentity {
        /// The setting that is present.
        present: &'static str,
        /// The setting that is missing.
        missing: &'static str,
    },
    /// A profile file that the environment names exists, but cannot be read.
    #[error("cannot read the file in {variable}: {cause}")]
    UnreadableProfileFile {
        /// The environment variable.
        variable: &'static str,
        /// The error that the file system reported.
        cause: io::Error,
    },
    /// Google's credentials file has a type such as `external_account`.
    #[error(
        "Google credentials of type {kind:?} are not supported, and no other identity is used in \
         their place; set GOOGLE_APPLICATION_CREDENTIALS to the key of a service account, or remove \
         the credentials to use the service account of the instance or pod"
    )]
    UnsupportedGoogleCredentials {
        /// The `type` field of the file.
        kind: String,
    },
    /// There is no access key, and temporary credentials cannot be obtained.
    #[error(
        "no S3 credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, add them to \
         profile {profile:?} in ~/.aws/credentials, or assign an IAM role to the instance or pod \
         (the request for role credentials failed: {cause})"
    )]
    NoCredentials {
        /// The name of the profile.
        profile: String,
        /// Why the request for temporary credentials failed.
        cause: ServiceError,
    },
    /// TLS cannot be configured, for example because there is no CA bundle.
    #[error(transparent)]
    Tls(Box<dyn Error + Send + Sync>),
    /// `object_store` rejected its configuration.
    #[error(transparent)]
    Client(ServiceError),
    /// The runtime for the HTTP client cannot be created.
    #[error("cannot start the storage client: {0}")]
    Runtime(io::Error),
}

/// An error from `object_store`, displayed without secrets.
///
/// The library's messages include the whole response body. Amazon S3 echoes the signed request in
/// some responses, including the session token, so only the error code and message are displayed.
/// For the same reason, the library's error is not exposed as a source.
pub struct ServiceError(Box<object_store::Error>);

impl ServiceError {
    /// Returns whether the error is not known to concern only one object or the credentials.
    pub(super) fn is_service_failure(&self) -> bool {
        matches!(*self.0, object_store::Error::Generic { .. })
    }

    /// Returns the message of the innermost error.
    pub(super) fn root_cause(&self) -> String {
        let mut error: &dyn Error = &*self.0;
        while let Some(source) = error.source() {
            error = source;
        }
        error.to_string()
    }
}

impl From<object_store::Error> for ServiceError {
    fn from(error: object_store::Error) -> ServiceError {
        ServiceError(Box::new(error))
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The library does not export its HTTP error type, so recognize a response by its text.
        // For other errors, keep the outer message, which names the server.
        let cause = self.root_cause();
        let text = match self.0.to_string() {
            outer if outer.contains(&cause) => outer,
            outer => format!("{outer}: {cause}"),
        };
        match cause.strip_prefix("Server returned non-2xx status code: ") {
            // The status, such as `403 Forbidden`, is followed by the body.
            Some(response) => f.write_str(response.split(':').next().unwrap_or_default())?,
            // Errors about a malformed response quote the body after the word "response".
            None => match text.split_once(" response: ") {
                Some((before_body, _)) => write!(f, "{before_body} response")?,
                None => f.write_str(text.split('<').next().unwrap_or_default())?,
            },
        }
        let details = ["Code", "Message"].map(|name| xml_element_text(&text, name));
        details.iter().filter(|text| !text.is_empty()).try_for_each(|text| write!(f, ": {text}"))
    }
}

impl fmt::Debug for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for ServiceError {}

/// Returns the text of an XML element, or an empty string if it is missing.
pub(super) fn xml_element_text<'a>(xml: &'a str, name: &str) -> &'a str {
    let inside = xml.split_once(format!("<{name}>").as_str()).map_or("", |(_, inside)| inside);
    inside.split("</").next().unwrap_or_default()
}
