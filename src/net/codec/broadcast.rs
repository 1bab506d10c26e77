//! The encoding of broadcast messages.

use coterie_core::message::{
    Broadcast, BroadcastOperation, BroadcastReply, BroadcastResult, Namespace, TopicMessage,
};

use crate::codec::wire::{FrameDecodeError, Reader, Result, Wire, Writer, wire_enum, wire_structs};

impl Wire for Namespace {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        Wire::read(reader, field).map(Namespace)
    }
}

wire_enum! { BroadcastOperation {
    1 => (BroadcastOperation::Publish(messages)) messages;
    2 => (BroadcastOperation::CountSubscribers(topics)) topics;
    3 => (BroadcastOperation::ListTopics(prefix)) prefix;
    4 => (BroadcastOperation::ListPatterns);
} }

wire_structs! {
    TopicMessage { topic, payload }
    Broadcast { request, namespace, operation }
    BroadcastResult { counts, names }
    BroadcastReply { request, result }
}
