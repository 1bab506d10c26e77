//! Reads the intact records of a WAL that may be corrupt, and sets its segments aside.

use std::borrow::Cow;

use coterie_core::codec::Reader;
use coterie_core::types::Lsn;

use crate::files::Files;
use crate::quarantine::{MARKER_FILE, QUARANTINE_DIR};
use crate::wal::encoding::SEGMENT_HEADER_BYTES;
use crate::wal::error::WalError;
use crate::wal::frame::{self, Frame};
use crate::wal::patch::LoggedRows;
use crate::wal::record::WalRecord;
use crate::wal::recovery::len_without_trailing_zeros;
use crate::wal::segment::{
    STARTED_SUFFIX, SegmentHeader, WAL_DIR, active_or_sealed_segment_path, parse_segment_number,
};

/// Returns the numbers of the WAL's segment files, in order.
///
/// # Errors
/// Returns [`WalError::Io`] if the directory cannot be listed.
pub fn list_segments(files: &dyn Files) -> Result<Vec<u64>, WalError> {
    let names = files.list(WAL_DIR).map_err(WalError::map_io_error("list", 0))?;
    Ok(names.iter().filter_map(|name| parse_segment_number(name, STARTED_SUFFIX)).collect())
}

/// Passes every record in an intact frame to `visit`, in order, and changes nothing. Lost records
/// leave gaps in the LSNs. A patch is passed as its row, unless its base is lost.
///
/// # Errors
/// Returns [`WalError::Io`] if a segment cannot be opened.
pub fn read_intact_records(
    files: &dyn Files,
    visit: &mut dyn FnMut(Lsn, WalRecord),
) -> Result<(), WalError> {
    let mut next_lsn = Lsn(0);
    for segment in list_segments(files)? {
        let bytes = (files.open(&active_or_sealed_segment_path(segment)))
            .and_then(|file| file.read_around_bad_blocks(0, file.size_bytes()? as usize))
            .map_err(WalError::map_io_error("read", segment))?;
        let is_plaintext = SegmentHeader::decode(&bytes, segment).is_ok_and(|it| !it.encrypted);
        let cipher = files.cipher().filter(|_| !is_plaintext);
        let end = len_without_trailing_zeros(&bytes);
        let mut position = SEGMENT_HEADER_BYTES;
        let mut rows = LoggedRows::default();
        while position < end {
            let frame = Frame::parse(&bytes[position..], segment);
            position += frame.map_or(1, |frame| frame.encoded_len());
            let Some(frame) = frame.filter(|frame| frame.first_lsn >= next_lsn) else { continue };
            let aad = frame::associated_data(segment, frame.first_lsn);
            let payload = match cipher {
                Some(cipher) => Cow::Owned(cipher.decrypt(&aad, frame.payload).unwrap_or_default()),
                None => Cow::Borrowed(frame.payload),
            };
            let mut reader = Reader::new(&payload);
            next_lsn = frame.first_lsn;
            while let Ok(record) = WalRecord::read_next(&mut reader) {
                visit(next_lsn, rows.add(record));
                next_lsn.0 += 1;
            }
        }
    }
    Ok(())
}

/// Moves `segments` to [`QUARANTINE_DIR`].
pub(super) fn quarantine_segments(files: &dyn Files, segments: &[u64]) -> Result<(), WalError> {
    // Segments that were kept after an earlier loss must not become expendable.
    if files.list(QUARANTINE_DIR).map_err(WalError::map_io_error("list", 0))?.is_empty() {
        let marker = files.create(&format!("{QUARANTINE_DIR}/{MARKER_FILE}"));
        marker.map_err(WalError::map_io_error("move", 0))?;
    }
    for segment in segments {
        let path = active_or_sealed_segment_path(*segment);
        let moved = files.rename(&path, &path.replacen(WAL_DIR, QUARANTINE_DIR, 1));
        moved.map_err(WalError::map_io_error("move", *segment))?;
    }
    files.sync_dir(WAL_DIR).map_err(WalError::map_io_error("sync", 0))
}
