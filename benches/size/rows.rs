//! Writes, deletes and verifies numbered rows in bulk, with pipelines of Redis commands.
//!
//! The key and the value of a row are derived from its number, so no copy of the data is needed.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;

use crate::compare::plan::KEY_BYTES;
use crate::compare::resp::{Connection, Reply, encode_command};
use crate::process::wait_until;

const CONNECTIONS: usize = 12;
const PIPELINE_DEPTH: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long the failed commands of one pipeline are retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn row_key(row: u64) -> String {
    format!("{row:0KEY_BYTES$}")
}

/// Returns the value of a row, which cannot be compressed.
pub(super) fn row_value(row: u64, value_bytes: usize) -> Vec<u8> {
    let mut value = vec![0; value_bytes];
    StdRng::seed_from_u64(row).fill_bytes(&mut value);
    value
}

/// Returns the number of rows whose keys and values have this total size.
pub(crate) fn row_count(megabytes: u64, value_bytes: usize) -> u64 {
    megabytes * 1_000_000 / (KEY_BYTES + value_bytes) as u64
}

/// Returns `0..count` in a scattered order. Ascending keys are the easiest case for an engine.
pub(crate) fn scattered(count: u64) -> impl Iterator<Item = u64> {
    // Multiplying by a prime above `count` is a permutation.
    const PRIME: u64 = 2_654_435_761;
    (0..count).map(move |index| index * PRIME % count)
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RowAction {
    Write,
    Delete,
    ExpectValue,
    ExpectMissing,
}

/// The rows of one quorum keyspace.
pub(crate) struct BulkClient {
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) keyspace: &'static str,
    pub(crate) value_bytes: usize,
}

impl BulkClient {
    /// Applies `action` to all `rows`. Errors are retried, but a wrong reply fails immediately.
    pub(crate) async fn apply(
        &self,
        action: RowAction,
        mut rows: impl Iterator<Item = u64>,
    ) -> Result<()> {
        // Each task returns its connection, which then sends the next pipeline.
        let mut pipelines: JoinSet<Result<Connection>> = JoinSet::new();
        for &node in self.nodes.iter().cycle().take(CONNECTIONS) {
            let open = async || Connection::open(node, Some(self.keyspace)).await;
            let connection = wait_until("the node serves the keyspace", open).await?;
            pipelines.spawn(std::future::ready(Ok(connection)));
        }
        let mut sent = 0;
        let mut reported = Instant::now();
        while let Some(finished) = pipelines.join_next().await {
            let connection = finished??;
            let batch: Vec<u64> = rows.by_ref().take(PIPELINE_DEPTH).collect();
            sent += batch.len();
            if !batch.is_empty() {
                pipelines.spawn(run_pipeline(connection, action, batch, self.value_bytes));
            }
            if reported.elapsed() > PROGRESS_INTERVAL {
                eprintln!("{action:?}: {sent} rows");
                reported = Instant::now();
            }
        }
        Ok(())
    }
}

async fn run_pipeline(
    mut connection: Connection,
    action: RowAction,
    mut pending: Vec<u64>,
    value_bytes: usize,
) -> Result<Connection> {
    let started = Instant::now();
    loop {
        connection.send(&encode_pipeline(action, &pending, value_bytes)).await?;
        for row in std::mem::take(&mut pending) {
            match (connection.read_reply().await?, action) {
                (Reply::Error(message), _) => {
                    ensure!(started.elapsed() < RETRY_TIMEOUT, "key {}: {message}", row_key(row));
                    pending.push(row);
                }
                (_, RowAction::Write | RowAction::Delete) => {}
                (reply, RowAction::ExpectValue) => {
                    ensure!(reply != Reply::Null, "key {} is lost", row_key(row));
                    let is_correct = connection.bulk_string() == row_value(row, value_bytes);
                    ensure!(is_correct, "key {} has a wrong value", row_key(row));
                }
                (reply, RowAction::ExpectMissing) => {
                    ensure!(reply == Reply::Null, "deleted key {} has a value", row_key(row));
                }
            }
        }
        if pending.is_empty() {
            return Ok(connection);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn encode_pipeline(action: RowAction, rows: &[u64], value_bytes: usize) -> Vec<u8> {
    let mut commands = Vec::new();
    for &row in rows {
        let key = row_key(row);
        let key = key.as_bytes();
        match action {
            RowAction::Write => {
                encode_command(&mut commands, &[b"SET", key, &row_value(row, value_bytes)]);
            }
            RowAction::Delete => encode_command(&mut commands, &[b"DEL", key]),
            RowAction::ExpectValue | RowAction::ExpectMissing => {
                encode_command(&mut commands, &[b"GET", key]);
            }
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns whether row 7 passes a check if the server sends these replies.
    async fn passes(action: RowAction, replies: &[u8]) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = Connection::open(listener.local_addr().unwrap(), None).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(replies).await.unwrap();
        run_pipeline(connection, action, vec![7], 8).await.is_ok()
    }

    #[tokio::test]
    async fn verification_finds_lost_wrong_and_resurrected_rows() {
        let value_of =
            |row: u64| [b"$8\r\n".to_vec(), row_value(row, 8), b"\r\n".to_vec()].concat();
        assert!(passes(RowAction::ExpectValue, &value_of(7)).await);
        assert!(!passes(RowAction::ExpectValue, &value_of(8)).await);
        assert!(!passes(RowAction::ExpectValue, b"-TRYAGAIN busy\r\n$-1\r\n").await);
        assert!(passes(RowAction::ExpectMissing, b"-TRYAGAIN busy\r\n$-1\r\n").await);
        assert!(!passes(RowAction::ExpectMissing, &value_of(7)).await);
    }
}
