//! The cache of Lua scripts, and the `SCRIPT` command.
//!
//! The leader of a shard has no script cache: the node that the client is connected to rewrites
//! `EVALSHA` into `EVAL`. A client behind a load balancer may load a script on one node and run it
//! on another, so each node broadcasts the scripts that it receives. The cache is not persistent.
//! A node that lacks a script replies `NOSCRIPT`, and clients then send the source again.
//!
//! A full cache evicts the scripts of the user who has the most. `SCRIPT KILL` replies `NOTBUSY` if
//! no script has run for 50 ms; a node that takes over 250 ms to respond still aborts its scripts,
//! but they are not counted.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coterie_core::cluster::access::{Caller, Permission, RequiredAccess};
use coterie_core::load::shares::{Shares, UserId};
use coterie_core::message::TopicMessage;
use coterie_core::types::Key;
use coterie_node::broadcast::Listener;
use coterie_node::frontend::callers::memory_share;
use coterie_node::service::Node;
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::batch::CommandArguments;
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::options::check_flush_mode;
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::script::{MAX_SCRIPT_BYTES, sha1_hex};
use parking_lot::Mutex;

use crate::channels::SCRIPT_NAMESPACE;
use crate::compiler::Compiler;
use crate::errors::{PERMISSION_DENIED, error_reply, rejection_reply, unknown_subcommand};

/// Maximum number of cached scripts.
const MAX_SCRIPTS: usize = 10_000;

/// Maximum total size of the cached scripts on any node.
const MAX_CACHE_BYTES: usize = 32 << 20;

/// The cached scripts may take at most 1/`MEMORY_DIVISOR` of `--memory`.
const MEMORY_DIVISOR: u64 = 64;

/// The length of a SHA-1 digest in hexadecimal digits.
const DIGEST_LENGTH: usize = 40;

/// The broadcast topics. The `load` and `eval` topics have a [`UserId`] as a suffix, and their
/// payload is the source of a script.
const LOAD_TOPIC: &[u8] = b"load";
const EVAL_TOPIC: &[u8] = b"eval";
const FLUSH_TOPIC: &[u8] = b"flush";
const KILL_TOPIC: &[u8] = b"kill";

/// The task yields after it hashes a script larger than this, because a transaction can contain
/// many scripts.
const MAX_HASHED_BYTES_WITHOUT_YIELD: usize = 4 << 10;

const SCRIPT_HELP: [&str; 4] = [
    "SCRIPT EXISTS sha1 [sha1 ...]: check whether this node has cached each script",
    "SCRIPT FLUSH [ASYNC|SYNC]: empty the script cache of every node",
    "SCRIPT KILL: abort the long-running scripts on every node, and discard their writes",
    "SCRIPT LOAD script: cache a script on every node, and return its SHA-1 digest",
];

/// The script cache of one node.
pub(crate) struct ScriptCache {
    node: Arc<Node>,
    scripts: Mutex<Scripts>,
    compiler: Compiler,
}

impl ScriptCache {
    pub(crate) fn new(node: Arc<Node>) -> Arc<ScriptCache> {
        let compiler = Compiler::new(Arc::clone(&node));
        let scripts = Mutex::new(Scripts::new(max_cache_bytes(node.config.memory)));
        let cache = Arc::new(ScriptCache { node, scripts, compiler });
        let listener: Weak<ScriptCache> = Arc::downgrade(&cache);
        cache.node.broadcasts.add_listener(SCRIPT_NAMESPACE, listener);
        cache
    }

    /// Returns the number of cached scripts.
    pub(crate) fn len(&self) -> usize {
        self.scripts.lock().by_digest.len()
    }

    /// Prepares `EVAL`, `EVALSHA` or their read-only forms for the leader. Caches the script of an
    /// `EVAL`, and rewrites an `EVALSHA` into an `EVAL`.
    ///
    /// # Errors
    /// Returns the `NOSCRIPT` reply if the script of an `EVALSHA` is not cached.
    pub(crate) async fn prepare(
        &self,
        caller: &Caller,
        arguments: &mut CommandArguments,
    ) -> RespResult<()> {
        let [name, script, ..] = &mut arguments[..] else { return Ok(()) };
        let rewritten: &[u8] = if name.eq_ignore_ascii_case(b"evalsha") {
            b"eval"
        } else if name.eq_ignore_ascii_case(b"evalsha_ro") {
            b"eval_ro"
        } else {
            self.remember(caller, script).await;
            return Ok(());
        };
        let missing = || RespValue::error("NOSCRIPT No matching script. Please use EVAL.");
        *script = self.find(script).ok_or_else(missing)?;
        *name = Argument::new(rewritten);
        Ok(())
    }

