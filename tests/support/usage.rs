//! The CPU and memory usage of a process, from `/proc`.

use std::error::Error;
use std::time::Duration;

/// The clock ticks per second in the CPU times of `/proc` (`USER_HZ`). It is 100 on all supported
/// Linux architectures.
const TICKS_PER_SECOND: u64 = 100;

/// CPU time that a process has used, in user and kernel mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTime {
    ticks: u64,
}

impl CpuTime {
    /// Reads the CPU time of a running process.
    pub fn of_process(pid: u32) -> Result<Self, Box<dyn Error>> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The second field is the command name in parentheses, and may contain any character.
        let rest = stat.rsplit_once(')').map(|(_, rest)| rest).ok_or(
            "/proc/PID/stat has an unexpected format: the command name has no closing parenthesis",
        )?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let ticks = |index: usize| -> Result<u64, Box<dyn Error>> {
            Ok(fields
                .get(index)
                .ok_or("/proc/PID/stat has an unexpected format: the CPU time fields are missing")?
                .parse()?)
        };
        // `utime` and `stime` are fields 14 and 15 in proc(5), and `rest` starts at field 3.
        Ok(CpuTime { ticks: ticks(11)? + ticks(12)? })
    }

    /// Returns the CPU time that was used between the sample `earlier` and this sample.
    pub fn duration_since(self, earlier: CpuTime) -> Duration {
        let ticks = self.ticks.saturating_sub(earlier.ticks);
        Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)
    }
}

/// Returns the resident memory of a process.
pub fn resident_bytes(pid: u32) -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line
        .and_then(|line| line.split_whitespace().next())
        .ok_or("/proc/PID/status has no VmRSS line, so the resident memory is unknown")?;
    Ok(kib.parse::<u64>()? * 1024)
}
