//! Converts sled errors into engine errors.

use crate::engine::EngineError;
use crate::engine::guard::{ErrorContext, is_corruption};
use crate::files::is_bad_block;

impl<T> ErrorContext<T> for ::sled::Result<T> {
    fn with_operation_context(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| classify_error(error, during))
    }
}

fn classify_error(error: ::sled::Error, during: &'static str) -> EngineError {
    let detail = format!("sled: error while {during}: {error}");
    match error {
        // Omit sled's message, which exposes its internal types.
        ::sled::Error::Corruption { .. } => {
            EngineError::Corrupt { detail: format!("sled: read corrupt data while {during}") }
        }
        // sled reports a failed write to every caller, so EIO proves no corruption. The next start
        // finds any block that is unreadable.
        ::sled::Error::Io(error) if is_bad_block(&error) || !is_corruption(&error) => {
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
    fn failed_write_is_not_corruption() {
        let is_corrupt = |error: io::Error| {
            matches!(classify_error(error.into(), "testing"), EngineError::Corrupt { .. })
        };
        assert!(is_corrupt(io::ErrorKind::UnexpectedEof.into()));
        for code in [libc::ENOSPC, libc::EACCES, libc::EIO] {
            assert!(!is_corrupt(io::Error::from_raw_os_error(code)));
        }
    }
}
