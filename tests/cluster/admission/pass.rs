//! One pass over the table: creates the keys, sends the requests, and checks their responses and
//! their effects.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use coterie_core::kv::RequestError;
use serde_json::Value;

use super::client::{Client, ErrorResponse, Outcome};
use super::report::Report;
use super::table::{Cell, Effect, Protocol, by_keyspace};
use super::testbed::{Node, Testbed, User};

/// The number of cells that share a client. A client sends its requests one at a time.
const CELLS_PER_CLIENT: usize = 64;

/// The number of cells that share a client when requests wait for a delayed replica.
const DELAYED_CELLS_PER_CLIENT: usize = 5;

/// An error, as each protocol reports it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    pub(super) code: &'static str,
    pub(super) http_status: u16,
    /// The first word of the Redis error.
    pub(super) redis_prefix: &'static str,
    /// Text that the message contains in all protocols.
    pub(super) text: &'static str,
}

impl Rejection {
    fn matches(&self, error: &ErrorResponse) -> bool {
        match error {
            ErrorResponse::Coded { code, message } => {
                code == self.code && message.contains(self.text)
            }
            ErrorResponse::Status(status) => *status == self.http_status,
            ErrorResponse::Redis(message) => {
                message.starts_with(self.redis_prefix) && message.contains(self.text)
            }
            ErrorResponse::Malformed(_) => false,
        }
    }
}

/// The expected outcome of one cell under a rule.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    /// The request succeeds. It changes its keys, unless it is a read.
    Success,
    /// The request fails with this error, and has no effect.
    Rejected(Rejection),
    /// The request fails with any error, and has no effect.
    AnyError,
    /// The request either fails with this error, or its response does not contain the stored value.
    NoValueOr(Rejection),
    /// The request times out. It may have taken effect.
    Timeout,
}

/// How the requests of a pass are sent.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) node: Node,
    pub(super) user: User,
    /// The value that the keys hold before the requests are sent.
    pub(super) stored_value: String,
    /// The value that the requests store.
    pub(super) value: String,
    /// Text that is appended to the keys in the requests.
    pub(super) key_padding: String,
    /// The timeout to set on gRPC and HTTP requests.
    pub(super) timeout_ms: Option<u64>,
    /// Whether the requests will wait for a delayed replica.
    pub(super) is_delayed: bool,
    /// The maximum number of times that a request is sent. See [`may_be_caused_by_load`].
    pub(super) max_attempts: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            node: Node::Coordinator,
            user: User::Writer,
            stored_value: "stored".to_owned(),
            value: "a-longer-value".to_owned(),
            key_padding: String::new(),
            timeout_ms: None,
            is_delayed: false,
            max_attempts: 1,
        }
    }
}

/// The listed rows of each cell's keys, in the order of the cells.
type Snapshot = Vec<Vec<Value>>;

/// The cells that one rule applies to, with keys that no other pass uses.
pub(super) struct Pass {
    rule: &'static str,
    options: Options,
    /// The common prefix of all keys.
    prefix: String,
    pub(super) cells: Vec<Cell>,
    expected: Vec<Expect>,
    before: Snapshot,
    /// The value of [`Testbed::flushing_passes`] when the keys were created.
    earlier_flushing_passes: usize,
}

impl Pass {
    /// Creates the keys of each cell for which `expect` returns an expectation.
    pub(super) fn prepare(
        testbed: &Testbed,
        rule: &'static str,
        options: Options,
        expect: &dyn Fn(&Cell) -> Option<Expect>,
    ) -> Pass {
        static PASSES: AtomicUsize = AtomicUsize::new(0);
        let prefix = format!("{}.", PASSES.fetch_add(1, Ordering::Relaxed));
        let all = Cell::all(&prefix).into_iter();
        let (expected, cells): (Vec<_>, Vec<_>) =
            all.filter_map(|cell| Some((expect(&cell)?, cell))).unzip();
        assert!(!cells.is_empty(), "{rule}: the rule applies to no cell");
        let mut client = testbed.connect(Node::Replica, User::Writer);
        for cells in by_keyspace(&cells) {
            let commands = cells.iter().flat_map(|cell| cell.setup_commands(&options.stored_value));
            let commands = commands.collect::<Vec<_>>().join("; ");
            if commands.is_empty() {
                continue;
            }
            client.send(Protocol::Redis, &cells[0].keyspace, &commands).expect("create the keys");
        }
        let earlier_flushing_passes = testbed.flushing_passes.load(Ordering::Relaxed);
        let before = Snapshot::new();
        let mut pass =
            Pass { rule, options, prefix, cells, expected, before, earlier_flushing_passes };
        pass.before = pass.take_snapshot(&mut client);
        pass
    }

