//! The error for a frame that cannot be decoded.

use coterie_core::codec::DecodeError;

/// An error decoding a frame.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameDecodeError {
    /// The frame or one of its messages is malformed.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// A compressed frame would expand beyond the limit.
    #[error("Frame.compressed expands to {length} bytes, but the maximum is {max}")]
    DecompressedTooLarge {
        /// The declared size of the decompressed frame, in bytes.
        length: u64,
        /// The limit, in bytes.
        max: usize,
    },
    /// The frame contains a handshake message.
    #[error("unexpected Hello after the handshake")]
    UnexpectedHello,
}
