//! Tests every admission rule against every data request, in every protocol and every kind of
//! keyspace.
//!
//! `admission/requests.txt` lists the requests. A *cell* is one request in one kind of keyspace.
//! Each function below tests one rule: it sets up the cluster and defines the expected outcome for
//! each cell. It then makes one or more *passes* over the table. A pass checks the response to each
//! request, and whether the request changed its keys.
//!
//! The test fails if an operation is missing from the table, and reports all failing cells
//! together.

mod client;
mod coverage;
mod pass;
pub(crate) mod protobuf;
mod records;
mod report;
mod shares;
mod table;
mod testbed;

use self::pass::{Expect, Options, Pass, Rejection};
use self::records::{count_served_requests, send_and_check_records};
use self::report::Report;
use self::table::{Cell, Effect, Protocol};
use self::testbed::{MAX_KEY_BYTES, MAX_VALUE_BYTES, Node, Testbed, User};
use crate::traces::FakeOtlpCollector;

const UNAUTHENTICATED: Rejection =
    Rejection { code: "unauthenticated", http_status: 401, redis_prefix: "NOAUTH", text: "" };
const DENIED: Rejection =
    Rejection { code: "permission_denied", http_status: 403, redis_prefix: "NOPERM", text: "" };
const KEY_TOO_LARGE: Rejection =
    Rejection { code: "too_large", http_status: 413, redis_prefix: "ERR", text: "--max-key-size" };
const VALUE_TOO_LARGE: Rejection = Rejection { text: "--max-value-size", ..KEY_TOO_LARGE };
const DISK_FULL: Rejection =
    Rejection { code: "disk_full", http_status: 507, redis_prefix: "OOM", text: "" };
const QUOTA_EXCEEDED: Rejection =
    Rejection { code: "quota_exceeded", text: "storage quota", ..DISK_FULL };
const OUT_OF_MEMORY: Rejection = Rejection {
    code: "overloaded",
    http_status: 429,
    redis_prefix: "TRYAGAIN",
    text: "--max-pending-bytes",
};
const RATE_LIMITED: Rejection =
    Rejection { code: "rate_limited", text: "rate limit", ..OUT_OF_MEMORY };

/// A timeout that is much shorter than the delay of the replica.
const SHORT_TIMEOUT_MS: u64 = 50;

/// How often the deadline checks may send a request while other tests can stall the coordinator.
const MAX_ATTEMPTS_UNDER_LOAD: usize = 4;

#[test]
fn every_request_obeys_every_rule() {
    check_all_rules(MAX_ATTEMPTS_UNDER_LOAD);
}

/// Detects an intermittently missed deadline, which retries would hide.
#[test]
#[ignore = "must not share the CPUs with other tests; run by cargo xtask extended"]
fn every_request_obeys_every_rule_without_retries() {
    check_all_rules(1);
}

fn check_all_rules(max_deadline_attempts: usize) {
    let collector = FakeOtlpCollector::start();
    let mut rules = Rules { testbed: Testbed::start(&collector), report: Report::default() };
    let mut admin = rules.testbed.connect(Node::Coordinator, User::Admin);
    coverage::check_table_is_complete(&mut admin, &mut rules.report);
    rules.check_metrics_audit_and_traces(collector);
    rules.check_unsupported_cells();
    rules.check_permissions();
    rules.check_sizes();
    rules.check_disk_space();
    rules.check_quotas();
    rules.check_memory();
    rules.check_rate_limits();
    // This rule runs last, because it does not undo the replica's delay.
    rules.check_deadlines(max_deadline_attempts);
    rules.report.assert_no_failures();
}

struct Rules {
    testbed: Testbed,
    report: Report,
}

impl Rules {
    /// Checks that requests are recorded. Stops the collector afterward, so that it does not slow
    /// down the other rules.
    fn check_metrics_audit_and_traces(&mut self, collector: FakeOtlpCollector) {
        let rule = "A request succeeds in the keyspaces that its row lists";
        let pass = self.prepare(rule, Options::default(), &|_| Some(Expect::Success));
        let outcomes = send_and_check_records(&self.testbed, &collector, &pass, &mut self.report);
        pass.check(&self.testbed, &outcomes, &mut self.report);
    }

