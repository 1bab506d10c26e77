//! Tests that a node keeps working when its log output cannot be written.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use coterie_test_support::harness::{NodeProcess, NodeSpec};

/// The default capacity of a pipe on Linux. Writing this many bytes fills the pipe.
const PIPE_BYTES: usize = 64 << 10;

/// The way in which the log destination fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogFault {
    /// The reader closes the pipe once the node has started.
    ReaderClosed,
    /// The reader never reads, and the pipe is full.
    ReaderStalled,
    /// The log is written to a full disk.
    DiskFull,
}

fn assert_node_survives_log_fault(fault: LogFault) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    spec.arguments.push("--log-level=debug".to_owned());
    let mut reader = None;
    if fault == LogFault::DiskFull {
        spec.log = PathBuf::from("/dev/full");
    } else {
        assert!(Command::new("mkfifo").arg(&spec.log).status().expect("mkfifo runs").success());
        // Open for writing too, because a read-only open would block until there is a writer.
        let mut pipe = File::options().read(true).write(true).open(&spec.log).expect("a pipe");
        if fault == LogFault::ReaderStalled {
            pipe.write_all(&[b'x'; PIPE_BYTES]).expect("the pipe must have this capacity");
        }
        reader = Some(pipe);
    }
    let mut node = NodeProcess::new(spec);
    node.start();
    let _reader = reader.filter(|_| fault == LogFault::ReaderStalled);
    // Point the harness at a log file that does not exist. If the test fails, the harness reads the
    // log to print it, and would block forever if the log were still the pipe.
    node.spec.log = root.path().join("none");
    node.wait_ready();
    node.put("/kv/k", "v").expect_status(200);
    assert!(node.terminate().success(), "{fault:?}");
}

#[test]
fn node_survives_closed_log_pipe() {
    assert_node_survives_log_fault(LogFault::ReaderClosed);
}

#[test]
fn node_survives_stalled_log_reader() {
    assert_node_survives_log_fault(LogFault::ReaderStalled);
}

#[test]
fn node_survives_full_log_disk() {
    assert_node_survives_log_fault(LogFault::DiskFull);
}
