//! The entry point of the `raft_entry` fuzz target.

use bytes::Bytes;

use crate::cluster::system::command::SystemRequest;
use crate::cluster::system::state::SystemState;
use crate::shard::command::Command;
use crate::shard::reply::CommandReply;
use crate::types::{MergeStrategy, RowData, Version};
use crate::version::delta::Delta;
use crate::version::dvv::Context;
use crate::version::fields::decode_fields;
use crate::version::merging::is_valid_record;
use crate::version::update::RowUpdate;

/// Decodes `data` as each of the formats that peer frames carry as opaque bytes.
///
/// # Panics
///
/// Panics if a decoded command or reply does not survive a round trip.
pub fn raft_entry(data: &[u8]) {
    if let Ok(command) = Command::decode(data) {
        assert_eq!(Command::decode(&command.encode()).ok(), Some(command));
    }
    if let Ok(reply) = CommandReply::decode(data) {
        assert_eq!(CommandReply::decode(&reply.encode()).ok(), Some(reply));
    }
    let _ = SystemRequest::decode(data);
    let _ = SystemState::decode(data);
    let bytes = Bytes::copy_from_slice(data);
    let _ = Context::decode(bytes.clone());
    let _ = RowUpdate::decode(bytes.clone());
    let _ = Delta::decode(bytes.clone());
    let _ = decode_fields(bytes.clone());
    let record = RowData::new(Version::NONE, Some(bytes));
    let _ = is_valid_record(MergeStrategy::Record, &record);
}
