//! Writes the lines of `coterie export` for one page of keys.
//!
//! A collection becomes one line for each page of its elements, so its size is not limited by
//! memory. The line with offset 0 replaces the key on import, and later lines add to it. If the
//! collection is replaced during the export, the exporter therefore simply starts the key again.
//!
//! An import must notice a missing line, even if the collection changes during the export. The
//! `length` in a line therefore exceeds the number of elements so far, except in the last line.
//!
//! A CSV export describes itself in columns, which unlike quotes or comments survive being saved by
//! a spreadsheet.

pub(super) mod csv;

use std::sync::Once;
use std::time::Duration;

use coterie_client::{
    Bytes, ClientError, Element, ElementPage, Keyspace, Level, ListElements, Row,
};
use coterie_core::collection::entries::FIELD_OVERHEAD_BYTES;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use self::csv::CsvWriter;
use crate::cli::bulk::{Progress, StallBackoff, element_bytes, fields_bytes, is_back_pressure};
use crate::cli::failure::{Failure, Result};
use crate::cli::output::{print_diagnostic, try_write_stdout, value_json_field};
use crate::cli::row_format::{
    element_json, format_row, key_value_json, row_to_json, stream_state_json,
};

/// Maximum number of elements to fetch in one request.
const PAGE_ELEMENTS: u32 = 1000;

/// Maximum size of the elements in a line, unless it has only one. The line must fit into one
/// request when it is imported.
const MAX_LINE_BYTES: usize = 1 << 20;

/// The number of keys whose first pages are fetched concurrently.
const CONCURRENT_KEYS: usize = 32;

/// How often a key is exported again because its collection was replaced.
const MAX_RESTARTS: usize = 10;

/// The size at which buffered lines are written to stdout.
const FLUSH_BYTES: usize = 64 << 10;

/// How an export reads the keys that its listing does not contain in full.
pub(super) struct ExportOptions {
    pub(super) level: Option<Level>,
    pub(super) read_quorum: Option<u32>,
    pub(super) retry_for: Duration,
}

/// Prints keys in the format of `coterie export`.
pub(super) struct Exporter<'a> {
    keyspace: &'a Keyspace,
    options: ExportOptions,
    progress: Option<&'a mut Progress>,
    /// Formats the keys instead, if the output is CSV.
    csv: Option<&'a mut CsvWriter>,
    buffer: String,
    is_pipe_open: bool,
}

impl<'a> Exporter<'a> {
    pub(super) fn new(
        keyspace: &'a Keyspace,
        options: ExportOptions,
        progress: Option<&'a mut Progress>,
        csv: Option<&'a mut CsvWriter>,
    ) -> Self {
        Exporter { keyspace, options, progress, csv, buffer: String::new(), is_pipe_open: true }
    }

    /// Prints `rows`, with the elements of their collections. Returns whether stdout is still open.
    pub(super) async fn export_rows(mut self, rows: &[Row]) -> Result<bool> {
        for rows in rows.chunks(CONCURRENT_KEYS) {
            let pages = try_join_all(rows.iter().map(|row| self.fetch_page(row, None))).await?;
            for (row, first_page) in rows.iter().zip(pages) {
                self.export_key(row.clone(), first_page).await?;
                if !self.is_pipe_open {
                    return Ok(false);
                }
            }
        }
        self.flush()?;
        Ok(self.is_pipe_open)
    }

