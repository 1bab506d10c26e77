//! Prevents clients from resending a pipeline that has partly taken effect.
//!
//! Some clients resend a whole pipeline if one reply is `LOADING` or `TRYAGAIN`, or if the
//! connection closes. Neither may happen once a command of the pipeline may have taken effect.
//!
//! RESP does not mark the end of a pipeline, so this module infers it. A *burst* is a sequence of
//! commands in which each command started to arrive before the reply to the previous one was sent.
//! All commands of a burst belong to one pipeline. If a burst is large enough to have filled a TCP
//! segment, its pipeline may continue in the next burst. See `docs/internals/redis.md`.
//!
//! If a pipeline has had no effect but may continue, the node closes the connection after
//! `LOADING`, and replaces `TRYAGAIN` with `ERR` unless the pipeline is a transaction. During a
//! drain, a connection that has written in the last second is served until no input has arrived for
//! 500 ms (50 ms after a single command or under 512 bytes); after 7 seconds the rest gets `ERR`. A
//! client that pauses for longer within a pipeline, or times out while replies are withheld, may
//! still resend it.
//!
//! A leaving node closes connections between pipelines once it holds no replicas and half of
//! `--drain-delay` has passed, and ends blocked commands and subscriptions with `LOADING`; it gives
//! workers no grace period. A former member closes a connection after rejecting its commands for a
//! second.

use std::time::Duration;

use coterie_core::types::Moment;
use coterie_redis_engine::reply::{ErrorReply, RespValue};

use crate::errors::{LOADING, TRY_AGAIN};

/// The longest pause that is assumed to occur within a pipeline.
pub(crate) const MAX_PIPELINE_GAP: Duration = Duration::from_secs(1);

/// A burst below this size is assumed not to have been split by the network or the client's write
/// buffer.
const MIN_SPLIT_BYTES: usize = 512;

/// How long a stopping node withholds the replies to a large burst while it waits for more input.
///
/// This exceeds TCP's minimum retransmission timeout, and is below the default read timeouts of
/// clients.
const LARGE_BURST_HOLD: Duration = Duration::from_millis(500);

/// Like [`LARGE_BURST_HOLD`], but for small bursts.
const SMALL_BURST_HOLD: Duration = Duration::from_millis(50);

/// The time after which a stopping node no longer withholds the replies to small bursts.
///
/// Replies are withheld so that the client runs out of commands to send and waits, which marks the
/// end of its pipeline. A client that keeps sending for this long does not wait for replies, and
/// withholding them would only delay it.
const MAX_SMALL_BURST_TIME: Duration = Duration::from_secs(2);

/// How long a stopping node keeps executing a pipeline before it rejects the remaining commands.
///
/// This is shorter than the ten seconds after which container runtimes kill the process.
const MAX_FINISH_TIME: Duration = Duration::from_secs(7);

/// The replies to a batch of commands.
#[derive(Default)]
pub(crate) struct ReplyBuffer {
    encoded: Vec<u8>,
    /// The replies that contain a retryable error. They are encoded last, because their error
    /// prefix depends on the later commands of the pipeline.
    deferred: Vec<DeferredReply>,
}

struct DeferredReply {
    /// The position of the reply in [`ReplyBuffer::encoded`].
    offset: usize,
    reply: RespValue,
    is_resp3: bool,
}

impl ReplyBuffer {
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.encoded.reserve(bytes);
    }

    pub(crate) fn push(&mut self, reply: RespValue, is_resp3: bool) {
        if contains_error(&reply, LOADING) || contains_error(&reply, TRY_AGAIN) {
            self.deferred.push(DeferredReply { offset: self.encoded.len(), reply, is_resp3 });
        } else {
            reply.write(is_resp3, &mut self.encoded);
        }
    }

    pub(crate) fn has_loading_error(&self) -> bool {
        self.deferred.iter().any(|one| contains_error(&one.reply, LOADING))
    }

    /// Returns the bytes to send. If `may_retry` is `false`, the prefix of each retryable error is
    /// replaced with `ERR`.
    fn encode(self, may_retry: bool) -> Vec<u8> {
        if self.deferred.is_empty() {
            return self.encoded;
        }
        let mut out = Vec::with_capacity(self.encoded.len());
        let mut copied = 0;
        for DeferredReply { offset, mut reply, is_resp3 } in self.deferred {
            out.extend_from_slice(&self.encoded[copied..offset]);
            copied = offset;
            if !may_retry {
                forbid_retry(&mut reply);
            }
            reply.write(is_resp3, &mut out);
        }
        out.extend_from_slice(&self.encoded[copied..]);
        out
    }
}