    /// Checks that `caller` may run a subcommand of `SCRIPT`.
    pub(crate) fn authorize(&self, caller: &Caller, subcommand: &[u8]) -> RespResult<()> {
        if subcommand.eq_ignore_ascii_case(b"load") && !self.may_add_scripts(caller) {
            return Err(rejection_reply(
                PERMISSION_DENIED,
                "NOPERM permission denied: SCRIPT LOAD requires the read or write permission on \
                 at least one key",
            ));
        }
        if subcommand.eq_ignore_ascii_case(b"flush") || subcommand.eq_ignore_ascii_case(b"kill") {
            // These subcommands affect the scripts of all databases.
            let required = RequiredAccess::Cluster(Permission::Write);
            self.node.access.authorize(Some(caller), required).map_err(error_reply)?;
        }
        Ok(())
    }

    /// Executes `SCRIPT`.
    pub(crate) async fn run_command(&self, caller: &Caller, arguments: &[Argument]) -> RespResult {
        self.authorize(caller, &arguments[1])?;
        match (to_upper(&arguments[1]).as_str(), &arguments[2..]) {
            ("LOAD", [source]) => self.load(caller, source).await,
            ("LOAD", _) => Err(CommandError::WrongArity("script|load").into()),
            ("EXISTS", []) => Err(CommandError::WrongArity("script|exists").into()),
            ("EXISTS", digests) => {
                let exists = |digest: &Argument| self.find(digest).is_some();
                Ok(RespValue::Array(digests.iter().map(exists).map(RespValue::count).collect()))
            }
            ("FLUSH", _) if check_flush_mode(&arguments[1..]).is_ok() => {
                self.broadcast(FLUSH_TOPIC, b"").await.map(|_| OK)
            }
            ("FLUSH", _) => Err(RespValue::error("ERR SCRIPT FLUSH accepts only SYNC or ASYNC")),
            ("KILL", []) => self.kill().await,
            ("KILL", _) => Err(CommandError::WrongArity("script|kill").into()),
            ("HELP", []) => Ok(RespValue::Array(SCRIPT_HELP.map(RespValue::simple).into())),
            (name, _) => Err(unknown_subcommand("SCRIPT", name)),
        }
    }

    fn find(&self, digest: &[u8]) -> Option<Argument> {
        let mut digest: Digest = digest.try_into().ok()?;
        digest.make_ascii_lowercase();
        self.scripts.lock().get(&digest)
    }

    /// Returns whether `caller` may add scripts to the cache.
    fn may_add_scripts(&self, caller: &Caller) -> bool {
        let now_ms = self.node.local.env.wall_ms();
        let state = self.node.cluster.system_state();
        !self.node.access.requires_auth()
            || state.is_some_and(|state| state.access().may_access_any_key(caller, now_ms))
    }

    /// Caches the script of an `EVAL` on all nodes, if it is new and valid.
    async fn remember(&self, caller: &Caller, source: &Argument) {
        let is_new =
            source.len() <= MAX_SCRIPT_BYTES && self.find(sha1_hex(source).as_bytes()).is_none();
        if source.len() > MAX_HASHED_BYTES_WITHOUT_YIELD {
            tokio::task::yield_now().await;
        }
        if is_new && self.may_add_scripts(caller) && self.check(caller, source).await.is_ok() {
            // If the node is not serving, the `EVAL` itself reports that.
            let _not_serving = self.broadcast(&self.topic_for(EVAL_TOPIC, caller), source).await;
        }
    }

    async fn load(&self, caller: &Caller, source: &Argument) -> RespResult {
        self.check(caller, source).await?;
        // Broadcast a script even if it is cached here, because another node may have restarted.
        self.broadcast(&self.topic_for(LOAD_TOPIC, caller), source).await?;
        Ok(RespValue::bulk(sha1_hex(source)))
    }

    async fn check(&self, caller: &Caller, source: &Argument) -> RespResult<()> {
        self.compiler.check(source, &memory_share(&self.node, Some(caller))).await
    }

    /// Appends the caller's user ID to a topic, so that all nodes charge the script to that user.
    fn topic_for(&self, topic: &[u8], caller: &Caller) -> Vec<u8> {
        let user = self.node.access.user_id(Some(caller));
        [topic, user.0.to_be_bytes().as_slice()].concat()
    }

