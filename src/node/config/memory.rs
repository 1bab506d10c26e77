//! Derives the sizes of memtables, queues and caches from the single `--memory` limit.
//!
//! The pools for work in flight share the memory that these sizes leave. See
//! `docs/internals/overload.md` for the limitations of this model.

use std::fs;
use std::path::Path;

use crate::config::Config;
use crate::config::units::human_size;

const MIB: u64 = 1 << 20;

/// The minimum memory limit of a node.
pub(super) const MIN_MEMORY_BYTES: u64 = 256 * MIB;

/// The memory that no setting limits: the binary, its threads, the overhead of small rows, and the
/// write buffers and indexes of either engine.
pub(crate) const BASELINE_BYTES: u64 = 128 * MIB;

/// The limit on unflushed data, as a multiple of the maximum memtable size. Above this limit, new
/// writes are rejected as overloaded. Write pacing keeps the replicas that a write needs below it.
pub(crate) const MAX_BACKLOG_MEMTABLES: usize = 4;

/// The amount of memory that the machine is assumed to have if the actual amount cannot be
/// determined.
const FALLBACK_MACHINE_BYTES: u64 = 4096 * MIB;

/// A setting whose default is derived from `--memory`.
pub(super) struct DerivedSetting {
    /// The name of the setting.
    pub(super) setting: &'static str,
    /// Derives the setting's value from the memory limit (the second argument, in bytes), and
    /// stores the value in the configuration.
    pub(super) set: fn(&mut Config, u64),
}

/// The settings whose defaults are derived from `--memory`.
///
/// Each derived value is capped at the setting's fixed default in [`Config`], because larger values
/// do not improve performance. The exception is the engine cache, which keeps growing with the
/// memory limit.
pub(super) const DERIVED_SETTINGS: [DerivedSetting; 8] = [
    DerivedSetting {
        setting: "max-memtable-size",
        set: |config, memory| {
            lower_limit_to(&mut config.storage.max_memtable_bytes, above_baseline(memory) / 32)
        },
    },
    DerivedSetting {
        setting: "max-pending-bytes",
        set: |config, memory| lower_limit_to(&mut config.limits.max_pending_bytes, memory / 16),
    },
    DerivedSetting {
        setting: "max-session-memory",
        set: |config, memory| {
            // The cached reply to a pop must not expire its own session, which a retry needs.
            let bytes = (memory / 32).max(largest_value_with_margin(config));
            lower_limit_to(&mut config.groups.sessions.max_bytes, bytes);
        },
    },
    DerivedSetting {
        setting: "max-raft-log-size",
        set: |config, memory| lower_limit_to(&mut config.groups.max_log_bytes, memory / 32),
    },
    DerivedSetting {
        setting: "max-watches",
        set: |config, memory| lower_limit_to(&mut config.limits.max_watches, memory / (96 << 10)),
    },
    DerivedSetting {
        setting: "max-connections",
        set: |config, memory| {
            lower_limit_to(&mut config.limits.max_connections, memory / (256 << 10))
        },
    },
    DerivedSetting {
        setting: "max-requests-in-flight",
        set: |config, memory| {
            lower_limit_to(&mut config.limits.max_requests_in_flight, memory / (256 << 10))
        },
    },
    DerivedSetting {
        setting: "engine-cache-size",
        set: |config, memory| {
            let bytes = (above_baseline(memory) / 8).max(memory.saturating_sub(512 * MIB) / 2);
            config.storage.engine_cache_bytes = bytes / MIB * MIB;
        },
    },
];

/// Derives the sizes that have no setting of their own from the memory limit.
pub(super) fn derive_internal_sizes(config: &mut Config, memory: u64) {
    // The WAL queue must be able to hold at least two rows of the maximum size.
    let row = config.limits.max_value_bytes.saturating_add(config.limits.max_key_bytes);
    let queue_bytes = (memory / 32).max((row as u64).saturating_mul(2));
    lower_limit_to(&mut config.storage.max_wal_queue_bytes, queue_bytes);
    let min_bytes = largest_value_with_margin(config);
    // One large value must not evict the changes that the node's watches have yet to read.
    lower_limit_to(&mut config.groups.watch_history.max_bytes, (memory / 64).max(min_bytes));
}

/// Returns the total size of the memtables, queues and caches when all of them are full.
pub(crate) fn retained_bytes(config: &Config) -> u64 {
    let Config { storage, groups, .. } = config;
    let sizes = [
        storage.max_memtable_bytes.saturating_mul(MAX_BACKLOG_MEMTABLES),
        storage.max_wal_queue_bytes,
        groups.watch_history.max_bytes,
        groups.max_log_bytes,
        groups.sessions.max_bytes,
    ];
    sizes.into_iter().fold(storage.engine_cache_bytes, |sum, size| sum.saturating_add(size as u64))
}