    async fn export_key(&mut self, mut row: Row, mut page: Option<ElementPage>) -> Result<()> {
        if let Some(csv) = &mut self.csv {
            let line = csv.format_row(&row, page.as_ref())?;
            self.progress.iter_mut().for_each(|progress| progress.record_key(line.len()));
            return self.write(&line);
        }
        if row.siblings > 1 {
            return self.export_siblings(&row.key_bytes).await;
        }
        for _ in 0..=MAX_RESTARTS {
            if row.collection.is_none() {
                let value_bytes =
                    row.value.as_deref().map_or(fields_bytes(&row.fields), <[u8]>::len);
                return self.print(&row_to_json(&row), row.key_bytes.len() + value_bytes);
            }
            if let Some(first_page) = page {
                if self.export_collection(&row, first_page).await? {
                    return Ok(());
                }
                // On import, a line without elements deletes the incomplete collection.
                self.print(&collection_line(&row, 0, &[], 0), 0)?;
            }
            let list = self.keyspace.list().prefix(&row.key_bytes).limit(1);
            let current =
                self.with_backoff(|| list.clone().send()).await.map_err(Failure::from_read)?;
            match current.rows.into_iter().find(|current| current.key_bytes == row.key_bytes) {
                Some(current) => row = current,
                None => return Ok(()),
            }
            page = self.fetch_page(&row, None).await?;
        }
        let key = format_row(&row.key_bytes, None);
        let message = format!("cannot export key {key}: it is replaced faster than it can be read");
        Err(Failure::from_message(message))
    }

    /// Reads and prints all values of a key, because a listing has only one of them.
    async fn export_siblings(&mut self, key: &[u8]) -> Result<()> {
        let get = self
            .keyspace
            .get(key)
            .fail_on_siblings(false)
            .level(self.options.level)
            .read_quorum(self.options.read_quorum);
        let found = self.with_backoff(|| get.clone().send()).await.map_err(Failure::from_read)?;
        let Some(mut found) = found else { return Ok(()) };
        let mut line = key_value_json(key, &found.version, found.bytes().ok().map(|it| &it[..]));
        if found.siblings.len() > 1 {
            // An import writes the values in this order.
            found.siblings.sort_by_key(|sibling| *sibling == found.bytes);
            let values = found.siblings.iter().map(|sibling| value_json_field(sibling));
            line["values"] = values.map(|(name, text)| json!({ name: text })).collect();
        }
        if let Some(expires_at_ms) = found.receipt.expires_at_ms {
            line["expires_at_ms"] = expires_at_ms.into();
        }
        self.print(&line, key.len() + found.siblings.iter().map(Bytes::len).sum::<usize>())
    }

    /// Prints a collection from its first page on. Returns false if it disappears before its end.
    async fn export_collection(&mut self, row: &Row, mut page: ElementPage) -> Result<bool> {
        let mut row = row.clone();
        let mut offset = 0;
        loop {
            row.collection = Some(page.collection);
            row.expires_at_ms = page.expires_at_ms;
            // Only the last page can be empty, and it still needs a line that ends the collection.
            let mut rest =
                Some(&page.elements[..]).filter(|it| !it.is_empty() || page.last_id.is_none());
            while let Some(elements) = rest {
                let (line, later) = elements.split_at(count_fitting_elements(elements));
                rest = Some(later).filter(|later| !later.is_empty());
                let end = offset + line.len() as u64;
                let is_last = rest.is_none() && page.cursor.is_none();
                let length = if is_last { end } else { page.collection.length.max(end + 1) };
                let bytes = row.key_bytes.len() + line.iter().map(element_bytes).sum::<usize>();
                self.print(&collection_line(&row, offset, line, length), bytes)?;
                offset = end;
            }
            if let (None, Some(last_id)) = (&page.cursor, page.last_id) {
                return self.finish_stream(&row, offset, last_id).await;
            }
            if page.cursor.is_none() || !self.is_pipe_open {
                return Ok(true);
            }
            match self.fetch_page(&row, page.cursor).await? {
                Some(next) => page = next,
                None => return Ok(false),
            }
        }
    }

