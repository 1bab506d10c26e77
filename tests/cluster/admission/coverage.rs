//! Checks that the table is complete.
//!
//! The operations come from the protobuf descriptors, the OpenAPI document and the reply to the
//! Redis command `COMMAND LIST`. Each one needs a row in `requests.txt` or an entry in [`EXEMPT`].

use std::collections::BTreeSet;

use serde_json::Value;

use super::client::Client;
use super::protobuf;
use super::report::Report;
use super::table::{Protocol, ROWS, Row, split_word};

/// The operations that are not data requests, separated by commas, with the reason.
const EXEMPT: &[(&str, &str)] = &[
    (
        "They report on the cluster or change it, and access no keys. `access.rs` tests them.",
        "Admin/Status, Admin/Overview, Admin/Events, Admin/Ring, Admin/Owners, Admin/ListSettings, \
         Admin/ChangeSetting, Admin/PlanRing, Admin/ChangeRing, Admin/FinalizeUpgrade, \
         Admin/CreateJoinToken, Admin/GetCa, Admin/RotateCa, Admin/Transfers, Admin/ListKeyspaces, \
         Admin/CreateKeyspace, Admin/AlterKeyspace, Admin/DropKeyspace, Admin/Groups, \
         Admin/SetReadOnly, Admin/ReshardKeyspace, Admin/UndropKeyspace, \
         Admin/TransferLeader, Admin/CheckStop, Admin/DrainNode, Admin/RecoverGroups, \
         Admin/ResetGroupTime, Admin/LogIn, Admin/WhoAmI, Admin/ListUsers, Admin/ChangeUser, \
         Admin/DropUser, Admin/ListRoles, Admin/ChangeRole, Admin/DropRole, Admin/ListTokens, \
         Admin/CreateToken, Admin/DropToken, Admin/Deny, Admin/EnableAuth, GET /v1/admin/events, \
         GET /healthz, GET /metrics, GET /v1/admin/overview, GET /readyz, GET /v1/admin/ring, GET /v1/admin/status, \
         GET /v1/admin/stop-check, GET /v1/admin/transfers, GET /v1/admin/keyspaces, GET /v1/admin/whoami",
    ),
    (
        "They manage background work, which has its own permissions and pacing.",
        "Admin/Repair, Admin/RunBackup, Admin/ListBackups, Admin/DeleteBackup, \
         Admin/ScheduleBackups, GET /v1/admin/backups, GET /v1/admin/backup-schedules",
    ),
    ("It tunnels a connection to another node, which admits the requests.", "Admin/Relay"),
    ("They serve static files.", "GET /, GET /openapi.json, GET /ui, GET /ui/{file}"),
    (
        "They are aliases of `/v1/kv/default/{key}`, with the same handler.",
        "GET /kv/{key}, HEAD /kv/{key}, PUT /kv/{key}, DELETE /kv/{key}",
    ),
    (
        "They manage the connection.",
        "ASKING, AUTH, CLIENT, DISCARD, ECHO, HELLO, PING, QUIT, READONLY, READWRITE, RESET, \
         SELECT",
    ),
    (
        "They report on the node or manage its script cache.",
        "CLUSTER, COMMAND, CONFIG, INFO, ROLE, SCRIPT, SENTINEL, TIME, WAIT",
    ),
    (
        "Messages are not stored and belong to no keyspace. `redis/pubsub.rs` tests their limits.",
        "PSUBSCRIBE, PUBLISH, PUBSUB, PUNSUBSCRIBE, SPUBLISH, SSUBSCRIBE, SUBSCRIBE, SUNSUBSCRIBE, \
         UNSUBSCRIBE",
    ),
];

/// An operation of the client API.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Operation {
    /// The gRPC method, the HTTP method and path, or the Redis command.
    route: String,
    /// If the route has several operations, the text that selects this one in a request.
    selector: String,
}

impl Operation {
    fn new(route: &str, selector: &str) -> Operation {
        Operation { route: route.to_owned(), selector: selector.to_owned() }
    }

    fn is_covered_by(&self, row: &Row) -> bool {
        row.mentions(&self.selector) && routes_of(row).contains(&self.route)
    }
}

