//! Sends puts and deletes with a [`Stamp`], which makes them safe to retry and to hedge.
//!
//! [`Stamper`] chooses the stamps. This module asks a node when it cannot, and sends the write again
//! with a new stamp once no read can return the old one.

use std::time::{Duration, Instant};

use coterie_primitives::error_code::{INVALID_STAMP, SUPERSEDED};
use coterie_primitives::stamp::{Stamp, StampSource, Stamper};
use coterie_proto::v1;
use parking_lot::Mutex;

use crate::call::{CallOptions, ClientCore, sleep_before_retry};
use crate::clock::{now, random_u64};
use crate::error::{ClientError, Outcome, Result, StatusCode};
use crate::retry::{Idempotency, backoff_delay};
use crate::transport::{Call, calls};

/// The size above which a write gets its stamp from a node. Nodes accept a client's own stamp only
/// for a minute, in which a link of 20 kbit/s carries this much.
const MAX_UNPREPARED_BYTES: usize = 128 << 10;

calls! { "coterie.v1.Kv":
    PrepareWriteRequest => v1::PrepareWriteResponse, PrepareWrite 9 key reads;
}

/// A write that can have a stamp.
pub(crate) trait StampedCall: Call + Clone {
    fn set_stamp(&mut self, stamp: v1::Stamp);

    /// Returns whether the write has a condition, which only strong keyspaces accept.
    fn is_conditional(&self) -> bool;

    fn size_bytes(&self) -> usize;

    /// Returns the request for a stamp above the timestamp `above`.
    fn preparation(&self, above: u64) -> v1::PrepareWriteRequest;

    fn node_time_ms(response: &Self::Response) -> u64;
}

macro_rules! stamped_calls {
    ($($request:ident)*) => {$(
        impl StampedCall for v1::$request {
            fn set_stamp(&mut self, stamp: v1::Stamp) {
                self.stamp = Some(stamp);
            }

            fn is_conditional(&self) -> bool {
                self.condition.is_some()
            }

            fn size_bytes(&self) -> usize {
                prost::Message::encoded_len(self)
            }

            fn preparation(&self, above: u64) -> v1::PrepareWriteRequest {
                v1::PrepareWriteRequest {
                    key: self.key.clone(),
                    key_bytes: self.key_bytes.clone(),
                    keyspace: self.keyspace.clone(),
                    level: self.level,
                    write_quorum: self.write_quorum,
                    context: self.context.clone(),
                    above,
                }
            }

            fn node_time_ms(response: &Self::Response) -> u64 {
                response.node_time_ms
            }
        }
    )*};
}

stamped_calls! { PutRequest DeleteRequest }

/// The stamps of a client.
#[derive(Debug)]
pub(crate) struct Stamps {
    stamper: Mutex<Stamper>,
    created_at: Instant,
}

impl Default for Stamps {
    fn default() -> Stamps {
        Stamps { stamper: Mutex::new(Stamper::new(random_u64())), created_at: now() }
    }
}

impl Stamps {
    /// Calls `update` with the stamper and its current time.
    fn with<T>(&self, update: impl FnOnce(&mut Stamper, Duration) -> T) -> T {
        let elapsed = now().duration_since(self.created_at);
        update(&mut self.stamper.lock(), elapsed)
    }
}

/// Records a stamp as abandoned when it is dropped, so that a cancelled call counts too.
struct UnsettledStamp<'a> {
    stamps: &'a Stamps,
    keyspace: &'a str,
    key: &'a [u8],
    stamp: Option<Stamp>,
}

impl Drop for UnsettledStamp<'_> {
    fn drop(&mut self) {
        if let Some(stamp) = self.stamp {
            self.stamps.stamper.lock().on_abandoned(self.keyspace, self.key, stamp);
        }
    }
}

