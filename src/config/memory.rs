//! One number for a node's memory, and the share that each table, queue and cache gets of it.
//!
//! The shares are smaller than the whole, because the settings count bytes of rows: a small row
//! takes up to three times that in memory, and four tables may wait for the engine. Decision 0034
//! says how far this holds.

use std::fs;
use std::path::Path;

use crate::config::Config;
use crate::config::units::about_size;

const MIB: u64 = 1 << 20;

/// The least memory with which a node works.
pub(super) const MEMORY_BYTES_MIN: u64 = 256 * MIB;

/// The memory of a machine that does not tell how much it has.
const MACHINE_BYTES_UNKNOWN: u64 = 4096 * MIB;

/// A setting that follows `--memory`, unless it is given.
pub(super) struct Share {
    pub(super) setting: &'static str,
    /// Sets it by the node's memory.
    pub(super) set: fn(&mut Config, u64),
}

/// The defaults are the most that each gets, as more makes no node faster. Only the cache grows on.
pub(super) const SHARES: [Share; 7] = [
    Share {
        setting: "memtable-bytes-max",
        set: |config, memory| lower(&mut config.storage.memtable_bytes_max, memory / 32),
    },
    Share {
        setting: "wal-queue-bytes-max",
        set: |config, memory| {
            let row = config.limits.value_bytes_max.saturating_add(config.limits.key_bytes_max);
            let bytes = (memory / 32).max((row as u64).saturating_mul(2));
            lower(&mut config.storage.wal_queue_bytes_max, bytes);
        },
    },
    Share {
        setting: "pending-bytes-max",
        set: |config, memory| lower(&mut config.limits.pending_bytes_max, memory / 16),
    },
    Share {
        setting: "watch-history-bytes-max",
        set: |config, memory| lower(&mut config.groups.watch_history.bytes_max, memory / 64),
    },
    Share {
        setting: "connections-max",
        set: |config, memory| lower(&mut config.limits.connections_max, memory / (256 << 10)),
    },
    Share {
        setting: "requests-in-flight-max",
        set: |config, memory| {
            lower(&mut config.limits.requests_in_flight_max, memory / (256 << 10))
        },
    },
    Share {
        setting: "engine-cache-bytes",
        set: |config, memory| {
            let bytes = (memory / 8).max(memory.saturating_sub(512 * MIB) / 2);
            config.storage.engine_cache_bytes = bytes / MIB * MIB;
        },
    },
];

fn lower(limit: &mut usize, to: u64) {
    *limit = (*limit).min(usize::try_from(to).unwrap_or(usize::MAX));
}

/// The memory of each of so many nodes on this machine: together they take a quarter of it.
pub(crate) fn share_of_memory(nodes: u64) -> u64 {
    let machine = machine_bytes(Path::new("/")).unwrap_or(MACHINE_BYTES_UNKNOWN);
    // Whole steps of the least memory keep all shares round.
    (machine / 4 / nodes.max(1) / MEMORY_BYTES_MIN).max(1) * MEMORY_BYTES_MIN
}

/// A warning if the caches of a node with so much memory would outgrow this machine.
pub(super) fn more_than_the_machine_has(memory: u64) -> Option<String> {
    let machine = machine_bytes(Path::new("/")).filter(|machine| memory > *machine)?;
    let memory = about_size(memory);
    let machine = about_size(machine);
    Some(format!("memory is {memory}, but this process can have {machine}: it may be killed"))
}

/// The machine's memory, or the lowest limit of this process's control groups.
fn machine_bytes(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let first_number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let memory = read(Path::new("proc/meminfo"));
    let total = first_number(memory.split_once("MemTotal:")?.1)?.saturating_mul(1024);
    let groups = read(Path::new("proc/self/cgroup"));
    let limits = groups.lines().filter_map(|line| {
        let (folder, file, group) = match line.split_once(':')?.1.split_once(":/")? {
            ("", group) => ("sys/fs/cgroup", "memory.max", group),
            ("memory", group) => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => return None,
        };
        let files = Path::new(group).ancestors().map(|it| Path::new(folder).join(it).join(file));
        files.filter_map(|file| first_number(&read(&file))).min()
    });
    limits.chain([total]).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{settings, validate};

    #[test]
    fn the_machine_has_the_least_of_its_memory_and_the_limits_above_the_process() {
        let v2 = "0::/a/b\n";
        let v1 = "5:cpu:/c\n4:memory:/a\n";
        let cases = [
            (v2, "sys/fs/cgroup/a/b/memory.max", "max\n", 8 << 30),
            (v2, "sys/fs/cgroup/a/memory.max", "1000\n", 1000),
            (v2, "sys/fs/cgroup/other/memory.max", "1000\n", 8 << 30),
            ("0::/\n", "sys/fs/cgroup/memory.max", "2000\n", 2000),
            (v1, "sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n", 3000),
            (v1, "sys/fs/cgroup/memory/a/memory.limit_in_bytes", "9223372036854771712", 8 << 30),
        ];
        for (groups, file, limit, expected) in cases {
            let root = tempfile::tempdir().unwrap();
            assert_eq!(machine_bytes(root.path()), None);
            let total = ("proc/meminfo", "MemTotal:  8388608 kB\nMemFree: 1 kB\n");
            for (path, text) in [total, ("proc/self/cgroup", groups), (file, limit)] {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(machine_bytes(root.path()), Some(expected), "{file}");
        }
    }

    #[test]
    fn the_shares_of_any_memory_are_settings_that_fit_together() {
        for memory in [MEMORY_BYTES_MIN, 1_000_000_007, 1 << 40, u64::MAX] {
            let mut config = Config { name: "n".into(), memory: Some(memory), ..Config::default() };
            config.limits.value_bytes_max = 16 << 20;
            for Share { setting, set } in &SHARES {
                assert!(settings::all().any(|known| known.name == *setting), "{setting}");
                set(&mut config, memory);
            }
            assert_eq!(validate::check(&config), Ok(Vec::new()), "{memory}");
        }
    }
}
