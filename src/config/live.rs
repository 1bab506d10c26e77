//! The settings that can change while a node runs, each in an atomic number.
//!
//! Code reads such a setting from [`LiveSettings`] each time that it needs the value, which costs
//! one load and no lock. The field of the same meaning in [`Config`] keeps the value from the
//! start.
//!
//! To make another setting changeable, add a line to the table below and read the value from here.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::config::Config;

/// The present value of one setting. Clones share the value.
#[derive(Clone, Debug)]
pub(crate) struct Live<T>(Arc<AtomicU64>, PhantomData<T>);

impl<T: Packed> Live<T> {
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

/// Declares [`LiveSettings`]: for each setting its name, its field there, and its place in a
/// [`Config`].
macro_rules! live_settings {
    ($($name:literal $field:ident: $type:ty = $($place:ident).+;)*) => {
        /// The present values of the settings that can change, but for the log level.
        #[derive(Debug)]
        pub(crate) struct LiveSettings {
            $(pub(crate) $field: Live<$type>,)*
        }

        impl LiveSettings {
            pub(super) const NAMES: &[&str] = &[$($name),*];

            pub(crate) fn of(config: &Config) -> LiveSettings {
                LiveSettings { $($field: Live::new(config.$($place).+),)* }
            }

            /// Takes over the values of a configuration that has passed validation.
            pub(super) fn update(&self, config: &Config) {
                $(self.$field.set(config.$($place).+);)*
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
    "scrub-interval" scrub_interval: Duration = anti_entropy.scrub_interval;
    "hint-window" hint_window: Duration = hints.window;
    "hint-bytes-per-target-max" hint_bytes_per_target_max: u64 = hints.bytes_per_target_max;
    "hint-replay-bytes-per-second"
        hint_replay_bytes_per_second: u64 = hints.replay_bytes_per_second;
    "value-bytes-warn" value_bytes_warn: usize = limits.value_bytes_warn;
    "requests-in-flight-max" requests_in_flight_max: usize = limits.requests_in_flight_max;
    "request-timeout" request_timeout: Duration = limits.request_timeout;
    "watches-max" watches_max: usize = limits.watches_max;
    "disk-reserve-bytes" disk_reserve_bytes: u64 = storage.disk_reserve_bytes;
}

/// A value that fits into 64 bits.
pub(crate) trait Packed {
    fn pack(self) -> u64;
    fn unpack(bits: u64) -> Self;
}

impl Packed for u64 {
    fn pack(self) -> u64 {
        self
    }

    fn unpack(bits: u64) -> u64 {
        bits
    }
}

impl Packed for usize {
    fn pack(self) -> u64 {
        self as u64
    }

    fn unpack(bits: u64) -> usize {
        bits as usize
    }
}

/// In nanoseconds, which reach 584 years.
impl Packed for Duration {
    fn pack(self) -> u64 {
        u64::try_from(self.as_nanos()).unwrap_or(u64::MAX)
    }

    fn unpack(bits: u64) -> Duration {
        Duration::from_nanos(bits)
    }
}