/// Returns the memory that is left for work in flight, or `None` if there is no memory limit.
pub(crate) fn spare_bytes(config: &Config) -> Option<usize> {
    let spare = above_baseline(config.memory?).saturating_sub(retained_bytes(config));
    Some(usize::try_from(spare).unwrap_or(usize::MAX))
}

/// Returns the configuration of a node whose only setting is `--memory`.
#[cfg(test)]
pub(crate) fn config_with_memory(memory: u64) -> Config {
    let mut config = Config { memory: Some(memory), ..Config::default() };
    for derived in &DERIVED_SETTINGS {
        (derived.set)(&mut config, memory);
    }
    derive_internal_sizes(&mut config, memory);
    config
}

fn above_baseline(memory: u64) -> u64 {
    memory.saturating_sub(BASELINE_BYTES)
}

/// Returns the size of a table that holds a value of the maximum size beside its small entries.
fn largest_value_with_margin(config: &Config) -> u64 {
    (config.limits.max_call_value_bytes() as u64 / MIB + 2).saturating_mul(MIB)
}

fn lower_limit_to(limit: &mut usize, max: u64) {
    *limit = (*limit).min(usize::try_from(max).unwrap_or(usize::MAX));
}

/// Returns the default memory limit per node when `nodes` nodes share this machine. Together, the
/// nodes use about a quarter of the machine's memory.
pub fn memory_per_node(nodes: u64) -> u64 {
    let machine = machine_memory_bytes(Path::new("/")).unwrap_or(FALLBACK_MACHINE_BYTES);
    // Round down to a multiple of `MIN_MEMORY_BYTES`, so that the sizes derived from the limit are
    // round numbers.
    (machine / 4 / nodes.max(1) / MIN_MEMORY_BYTES).max(1) * MIN_MEMORY_BYTES
}

/// Returns a warning if `memory` exceeds what the machine or cgroup provides.
pub(super) fn warning_if_exceeds_machine_memory(memory: u64) -> Option<String> {
    let machine = machine_memory_bytes(Path::new("/")).filter(|machine| memory > *machine)?;
    let memory = human_size(memory);
    let machine = human_size(machine);
    Some(format!(
        "memory is {memory}, but this process is limited to {machine} and may be killed; lower \
         --memory"
    ))
}

/// Returns the machine's memory, or the lowest cgroup limit of this process if that is smaller.
fn machine_memory_bytes(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let first_number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let memory = read(Path::new("proc/meminfo"));
    let total = first_number(memory.split_once("MemTotal:")?.1)?.saturating_mul(1024);
    let groups = read(Path::new("proc/self/cgroup"));
    let limits = groups.lines().filter_map(|line| {
        // Lines have the form `ID:CONTROLLER:/PATH`. The controller is empty in cgroup v2.
        let (dir, file, group) = match line.split_once(':')?.1.split_once(":/")? {
            ("", group) => ("sys/fs/cgroup", "memory.max", group),
            ("memory", group) => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => return None,
        };
        // The limit of any ancestor cgroup also applies.
        let files =
            Path::new(group).ancestors().map(|ancestor| Path::new(dir).join(ancestor).join(file));
        files.filter_map(|file| first_number(&read(&file))).min()
    });
    limits.chain([total]).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{settings, validate};

    #[test]
    fn machine_memory_respects_cgroup_limits() {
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
            assert_eq!(machine_memory_bytes(root.path()), None);
            let total = ("proc/meminfo", "MemTotal:  8388608 kB\nMemFree: 1 kB\n");
            for (path, text) in [total, ("proc/self/cgroup", groups), (file, limit)] {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(machine_memory_bytes(root.path()), Some(expected), "{file}");
        }
    }

    #[test]
    fn smallest_node_retains_a_reply_and_a_change_with_the_largest_value() {
        let config = config_with_memory(MIN_MEMORY_BYTES);
        let needed_bytes = config.limits.max_call_value_bytes() + (1 << 20);
        assert!(config.groups.sessions.max_bytes > needed_bytes);
        assert!(config.groups.watch_history.max_bytes > needed_bytes);
    }

    #[test]
    fn settings_derived_from_memory_limit_are_always_valid() {
        for memory in [MIN_MEMORY_BYTES, 1_000_000_007, 1 << 40, u64::MAX] {
            let mut config = Config { name: "n".into(), memory: Some(memory), ..Config::default() };
            config.limits.max_value_bytes = 16 << 20;
            for DerivedSetting { setting, set } in &DERIVED_SETTINGS {
                assert!(settings::all().any(|known| known.name == *setting), "{setting}");
                set(&mut config, memory);
            }
            derive_internal_sizes(&mut config, memory);
            assert!(config.storage.max_wal_queue_bytes > 2 * config.limits.max_value_bytes);
            assert_eq!(validate::check_config(&config).ok(), Some(Vec::new()), "{memory}");
        }
    }
}
