//! A property test: after random writes through every interface, the import of an export equals the
//! original keyspace. The two are compared with reads, so a loss in the export is noticed too.
//!
//! `COTERIE_EXPORT_SEED` sets the seed.

use coterie_client::{Client, Keyspace, Ttl};
use coterie_core::types::hex;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli};
use coterie_test_support::rng::SimRng;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::json;

use super::run_ok;
use crate::redis::{RespConnection, RespReply};

const KEYSPACES: [(&str, &str); 4] = [
    ("lww", "--merge lww"),
    ("siblings", "--merge siblings"),
    ("record", "--merge record"),
    ("strong", "--mode strong --shards 2"),
];

/// Each key starts with the type of its writes, so that most writes succeed.
const TYPES: [&str; 7] = ["value", "number", "fields", "set", "list", "zset", "stream"];

const KEY_SUFFIXES: [&[u8]; 4] = [b"", b"{tag}", b"\"\\\n\xc3\xa9", b"\xff\x00"];

const TEXTS: [&str; 8] = ["", "a", "007", "1.10", "null", "[\"a\"]", "\"\\\r\n\t", "é\u{2028}🙂"];

/// Redis commands by type. `K` is the key, `B` are random bytes, and `N` is a number.
const COMMANDS: [&str; 24] = [
    "value SET K B",
    "value SET K B PXAT 4000000000123",
    "value APPEND K B",
    "value SETBIT K N 1",
    "number INCRBY K N",
    "number PFADD K B",
    "fields HSET K B B name B",
    "fields HINCRBY K count N",
    "fields PEXPIREAT K 9223372036854775807",
    "set SADD K B B",
    "set SREM K B",
    "list RPUSH K B B B",
    "list LPOP K",
    "list EXPIRE K 9000",
    "zset ZADD K 0.1 B -0 B N B",
    "zset ZADD K inf B 5e-324 B",
    "stream XADD K * B B B B",
    "stream XADD K MAXLEN 2 * B B",
    "stream XGROUP CREATE K g 0 MKSTREAM",
    "stream XGROUP CREATE K B $ MKSTREAM",
    "stream XGROUP CREATECONSUMER K g B",
    "stream XREADGROUP GROUP g B COUNT 1 STREAMS K >",
    "stream XAUTOCLAIM K g B 0 0 COUNT 1",
    "stream XGROUP SETID K g 0 ENTRIESREAD N",
];

/// Writes to one keyspace. Each method returns whether the node accepted the write, which it does
/// not if the keyspace or the key has another type.
struct Writer<'a> {
    node: &'a NodeProcess,
    keyspace: Keyspace,
    redis: RespConnection,
    rng: SimRng,
}

impl Writer<'_> {
    fn key(&mut self, key_type: &str) -> Vec<u8> {
        [key_type.as_bytes(), self.rng.pick(&KEY_SUFFIXES)].concat()
    }

    fn text(&mut self) -> &'static str {
        self.rng.pick(&TEXTS)
    }

    /// Returns text or binary data, without the spaces that separate Redis arguments.
    fn bytes(&mut self) -> Vec<u8> {
        let mut bytes =
            if self.rng.chance(700) { self.text().into() } else { self.rng.random_bytes(3) };
        bytes.retain(|byte| *byte != b' ');
        bytes
    }

    fn write_with_redis(&mut self) -> bool {
        let (key_type, template) = self.rng.pick(&COMMANDS).split_once(' ').expect("a type");
        let arguments = template.split(' ').map(|word| match word {
            "K" => self.key(key_type),
            "B" => self.bytes(),
            "N" => self.rng.between(0, 99).to_string().into(),
            word => word.into(),
        });
        let command = arguments.collect::<Vec<_>>().join(&b' ');
        !matches!(self.redis.call(command), RespReply::Line(line) if line.starts_with('-'))
    }

    async fn write_with_grpc(&mut self) -> bool {
        let keyspace = self.keyspace.clone();
        let ttl = self.rng.pick(&[Ttl::Unspecified, Ttl::Never, Ttl::After(1000 * WAIT_TIMEOUT)]);
        let number = self.rng.next() as i64 >> 8;
        match self.rng.between(0, 5) {
            0 => keyspace.put(self.key("value"), self.bytes()).ttl(ttl).await.is_ok(),
            1 => keyspace.increment(self.key("number"), number).ttl(ttl).await.is_ok(),
            2 => keyspace.update_set(self.key("set")).insert([self.text()]).ttl(ttl).await.is_ok(),
            3 => {
                let update = keyspace.update(self.key("fields")).set("photo", self.bytes());
                update.increment("count", number).ttl(ttl).await.is_ok()
            }
            4 => keyspace.append_entry(self.key("stream")).field("n", self.bytes()).await.is_ok(),
            _ => {
                let key_type = self.rng.pick(&TYPES);
                keyspace.delete(self.key(key_type)).await.is_ok()
            }
        }
    }

    fn write_with_http(&mut self) -> bool {
        let text = self.text();
        let operations = json!([{ "field": "roles", "add_elements": [text] }]);
        let (method, key_type, query, body) = match self.rng.between(0, 3) {
            0 => ("PUT", "value", "ttl=5h", json!({ "value": text })),
            1 => ("POST", "set", "op=update", json!({ "add": [text] })),
            2 => ("POST", "fields", "op=update", json!({ "operations": operations })),
            _ => ("POST", "value", "op=append", json!({ "value": text })),
        };
        let key = self.key(key_type);
        let key = percent_encode(&key, NON_ALPHANUMERIC);
        let path = format!("/v1/kv/{}/{key}?{query}", self.keyspace.name());
        let headers = [("content-type", "application/json")];
        self.node.http_request(method, &path, &headers, body.to_string().as_bytes()).status == 200
    }

    fn write_with_cli(&mut self) -> bool {
        let (command, key_type, argument) = match self.rng.between(0, 2) {
            0 => ("put", "value", self.text().to_owned()),
            1 => ("update", "fields", format!("--set=name={}", self.text())),
            _ => ("expire", "value", "7h".to_owned()),
        };
        let key = hex(&self.key(key_type));
        let arguments = [command, "-k", self.keyspace.name(), "--hex-key", &key, &argument];
        run_coterie_cli(self.node, &arguments).0 == 0
    }
}

