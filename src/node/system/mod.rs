//! The system group: its [`client`], and the subsystems that make the hosted groups follow its state.
//!
//! [`lifecycle`] starts and removes replicas, [`membership`] and [`shrinks`] move groups to their
//! assigned nodes, and [`recovery`] restarts a group that has lost its majority.

pub(crate) mod client;
pub(crate) mod lifecycle;
pub(crate) mod membership;
pub(crate) mod recovery;
pub(crate) mod shrinks;
