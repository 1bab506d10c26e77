//! Transport-independent request, reply and error types of the key-value API.
//!
//! The gRPC and HTTP servers build a [`Request`] and render the [`Reply`], and so does the Redis
//! server for the commands that do not run as a procedure. The code in between is independent of
//! the protocol. To add an operation, start with [`Operation`].

pub mod batch;
pub mod chunk;
pub mod digest;
pub mod error;
pub mod fields;
pub mod idempotency;
pub mod inspection;
pub mod reply;
pub mod request;

pub use self::error::{CliExitCode, ErrorKind, Outcome, RequestError};
pub use self::reply::{Receipt, Reply};
pub use self::request::{
    BatchWrite, CausalToken, Guarantee, Operation, QuorumSize, Request, RequestOptions,
    ResponseLimit,
};
pub use crate::shard::command::SetUpdate;
pub use crate::shard::integer::IntegerBounds;