    /// Broadcasts `SCRIPT KILL` to all nodes, because any node may lead the shard that runs a
    /// script.
    async fn kill(&self) -> RespResult {
        match self.broadcast(KILL_TOPIC, b"").await? {
            0 => Err(RespValue::error("NOTBUSY No scripts in execution right now.")),
            _ => Ok(OK),
        }
    }

    /// Sends a message to all nodes, including this one. Returns the sum of the listeners' results.
    async fn broadcast(&self, topic: &[u8], payload: &[u8]) -> RespResult<u64> {
        let payload = Bytes::copy_from_slice(payload);
        let messages = vec![TopicMessage { topic: Key::new(topic), payload }];
        let published = self.node.broadcasts.publish(SCRIPT_NAMESPACE, messages).await;
        published.map(|counts| counts.iter().sum()).map_err(error_reply)
    }
}

impl Listener for ScriptCache {
    /// Returns the number of scripts that the message has killed.
    fn on_message(&self, message: &TopicMessage) -> u64 {
        if message.topic.as_bytes() == KILL_TOPIC {
            return self.node.local.turns.kill_calls(self.node.local.env.now());
        }
        apply_broadcast(&self.scripts, message);
        0
    }
}

/// Returns the size of the cache on a node with the given memory limit.
fn max_cache_bytes(memory: Option<u64>) -> usize {
    let share = memory.and_then(|memory| usize::try_from(memory / MEMORY_DIVISOR).ok());
    share.map_or(MAX_CACHE_BYTES, |share| share.min(MAX_CACHE_BYTES))
}

fn apply_broadcast(scripts: &Mutex<Scripts>, message: &TopicMessage) {
    let topic = message.topic.as_bytes();
    let (topic, user) = match topic.split_last_chunk() {
        Some((topic, user)) => (topic, UserId(u64::from_be_bytes(*user))),
        None => (topic, UserId::ANONYMOUS),
    };
    let origin = match topic {
        LOAD_TOPIC => Origin::Loaded,
        EVAL_TOPIC => Origin::Evaluated,
        FLUSH_TOPIC => return scripts.lock().clear(),
        _ => return,
    };
    if let Ok(digest) = sha1_hex(&message.payload).as_bytes().try_into() {
        scripts.lock().insert(user, digest, Argument::new(&message.payload), origin);
    }
}

/// A SHA-1 digest in lower-case hexadecimal digits.
type Digest = [u8; DIGEST_LENGTH];

/// How a script entered the cache, in the order of eviction. An application that builds a new
/// script for every `EVAL` therefore does not evict the scripts that others have loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Evaluated,
    Loaded,
}

/// A script's position in the order of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The user that added the script.
    user: UserId,
    origin: Origin,
    last_use: u64,
}

struct Script {
    source: Argument,
    rank: Rank,
}

impl Script {
    /// Returns the number of bytes that are charged to the user's share of a cache of `max_bytes`.
    /// A small script is charged a minimum size, because it also counts toward the limit on the
    /// number of scripts.
    fn share_bytes(&self, max_bytes: usize) -> usize {
        self.source.len().max(max_bytes / MAX_SCRIPTS)
    }
}

/// A bounded script cache.
///
/// Eviction selects the user with the largest share. Among that user's scripts, it evicts scripts
/// from `EVAL` before scripts from `SCRIPT LOAD`, and the least recently used script first.
#[derive(Default)]
struct Scripts {
    by_digest: BTreeMap<Digest, Script>,
    by_rank: BTreeMap<Rank, Digest>,
    bytes: usize,
    max_bytes: usize,
    shares: Shares,
    /// The number of insertions and lookups so far.
    uses: u64,
}

impl Scripts {
    fn new(max_bytes: usize) -> Scripts {
        Scripts { max_bytes, ..Scripts::default() }
    }

    fn clear(&mut self) {
        *self = Scripts::new(self.max_bytes);
    }

    fn get(&mut self, digest: &Digest) -> Option<Argument> {
        self.record_use(digest, Origin::Evaluated)
    }

    /// Marks a script as used, raises its origin to at least `origin`, and returns its source.
    fn record_use(&mut self, digest: &Digest, origin: Origin) -> Option<Argument> {
        let script = self.by_digest.get_mut(digest)?;
        self.by_rank.remove(&script.rank);
        self.uses += 1;
        script.rank =
            Rank { origin: origin.max(script.rank.origin), last_use: self.uses, ..script.rank };
        self.by_rank.insert(script.rank, *digest);
        Some(script.source.clone())
    }

