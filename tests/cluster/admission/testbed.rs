//! The test cluster, with methods that simulate conditions such as a full disk.
//!
//! There are two nodes in different regions. All keyspaces have their only replica on the second
//! node, so the first node only coordinates. Leaders therefore never change, and the test can
//! determine which node's state caused a request to be accepted or rejected.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;

use coterie_proto::v1;
use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, wait_until};
use prost::Message;

use super::client::Client;
use super::table::{Kind, SCRIPT, TAGS};
use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::traces::FakeOtlpCollector;

pub(super) const MAX_KEY_BYTES: usize = 256;
pub(super) const MAX_VALUE_BYTES: usize = 48 << 10;
const MAX_PENDING_BYTES: usize = 2 << 20;

/// The part of the memory budget that one user may use.
const USER_SHARE_BYTES: usize = MAX_PENDING_BYTES / 4 * 3;

/// An upper bound on the writer's remaining memory after [`Testbed::exhaust_memory`].
const SPARE_MEMORY_BYTES: usize = 24 << 10;

/// The delay of messages to the coordinator after [`Testbed::delay_replica`].
const REPLICA_DELAY: &str = "700ms";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    /// Stores no keys.
    Coordinator,
    /// Stores all keys, and leads all shards.
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum User {
    Admin,
    /// May read and write all keys.
    Writer,
    /// May only read.
    Reader,
    /// May only write.
    Loader,
    /// May read and write only keys that the test does not use.
    Outsider,
    Anonymous,
}

pub(super) struct Testbed {
    cluster: Cluster,
    tokens: BTreeMap<User, String>,
    /// The coordinator's audit log.
    pub(super) audit_log: PathBuf,
    /// The number of passes that have sent a request which deletes all keys of a keyspace.
    pub(super) flushing_passes: AtomicUsize,
}

impl Testbed {
    /// Starts the cluster. The coordinator exports its spans to `collector`.
    pub(super) fn start(collector: &FakeOtlpCollector) -> Testbed {
        let mut cluster = Cluster::prepare(
            2,
            &[
                "--partitions=4",
                // A busy machine must not cause timeouts.
                "--request-timeout=20s",
                &format!("--max-key-size={MAX_KEY_BYTES}"),
                &format!("--max-value-size={MAX_VALUE_BYTES}"),
            ],
        );
        let audit_log = cluster.root.path().join("audit");
        cluster.nodes[Node::Coordinator as usize].spec.arguments.extend([
            "--region=front".to_owned(),
            format!("--max-pending-bytes={MAX_PENDING_BYTES}"),
            format!("--audit-log={}", audit_log.display()),
            "--audit-reads=*".to_owned(),
            "--audit-writes=*".to_owned(),
            format!("--otlp-endpoint={}", collector.url),
            "--trace-ratio=1".to_owned(),
        ]);
        cluster.nodes[Node::Replica as usize].spec.arguments.push("--region=back".to_owned());
        let cluster = start_prepared_cluster_securely(cluster);
        let first = &cluster.nodes[0];
        let (code, token, error) =
            run_with_node_certificate(first, first, &["token", "create", "admin"]);
        assert_eq!(code, 0, "{error}");
        let tokens = BTreeMap::from([(User::Admin, token.trim().to_owned())]);
        let mut testbed =
            Testbed { cluster, tokens, audit_log, flushing_passes: AtomicUsize::new(0) };
        testbed.create_keyspaces();
        testbed.create_users();
        testbed.wait_until_serving(Node::Replica);
        testbed.wait_until_serving(Node::Coordinator);
        testbed
    }

    pub(super) fn connect(&self, node: Node, user: User) -> Client {
        let spec = &self.cluster.nodes[node as usize].spec;
        let ca = spec.data_dir.join("keys/ca.pem").display().to_string();
        Client::connect(spec.client_address, &ca, self.tokens.get(&user).map(String::as_str))
    }

