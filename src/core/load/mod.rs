//! Load control: measures how busy a node and its peers are, and decides how much work to start.
//!
//! * Client requests: [`keyspace_rates`] enforces a keyspace's [`limits`], [`shares`] divides
//!   tables and budgets among users, and [`hot_keys`] finds the most requested keys.
//! * Storage: [`write_control`] slows writers to the speed of the storage engines, and
//!   [`disk_space`] decides which writes a nearly full disk accepts. [`quota`] does the same for a
//!   keyspace, and [`recent_reads`] identifies the keys that a cache should keep.
//! * Background work: [`admission`] decides whether it may start, and [`pacing`] lowers its rate
//!   while it delays clients.
//! * Slow components: [`latency`] and [`distance`] measure the replicas that can serve requests.
//!   [`silence`] detects a hung peer, [`disk_stall`] a stalled disk, and [`disk_lag`] a disk that is
//!   slower than the others.
//!
//! [`rate_limiter`] enforces the rates of requests, background work and log messages.

pub mod admission;
pub mod disk_lag;
pub mod disk_space;
pub mod disk_stall;
pub mod distance;
pub mod hot_keys;
pub mod keyspace_rates;
pub mod latency;
pub mod limits;
pub mod pacing;
pub mod quota;
pub mod rate_limiter;
mod recent_delay;
pub mod recent_reads;
pub mod shares;
pub mod silence;
pub mod write_control;
