//! Compresses the frames that are sent between regions, where bandwidth is scarce and often billed.
//!
//! Each frame is compressed on its own with zstd, so a stream keeps no compression state. A frame
//! is sent unchanged if it is very small, very large, or does not shrink.

use std::cell::RefCell;

use bytes::Bytes;
use coterie_core::codec::DecodeError;
use prost::Message as _;
use zstd::bulk::{Compressor, Decompressor};

use crate::codec::error::FrameDecodeError;
use crate::outbox::MAX_FRAME_BYTES;
use crate::proto::Frame;

/// The size below which a frame is not compressed. The header of zstd would cancel out the gain.
const MIN_UNCOMPRESSED_BYTES: usize = 256;

/// The size above which a frame is not compressed, and the limit on what a received frame may
/// expand to.
///
/// It protects the receiver from decompression bombs, and bounds the time for which compression
/// occupies a thread of the runtime. Only a frame with a single very large message exceeds it.
const MAX_UNCOMPRESSED_BYTES: usize = 4 << 20;

const _: () = assert!(MAX_FRAME_BYTES < MAX_UNCOMPRESSED_BYTES, "a full batch must be compressed");

/// The fastest standard level of zstd, because client requests wait for these frames.
const COMPRESSION_LEVEL: i32 = 1;

// A zstd context takes hundreds of kilobytes. There is one per thread, because a node can have
// hundreds of connections.
thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> =
        RefCell::new(Compressor::new(COMPRESSION_LEVEL).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Returns the compressed form of `frame`, or `frame` itself if compression is not worthwhile.
pub(crate) fn compress(frame: Frame) -> Frame {
    let length = frame.encoded_len();
    if !(MIN_UNCOMPRESSED_BYTES..=MAX_UNCOMPRESSED_BYTES).contains(&length) {
        return frame;
    }
    let encoded = frame.encode_to_vec();
    let compressed =
        COMPRESSOR.with_borrow_mut(|compressor| compressor.as_mut()?.compress(&encoded).ok());
    let compressed = compressed.map(|bytes| Frame { compressed: bytes.into(), ..Frame::default() });
    compressed.filter(|compressed| compressed.encoded_len() < length).unwrap_or(frame)
}

/// Returns the frame that is contained in [`Frame::compressed`].
///
/// # Errors
///
/// Fails if the data is corrupt, or would expand to more than [`MAX_UNCOMPRESSED_BYTES`].
pub(super) fn decompress(frame: &Frame) -> Result<Frame, FrameDecodeError> {
    let invalid = |problem| {
        FrameDecodeError::from(DecodeError::Invalid { field: "Frame.compressed", problem })
    };
    if !frame.messages.is_empty() || !frame.large_values.is_empty() {
        return Err(invalid("must be the only field of its frame"));
    }
    // The declared size determines the buffer, and zstd fails instead of writing beyond it.
    let declared = zstd::zstd_safe::get_frame_content_size(&frame.compressed).ok().flatten();
    let length = declared.ok_or(invalid("does not declare its uncompressed size"))?;
    if length > MAX_UNCOMPRESSED_BYTES as u64 {
        return Err(FrameDecodeError::DecompressedTooLarge { length, max: MAX_UNCOMPRESSED_BYTES });
    }
    let mut encoded = Vec::with_capacity(length as usize);
    DECOMPRESSOR
        .with_borrow_mut(|zstd| zstd.decompress_to_buffer(&frame.compressed[..], &mut encoded))
        .map_err(|_| invalid("is not valid zstd data"))?;
    let inner = Frame::decode(Bytes::from(encoded)).map_err(|_| invalid("contains no frame"))?;
    if !inner.compressed.is_empty() {
        return Err(invalid("contains another compressed frame"));
    }
    Ok(inner)
}

#[cfg(test)]
mod tests {
    use coterie_core::message::{Message, OpaqueMessage, RequestId};
    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{FrameEncoder, decode};

    fn report(body: Vec<u8>) -> Message {
        Message::Report(OpaqueMessage { request: RequestId(1), body: body.into() })
    }

    fn frame_with_body(body: Vec<u8>) -> Frame {
        FrameEncoder::default().encode(&[report(body)])
    }

    fn compress_unconditionally(frame: &Frame) -> Frame {
        let compressed = zstd::bulk::compress(&frame.encode_to_vec(), COMPRESSION_LEVEL).unwrap();
        Frame { compressed: compressed.into(), ..Frame::default() }
    }

    #[test]
    fn small_and_large_values_survive_compression() {
        let messages = vec![report(vec![1; 300]), report(vec![2; 100_000]), report(Vec::new())];
        let frame = compress(FrameEncoder::default().encode(&messages));
        assert!(frame.encoded_len() < 200, "{}", frame.encoded_len());
        assert_eq!(decode(&frame).unwrap(), messages);
    }

    #[test]
    fn tiny_huge_and_incompressible_frames_are_unchanged() {
        let digest = |seed: u8| ring::digest::digest(&ring::digest::SHA256, &[seed]);
        let noise = (0..32).flat_map(|seed| digest(seed).as_ref().to_vec()).collect();
        for body in [vec![0; 100], vec![0; MAX_UNCOMPRESSED_BYTES], noise] {
            let frame = frame_with_body(body);
            assert!(compress(frame.clone()) == frame, "{} bytes", frame.encoded_len());
        }
    }

    #[test]
    fn decompression_bomb_is_rejected() {
        let bomb = compress_unconditionally(&frame_with_body(vec![0; MAX_UNCOMPRESSED_BYTES]));
        assert!(matches!(decode(&bomb), Err(FrameDecodeError::DecompressedTooLarge { .. })));

        // The size in the first zstd header does not cover a second zstd frame behind it.
        let small = compress(frame_with_body(vec![0; 1000]));
        let compressed = [small.compressed, bomb.compressed].concat().into();
        let error = decode(&Frame { compressed, ..Frame::default() });
        assert!(matches!(error, Err(FrameDecodeError::Malformed(DecodeError::Invalid { .. }))));
    }

    #[test]
    fn nested_and_mixed_frames_are_rejected() {
        let compressed = compress(frame_with_body(vec![0; 1000]));
        let nested = compress_unconditionally(&compressed);
        let mixed = Frame { compressed: compressed.compressed, ..frame_with_body(Vec::new()) };
        for frame in [nested, mixed] {
            assert!(matches!(
                decode(&frame),
                Err(FrameDecodeError::Malformed(DecodeError::Invalid { .. }))
            ));
        }
    }

    proptest! {
        #[test]
        fn corrupt_compressed_frames_do_not_panic(
            bytes in any_tampered_copy(compress(frame_with_body(vec![7; 1000])).compressed.to_vec()),
        ) {
            let _ = decode(&Frame { compressed: bytes.into(), ..Frame::default() });
        }
    }
}
