//! Sends heartbeat frames to an HTTP/2 client during a long upload.
//!
//! A client's ping waits behind its upload, and the node has nothing to send before the request is
//! complete. On a slow link, the client would take that silence for a dead connection. The node
//! therefore sends an empty frame of an unassigned type, which every receiver must ignore (RFC 9113,
//! section 4.1). Hyper has no interface for this, so the frame is inserted after a flush, when the
//! output is at the end of a frame.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

/// A frame header with the length 0, an unassigned type, no flags and the stream 0.
const FRAME: [u8; 9] = [0, 0, 0, 0xf7, 0, 0, 0, 0, 0];

/// How long input may arrive without any output, in one-second ticks. Two ticks guarantee at least
/// one full second.
const MAX_SILENT_SECONDS: u64 = 2;

/// Decides when one connection sends a heartbeat, and writes it.
#[derive(Default)]
pub(super) struct Heartbeat {
    /// The second of the first input since the last output.
    silent_since: Option<u64>,
    /// Whether the output so far may end within a frame.
    has_unflushed_output: bool,
    /// The part of a heartbeat that has not been written.
    unsent: &'static [u8],
    needs_flush: bool,
}

impl Heartbeat {
    /// Records input at the port's time `now`, and queues a heartbeat if one is due.
    pub(super) fn on_input(&mut self, now: u64) {
        let is_due = now >= *self.silent_since.get_or_insert(now) + MAX_SILENT_SECONDS;
        if is_due && !self.has_unflushed_output && !self.needs_flush {
            self.silent_since = Some(now);
            self.unsent = &FRAME;
            self.needs_flush = true;
        }
    }

    pub(super) fn on_output(&mut self) {
        self.silent_since = None;
        self.has_unflushed_output = true;
    }

    pub(super) fn on_flushed(&mut self) {
        self.has_unflushed_output = false;
    }

    /// Writes the queued heartbeat, if any. No other output may be written until this is ready.
    pub(super) fn poll_send(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent = &self.unsent[written..],
            }
        }
        if self.needs_flush {
            ready!(Pin::new(stream).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn output_after_input(heartbeat: &mut Heartbeat, now: u64) -> Vec<u8> {
        let mut output = Vec::new();
        heartbeat.on_input(now);
        assert!(
            heartbeat.poll_send(&mut output, &mut Context::from_waker(Waker::noop())).is_ready()
        );
        output
    }

    #[test]
    fn heartbeat_is_sent_only_during_silence_and_between_frames() {
        let mut heartbeat = Heartbeat::default();
        let sizes = [5, 6, 7, 7, 8, 9].map(|now| output_after_input(&mut heartbeat, now).len());
        assert_eq!(sizes, [0, 0, FRAME.len(), 0, 0, FRAME.len()]);
        heartbeat.on_output();
        let sizes = [20, 30].map(|now| output_after_input(&mut heartbeat, now).len());
        assert_eq!(sizes, [0, 0]);
        heartbeat.on_flushed();
        assert_eq!(output_after_input(&mut heartbeat, 30), FRAME);
    }
}
