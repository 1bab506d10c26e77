//! The operations that `breadth` times.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::LocalBoxFuture;

use crate::compare::breadth::redis::Expected::{Each, One, Written};
use crate::compare::breadth::report::{Growth, Row};
use crate::compare::breadth::site::{Interface, Site};
use crate::compare::breadth::testbed::Data::{
    self, Feed, Fields, LargeRows, List, NoCluster, Queue, Rows, Scratch, SortedSet,
};
use crate::compare::breadth::{cli, membership, python, redis, store, updates, watch};
use crate::compare::plan::{KeyspaceKind, Product};

/// The most that a watch event may take, as a multiple of its time in etcd.
const MAX_EVENT_RATIO: f64 = 3.0;

const QUORUM: &[KeyspaceKind] = &[KeyspaceKind::Quorum];
const STRONG: &[KeyspaceKind] = &[KeyspaceKind::Strong];
const DATABASE: &[KeyspaceKind] = &[KeyspaceKind::Database];
const BOTH_MODES: &[KeyspaceKind] = &[KeyspaceKind::Quorum, KeyspaceKind::Strong];
const QUORUM_AND_DATABASE: &[KeyspaceKind] = &[KeyspaceKind::Quorum, KeyspaceKind::Database];
const ALL_MODES: &[KeyspaceKind] =
    &[KeyspaceKind::Quorum, KeyspaceKind::Strong, KeyspaceKind::Database];

/// Takes one sample, and returns the duration of the part that is compared.
pub(super) type Work = for<'a> fn(&'a mut Site) -> LocalBoxFuture<'a, Result<Duration>>;

/// Creates a [`Work`] from an async function, and its arguments after the site.
macro_rules! work {
    ($function:path $(, $argument:expr)*) => {
        |site| Box::pin($function(site $(, $argument)*))
    };
}

/// Creates a [`Work`] from a Redis command and its expected reply.
macro_rules! command {
    ($pattern:literal, $expected:expr) => {
        work!(redis::run, $pattern, $expected)
    };
}

/// What an operation is compared with.
#[derive(Clone, Copy)]
pub(super) enum Peer {
    None,
    /// The same work on another product.
    Product(Product),
    /// Other work on the same cluster.
    Own {
        name: &'static str,
        data: Data,
        work: Work,
    },
}

#[derive(Clone, Copy)]
pub(super) struct Operation {
    pub(super) name: &'static str,
    pub(super) interface: Interface,
    pub(super) modes: &'static [KeyspaceKind],
    /// The larger size.
    size: u32,
    pub(super) growth: Growth,
    pub(super) data: Data,
    pub(super) work: Work,
    pub(super) peer: Peer,
    max_ratio: Option<f64>,
}

/// Returns an operation whose work is proportional to its size. By default, an operation runs over
/// gRPC in both modes, and is compared with etcd.
fn linear(name: &'static str, size: u32, data: Data, work: Work) -> Operation {
    Operation {
        name,
        interface: Interface::Grpc,
        modes: BOTH_MODES,
        size,
        growth: Growth::Work,
        data,
        work,
        peer: Peer::Product(Product::Etcd),
        max_ratio: None,
    }
}

/// Returns an operation whose size is the amount of data that it does not need.
fn constant(name: &'static str, size: u32, data: Data, work: Work) -> Operation {
    Operation { growth: Growth::UnrelatedData, ..linear(name, size, data, work) }
}

/// Returns an operation that has no size.
fn fixed(name: &'static str, data: Data, work: Work) -> Operation {
    Operation { growth: Growth::Fixed, ..linear(name, 1, data, work) }
}

impl Operation {
    fn only(self, modes: &'static [KeyspaceKind]) -> Operation {
        Operation { modes, ..self }
    }

    fn against(self, name: &'static str, data: Data, work: Work) -> Operation {
        Operation { peer: Peer::Own { name, data, work }, ..self }
    }

    fn without_peer(self) -> Operation {
        Operation { peer: Peer::None, ..self }
    }

    /// Returns a row without results for each mode. `size` overrides the operation's size.
    pub(super) fn rows(&self, size: Option<u32>) -> Vec<Row> {
        let size = size.unwrap_or(self.size);
        let peer = match self.peer {
            Peer::None => "",
            Peer::Product(product) => product.name(),
            Peer::Own { name, .. } => name,
        };
        let row = |&keyspace| Row {
            operation: self.name.to_owned(),
            interface: self.interface.name().to_owned(),
            keyspace,
            peer: peer.to_owned(),
            sizes: [size / 10, size],
            growth: self.growth,
            max_ratio: self.max_ratio,
            outcomes: BTreeMap::new(),
        };
        self.modes.iter().map(row).collect()
    }
}

