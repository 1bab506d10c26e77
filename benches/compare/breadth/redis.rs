//! Redis commands, which Coterie and Valkey receive unchanged. Valkey also gets a `WAIT 1` after
//! the writes of each pipeline.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::site::{Site, timed};
use crate::compare::plan::Product;
use crate::compare::resp::{Connection, encode_command};

/// The key of a keyspace's hash, list or sorted set.
pub(super) const COLLECTION: &str = "collection";
/// Number of keys or elements that one command loads.
const LOAD_CHUNK: u32 = 500;
const SCAN_COUNT: &str = "500";

/// A command and its arguments.
type Command = Vec<String>;

fn command(words: &[&str]) -> Command {
    words.iter().map(|&word| word.to_owned()).collect()
}

/// A summary of the strings and numbers in some replies. Storing all of them would cost the client
/// as much time as Valkey needs to send them.
#[derive(Default)]
struct Replies {
    count: u32,
    first: String,
    last: Vec<u8>,
}

impl Replies {
    fn expect(&self, count: u32, last: &str) -> Result<()> {
        ensure!(self.count == count, "got {} strings; expected {count}", self.count);
        let actual = String::from_utf8_lossy(&self.last);
        ensure!(actual == last, "the last string is {actual:?}; expected {last:?}");
        Ok(())
    }
}

/// Sends a pipeline to the server with the index `server`, and times it.
async fn send_to(
    site: &mut Site,
    server: usize,
    commands: &[Command],
    is_write: bool,
) -> Result<(Duration, Replies)> {
    for &address in &site.endpoint.servers[site.connections.len()..] {
        site.connections.push(Connection::open(address, Some(&site.endpoint.keyspace)).await?);
    }
    let must_wait = is_write && site.endpoint.product == Product::Valkey;
    let mut pipeline = Vec::new();
    for words in commands.iter().chain(must_wait.then(|| command(&["WAIT", "1", "0"])).as_ref()) {
        encode_command(&mut pipeline, &words.iter().map(String::as_bytes).collect::<Vec<_>>());
    }
    let connection = &mut site.connections[server % site.endpoint.servers.len()];
    timed(async {
        connection.send(&pipeline).await?;
        let mut replies = Replies::default();
        let summarize = |string: &[u8]| {
            if replies.count == 0 {
                replies.first = String::from_utf8_lossy(string).into_owned();
            }
            replies.count += 1;
            string.clone_into(&mut replies.last);
        };
        connection.read_strings(commands.len(), summarize).await?;
        connection.read_strings(must_wait.into(), |_| {}).await?;
        anyhow::Ok(replies)
    })
    .await
}

/// Sends `start`, followed by the arguments of a chunk of the site's keys, for each chunk.
async fn load(site: &mut Site, start: &[&str], item: fn(&KeySet, u32) -> Command) -> Result<()> {
    let keys = site.keys.clone();
    for chunk in keys.chunks(LOAD_CHUNK) {
        let mut words = command(start);
        words.extend(chunk.flat_map(|index| item(&keys, index)));
        send_to(site, 0, &[words], true).await?;
    }
    Ok(())
}

fn key_and_value(keys: &KeySet, index: u32) -> Command {
    vec![keys.key(index), keys.value(index).to_owned()]
}

pub(super) async fn load_strings(site: &mut Site) -> Result<()> {
    load(site, &["MSET"], key_and_value).await
}

pub(super) async fn load_hash(site: &mut Site) -> Result<()> {
    load(site, &["HSET", COLLECTION], key_and_value).await
}

pub(super) async fn load_list(site: &mut Site) -> Result<()> {
    load(site, &["RPUSH", COLLECTION], |keys, index| vec![keys.key(index)]).await
}

pub(super) async fn load_sorted_set(site: &mut Site) -> Result<()> {
    load(site, &["ZADD", COLLECTION], |keys, index| vec![index.to_string(), keys.key(index)]).await
}