fn open_database(node: &NodeProcess, name: &str) -> RespConnection {
    let mut connection = RespConnection::open(node.spec.client_address);
    assert_eq!(connection.call(format!("SELECT {name}")), "+OK");
    connection
}

/// Describes all that a read can reveal about a key of a quorum keyspace, except for its version.
async fn describe_with_grpc(keyspace: &Keyspace, key: &[u8]) -> String {
    let found = keyspace.get(key).fail_on_siblings(false).await.expect("a read");
    let description = found.map(|mut it| {
        it.siblings.sort();
        (it.bytes, it.siblings, it.elements, it.fields, it.receipt.expires_at_ms)
    });
    format!("{description:?}")
}

/// Like [`describe_with_grpc`], for a strong keyspace.
fn describe_with_redis(redis: &mut RespConnection, key: &[u8]) -> String {
    let mut read = |command: &str, arguments: &str, unordered_width: Option<usize>| {
        let reply = redis.call([command.as_bytes(), b" ", key, arguments.as_bytes()].concat());
        let (RespReply::Aggregate(_, items), Some(width)) = (&reply, unordered_width) else {
            return format!("{reply:?}");
        };
        let mut elements: Vec<_> = items.chunks(width).collect();
        elements.sort();
        format!("{elements:?}")
    };
    // All but one of the reads of the content fail with WRONGTYPE.
    let replies = [
        read("PEXPIRETIME", "", None),
        read("GET", "", None),
        read("HGETALL", "", Some(2)),
        read("SMEMBERS", "", Some(1)),
        read("LRANGE", " 0 -1", None),
        read("ZRANGE", " 0 -1 WITHSCORES", None),
        read("XINFO STREAM", " FULL COUNT 0", None),
    ];
    replies.join("\n")
}

#[test]
fn imported_copy_equals_the_original() {
    let seed =
        std::env::var("COTERIE_EXPORT_SEED").map_or(0, |text| text.parse().expect("a number"));
    println!("replay: COTERIE_EXPORT_SEED={seed} cargo test --test cluster bulk::round_trip");
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let grpc = node.grpc_clients();
    let client = grpc.block_on(async {
        let builder = Client::builder().nodes([node.spec.client_address.to_string()]);
        builder.timeout(WAIT_TIMEOUT).connect().expect("a client")
    });
    for (name, options) in KEYSPACES {
        let copy = format!("{name}-copy");
        run_ok(node, &format!("keyspace create {name} {options}"), "");
        run_ok(node, &format!("keyspace create {copy} {options} --default-ttl 1h"), "");
        let rng = SimRng::new(seed).fork(name);
        let redis = open_database(node, name);
        let mut writer = Writer { node, keyspace: client.keyspace(name), redis, rng };
        let mut accepted = [0; 4];
        for round in 0..100 {
            accepted[0] += (0..5).filter(|_| writer.write_with_redis()).count();
            accepted[1] += usize::from(grpc.block_on(writer.write_with_grpc()));
            accepted[2] += usize::from(writer.write_with_http());
            accepted[3] += usize::from(round % 5 == 0 && writer.write_with_cli());
        }
        assert!(!accepted.contains(&0), "{name}: an interface wrote nothing: {accepted:?}");

        let file = run_ok(node, &format!("export -k {name}"), "");
        run_ok(node, &format!("import -k {copy}"), &file);
        for (key_type, suffix) in TYPES.into_iter().flat_map(|it| KEY_SUFFIXES.map(|end| (it, end)))
        {
            let key = [key_type.as_bytes(), suffix].concat();
            let [expected, found] = [name, &copy].map(|keyspace| match name {
                "strong" => describe_with_redis(&mut open_database(node, keyspace), &key),
                _ => grpc.block_on(describe_with_grpc(&client.keyspace(keyspace), &key)),
            });
            assert_eq!(found, expected, "{name}: {}", key.escape_ascii());
        }
    }
}