    fn create_users(&mut self) {
        let mut admin = self.connect(Node::Coordinator, User::Admin);
        for (user, permissions, prefix) in [
            (User::Writer, "read write", ""),
            (User::Reader, "read", ""),
            (User::Loader, "write", ""),
            (User::Outsider, "read write", "other:"),
        ] {
            let name = format!("test-{user:?}").to_lowercase();
            let mut grant = Vec::new();
            for keyspace in all_keyspaces().chain(["default".to_owned()]) {
                grant.extend(permissions.split(' ').map(|permission| v1::Grant {
                    permission: v1::Permission::named(permission).into(),
                    keyspace: keyspace.clone(),
                    prefix: prefix.to_owned(),
                }));
            }
            let role =
                v1::ChangeRoleRequest { name: name.clone(), create: true, grant, revoke: vec![] };
            call(&mut admin, "ChangeRole", &role);
            let grant = vec![name.clone()];
            let created =
                v1::ChangeUserRequest { name: name.clone(), create: true, grant, revoke: vec![] };
            call(&mut admin, "ChangeUser", &created);
            let token = v1::CreateTokenRequest { user: name, ..Default::default() };
            let token = v1::NewToken::decode(&*call(&mut admin, "CreateToken", &token));
            self.tokens.insert(user, token.expect("a token").secret);
        }
    }

    fn create_keyspaces(&self) {
        let mut admin = self.connect(Node::Coordinator, User::Admin);
        for kind in Kind::ALL {
            let mut request = v1::CreateKeyspaceRequest::default();
            request.region_replicas.insert("back".to_owned(), 1);
            match kind {
                Kind::Quorum { merge } => request.merge = v1::Merge::named(merge).into(),
                Kind::Strong { shards } => {
                    request.mode = v1::Mode::Strong.into();
                    request.shards = Some(shards);
                }
            }
            for name in kind.keyspaces() {
                request.name = name;
                call(&mut admin, "CreateKeyspace", &request);
            }
            if request.shards > Some(1) {
                let shards = TAGS.map(|tag| {
                    admin.get_json(&format!("/v1/admin/ring?keyspace={kind}&key={tag}"))["partition"].take()
                });
                assert_ne!(shards[0], shards[1], "the tags {TAGS:?} must be in different shards");
            }
        }
    }

    /// Waits until `node` serves all shards of all keyspaces, and loads the script of the table.
    fn wait_until_serving(&self, node: Node) {
        let mut client = self.connect(node, User::Anonymous);
        wait_until("the node is ready and knows all users", WAIT_TIMEOUT, || {
            client.http("GET /readyz")?;
            self.tokens
                .values()
                .try_for_each(|token| client.redis(&format!("AUTH {token}")).map(drop))
        });
        std::thread::scope(|scope| {
            for keyspace in all_keyspaces() {
                scope.spawn(move || {
                    let mut client = self.connect(node, User::Writer);
                    wait_until(&format!("{node:?} serves {keyspace}"), WAIT_TIMEOUT, || {
                        client.http(&format!("GET /v1/kv/{keyspace}?prefix=none")).map(drop)
                    });
                });
            }
        });
        let loaded = self.connect(node, User::Writer).redis(&format!("SCRIPT LOAD {SCRIPT}"));
        loaded.expect("a valid script");
    }

    /// Changes a dynamic setting of one node.
    pub(super) fn change_setting(&self, node: Node, name: &str, value: &str) {
        let request =
            v1::ChangeSettingRequest { name: name.to_owned(), value: Some(value.to_owned()) };
        call(&mut self.connect(node, User::Admin), "ChangeSetting", &request);
    }

    /// Simulates a full disk on the node `full`, and free space on all other nodes.
    ///
    /// A node rejects new data once its free space is below the reserve, but rejects deletes only
    /// below half of the reserve. The reserve is set so that the free space is midway between these
    /// thresholds.
    pub(super) fn set_full_disk(&self, full: Option<Node>) {
        let nodes = [Node::Coordinator, Node::Replica];
        let mut admins = nodes.map(|node| self.connect(node, User::Admin));
        let mut status = |node: Node, field: &str| {
            admins[node as usize].get_json("/v1/admin/status")[field].take()
        };
        for node in nodes {
            let free = status(node, "disk_free_bytes").as_u64().expect("the free space");
            let reserve = if full == Some(node) { free / 3 * 4 } else { 1 << 20 };
            self.change_setting(node, "disk-reserve", &reserve.to_string());
        }
        for node in nodes {
            wait_until("the node applies the disk reserve", WAIT_TIMEOUT, || {
                let is_full = status(node, "disk_full");
                if is_full == (full == Some(node)) { Ok(()) } else { Err(is_full) }
            });
        }
    }