fn through(interface: Interface, operations: Vec<Operation>) -> Vec<Operation> {
    operations.into_iter().map(|operation| Operation { interface, ..operation }).collect()
}

/// Returns the suites, each of which gets new clusters. Reads come first in a suite, because writes
/// leave background work behind.
pub(super) fn suites() -> Vec<Vec<Operation>> {
    let keys = [
        reads(),
        through(Interface::Http, reads()),
        through(Interface::Python, python_operations()),
        through(Interface::Cli, cli_requests()),
        writes(),
        through(Interface::Http, writes()),
        through(Interface::Rust, rust_operations()),
        grpc_operations(),
    ];
    vec![keys.concat(), redis_operations(), through(Interface::Cli, bulk_operations())]
}

fn reads() -> Vec<Operation> {
    vec![
        constant("Get", 20_000, Rows, work!(store::get, 1)),
        linear("Batch get", 1000, Rows, work!(store::get_many)),
        constant("List ten keys of a prefix", 20_000, Rows, work!(store::list_prefix)),
        constant("List the first 100 keys", 20_000, Rows, work!(store::list, 100)),
        linear("Scan", 20_000, Rows, work!(store::list, 0)),
        linear("Count", 20_000, Rows, work!(store::count)),
    ]
}

fn writes() -> Vec<Operation> {
    vec![
        constant("Put", 20_000, Rows, work!(store::put, 1)),
        linear("Batch put", 1000, Scratch, work!(store::put_many)),
        linear("Delete a range", 10_000, Scratch, work!(store::delete_range)),
    ]
}

fn grpc_operations() -> Vec<Operation> {
    let event = constant("Watch event", 100_000, Feed, work!(watch::event_delay));
    vec![
        constant("315 gets by 63 callers", 20_000, Rows, work!(store::get, 63)),
        constant("315 puts by 63 callers", 20_000, Rows, work!(store::put, 63)),
        constant("Compare-and-set", 20_000, Rows, work!(updates::compare_and_set)).only(STRONG),
        constant("Conditional update", 20_000, Rows, work!(updates::conditional_update))
            .only(STRONG),
        constant("Read one field", 5000, Fields, work!(updates::read_field)).against(
            "Get",
            Rows,
            work!(store::get, 1),
        ),
        constant("Update one field", 5000, Fields, work!(updates::update_field)).against(
            "Put",
            Rows,
            work!(store::put, 1),
        ),
        constant("Update a new record", 5000, Fields, work!(updates::update_new_records, 1))
            .against("Put", Rows, work!(store::put, 1)),
        constant("315 updates by 63 callers", 5000, Fields, work!(updates::update_new_records, 63))
            .against("Puts", Rows, work!(store::put, 63)),
        linear("Atomic batch", 1000, Scratch, work!(updates::atomic_batch)),
        linear("Transaction across shards", 100, Scratch, work!(updates::transaction)).only(STRONG),
        linear("Transfers among ten accounts", 500, Scratch, work!(updates::transfers))
            .only(STRONG),
        constant("First key after deletes", 20_000, Queue, work!(store::head_of_queue)),
        linear("Watch snapshot", 100_000, Feed, work!(watch::snapshot)),
        Operation { max_ratio: Some(MAX_EVENT_RATIO), ..event },
        linear("Watch since a time", 10_000, Feed, work!(watch::replay)),
        linear("Count values of 10 kB", 5000, LargeRows, work!(store::count)),
    ]
}

fn rust_operations() -> Vec<Operation> {
    vec![
        linear("Add keys to a lease", 400, Scratch, work!(updates::lease_keys)).only(STRONG),
        linear("`delete_many`", 1000, Scratch, work!(updates::delete_many)),
    ]
}

fn python_operations() -> Vec<Operation> {
    vec![
        constant("Get", 20_000, Rows, work!(python::run, "get")),
        constant("160 async gets by 32 callers", 20_000, Rows, work!(python::run, "async_gets"))
            .against("Bare stub", Rows, work!(python::run_with, "stub", "async_gets")),
        linear("`get_many`", 1000, Rows, work!(python::run, "get_many")).against(
            "Bare stub",
            Rows,
            work!(python::run_with, "stub", "get_many"),
        ),
        linear("Scan", 20_000, Rows, work!(python::run, "scan")),
        constant("Put", 20_000, Rows, work!(python::run, "put")),
        linear("`put_many`", 1000, Scratch, work!(python::run, "put_many")),
        linear("`delete_many`", 1000, Scratch, work!(python::run, "delete_many")),
        linear("Add keys to a lease", 400, Scratch, work!(python::run, "lease_keys")).only(STRONG),
        linear("Threads contend for a lock", 40, Scratch, work!(python::run, "lock")).only(STRONG),
    ]
}