    /// Sends the requests of all cells, and returns their outcomes in the order of the cells.
    pub(super) fn send_all(&self, testbed: &Testbed) -> Vec<Outcome> {
        let Options { node, user, timeout_ms, is_delayed, .. } = self.options;
        let count = if is_delayed { DELAYED_CELLS_PER_CLIENT } else { CELLS_PER_CLIENT };
        // Connect all clients first, because a burst of TLS handshakes would stall the requests.
        let connect = |_| {
            let mut client = testbed.connect(node, user);
            client.timeout_ms = timeout_ms;
            client
        };
        let clients: Vec<Client> = self.cells.chunks(count).map(connect).collect();
        let chunks = self.cells.chunks(count).zip(self.expected.chunks(count));
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (mut client, (cells, expected)) in clients.into_iter().zip(chunks) {
                threads.push(scope.spawn(move || -> Vec<Outcome> {
                    let send = |(cell, expected): (&Cell, &Expect)| {
                        self.send_with_retries(&mut client, cell, *expected)
                    };
                    cells.iter().zip(expected).map(send).collect()
                }));
            }
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
        })
    }

    pub(super) fn send(&self, client: &mut Client, cell: &Cell) -> Outcome {
        let request = cell.request(&self.options.value, &self.options.key_padding);
        client.send(cell.row.protocol, &cell.keyspace, &request)
    }

    /// Sends a request, and retries outcomes that a busy machine can cause.
    fn send_with_retries(&self, client: &mut Client, cell: &Cell, expected: Expect) -> Outcome {
        for _ in 1..self.options.max_attempts {
            let outcome = self.send(client, cell);
            if !may_be_caused_by_load(expected, &outcome) {
                return outcome;
            }
        }
        self.send(client, cell)
    }

    /// Compares the outcome and the effect of each request with its expectation.
    pub(super) fn check(&self, testbed: &Testbed, outcomes: &[Outcome], report: &mut Report) {
        if self.cells.iter().any(|cell| cell.row.effect == Effect::Flush) {
            assert_eq!(
                testbed.flushing_passes.fetch_add(1, Ordering::Relaxed),
                self.earlier_flushing_passes,
                "{}: another pass has flushed the keys of this one; prepare it later",
                self.rule
            );
        }
        let after = self.take_snapshot(&mut testbed.connect(Node::Replica, User::Writer));
        for (index, cell) in self.cells.iter().enumerate() {
            let has_changed = self.before[index] != after[index];
            let outcome = &outcomes[index];
            if let Some(problem) =
                self.find_problem(cell, self.expected[index], outcome, has_changed)
            {
                let detail = outcome.as_ref().err().map(|error| format!("{error:?}"));
                report.add(self.rule, cell, &problem, &detail.unwrap_or_default());
            }
        }
    }

    fn find_problem(
        &self,
        cell: &Cell,
        expected: Expect,
        outcome: &Outcome,
        has_changed: bool,
    ) -> Option<String> {
        let problem = match (expected, outcome) {
            (Expect::Success, Err(_)) => "must succeed, but failed:".to_owned(),
            (Expect::Success, Ok(_))
                if !matches!(cell.row.effect, Effect::Read | Effect::Prepare) =>
            {
                return (!has_changed).then(|| "succeeded, but had no effect".to_owned());
            }
            (Expect::Rejected(rejection), Ok(_)) => {
                format!("must fail with {}, but succeeded", rejection.code)
            }
            (Expect::Rejected(rejection) | Expect::NoValueOr(rejection), Err(error))
                if !rejection.matches(error) =>
            {
                format!("must fail with {}, but the error is:", rejection.code)
            }
            (Expect::NoValueOr(rejection), Ok(response))
                if response.len() >= self.options.stored_value.len() =>
            {
                format!("must fail with {}, but returned the value", rejection.code)
            }
            (Expect::AnyError | Expect::Timeout, Ok(_)) => "must fail, but succeeded".to_owned(),
            (Expect::Timeout, Err(error)) if is_timeout(error) => return None,
            (Expect::Timeout, Err(_)) => "must time out, but the error is:".to_owned(),
            _ if has_changed => "must have no effect, but changed its keys".to_owned(),
            _ => return None,
        };
        Some(problem)
    }

    /// Lists the keys of all cells with their versions. Every write changes a version.
    fn take_snapshot(&self, client: &mut Client) -> Snapshot {
        let mut snapshot = Snapshot::new();
        for cells in by_keyspace(&self.cells) {
            let keyspace = &cells[0].keyspace;
            let path =
                format!("/v1/kv/{keyspace}?prefix={}&keys_only=true&limit=1000", self.prefix);
            let page = client.get_json(&path);
            assert!(page["cursor"].is_null(), "the keys of {keyspace} must fit in one page");
            let mut rows_by_prefix: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
            for row in page["rows"].as_array().expect("rows") {
                let prefix = row["key"].as_str().and_then(|key| key.split_inclusive(':').next());
                rows_by_prefix.entry(prefix.expect("a key")).or_default().push(row.clone());
            }
            let rows = |cell: &Cell| rows_by_prefix.remove(&*cell.prefix).unwrap_or_default();
            snapshot.extend(cells.iter().map(rows));
        }
        snapshot
    }
}

/// Returns whether a stalled coordinator explains an unexpected outcome of a request to a delayed
/// replica. A request that really breaks a rule does so in every attempt.
fn may_be_caused_by_load(expected: Expect, outcome: &Outcome) -> bool {
    match (expected, outcome) {
        // A coordinator that stalls for the whole delay finds the replica's response before it
        // notices the deadline, and rightly uses that response.
        (Expect::Timeout, outcome) => !outcome.as_ref().is_err_and(is_timeout),
        // Recovery cancels a transaction across shards that takes more than a second.
        (Expect::Success, Err(ErrorResponse::Redis(message))) => {
            message.ends_with(&RequestError::Conflict.to_string())
        }
        _ => false,
    }
}

fn is_timeout(error: &ErrorResponse) -> bool {
    match error {
        // A transaction across shards that is cancelled at its deadline reports `no_leader`.
        ErrorResponse::Coded { code, .. } => code == "timeout" || code == "no_leader",
        ErrorResponse::Status(status) => *status == 504,
        ErrorResponse::Redis(message) => message.contains("timed out"),
        ErrorResponse::Malformed(_) => false,
    }
}
