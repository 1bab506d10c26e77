//! The `stream` field of an exported line: the counters and the consumer groups of a stream.

use anyhow::Result;
use coterie_client::{Consumer, ConsumerGroup, PendingEntry, StreamState};
use serde::Deserialize;

use crate::cli::import::decoder::scalars::{Unsigned, decode_bytes};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportedStreamState {
    entries_added: Unsigned,
    max_deleted_id: Option<String>,
    groups: Option<Vec<ExportedGroup>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedGroup {
    name: Option<String>,
    name_hex: Option<String>,
    last_delivered_id: String,
    entries_read: Option<Unsigned>,
    consumers: Option<Vec<ExportedConsumer>>,
    pending: Option<Vec<ExportedPendingEntry>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedConsumer {
    name: Option<String>,
    name_hex: Option<String>,
    seen_at_ms: Unsigned,
    active_at_ms: Option<Unsigned>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedPendingEntry {
    id: String,
    consumer: Option<String>,
    consumer_hex: Option<String>,
    delivered_at_ms: Unsigned,
    deliveries: Unsigned,
}

impl ExportedStreamState {
    pub(super) fn decode(self) -> Result<StreamState> {
        let groups = self.groups.into_iter().flatten().map(ExportedGroup::decode);
        Ok(StreamState {
            entries_added: self.entries_added.0,
            max_deleted_id: self.max_deleted_id.unwrap_or_default(),
            groups: groups.collect::<Result<_>>()?,
        })
    }
}

impl ExportedGroup {
    fn decode(self) -> Result<ConsumerGroup> {
        let consumers = self.consumers.into_iter().flatten().map(|consumer| {
            Ok(Consumer {
                name_bytes: decode_bytes("name", consumer.name, consumer.name_hex)?,
                seen_at_ms: consumer.seen_at_ms.0,
                active_at_ms: consumer.active_at_ms.map(|time| time.0),
            })
        });
        let pending = self.pending.into_iter().flatten().map(|entry| {
            Ok(PendingEntry {
                id: entry.id,
                consumer: decode_bytes("consumer", entry.consumer, entry.consumer_hex)?,
                delivered_at_ms: entry.delivered_at_ms.0,
                deliveries: entry.deliveries.0,
            })
        });
        Ok(ConsumerGroup {
            name_bytes: decode_bytes("name", self.name, self.name_hex)?,
            last_delivered_id: self.last_delivered_id,
            entries_read: self.entries_read.map(|count| count.0),
            consumers: consumers.collect::<Result<_>>()?,
            pending_entries: pending.collect::<Result<_>>()?,
        })
    }
}