/// Ignores the errors of scripts, which have no cause. A script can return any prefix after a write.
fn contains_error(reply: &RespValue, prefix: &str) -> bool {
    match reply {
        RespValue::Error(ErrorReply { text, cause: Some(_) }) => {
            strip_error_prefix(text, prefix).is_some()
        }
        RespValue::Array(replies) => replies.iter().any(|reply| contains_error(reply, prefix)),
        _ => false,
    }
}

fn strip_error_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.strip_prefix(prefix)?.strip_prefix(' ')
}

/// Returns the message of a retryable error, without its prefix.
fn retryable_cause(text: &str) -> Option<&str> {
    strip_error_prefix(text, LOADING).or_else(|| strip_error_prefix(text, TRY_AGAIN))
}

fn forbid_retry(reply: &mut RespValue) {
    match reply {
        RespValue::Error(ErrorReply { text, cause: Some(_) }) => {
            if let Some(cause) = retryable_cause(text) {
                *text = format!(
                    "ERR this command had no effect, but others in its pipeline may have: {cause}"
                );
            }
        }
        RespValue::Array(replies) => replies.iter_mut().for_each(forbid_retry),
        _ => {}
    }
}

/// Replies that are ready to be sent.
pub(crate) struct EncodedReplies {
    pub(crate) bytes: Vec<u8>,
    /// Whether the client may resend commands that have not been executed yet. The connection must
    /// then be closed without executing them.
    pub(crate) must_close: bool,
}

/// The state of a connection's current pipeline.
#[derive(Default)]
pub(crate) struct PipelineTracker {
    /// Whether a command of the pipeline may have taken effect.
    has_effect: bool,
    /// Whether the burst started within [`MAX_PIPELINE_GAP`] of the replies to a write.
    follows_effect: bool,
    /// Whether the burst contains a `MULTI`.
    has_transaction: bool,
    burst_commands: usize,
    burst_bytes: usize,
    /// The time at which the last replies to a pipeline with an effect were sent, plus
    /// [`MAX_PIPELINE_GAP`].
    effect_recent_until: Moment,
    /// When this connection first noticed that the node is drained or shutting down.
    stopping_since: Option<Moment>,
}

impl PipelineTracker {
    /// Starts a new burst. Call this when input arrives after all earlier replies have been sent.
    pub(crate) fn start_burst(&mut self, now: Moment) {
        self.follows_effect = now < self.effect_recent_until;
        self.has_effect &= self.follows_effect && self.is_large_burst();
        self.has_transaction = false;
        self.reset_burst_size();
    }

    /// Starts measuring a new burst within the same pipeline.
    pub(crate) fn reset_burst_size(&mut self) {
        self.burst_commands = 0;
        self.burst_bytes = 0;
    }

    /// Adds commands with a total size of `bytes` to the burst.
    pub(crate) fn record_input(&mut self, commands: usize, bytes: usize) {
        self.burst_commands += commands;
        self.burst_bytes += bytes;
    }

    pub(crate) fn record_transaction(&mut self) {
        self.has_transaction = true;
    }

    /// Records the reply to a command that may write. The command is assumed to have taken effect
    /// unless the reply is a retryable error.
    pub(crate) fn record_write(&mut self, reply: &RespValue) {
        let is_retryable = contains_error(reply, LOADING) || contains_error(reply, TRY_AGAIN);
        self.has_effect |= reply.error_text().is_none() || !is_retryable;
    }

    /// Records that the client has been sent all replies so far.
    pub(crate) fn on_replies_sent(&mut self, now: Moment) {
        if self.has_effect {
            self.effect_recent_until = now + MAX_PIPELINE_GAP;
        }
    }

    /// Returns whether a command of the pipeline may have taken effect.
    pub(crate) fn has_effect(&self) -> bool {
        self.has_effect
    }

    /// Returns whether the node must finish the pipeline before it closes the connection.
    ///
    /// Finishing a pipeline unnecessarily is harmless, so this also returns `true` for any burst
    /// that closely follows a write.
    pub(crate) fn must_finish(&self) -> bool {
        self.has_effect || self.follows_effect
    }

    /// Returns the time until which further input may belong to a pipeline that had an effect.
    pub(crate) fn effect_recent_until(&self) -> Moment {
        self.effect_recent_until
    }

    /// Records whether the node is drained or shutting down. Returns the time since this connection
    /// first noticed that state, or `None` if the node is not stopping.
    pub(crate) fn update_stopping(&mut self, is_stopping: bool, now: Moment) -> Option<Duration> {
        self.stopping_since = is_stopping.then(|| self.stopping_since.unwrap_or(now));
        self.stopping_since.map(|since| now.since(since))
    }

