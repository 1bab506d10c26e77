//! The commands and subcommands that Redis has and Coterie does not, so that errors can distinguish
//! a missing feature from a misspelled name.

use crate::arguments::to_upper;
use crate::command::CommandError;

/// Related commands that are not supported.
struct Feature {
    /// The end of the sentence "Coterie does not support ...".
    description: &'static str,
    /// The names, separated by spaces. A name that ends in a dot is a prefix.
    commands: &'static str,
}

/// The features that every Redis 7 server has.
const STANDARD_FEATURES: &[Feature] = &[
    Feature { description: "ACLs; use `coterie user` and `coterie role`", commands: "ACL" },
    Feature { description: "functions; use EVAL", commands: "FCALL FCALL_RO FUNCTION" },
    Feature {
        description: "geo commands",
        commands: "GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUS_RO GEORADIUSBYMEMBER \
            GEORADIUSBYMEMBER_RO GEOSEARCH GEOSEARCHSTORE",
    },
    Feature { description: "modules", commands: "MODULE" },
    Feature { description: "moving keys between databases", commands: "MOVE SWAPDB" },
    Feature {
        description: "the RDB and AOF formats; use `coterie backup` or the migration script",
        commands: "BGREWRITEAOF BGSAVE DUMP LASTSAVE MIGRATE RESTORE RESTORE-ASKING SAVE",
    },
    Feature {
        description: "Redis replication; it replicates every write and fails over automatically",
        commands: "FAILOVER PSYNC REPLCONF REPLICAOF SLAVEOF SYNC",
    },
    Feature {
        description: "Redis diagnostics; use INFO, the metrics or `coterie top`",
        commands: "DEBUG LATENCY MONITOR OBJECT PFDEBUG PFSELFTEST SLOWLOG",
    },
    Feature { description: "this command", commands: "LCS LOLWUT SHUTDOWN" },
];

/// The features of modules, and of Redis versions after 7.0.
///
/// Clients probe for these, and use a fallback only if the error starts with `ERR unknown command`.
/// For example, Redisson sends `WAITAOF` before it takes its first lock.
const OPTIONAL_FEATURES: &[Feature] = &[
    Feature {
        description: "TTLs on hash fields",
        commands: "HEXPIRE HEXPIREAT HEXPIRETIME HGETEX HPERSIST HPEXPIRE HPEXPIREAT HPEXPIRETIME \
            HPTTL HSETEX HTTL",
    },
    Feature { description: "modules", commands: "BF. CF. CMS. FT. JSON. TDIGEST. TOPK. TS." },
    Feature {
        description: "vector sets",
        commands: "VADD VCARD VDIM VEMB VGETATTR VINFO VISMEMBER VLINKS VRANDMEMBER VRANGE VREM \
            VSETATTR VSIM",
    },
    Feature { description: "this command; acknowledged writes are on disk", commands: "WAITAOF" },
    Feature {
        description: "the commands that Redis 8 added",
        commands: "DELEX DIGEST HGETDEL HOTKEYS MSETEX XACKDEL XCFGSET XDELEX",
    },
];

/// The supported commands that lack subcommands other than `HELP`, and those subcommands.
const SUBCOMMANDS: &[(&str, &str)] = &[
    ("CLIENT", "CACHING GETREDIR PAUSE REPLY TRACKING TRACKINGINFO UNBLOCK UNPAUSE"),
    (
        "CLUSTER",
        "ADDSLOTS ADDSLOTSRANGE BUMPEPOCH COUNT-FAILURE-REPORTS COUNTKEYSINSLOT DELSLOTS \
        DELSLOTSRANGE FAILOVER FLUSHSLOTS FORGET GETKEYSINSLOT LINKS MEET MIGRATION MYSHARDID \
        REPLICAS REPLICATE RESET SAVECONFIG SET-CONFIG-EPOCH SETSLOT SLAVES SLOT-STATS",
    ),
    ("COMMAND", "GETKEYSANDFLAGS"),
    ("CONFIG", "REWRITE SET"),
    ("MEMORY", "DOCTOR MALLOC-STATS PURGE STATS"),
    ("SCRIPT", "DEBUG"),
];

fn is_listed(names: &str, name: &str) -> bool {
    let matches =
        |listed: &str| listed == name || listed.ends_with('.') && name.starts_with(listed);
    names.split(' ').any(matches)
}

/// Returns the error for a name that is not in the command table.
pub(crate) fn command_error(name: &[u8]) -> CommandError {
    let upper = to_upper(name);
    let find = |features: &'static [Feature]| {
        features.iter().find(|feature| is_listed(feature.commands, &upper))
    };
    let name = name.escape_ascii();
    let (adjective, feature) = match (find(STANDARD_FEATURES), find(OPTIONAL_FEATURES)) {
        (Some(feature), _) => ("unsupported", feature),
        (None, Some(feature)) => ("unknown", feature),
        (None, None) => return CommandError::UnknownCommand(name.to_string()),
    };
    let description = feature.description;
    CommandError::invalid(format!(
        "{adjective} command '{name}': Coterie does not support {description}"
    ))
}

/// Returns the error for a subcommand that `command` does not implement. Both names are in upper
/// case.
pub fn subcommand_error(command: &str, name: &str) -> CommandError {
    let is_known = name == "HELP"
        || SUBCOMMANDS.iter().any(|(parent, names)| *parent == command && is_listed(names, name));
    CommandError::invalid(if is_known {
        format!("unsupported subcommand '{name}': Coterie does not support {command} {name}")
    } else {
        format!("unknown subcommand '{name:.64}' of {command}")
    })
}
