//! A hard memory limit for one process. The limit includes its page cache.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

/// A memory cgroup. Dropping it removes it, provided that its process has exited.
pub(super) struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    pub(super) fn create(name: &str, limit_mib: u64) -> Result<MemoryCgroup> {
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let v1 = memberships.lines().find_map(|line| line.split_once(":memory:"));
        let parent = match v1 {
            Some((_, own)) => format!("/sys/fs/cgroup/memory{own}"),
            // In version 2, only the root can have both processes and children with limits.
            None => "/sys/fs/cgroup".to_owned(),
        };
        let path = format!("{parent}/coterie-bench-{}-{name}", std::process::id());
        let advice = || format!("cannot set up {path}; run as root, or pass --hard-limit-mib 0");
        fs::create_dir(&path).with_context(advice)?;
        let group = MemoryCgroup(PathBuf::from(&path));
        let limit = if v1.is_some() { "memory.limit_in_bytes" } else { "memory.max" };
        fs::write(group.0.join(limit), format!("{limit_mib}M")).with_context(advice)?;
        // Ignore errors: a kernel without swap may lack the file.
        let swap = if v1.is_some() { "memory.swappiness" } else { "memory.swap.max" };
        let _ = fs::write(group.0.join(swap), "0");
        Ok(group)
    }

    pub(super) fn add_process(&self, pid: u32) -> Result<()> {
        Ok(fs::write(self.0.join("cgroup.procs"), pid.to_string())?)
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
