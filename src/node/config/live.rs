//! Dynamic settings, which can change while a node runs. Each is stored in an atomic integer.
//!
//! Code reads a dynamic setting from [`LiveSettings`] on every use, at the cost of one atomic load.
//! The corresponding field in [`Config`] keeps the startup value.
//!
//! To make another setting dynamic, add it to the `live_settings!` invocation in this file, and
//! change the code that uses the setting to read it from [`LiveSettings`].

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::config::Config;

/// The current value of one dynamic setting, which an operator can change while the node runs.
/// Clones share the value.
#[derive(Clone, Debug)]
pub(crate) struct Live<T>(Arc<AtomicU64>, PhantomData<T>);

impl<T: PackIntoU64> Live<T> {
    pub(crate) fn new(value: T) -> Live<T> {
        Live(Arc::new(AtomicU64::new(value.pack())), PhantomData)
    }

    pub(crate) fn get(&self) -> T {
        T::unpack(self.0.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, value: T) {
        self.0.store(value.pack(), Ordering::Relaxed);
    }
}

/// Declares [`LiveSettings`]. Each entry gives the setting's name, its field and type, and its path
/// in [`Config`].
macro_rules! live_settings {
    ($($name:literal $field:ident: $type:ty = $($path:ident).+;)*) => {
        /// The current values of all dynamic settings except the log level.
        #[derive(Debug)]
        pub(crate) struct LiveSettings {
            $(pub(crate) $field: Live<$type>,)*
        }

        impl LiveSettings {
            pub(super) const NAMES: &[&str] = &[$($name),*];

            pub(crate) fn from_config(config: &Config) -> LiveSettings {
                LiveSettings { $($field: Live::new(config.$($path).+),)* }
            }

            /// Replaces the current value of every dynamic setting with its value in `config`,
            /// which must have been validated.
            pub(super) fn update(&self, config: &Config) {
                $(self.$field.set(config.$($path).+);)*
            }
        }
    };
}

live_settings! {
    "transfer-bytes-per-second" transfer_bytes_per_second: u64 = transfer_bytes_per_second;
    "anti-entropy-interval" anti_entropy_interval: Duration = anti_entropy.interval;
    "anti-entropy-bytes-per-second"
        anti_entropy_bytes_per_second: u64 = anti_entropy.bytes_per_second;
    "anti-entropy-read-bytes-per-second"
        anti_entropy_read_bytes_per_second: u64 = anti_entropy.read_bytes_per_second;
    "tombstone-retention" tombstone_retention: Duration = anti_entropy.tombstone_retention;
    "backup-tombstone-retention"
        backup_tombstone_retention: Duration = anti_entropy.backup_tombstone_retention;
    "hint-window" hint_window: Duration = hints.window;
    "max-hint-size-per-node" max_hint_bytes_per_target: u64 = hints.max_bytes_per_target;
    "hint-replay-bytes-per-second"
        hint_replay_bytes_per_second: u64 = hints.replay_bytes_per_second;
    "warn-value-size" warn_value_bytes: usize = limits.warn_value_bytes;
    "max-requests-in-flight" max_requests_in_flight: usize = limits.max_requests_in_flight;
    "request-timeout" request_timeout: Duration = limits.request_timeout;
    "max-watches" max_watches: usize = limits.max_watches;
    "disk-reserve" disk_reserve_bytes: u64 = storage.disk_reserve_bytes;
}

/// A setting value that can be converted to and from a `u64`, so that it can be stored in an atomic
/// integer.
pub(crate) trait PackIntoU64 {
    fn pack(self) -> u64;
    fn unpack(bits: u64) -> Self;
}

impl PackIntoU64 for u64 {
    fn pack(self) -> u64 {
        self
    }

    fn unpack(bits: u64) -> u64 {
        bits
    }
}

impl PackIntoU64 for usize {
    fn pack(self) -> u64 {
        self as u64
    }

    fn unpack(bits: u64) -> usize {
        bits as usize
    }
}

/// A duration is stored as a `u64` count of nanoseconds, which can represent up to 584 years.
impl PackIntoU64 for Duration {
    fn pack(self) -> u64 {
        u64::try_from(self.as_nanos()).unwrap_or(u64::MAX)
    }

    fn unpack(bits: u64) -> Duration {
        Duration::from_nanos(bits)
    }
}
