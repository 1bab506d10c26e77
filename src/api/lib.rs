//! The client port of a Coterie node: the gRPC and HTTP APIs, and the web console.
//!
//! [`server::serve`] serves all protocols on one listener, and passes
//! the connections of Redis clients to [`coterie_redis`].
//!
//! This crate only translates. The server identifies the caller, and checks the permission and the
//! limits for the request's path before it reads the body. A handler then parses the body into a
//! [`Request`], passes it to [`coterie_node`], and encodes the [`Reply`] or the [`RequestError`].
//! The rules that apply to every protocol, including the execution of batches, are in
//! [`coterie_node::frontend`].
//!
//! # Modules
//!
//! * [`server`] routes each request and chooses its memory budget. `auth` lists the permission that
//!   each path requires, and `audit` logs admin calls. `rejections` records the data requests that
//!   cannot be parsed.
//! * `kv`, `admin` and `health` implement the gRPC services. `deadline` extracts the caller and the
//!   timeout of a call. `calls` defines the `Kv` calls for one key, `unary` serves them singly, and
//!   `pipeline` multiplexes them over one stream. `relay` connects a client to another member.
//! * `messages` limits the decoded size of gRPC requests.
//! * `http` serves the HTTP API, the monitoring endpoints and the web console.
//!   [`openapi_document`] describes them.
//! * `codec`, `batch`, `record` and `inspect` convert between protobuf messages and the node's
//!   types.
//! * `error` maps errors to gRPC and HTTP statuses.
//!
//! [`Request`]: coterie_core::kv::Request
//! [`Reply`]: coterie_core::kv::Reply
//! [`RequestError`]: coterie_core::kv::RequestError

mod admin;
mod audit;
mod auth;
mod batch;
mod calls;
mod cluster_id;
mod codec;
mod deadline;
mod elements;
mod error;
mod health;
mod hosts;
mod http;
mod idle_streams;
mod inspect;
mod kv;
mod messages;
mod pipeline;
mod record;
mod rejections;
mod relay;
pub mod server;
mod unary;
mod write_batch;

pub use self::http::counters::exact_decimal;
#[cfg(feature = "testing")]
pub use self::http::http_routes;
pub use self::http::openapi_document;

#[cfg(feature = "testing")]
pub mod fuzzing {
    //! The entry points of the fuzz targets for the protocols of the client port.

    pub use coterie_redis::fuzzing::resp;

    pub use crate::http::fuzzing::http_request;
}