/// Sends a put or a delete to a quorum keyspace. If that offers no stamps, `route` applies unchanged.
pub(crate) async fn send<C: StampedCall>(
    core: &ClientCore,
    keyspace: &str,
    request: C,
    route: CallOptions,
) -> Result<C::Response> {
    let stamps = &core.stamps;
    let key = request.key().to_vec();
    let is_idempotent = route.idempotency == Idempotency::Idempotent;
    let idempotency = if is_idempotent { Idempotency::Restampable } else { Idempotency::Stamped };
    let choose = match request.size_bytes() > MAX_UNPREPARED_BYTES {
        true => Stamper::choose_for_upload,
        false => Stamper::choose,
    };
    let mut rejections = 0;
    let mut may_be_applied = false;
    let error = loop {
        let stamp = match stamps.with(|stamper, now| choose(stamper, keyspace, &key, now)) {
            StampSource::Client(stamp) => stamp,
            StampSource::Node { above } => {
                match Box::pin(prepare(core, keyspace, request.preparation(above), route)).await {
                    Ok(Some(stamp)) => {
                        stamps.stamper.lock().on_sending_prepared(keyspace, &key, stamp);
                        stamp
                    }
                    Ok(None) => continue,
                    Err(error) => break error,
                }
            }
            StampSource::Unavailable => match Box::pin(core.call(request, route)).await {
                Ok(response) => return Ok(response),
                Err(error) => break error,
            },
        };
        let mut unsettled = UnsettledStamp { stamps, keyspace, key: &key, stamp: Some(stamp) };
        let route = CallOptions { idempotency, ..route };
        let Stamp { timestamp, writer, keyspace_id, is_fetched: fetched } = stamp;
        let mut attempt = request.clone();
        attempt.set_stamp(v1::Stamp { timestamp, writer, keyspace_id, fetched });
        let error = match core.call(attempt, route).await {
            Ok(response) => {
                unsettled.stamp = None;
                stamps.with(|stamper, now| {
                    stamper.on_node_time(C::node_time_ms(&response), now);
                    stamper.on_success(keyspace, &key, stamp, now);
                });
                return Ok(response);
            }
            Err(error) => error,
        };
        let is_settled = error.outcome() != Outcome::Unknown;
        if is_settled {
            unsettled.stamp = None;
            stamps.stamper.lock().on_settled(keyspace, &key, stamp);
        }
        drop(unsettled);
        // A superseded stamp may be stored on a minority, where a read at level `one` can see it.
        may_be_applied |= !is_settled || error.code() == SUPERSEDED;
        match error.code() {
            SUPERSEDED => stamps.with(|stamper, now| stamper.on_superseded(keyspace, &key, now)),
            INVALID_STAMP => stamps.stamper.lock().on_invalid(),
            _ => break error,
        }
        // With a new stamp, a lost attempt and the next one can both take effect.
        let may_restamp = is_settled || is_idempotent;
        // The first rejection is routine, because the client's own stamp is only a guess. Later ones
        // can mean that the node's clock has yet to catch up with an abandoned stamp.
        let delay = match rejections {
            0 => Duration::ZERO,
            _ => backoff_delay(rejections, random_u64()),
        };
        if !may_restamp || !sleep_before_retry(delay, route.deadline).await {
            break error;
        }
        rejections += 1;
    };
    Err(if may_be_applied { error.with_outcome(Outcome::Unknown) } else { error })
}

/// Asks a node for a stamp. Returns `None` if the keyspace offers none.
async fn prepare(
    core: &ClientCore,
    keyspace: &str,
    request: v1::PrepareWriteRequest,
    route: CallOptions,
) -> Result<Option<Stamp>> {
    let route = CallOptions { idempotency: Idempotency::ReadOnly, ..route };
    let response = match core.call(request, route).await {
        Ok(response) => response,
        // The node has not been upgraded yet.
        Err(ClientError::Rejected { status: StatusCode::Unimplemented, .. }) => Default::default(),
        Err(error) => return Err(error.with_outcome(Outcome::NotAttempted)),
    };
    let stamp = response.stamp.map(|v1::Stamp { timestamp, writer, keyspace_id, fetched }| Stamp {
        timestamp,
        writer,
        keyspace_id,
        is_fetched: fetched,
    });
    core.stamps.with(|stamper, now| {
        if stamp.is_some() {
            stamper.on_node_time(response.node_time_ms, now);
        }
        stamper.on_prepared(keyspace, stamp, now);
    });
    Ok(stamp)
}