    /// Checks the cells that are marked as unsupported. The other rules skip these cells, so a
    /// wrongly marked cell would go untested.
    fn check_unsupported_cells(&mut self) {
        let rule = "A request fails in the keyspaces that its row does not list";
        let pass = Pass::prepare(&self.testbed, rule, Options::default(), &|cell| {
            (!cell.is_supported()).then_some(Expect::AnyError)
        });
        self.run(&pass);
    }

    fn check_permissions(&mut self) {
        let denied = Expect::Rejected(DENIED);
        let sent_by = |user| Options { user, ..Options::default() };
        self.check("Every request needs credentials", sent_by(User::Anonymous), &|_| {
            Some(Expect::Rejected(UNAUTHENTICATED))
        });
        let mut admin = self.testbed.connect(Node::Coordinator, User::Admin);
        let served = count_served_requests(&mut admin);
        self.check("Permissions for other keys grant nothing", sent_by(User::Outsider), &|_| {
            Some(denied)
        });
        assert_eq!(count_served_requests(&mut admin), served, "a denied request is counted as ok");
        self.check(
            "The read permission grants exactly the reads",
            sent_by(User::Reader),
            &|cell| Some(if cell.row.effect == Effect::Read { Expect::Success } else { denied }),
        );
        // Whether a write also needs the read permission depends on what its response reveals.
        // `access.rs` tests that.
        self.check("The write permission grants no reads", sent_by(User::Loader), &|cell| {
            (cell.row.effect == Effect::Read).then_some(denied)
        });
    }

    fn check_sizes(&mut self) {
        let options = Options { key_padding: "x".repeat(MAX_KEY_BYTES), ..Options::default() };
        self.check("Keys above --max-key-size are rejected", options, &|cell| {
            cell.row.names_keys().then_some(Expect::Rejected(KEY_TOO_LARGE))
        });
        let options = Options { value: "x".repeat(MAX_VALUE_BYTES + 1), ..Options::default() };
        self.check("Values above --max-value-size are rejected", options, &|cell| {
            cell.row.mentions("$value").then_some(Expect::Rejected(VALUE_TOO_LARGE))
        });
    }

    fn check_disk_space(&mut self) {
        let by_effect = |cell: &Cell| match cell.row.effect {
            Effect::Add => Some(Expect::Rejected(DISK_FULL)),
            Effect::Read | Effect::Prepare | Effect::Remove | Effect::Flush => {
                Some(Expect::Success)
            }
        };
        self.testbed.set_full_disk(Some(Node::Coordinator));
        let rule = "A full disk on a coordinator that is not a replica rejects nothing";
        self.check(rule, Options::default(), &|_| Some(Expect::Success));

        let forwarded = "A full disk on the replica rejects exactly the requests that add data";
        let local = "A full disk on the replica does the same for requests that it coordinates";
        // Each pass also flushes the keys of other passes, so a pass must create its keys just
        // before it runs, while the disk has free space.
        for (rule, node) in [(forwarded, Node::Coordinator), (local, Node::Replica)] {
            let pass = self.prepare(rule, Options { node, ..Options::default() }, &by_effect);
            self.testbed.set_full_disk(Some(Node::Replica));
            self.run(&pass);
            self.testbed.set_full_disk(None);
        }
    }

    fn check_quotas(&mut self) {
        let rule = "A full quota rejects the requests that add data, except those of job workers";
        let pass = self.prepare(rule, Options::default(), &|cell| match cell.row.effect {
            Effect::Add if cell.row.mentions("XGROUP") => Some(Expect::Success),
            Effect::Add => Some(Expect::Rejected(QUOTA_EXCEEDED)),
            // A shard recognizes these requests in the same way as on a full disk.
            _ if cell.kind.is_strong() && cell.row.protocol == Protocol::Redis => None,
            Effect::Read | Effect::Prepare | Effect::Remove | Effect::Flush => {
                Some(Expect::Success)
            }
        });
        self.testbed.set_quota_exceeded(true);
        self.run(&pass);
        self.testbed.set_quota_exceeded(false);
    }