fn cli_requests() -> Vec<Operation> {
    vec![
        constant("Get", 20_000, Rows, work!(cli::get)),
        constant("Put", 20_000, Rows, work!(cli::put)),
    ]
}

fn redis_operations() -> Vec<Operation> {
    let in_all_modes =
        [
            constant("`GET`", 20_000, Rows, command!("GET $key", One("$value"))),
            linear("`SCAN`", 20_000, Rows, work!(redis::scan, false)),
            linear("`SCAN` through a load balancer", 20_000, Rows, work!(redis::scan, true))
                .against("One node", Rows, work!(redis::scan, false)),
            linear("`MGET`", 100, Rows, work!(redis::get_all, "MGET")),
            linear("Pipeline of `GET`", 100, Rows, work!(redis::get_all, "GET")),
            constant("`SET`", 20_000, Rows, command!("SET $key $value", Written("OK"))),
            linear("`MSET`", 100, Scratch, work!(redis::set_all, "MSET")),
            linear("Pipeline of `SET`", 100, Scratch, work!(redis::set_all, "SET")),
        ];
    let collections = [
        constant("`HGET`", 100_000, Fields, command!("HGET $name $key", One("$value"))),
        linear("`HGETALL`", 100_000, Fields, command!("HGETALL $name", Each(2))),
        constant("`HSET`", 100_000, Fields, command!("HSET $name $key $value", Written("0"))),
        linear("`LRANGE`", 100_000, List, command!("LRANGE $name 0 -1", Each(1))),
        linear("`LPOS`", 100_000, List, command!("LPOS $name $last", One("$last_index"))),
        linear("`LREM`", 100_000, List, command!("LREM $name 0 missing", Written("0"))),
        constant("`ZRANK`", 20_000, SortedSet, command!("ZRANK $name $key", One("$index"))),
        linear("`ZRANGE`", 20_000, SortedSet, command!("ZRANGE $name 0 -1", Each(1))),
    ];
    let on_all_keys = [
        linear("`KEYS`", 100_000, Rows, command!("KEYS *", Each(1))),
        linear("`DBSIZE`", 100_000, Rows, command!("DBSIZE", One("$size"))),
        linear("`FLUSHDB`", 100_000, Rows, work!(redis::flush)),
    ];
    let mut all = Vec::new();
    all.extend(in_all_modes.map(|operation| operation.only(ALL_MODES)));
    all.extend(collections.map(|operation| operation.only(DATABASE)));
    all.extend(on_all_keys.map(|operation| operation.only(QUORUM_AND_DATABASE)));
    for operation in &mut all {
        if let Peer::Product(product) = &mut operation.peer {
            *product = Product::Valkey;
        }
    }
    through(Interface::Redis, all)
}

/// Backups come before imports, because a snapshot of etcd includes all its keys.
fn bulk_operations() -> Vec<Operation> {
    vec![
        fixed("Start a cluster", NoCluster, work!(membership::start)).only(QUORUM),
        linear("CPU time of a join", 60, NoCluster, work!(membership::join, true))
            .against("One keyspace", NoCluster, work!(membership::join, false))
            .only(QUORUM),
        linear("Export", 100_000, Rows, work!(cli::export, &[])),
        linear("Export CSV", 100_000, Rows, work!(cli::export, &["--format=csv"])),
        linear("Back up", 100_000, Rows, work!(cli::back_up)),
        linear("Restore", 100_000, Rows, work!(cli::restore)),
        constant("Create a keyspace", 100_000, Rows, work!(cli::new_keyspace, &[]))
            .without_peer()
            .only(QUORUM),
        constant("Create a keyspace", 100_000, Rows, work!(cli::new_keyspace, &["--mode=strong"]))
            .without_peer()
            .only(STRONG),
        constant("Drop and undrop", 100_000, Rows, work!(cli::drop_and_undrop)).without_peer(),
        linear("Reshard", 100_000, Rows, work!(cli::reshard)).without_peer().only(STRONG),
        linear("Import CSV", 100_000, Scratch, work!(cli::import, true)),
        linear("Import an export", 100_000, Scratch, work!(cli::import, false)),
    ]
}
