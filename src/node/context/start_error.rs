//! The error type for node startup.

use std::fmt::Display;

use coterie_net::peer::link::format_error_chain;

/// An error that prevented a node from starting.
#[derive(Debug, thiserror::Error)]
#[error("{context}: {cause}")]
pub struct StartError {
    /// The step that failed, such as `cannot listen on 127.0.0.1:7401`.
    pub(crate) context: String,
    /// The underlying error.
    pub(crate) cause: String,
    /// Whether only a decision of the operator can make another attempt succeed.
    pub needs_operator: bool,
}

impl StartError {
    pub(crate) fn with_message(context: &str, cause: impl Display) -> Self {
        StartError { context: context.to_owned(), cause: cause.to_string(), needs_operator: false }
    }

    pub(crate) fn new(context: &str, cause: &dyn std::error::Error) -> Self {
        StartError::with_message(context, format_error_chain(cause))
    }
}
