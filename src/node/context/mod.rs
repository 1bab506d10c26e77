//! Infrastructure shared by all parts of a node: clock, randomness, tasks, identity and health.

pub mod audit;
pub(crate) mod blocking_reads;
pub(crate) mod clock;
pub mod env;
pub mod fair_semaphore;
pub mod hangs;
pub(crate) mod health;
pub(crate) mod hot_keys;
pub mod identity;
pub(crate) mod memory;
pub(crate) mod meters;
pub mod observer;
pub mod ordered_watch;
pub(crate) mod pacing;
pub(crate) mod progress;
pub mod quotas;
pub mod slots;
pub mod start_error;
pub(crate) mod tasks;
pub(crate) mod ticks;
pub(crate) mod traces;
pub mod turns;
pub mod workers;