    /// Returns whether commands are executed even if the node is drained.
    pub(crate) fn is_exempt_from_drain(&self, now: Moment) -> bool {
        self.must_finish() && self.stopping_since.is_none_or(|since| now < since + MAX_FINISH_TIME)
    }

    /// Returns how long a node that has been stopping for `elapsed` withholds the last replies.
    pub(crate) fn hold_time(&self, elapsed: Duration) -> Duration {
        if self.is_large_burst() {
            LARGE_BURST_HOLD
        } else if elapsed < MAX_SMALL_BURST_TIME {
            SMALL_BURST_HOLD
        } else {
            Duration::ZERO
        }
    }

    /// Encodes replies, and replaces the errors that could make the client repeat a write.
    ///
    /// `has_more` indicates whether further commands have arrived.
    pub(crate) fn encode(&self, replies: ReplyBuffer, has_more: bool) -> EncodedReplies {
        let may_continue = has_more || self.is_large_burst();
        // A retryable error is safe only if the rest of the pipeline has no effect either. After
        // `LOADING`, the client moves to another node, so closing the connection guarantees this.
        // In a transaction, the error aborts the remaining commands, and the client resends only
        // that transaction.
        let is_loading = replies.has_loading_error();
        let may_retry = !self.has_effect && (is_loading || self.has_transaction || !may_continue);
        let must_close = may_retry && is_loading && may_continue;
        EncodedReplies { bytes: replies.encode(may_retry), must_close }
    }

    fn is_large_burst(&self) -> bool {
        self.burst_commands > 1 && self.burst_bytes >= MIN_SPLIT_BYTES
    }
}

#[cfg(test)]
mod tests {
    use coterie_redis_engine::reply::OK;

    use super::*;
    use crate::errors::rejection_reply;

    /// Returns the prefixes of the encoded lines, followed by `close` if the connection is closed.
    fn summarize(tracker: &PipelineTracker, replies: &[RespValue], has_more: bool) -> String {
        let mut buffer = ReplyBuffer::default();
        replies.iter().for_each(|reply| buffer.push(reply.clone(), false));
        let EncodedReplies { bytes, must_close } = tracker.encode(buffer, has_more);
        let text = String::from_utf8(bytes).unwrap();
        let prefixes = text.lines().filter_map(|line| line.split(' ').next());
        prefixes.chain(must_close.then_some("close")).collect::<Vec<_>>().join(" ")
    }

    fn loading() -> RespValue {
        rejection_reply("no_leader", "LOADING no leader")
    }

    fn try_again() -> RespValue {
        rejection_reply("overloaded", "TRYAGAIN overloaded")
    }

    #[test]
    fn script_that_returns_a_retryable_prefix_may_have_had_an_effect() {
        let mut tracker = PipelineTracker::default();
        tracker.record_write(&RespValue::error("TRYAGAIN from a script"));
        assert_eq!(summarize(&tracker, &[loading()], false), "-ERR");
    }

    #[test]
    fn no_error_is_retryable_in_a_pipeline_with_an_effect() {
        let mut tracker = PipelineTracker::default();
        let replies = [loading(), OK, RespValue::Array(vec![try_again()]), OK];
        tracker.record_write(&loading());
        assert_eq!(summarize(&tracker, &replies, false), "-LOADING +OK *1 -TRYAGAIN +OK");
        tracker.record_write(&OK);
        assert_eq!(summarize(&tracker, &replies, false), "-ERR +OK *1 -ERR +OK");
    }

    #[test]
    fn no_command_is_executed_after_a_retryable_error() {
        let tracker = PipelineTracker::default();
        assert_eq!(summarize(&tracker, &[loading()], true), "-LOADING close");
        assert_eq!(summarize(&tracker, &[try_again()], true), "-ERR");
        assert_eq!(summarize(&tracker, &[OK], true), "+OK");
    }

    #[test]
    fn pipeline_continues_only_soon_after_a_large_burst() {
        let short = MAX_PIPELINE_GAP / 2;
        let cases = [
            (100, short, "-ERR", true),
            (1, short, "-LOADING", true),
            (100, MAX_PIPELINE_GAP, "-LOADING", false),
        ];
        for (commands, gap, expected, is_exempt) in cases {
            let start = Moment::default();
            let mut tracker = PipelineTracker::default();
            tracker.record_input(commands, MIN_SPLIT_BYTES);
            tracker.record_write(&OK);
            tracker.on_replies_sent(start);
            tracker.start_burst(start + gap);
            assert_eq!(summarize(&tracker, &[loading()], false), expected);
            tracker.update_stopping(true, start + gap);
            assert_eq!(tracker.is_exempt_from_drain(start + gap), is_exempt);
            assert!(!tracker.is_exempt_from_drain(start + gap + MAX_FINISH_TIME));
        }
    }
}
