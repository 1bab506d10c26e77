//! sled's errors as errors of an engine.

use crate::storage::engine::EngineError;
use crate::storage::engine::guard::{During, says_damage};

impl<T> During<T> for ::sled::Result<T> {
    fn during(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| explain(error, during))
    }
}

/// For `map_err`: names errors as [`During::during`] does, while nothing has been written yet. A
/// disk's error then means that existing data cannot be read: damage. Later it may come from a
/// failed write.
pub(super) fn on_opening(during: &'static str) -> impl FnOnce(::sled::Error) -> EngineError {
    move |error| match &error {
        ::sled::Error::Io(unreadable) if unreadable.raw_os_error() == Some(libc::EIO) => {
            EngineError::Damaged { detail: format!("sled, while it {during}: {error}") }
        }
        _ => explain(error, during),
    }
}

fn explain(error: ::sled::Error, during: &'static str) -> EngineError {
    let detail = format!("sled, while it {during}: {error}");
    match error {
        // Its own words show its inner types.
        ::sled::Error::Corruption { .. } => {
            EngineError::Damaged { detail: format!("sled read damaged bytes while it {during}") }
        }
        ::sled::Error::Io(error) if !says_damage(&error) => {
            EngineError::Failed { during, detail: error.to_string() }
        }
        _ => EngineError::Damaged { detail },
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn only_what_the_data_is_guilty_of_is_damage() {
        let is_damage = |error: io::Error, opening: bool| {
            let error = ::sled::Error::Io(error);
            let told = if opening { on_opening("opened")(error) } else { explain(error, "opened") };
            matches!(told, EngineError::Damaged { .. })
        };
        for opening in [true, false] {
            assert!(is_damage(io::Error::from(io::ErrorKind::UnexpectedEof), opening));
            assert!(!is_damage(io::Error::from_raw_os_error(libc::ENOSPC), opening));
            assert!(!is_damage(io::Error::from(io::ErrorKind::PermissionDenied), opening));
            assert!(!is_damage(io::Error::other("could not acquire lock"), opening));
            assert_eq!(is_damage(io::Error::from_raw_os_error(libc::EIO), opening), opening);
        }
    }
}
