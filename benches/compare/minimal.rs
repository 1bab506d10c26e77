//! The least work that a replicated, synced write takes, as a baseline for latency.
//!
//! Three single-threaded processes run this code. The leader sends each write to both followers,
//! syncs it to its own log, and replies when one follower has synced it too. There is no storage
//! engine, election or retransmission, and the leader serves one connection at a time.
//!
//! Clients send Redis `SET` commands. All commands of the benchmark have the same length, so the
//! leader does not parse them. The replicas use UDP, which lets the leader wait for either follower
//! in one blocking call.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::compare::plan::{KEY_BYTES, VALUE_BYTES};
use crate::compare::resp::encode_command;

/// A record starts with a sequence number of this size, which a follower returns to acknowledge it.
const SEQUENCE_BYTES: usize = size_of::<u64>();
const PAGE_BYTES: usize = 4096;
const LOG_BYTES: usize = 8 << 20;

/// The options of one replica.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write the log in this directory.
    #[arg(long)]
    data_dir: PathBuf,
    /// Accept clients on this address.
    #[arg(long)]
    listen: SocketAddr,
    /// Exchange messages with the other replicas on this address.
    #[arg(long)]
    peer_listen: SocketAddr,
    /// Lead the replicas that have these peer addresses.
    #[arg(long)]
    follower: Vec<SocketAddr>,
}

/// Runs a replica until the process is killed.
pub(crate) fn run(args: &Args) -> Result<()> {
    let mut log = Log::create(&args.data_dir.join("log"))?;
    let peers = UdpSocket::bind(args.peer_listen)?;
    // A follower listens too. An open port shows that the replica is ready for records.
    let listener = TcpListener::bind(args.listen)?;
    let mut record = vec![0; SEQUENCE_BYTES];
    encode_command(&mut record, &[b"SET", &[0; KEY_BYTES], &[0; VALUE_BYTES]]);

    if args.follower.is_empty() {
        loop {
            let (_, leader) = peers.recv_from(&mut record)?;
            log.append(&record)?;
            peers.send_to(&record[..SEQUENCE_BYTES], leader)?;
        }
    }
    let mut sequence = 0_u64;
    loop {
        let (mut client, _) = listener.accept()?;
        client.set_nodelay(true)?;
        while client.read_exact(&mut record[SEQUENCE_BYTES..]).is_ok() {
            sequence += 1;
            record[..SEQUENCE_BYTES].copy_from_slice(&sequence.to_le_bytes());
            for follower in &args.follower {
                peers.send_to(&record, follower)?;
            }
            log.append(&record)?;
            // Skip the slower follower's acknowledgements of earlier records.
            let mut acknowledged = [0; SEQUENCE_BYTES];
            while u64::from_le_bytes(acknowledged) != sequence {
                peers.recv_from(&mut acknowledged)?;
            }
            client.write_all(b"+OK\r\n")?;
        }
    }
}

/// A circular log. It is filled with zeros first, like a segment of Coterie's WAL, so that a sync
/// writes no metadata.
struct Log {
    file: File,
    offset: usize,
}

impl Log {
    fn create(path: &Path) -> Result<Log> {
        let mut file = File::create(path)?;
        for _ in 0..LOG_BYTES / PAGE_BYTES {
            file.write_all(&[0; PAGE_BYTES])?;
        }
        file.sync_all()?;
        Ok(Log { file, offset: 0 })
    }

    fn append(&mut self, record: &[u8]) -> Result<()> {
        if self.offset + record.len() > LOG_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(record, self.offset as u64)?;
        self.offset += record.len();
        Ok(self.file.sync_data()?)
    }
}
