//! Converts sled errors into engine errors.

use crate::engine::EngineError;
use crate::engine::guard::{ErrorContext, is_corruption};

impl<T> ErrorContext<T> for ::sled::Result<T> {
    fn with_operation_context(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| classify_error(error, during))
    }
}

/// Returns a `map_err` adapter for sled errors that occur during the opening of the engine.
///
/// Unlike [`ErrorContext::with_operation_context`], the adapter treats EIO as corruption. Nothing
/// has been written at that point, so EIO means that existing data is unreadable. Once the engine
/// is open, EIO may instead come from a failed write.
pub(super) fn classify_open_error(
    during: &'static str,
) -> impl FnOnce(::sled::Error) -> EngineError {
    move |error| match &error {
        ::sled::Error::Io(io_error) if io_error.raw_os_error() == Some(libc::EIO) => {
            EngineError::Corrupt { detail: format!("sled: error while {during}: {error}") }
        }
        _ => classify_error(error, during),
    }
}

fn classify_error(error: ::sled::Error, during: &'static str) -> EngineError {
    let detail = format!("sled: error while {during}: {error}");
    match error {
        // Omit sled's message, which exposes its internal types.
        ::sled::Error::Corruption { .. } => {
            EngineError::Corrupt { detail: format!("sled: read corrupt data while {during}") }
        }
        ::sled::Error::Io(error) if !is_corruption(&error) => {
            EngineError::Failed { during, detail: error.to_string() }
        }
        _ => EngineError::Corrupt { detail },
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn only_data_errors_count_as_corruption() {
        let is_corruption = |error: io::Error, opening: bool| {
            let error = ::sled::Error::Io(error);
            let classified = if opening {
                classify_open_error("opening")(error)
            } else {
                classify_error(error, "opening")
            };
            matches!(classified, EngineError::Corrupt { .. })
        };
        for opening in [true, false] {
            assert!(is_corruption(io::Error::from(io::ErrorKind::UnexpectedEof), opening));
            assert!(!is_corruption(io::Error::from_raw_os_error(libc::ENOSPC), opening));
            assert!(!is_corruption(io::Error::from(io::ErrorKind::PermissionDenied), opening));
            assert!(!is_corruption(io::Error::other("could not acquire lock"), opening));
            assert_eq!(is_corruption(io::Error::from_raw_os_error(libc::EIO), opening), opening);
        }
    }
}
