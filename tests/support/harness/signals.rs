//! Sends signals to processes that a test has started.

use std::fs;
use std::process::Command;

use super::{WAIT_TIMEOUT, wait_until};

/// Sends the named signal to a process. For `STOP`, waits until all of the process's threads have
/// stopped.
///
/// The wait is needed because the kernel delivers `STOP` to only one thread. The other threads are
/// not stopped until that thread is next scheduled. On a busy machine, they can keep serving
/// requests until then.
pub fn send_signal(pid: u32, name: &str) {
    let status = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(status.expect("a shell").success(), "cannot send {name} to process {pid}");
    if name == "STOP" {
        wait_until("the process has stopped", WAIT_TIMEOUT, || {
            find_running_thread(pid).map_or(Ok(()), Err)
        });
    }
}

/// Looks for a thread that has neither stopped nor exited in process `pid`, and returns the
/// thread's `/proc` stat line. Returns `None` if there is no such thread. Always returns `None`
/// outside Linux.
fn find_running_thread(pid: u32) -> Option<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let mut states =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    states.find(|state| {
        state.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['T', 'Z', 'X']))
    })
}