    /// Prints the lines that follow the `length` entries of a stream: one with its last ID, which
    /// also creates it if it is empty, and those with its state. Returns false if it disappears.
    async fn finish_stream(&mut self, row: &Row, length: u64, last_id: String) -> Result<bool> {
        let mut line = collection_line(row, length, &[], length);
        line["last_id"] = last_id.into();
        let mut cursor = None;
        while self.is_pipe_open {
            let list = self.keyspace.list_elements(&row.key_bytes).stream_state_only(true);
            let (state, next) = match self.send_list(list.cursor(cursor.clone())).await {
                Ok(Some(page)) => (page.stream_state, page.cursor),
                Ok(None) => return Ok(false),
                Err(error) if cursor.is_none() && needs_upgrade(&error) => (None, None),
                Err(error) => return Err(Failure::from_read(error)),
            };
            let Some(state) = state else {
                warn_about_missing_groups();
                break;
            };
            // The entries alone restore such a state.
            if state.groups.is_empty()
                && state.max_deleted_id.is_empty()
                && state.entries_added == length
            {
                break;
            }
            // A group may refer to entries that were added since, whose IDs must not be reused.
            if cursor.is_none() {
                let newest =
                    self.keyspace.list_elements(&row.key_bytes).after_id(u64::MAX.to_string());
                match self.send_list(newest).await.map_err(Failure::from_read)? {
                    Some(page) => line["last_id"] = page.last_id.into(),
                    None => return Ok(false),
                }
            }
            line["more"] = true.into();
            self.print(&line, 0)?;
            line = collection_line(row, length, &[], length);
            line["stream"] = stream_state_json(&state);
            cursor = next;
            if cursor.is_none() {
                break;
            }
        }
        self.print(&line, 0)?;
        Ok(true)
    }

    /// Returns a page of the collection that `row` lists, or `None` if there is no such collection.
    async fn fetch_page(&self, row: &Row, cursor: Option<String>) -> Result<Option<ElementPage>> {
        if row.collection.is_none() {
            return Ok(None);
        }
        let list = self.keyspace.list_elements(&row.key_bytes).cursor(cursor);
        self.send_list(list).await.map_err(Failure::from_read)
    }

    /// Reads a page. Returns `None` if the key no longer holds the collection.
    async fn send_list(&self, list: ListElements) -> Result<Option<ElementPage>, ClientError> {
        let list = list.limit(PAGE_ELEMENTS);
        match self.with_backoff(|| list.clone().send()).await {
            Err(error) if error.code() == "wrong_value" => Ok(None),
            result => result,
        }
    }

    async fn with_backoff<T, F>(&self, request: impl Fn() -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut backoff = StallBackoff::new(self.options.retry_for);
        loop {
            match request().await {
                Err(error) if is_back_pressure(&error) && backoff.wait().await => {}
                result => return result,
            }
        }
    }

    /// Buffers a line. `bytes` is the size of its data, for the progress display.
    fn print(&mut self, line: &Value, bytes: usize) -> Result<()> {
        let starts_key = line["offset"].as_u64().unwrap_or(0) == 0 && line["stream"].is_null();
        match &mut self.progress {
            Some(progress) if starts_key => progress.record_key(bytes),
            Some(progress) => progress.record_bytes(bytes),
            None => {}
        }
        self.write(&format!("{line}\n"))
    }

    fn write(&mut self, text: &str) -> Result<()> {
        self.buffer += text;
        if self.buffer.len() >= FLUSH_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.is_pipe_open &= try_write_stdout(std::mem::take(&mut self.buffer).as_bytes())?;
        self.progress.iter_mut().for_each(|progress| progress.show(None));
        Ok(())
    }
}

/// Returns the line for the `elements` at `offset` in the collection that `row` lists.
fn collection_line(row: &Row, offset: u64, elements: &[Element], length: u64) -> Value {
    let mut line = row_to_json(row);
    line["collection"]["length"] = length.into();
    line["offset"] = offset.into();
    line["elements"] = elements.iter().map(element_json).collect();
    line
}

/// Returns whether a request failed because the cluster still uses the protocol of version 0.1.0.
fn needs_upgrade(error: &ClientError) -> bool {
    error.code() == "rejected" && error.to_string().contains("requires protocol version")
}

fn warn_about_missing_groups() {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        print_diagnostic(
            "warning: the consumer groups of streams cannot be exported until the upgrade from 0.1.0 \
             is finalized",
        );
    });
}

/// Returns how many of the first `elements` go into one line: at least 1, if there are any.
fn count_fitting_elements(elements: &[Element]) -> usize {
    let mut bytes = 0;
    let fits = |element: &&Element| {
        bytes += element_bytes(element) + element.fields.len() * FIELD_OVERHEAD_BYTES;
        bytes <= MAX_LINE_BYTES
    };
    elements.iter().take_while(fits).count().max(1).min(elements.len())
}