    /// Adds a script. A cached script is never replaced, not even by one with a colliding digest.
    fn insert(&mut self, user: UserId, digest: Digest, source: Argument, origin: Origin) {
        if self.record_use(&digest, origin).is_some() {
            return;
        }
        while (self.by_digest.len() >= MAX_SCRIPTS || self.bytes + source.len() > self.max_bytes)
            && let Some(evicted) = self.remove_next_to_evict()
        {
            self.bytes -= evicted.source.len();
            self.shares.remove(evicted.rank.user, evicted.share_bytes(self.max_bytes));
        }
        self.uses += 1;
        let script = Script { source, rank: Rank { user, origin, last_use: self.uses } };
        self.bytes += script.source.len();
        self.shares.add(user, script.share_bytes(self.max_bytes));
        self.by_rank.insert(script.rank, digest);
        self.by_digest.insert(digest, script);
    }

    fn remove_next_to_evict(&mut self) -> Option<Script> {
        let user = self.shares.largest_user()?;
        let lowest = Rank { user, origin: Origin::Evaluated, last_use: 0 };
        let rank = *self.by_rank.range(lowest..).next()?.0;
        self.by_digest.remove(&self.by_rank.remove(&rank)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: UserId = UserId(1);

    fn digest(number: usize) -> Digest {
        format!("{number:040x}").as_bytes().try_into().unwrap()
    }

    #[test]
    fn evaluated_scripts_do_not_evict_loaded_or_recently_used_ones() {
        let mut scripts = Scripts::new(MAX_CACHE_BYTES);
        scripts.insert(USER, digest(0), Argument::new(b"loaded"), Origin::Loaded);
        scripts.insert(USER, digest(1), Argument::new(b"in use"), Origin::Evaluated);
        for number in 2..2 * MAX_SCRIPTS {
            scripts.insert(USER, digest(number), Argument::new(b"generated"), Origin::Evaluated);
            assert!(scripts.get(&digest(1)).is_some());
        }
        assert_eq!(scripts.by_digest.len(), MAX_SCRIPTS);
        assert_eq!(scripts.get(&digest(0)), Some(Argument::new(b"loaded")));
        assert_eq!(scripts.get(&digest(2)), None);
    }

    #[test]
    fn one_user_does_not_evict_the_scripts_of_another() {
        let mut scripts = Scripts::new(MAX_CACHE_BYTES);
        scripts.insert(UserId(2), digest(0), Argument::new(b"other"), Origin::Evaluated);
        for number in 1..2 * MAX_SCRIPTS {
            scripts.insert(USER, digest(number), Argument::new(b"flood"), Origin::Loaded);
        }
        assert_eq!(scripts.get(&digest(0)), Some(Argument::new(b"other")));
    }

    #[test]
    fn cache_stays_within_its_size_limit() {
        let source = Argument::new(&vec![b' '; MAX_SCRIPT_BYTES]);
        for (memory, bytes) in
            [(None, 32 << 20), (Some(8 << 30), 32 << 20), (Some(256 << 20), 4 << 20)]
        {
            let mut scripts = Scripts::new(max_cache_bytes(memory));
            scripts.clear();
            for number in 0..100 {
                scripts.insert(USER, digest(number), source.clone(), Origin::Loaded);
            }
            assert_eq!(scripts.bytes, bytes);
            assert_eq!(scripts.by_rank.len(), bytes / MAX_SCRIPT_BYTES);
            assert!(scripts.get(&digest(99)).is_some());
        }
    }

    #[test]
    fn broadcasts_add_and_remove_scripts() {
        let shared = Mutex::new(Scripts::new(MAX_CACHE_BYTES));
        let send = |topic: &[u8]| {
            apply_broadcast(
                &shared,
                &TopicMessage { topic: Key::new(topic), payload: "return 1".into() },
            )
        };
        let digest = *b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
        send(&[LOAD_TOPIC, USER.0.to_be_bytes().as_slice()].concat());
        assert_eq!(shared.lock().shares.largest_user(), Some(USER));
        assert_eq!(shared.lock().get(&digest), Some(Argument::new(b"return 1")));
        send(FLUSH_TOPIC);
        assert_eq!(shared.lock().get(&digest), None);
    }
}
