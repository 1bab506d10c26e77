//! Signals to processes that a test has started.

use std::fs;
use std::process::Command;

use super::{PATIENCE, wait_until};

/// Sends a process the signal of that name. After `STOP`, it returns once the process stands still.
///
/// The kernel gives `STOP` to one thread, which stops the others when it next runs. On a busy
/// machine these go on for a while, and answer requests.
pub(crate) fn signal(pid: u32, name: &str) {
    let status = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(status.expect("a shell").success(), "cannot send {name} to process {pid}");
    if name == "STOP" {
        wait_until("the process stands still", PATIENCE, || {
            running_thread(pid).map_or(Ok(()), Err)
        });
    }
}

/// The state of a thread that has neither stopped nor ended. Only Linux tells of threads.
fn running_thread(pid: u32) -> Option<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let mut states = threads.filter_map(|it| fs::read_to_string(it.path().join("stat")).ok());
    states.find(|state| {
        state.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['T', 'Z', 'X']))
    })
}