    fn check_memory(&mut self) {
        let large_value = "x".repeat(MAX_VALUE_BYTES - 1024);
        let rule = "Large requests need memory from --max-pending-bytes";
        let options = Options { value: large_value.clone(), ..Options::default() };
        let writes = self.prepare(rule, options, &|cell| {
            cell.row.mentions("$value").then_some(Expect::Rejected(OUT_OF_MEMORY))
        });
        let rule = "Large responses to reads need memory from --max-pending-bytes";
        let options = Options { stored_value: large_value, ..Options::default() };
        let reads = self.prepare(rule, options, &|cell| {
            // The reply to a command that can write may exceed the budget, because a client cannot
            // safely retry it.
            let can_write = cell.row.mentions("EVAL ") || cell.row.mentions("SORT ");
            let is_read_only = cell.row.effect == Effect::Read && !can_write;
            is_read_only.then_some(Expect::NoValueOr(OUT_OF_MEMORY))
        });

        let _memory = self.testbed.exhaust_memory();
        self.run(&writes);
        self.run(&reads);
    }

    fn check_rate_limits(&mut self) {
        let rule = "An exhausted rate limit rejects every request";
        let pass =
            self.prepare(rule, Options::default(), &|_| Some(Expect::Rejected(RATE_LIMITED)));
        self.testbed.set_rate_limited(true);
        let outcomes = pass.send_all(&self.testbed);
        self.testbed.set_rate_limited(false);
        pass.check(&self.testbed, &outcomes, &mut self.report);
    }

    /// The replica responds long after the deadline, so a request that ignores its deadline
    /// succeeds. No check depends on how long a request takes. Inspections and preparations are
    /// skipped, because they succeed even if no replica responds.
    fn check_deadlines(&mut self, max_attempts: usize) {
        let needs_no_replica = |cell: &Cell| {
            cell.row.effect == Effect::Prepare
                || cell.row.template.to_lowercase().contains("/inspect")
        };
        let delayed = Options { is_delayed: true, max_attempts, ..Options::default() };
        let rule = "A request fails at the deadline that its client sets";
        let options = Options { timeout_ms: Some(SHORT_TIMEOUT_MS), ..delayed.clone() };
        let explicit = self.prepare(rule, options, &|cell| {
            // Redis commands and HTTP watches cannot have a timeout. A scan's timeout applies to
            // the whole stream, so the client enforces it.
            let has_timeout = cell.row.protocol != Protocol::Redis
                && !cell.row.mentions("watch=true")
                && !cell.row.mentions("Kv/Scan");
            (has_timeout && !needs_no_replica(cell)).then_some(Expect::Timeout)
        });
        let rule = "--request-timeout applies, but Redis commands outlast a failover of the leader";
        let default = self.prepare(rule, delayed, &|cell| {
            let outlasts_failover = cell.row.protocol == Protocol::Redis && cell.kind.is_strong();
            let expected = if outlasts_failover { Expect::Success } else { Expect::Timeout };
            (!needs_no_replica(cell)).then_some(expected)
        });

        self.testbed.delay_replica();
        self.run(&explicit);
        let timeout = format!("{SHORT_TIMEOUT_MS}ms");
        self.testbed.change_setting(Node::Coordinator, "request-timeout", &timeout);
        self.run(&default);
    }

    /// Makes one pass over the supported cells in the current condition of the cluster.
    fn check(
        &mut self,
        rule: &'static str,
        options: Options,
        expect: &dyn Fn(&Cell) -> Option<Expect>,
    ) {
        let pass = self.prepare(rule, options, expect);
        self.run(&pass);
    }

    /// Prepares a pass over the supported cells for which `expect` returns an expectation.
    fn prepare(
        &self,
        rule: &'static str,
        options: Options,
        expect: &dyn Fn(&Cell) -> Option<Expect>,
    ) -> Pass {
        Pass::prepare(&self.testbed, rule, options, &|cell| {
            expect(cell).filter(|_| cell.is_supported())
        })
    }

    fn run(&mut self, pass: &Pass) {
        let outcomes = pass.send_all(&self.testbed);
        pass.check(&self.testbed, &outcomes, &mut self.report);
    }
}