/// Reports every operation that has neither a row nor an exemption, and every stale exemption.
pub(super) fn check_table_is_complete(client: &mut Client, report: &mut Report) {
    const RULE: &str = "Every operation has a row in requests.txt, or an exemption in coverage.rs";
    let mut operations = grpc_operations();
    operations.extend(http_operations(&client.get_json("/openapi.json")));
    operations.extend(redis_operations(client));
    let exempt: BTreeSet<&str> = EXEMPT.iter().flat_map(|(_, routes)| routes.split(", ")).collect();
    for operation in &operations {
        let has_row = ROWS.iter().any(|row| operation.is_covered_by(row));
        if !has_row && !exempt.contains(&*operation.route) {
            let Operation { route, selector } = operation;
            report.add_for_operation(RULE, &format!("{route} {selector}"), "is missing");
        }
    }
    // Checking the other direction also proves that all three sources were understood.
    let listed = ROWS.iter().flat_map(routes_of).chain(exempt.into_iter().map(str::to_owned));
    for route in listed.filter(|route| !operations.contains(&Operation::new(route, ""))) {
        report.add_for_operation(RULE, &route, "is listed, but the node does not serve it");
    }
}

/// Returns the routes that the request of a row uses.
fn routes_of(row: &Row) -> Vec<String> {
    let (method, rest) = split_word(row.template);
    match row.protocol {
        Protocol::Grpc => vec![method.to_owned()],
        Protocol::GrpcPipeline => {
            let field = protobuf::pipeline_field(method).expect("a method for pipelines");
            vec!["Kv/Pipeline".to_owned(), format!("Kv/Pipeline {field}")]
        }
        Protocol::Http => {
            let path = rest.split([' ', '?']).next().unwrap_or_default();
            let segments = path.split('/').map(|segment| match segment {
                "$keyspace" => "{keyspace}",
                _ if segment.starts_with('$') => "{key}",
                _ => segment,
            });
            vec![format!("{method} {}", segments.collect::<Vec<_>>().join("/"))]
        }
        Protocol::Redis => {
            row.template.split("; ").map(|command| split_word(command).0.to_owned()).collect()
        }
    }
}

/// Returns the gRPC methods, the calls in a pipeline, and the actions of a transaction.
fn grpc_operations() -> BTreeSet<Operation> {
    let methods = protobuf::methods().map(|(method, _)| Operation::new(&method, ""));
    let calls = protobuf::message_type("AnyRequest").field.iter();
    let calls = calls.map(|call| Operation::new(&format!("Kv/Pipeline {}", call.name()), ""));
    let actions = protobuf::message_type("Operation").field.iter();
    let actions = actions
        .filter(|field| field.oneof_index.is_some() && !field.proto3_optional())
        .map(|action| Operation::new("Kv/Transact", &format!("\"{}\":", action.name())));
    methods.chain(calls).chain(actions).collect()
}

/// Returns the HTTP routes, the values of their `op` parameters, the operations of a batch, and the
/// actions of a transaction.
fn http_operations(document: &Value) -> BTreeSet<Operation> {
    const KEYSPACE_ROUTE: &str = "POST /v1/kv/{keyspace}";
    let mut operations = BTreeSet::new();
    let strings = |values: &Value| -> Vec<String> {
        serde_json::from_value(values.clone()).expect("an array of strings")
    };
    for (path, methods) in document["paths"].as_object().expect("paths") {
        for (method, description) in methods.as_object().expect("methods") {
            let route = format!("{} {path}", method.to_uppercase());
            operations.insert(Operation::new(&route, ""));
            let mut parameters = description["parameters"].as_array().into_iter().flatten();
            if let Some(parameter) = parameters.find(|parameter| parameter["name"] == "op") {
                let names = strings(&parameter["schema"]["enum"]).into_iter();
                operations.extend(names.map(|name| Operation::new(&route, &format!("op={name}"))));
            }
        }
    }
    let schemas = &document["components"]["schemas"];
    for variant in schemas["BatchOperation"]["oneOf"].as_array().expect("batch operations") {
        for name in strings(&variant["properties"]["op"]["enum"]) {
            operations.insert(Operation::new(KEYSPACE_ROUTE, &format!("\"op\":\"{name}\"")));
        }
    }
    let fields = schemas["TransactionOperation"]["properties"].as_object().expect("fields").keys();
    for action in
        fields.filter(|field| !matches!(field.as_str(), "key" | "key_hex" | "min" | "max"))
    {
        operations.insert(Operation::new(KEYSPACE_ROUTE, &format!("\"{action}\":")));
    }
    operations
}

fn redis_operations(client: &mut Client) -> Vec<Operation> {
    let names = client.redis("COMMAND LIST").expect("the list of commands");
    let names = String::from_utf8(names).expect("text").to_uppercase();
    names.lines().map(|name| Operation::new(name, "")).collect()
}
