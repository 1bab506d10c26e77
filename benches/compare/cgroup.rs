//! Limits the memory of a process, including the page cache that it uses.
//!
//! Without such a limit, the kernel caches the files of a "large" data set, and no read reaches the
//! disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

/// A cgroup with a memory limit. It is removed on drop, so its processes must have exited by then.
pub(super) struct MemoryCgroup {
    directory: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup. This usually requires root.
    pub(super) fn create(limit_bytes: u64) -> Result<Self> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let membership = fs::read_to_string("/proc/self/cgroup")?;
        let hierarchy = Hierarchy::parse(&membership).context("there is no memory controller")?;
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let name = format!("coterie-bench-{}-{number}", std::process::id());
        let directory = hierarchy.parent.join(name);
        fs::create_dir(&directory).context("cannot create a cgroup")?;
        let cgroup = MemoryCgroup { directory };
        cgroup.write(hierarchy.limit_file, limit_bytes)?;
        // The file does not exist if the kernel does not support swap.
        let _ = cgroup.write(hierarchy.swap_file, 0);
        Ok(cgroup)
    }

    pub(super) fn add_process(&self, pid: u32) -> Result<()> {
        self.write("cgroup.procs", pid.into())
    }

    fn write(&self, file: &str, value: u64) -> Result<()> {
        fs::write(self.directory.join(file), value.to_string())
            .with_context(|| format!("cannot write {file} of a cgroup"))
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // An empty cgroup that is left behind is harmless.
        let _ = fs::remove_dir(&self.directory);
    }
}

/// Where to create a cgroup, and the names of its files.
struct Hierarchy {
    parent: PathBuf,
    limit_file: &'static str,
    swap_file: &'static str,
}

impl Hierarchy {
    /// Parses `/proc/self/cgroup`, whose lines have the form `ID:CONTROLLER:/PATH`.
    fn parse(membership: &str) -> Option<Hierarchy> {
        if let Some((_, own)) = membership.lines().find_map(|line| line.split_once(":memory:/")) {
            let parent = Path::new("/sys/fs/cgroup/memory").join(own);
            let limit_file = "memory.limit_in_bytes";
            return Some(Hierarchy { parent, limit_file, swap_file: "memory.swappiness" });
        }
        // In cgroup v2, a group that has processes cannot limit its children, so create a sibling.
        let own = Path::new(membership.lines().find_map(|line| line.strip_prefix("0::/"))?);
        let parent = Path::new("/sys/fs/cgroup").join(own.parent().unwrap_or(own));
        Some(Hierarchy { parent, limit_file: "memory.max", swap_file: "memory.swap.max" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_is_found_in_both_cgroup_versions() {
        let parent = |membership| Hierarchy::parse(membership).map(|hierarchy| hierarchy.parent);
        assert_eq!(parent("4:memory:/a/b\n0::/\n"), Some("/sys/fs/cgroup/memory/a/b".into()));
        assert_eq!(parent("0::/a/b\n"), Some("/sys/fs/cgroup/a".into()));
        assert_eq!(parent("0::/\n"), Some("/sys/fs/cgroup".into()));
        assert_eq!(parent("1:cpu:/\n"), None);
    }
}
