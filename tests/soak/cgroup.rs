//! A hard memory limit for one node, with either version of Linux control groups.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coterie_test_support::network::is_abandoned;

/// The start of a group's name, which continues with the ID of the test process.
const PREFIX: &str = "coterie-soak-";

/// A control group that is removed on drop. Its processes must have exited by then.
pub(crate) struct MemoryLimit {
    dir: PathBuf,
}

impl MemoryLimit {
    /// Creates a group in which the kernel kills a process that needs more than `bytes`.
    pub(crate) fn create(name: &str, bytes: u64) -> Result<Self> {
        let parent = parent_group()?;
        remove_abandoned_groups(&parent)?;
        let dir = parent.join(format!("{PREFIX}{}-{name}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let limit = MemoryLimit { dir };
        // The files for swap exist only if the kernel accounts for it.
        if limit.dir.join("memory.max").exists() {
            limit.set("memory.max", bytes)?;
            let _ = limit.set("memory.swap.max", 0);
        } else {
            limit.set("memory.limit_in_bytes", bytes)?;
            let _ = limit.set("memory.memsw.limit_in_bytes", bytes);
        }
        Ok(limit)
    }

    /// Returns the command prefix that runs a program in this group.
    pub(crate) fn wrapper(&self) -> Vec<&'static str> {
        let processes = self.dir.join("cgroup.procs").display().to_string();
        vec!["sh", "-c", r#"echo $$ > "$0" && exec "$@""#, processes.leak()]
    }

    /// Returns true if the kernel has killed a process for exceeding the limit.
    pub(crate) fn has_killed(&self) -> bool {
        ["memory.events", "memory.oom_control"].iter().any(|file| {
            let events = fs::read_to_string(self.dir.join(file)).unwrap_or_default();
            events.lines().any(|line| line.starts_with("oom_kill ") && line != "oom_kill 0")
        })
    }

    fn set(&self, file: &str, value: u64) -> Result<()> {
        fs::write(self.dir.join(file), value.to_string())
            .with_context(|| format!("cannot set {file}"))
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Removes the groups of runs that were killed. The network setup already stopped their nodes.
fn remove_abandoned_groups(parent: &Path) -> Result<()> {
    for entry in fs::read_dir(parent)?.flatten() {
        if is_abandoned(&entry.file_name().to_string_lossy(), PREFIX) {
            let _ = fs::remove_dir(entry.path());
        }
    }
    Ok(())
}

/// Returns the group nearest to this process whose children can have memory limits.
fn parent_group() -> Result<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    if let Some((_, path)) = groups.lines().find_map(|line| line.split_once(":memory:/")) {
        return Ok(Path::new("/sys/fs/cgroup/memory").join(path));
    }
    // In version 2, a group that has processes cannot pass a controller on to its children.
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let own = Path::new("/sys/fs/cgroup").join(path);
    let parent = own.ancestors().find(|dir| {
        fs::read_to_string(dir.join("cgroup.subtree_control"))
            .is_ok_and(|controllers| controllers.contains("memory"))
    });
    Ok(parent.context("no cgroup has the memory controller")?.to_owned())
}