    /// Gives all keyspaces a quota of one byte, or removes their quotas.
    pub(super) fn set_quota_exceeded(&self, is_exceeded: bool) {
        let mut admin = self.connect(Node::Replica, User::Admin);
        for name in all_keyspaces() {
            let quota_bytes = Some(is_exceeded.into());
            let request = v1::AlterKeyspaceRequest { name, quota_bytes, ..Default::default() };
            call(&mut admin, "AlterKeyspace", &request);
        }
        let mut admin = self.connect(Node::Coordinator, User::Admin);
        wait_until("the coordinator applies the quotas", WAIT_TIMEOUT, || {
            let usage = scrape_metrics(&mut admin, "coterie_keyspace_quota_used_bytes");
            let is_full = |kind: &Kind| usage.get(&format!("{{keyspace=\"{kind}\"}}")) > Some(&0);
            let is_applied =
                if is_exceeded { Kind::ALL.iter().all(is_full) } else { usage.is_empty() };
            if is_applied { Ok(()) } else { Err(usage) }
        });
    }

    /// Uses up the writer's share of the coordinator's memory budget with an open Redis
    /// transaction, until the returned client is dropped.
    pub(super) fn exhaust_memory(&self) -> Client {
        /// An upper bound of the memory that a queued command needs in addition to its value.
        const OVERHEAD_BYTES: usize = 512;
        let mut client = self.connect(Node::Coordinator, User::Writer);
        client.redis("MULTI").expect("a transaction");
        // A command needs extra memory while it is received, so approach the limit in steps.
        let mut remaining = USER_SHARE_BYTES;
        while remaining > SPARE_MEMORY_BYTES / 2 {
            let bytes = remaining / 4;
            client.redis(&format!("SET k {}", "x".repeat(bytes))).expect("enough memory");
            remaining -= bytes + OVERHEAD_BYTES;
        }
        let mut admin = self.connect(Node::Coordinator, User::Admin);
        wait_until("the memory budget is exhausted", WAIT_TIMEOUT, || {
            let used = scrape_metrics(&mut admin, "coterie_pending_bytes ")[""] as usize;
            if used + SPARE_MEMORY_BYTES >= USER_SHARE_BYTES { Ok(()) } else { Err(used) }
        });
        client
    }

    /// Exhausts the rate limits of all keyspaces on the coordinator, or removes them.
    ///
    /// The limit is one byte per second, so one request with a long key exhausts it for minutes.
    pub(super) fn set_rate_limited(&self, is_limited: bool) {
        let mut admin = self.connect(Node::Coordinator, User::Admin);
        for name in all_keyspaces() {
            let limit_bytes_per_second = Some(is_limited.into());
            let request =
                v1::AlterKeyspaceRequest { name, limit_bytes_per_second, ..Default::default() };
            call(&mut admin, "AlterKeyspace", &request);
        }
        let prefix = "x".repeat(MAX_KEY_BYTES);
        for node in [Node::Coordinator, Node::Replica] {
            let mut client = self.connect(node, User::Writer);
            for keyspace in all_keyspaces() {
                wait_until("the node applies the rate limit", WAIT_TIMEOUT, || {
                    let outcome = client.http(&format!("GET /v1/kv/{keyspace}?prefix={prefix}"));
                    if outcome.is_err() == is_limited { Ok(()) } else { Err(outcome) }
                });
            }
        }
    }

    /// Restarts the coordinator, so that it receives the replica's messages [`REPLICA_DELAY`] late.
    pub(super) fn delay_replica(&mut self) {
        let node = &mut self.cluster.nodes[Node::Coordinator as usize];
        node.kill();
        node.spec.arguments.push(format!("--simulated-region-latency={REPLICA_DELAY}"));
        node.start();
        let address = node.spec.client_address;
        wait_until("the node listens", WAIT_TIMEOUT, || {
            std::net::TcpStream::connect(address).map(drop)
        });
        self.wait_until_serving(Node::Coordinator);
    }
}

fn all_keyspaces() -> impl Iterator<Item = String> {
    Kind::ALL.into_iter().flat_map(Kind::keyspaces)
}

/// Calls a method of the `Admin` service that must succeed, and returns its encoded response.
fn call(admin: &mut Client, method: &str, request: &impl Message) -> Vec<u8> {
    admin.grpc(&format!("Admin/{method}"), request.encode_to_vec()).expect(method)
}

/// Returns the samples whose lines start with `prefix`, by the text between the prefix and the
/// value.
pub(super) fn scrape_metrics(admin: &mut Client, prefix: &str) -> BTreeMap<String, u64> {
    let text = String::from_utf8(admin.http("GET /metrics").expect("metrics")).expect("text");
    let samples = text.lines().filter_map(|line| line.strip_prefix(prefix)).map(|sample| {
        let (labels, value) = sample.rsplit_once(' ').unwrap_or(("", sample));
        (labels.to_owned(), value.parse().expect("an integer"))
    });
    samples.collect()
}