/// What the reply to a command must be. A pattern may contain the placeholders of [`run`].
#[derive(Clone, Copy)]
pub(super) enum Expected {
    /// This string or number.
    One(&'static str),
    /// The same, from a command that may write.
    Written(&'static str),
    /// This many strings for each key or element, in any order.
    Each(u32),
}

/// Runs one command. Its words can be the collection's `$name`, the `$size`, the `$index`, `$key` and
/// `$value` of a random key or element, and the `$last` element and its `$last_index`.
pub(super) async fn run(site: &mut Site, pattern: &str, expected: Expected) -> Result<Duration> {
    let keys = site.keys.clone();
    let index = keys.random_index();
    let expand = |word: &str| match word {
        "$name" => COLLECTION.to_owned(),
        "$size" => keys.len.to_string(),
        "$index" => index.to_string(),
        "$key" => keys.key(index),
        "$value" => keys.value(index).to_owned(),
        "$last" => keys.key(keys.len - 1),
        "$last_index" => (keys.len - 1).to_string(),
        _ => word.to_owned(),
    };
    let words = pattern.split(' ').map(expand).collect();
    let is_write = matches!(expected, Expected::Written(_));
    let (elapsed, replies) = send_to(site, 0, &[words], is_write).await?;
    match expected {
        Expected::One(reply) | Expected::Written(reply) => replies.expect(1, &expand(reply))?,
        Expected::Each(strings) => {
            ensure!(replies.count == strings * keys.len, "got {} strings", replies.count);
        }
    }
    Ok(elapsed)
}

/// Builds a command for each item if `is_pipeline` is set, and otherwise one for all items.
fn for_all_keys(
    name: &str,
    is_pipeline: bool,
    items: impl Iterator<Item = Command>,
) -> Vec<Command> {
    let with_name = |arguments: Command| [command(&[name]), arguments].concat();
    if is_pipeline {
        items.map(with_name).collect()
    } else {
        vec![with_name(items.flatten().collect())]
    }
}

/// Reads all keys with `MGET`, or with a pipeline of `GET`.
pub(super) async fn get_all(site: &mut Site, name: &str) -> Result<Duration> {
    let keys = site.keys.clone();
    read_back(site, name, &keys).await
}

async fn read_back(site: &mut Site, name: &str, keys: &KeySet) -> Result<Duration> {
    let commands = for_all_keys(name, name == "GET", keys.keys().into_iter().map(|key| vec![key]));
    let (elapsed, replies) = send_to(site, 0, &commands, false).await?;
    replies.expect(keys.len, keys.value(keys.len - 1))?;
    Ok(elapsed)
}

/// Writes new keys with `MSET`, or with a pipeline of `SET`.
pub(super) async fn set_all(site: &mut Site, name: &str) -> Result<Duration> {
    let keys = KeySet::new(site.size);
    let items = (0..keys.len).map(|index| key_and_value(&keys, index));
    let (elapsed, _) = send_to(site, 0, &for_all_keys(name, name == "SET", items), true).await?;
    read_back(site, "MGET", &keys).await?;
    Ok(elapsed)
}

/// Scans all keys. With `is_balanced`, each call goes to the next server.
pub(super) async fn scan(site: &mut Site, is_balanced: bool) -> Result<Duration> {
    let mut cursor = "0".to_owned();
    let mut total = Duration::ZERO;
    let mut count = 0;
    for call in 0.. {
        let words = command(&["SCAN", &cursor, "COUNT", SCAN_COUNT]);
        let server = if is_balanced { call } else { 0 };
        let (elapsed, replies) = send_to(site, server, &[words], false).await?;
        total += elapsed;
        count += replies.count - 1;
        cursor = replies.first;
        if cursor == "0" {
            break;
        }
    }
    // Redis allows a scan to repeat keys.
    ensure!(count >= site.size, "the scan returned {count} of {} keys", site.size);
    Ok(total)
}

/// Flushes the keys, and loads them again. The load comes last, so that its background work ends
/// before the next turn.
pub(super) async fn flush(site: &mut Site) -> Result<Duration> {
    let elapsed = run(site, "FLUSHDB", Expected::Written("OK")).await?;
    run(site, "DBSIZE", Expected::One("0")).await?;
    if site.endpoint.product == Product::Valkey {
        load_strings(site).await?;
    } else {
        site.endpoint.load(&site.keys).await?;
    }
    Ok(elapsed)
}
