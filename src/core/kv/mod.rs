//! Transport-independent request, reply and error types of the key-value API.
//!
//! Each client interface (gRPC, HTTP, Redis) builds a [`Request`] and renders the [`Reply`]. The
//! code in between is independent of the interface. To add an operation, start with [`Operation`].

pub mod error;
pub mod inspection;
pub mod reply;
pub mod request;

pub use self::error::{CliExitCode, ErrorKind, Outcome, RequestError};
pub use self::reply::{Receipt, Reply};
pub use self::request::{CausalToken, Guarantee, Operation, QuorumSize, Request, RequestOptions};
pub use crate::shard::command::SetUpdate;
pub use crate::shard::integer::IntegerBounds;
