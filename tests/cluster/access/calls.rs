//! Authorization tables: every gRPC method and HTTP path, with the users that may call it.

use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::condition::Expect;
use coterie_proto::v1::operation::Action;
use coterie_proto::v1::watch_request::Selection;
use prost::Message;
use prost_types::FileDescriptorSet;

/// The name of the quorum keyspace in the authorization tests.
///
/// `STRONG` and `SIBLINGS` are the names of the strong keyspace and the siblings keyspace. The test
/// user `keeper` administers all three keyspaces. The test user `prefixed` may read and write only
/// the keys in them that start with `user:`.
pub(super) const QUORUM: &str = "visits";
pub(super) const STRONG: &str = "orders";
pub(super) const SIBLINGS: &str = "carts";
const KEY: &str = "user:1";

/// All test users, separated by spaces. The first one is unauthenticated, and `loader` may write
/// but not read.
pub(super) const ALL: &str = "nobody loader reader writer prefixed keeper observer operator root";
const USERS: &str = "loader reader writer prefixed keeper observer operator root";
const READ: &str = "reader writer prefixed keeper root";
/// The test users who may read every key, and not only the keys that start with `user:`.
pub(super) const READ_ALL: &str = "reader writer keeper root";
const WRITE: &str = "loader writer prefixed keeper root";
/// The test users who may write every key, and not only the keys that start with `user:`.
const WRITE_ALL: &str = "loader writer keeper root";
const READ_AND_WRITE: &str = "writer prefixed keeper root";
const OBSERVE: &str = "observer operator root";
const OPERATE: &str = "operator root";
const ADMIN: &str = "root";

/// A request and the users that may send it.
pub(crate) struct AccessCase {
    /// The route pattern in the HTTP router.
    pub(super) route: String,
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) body: Vec<u8>,
    /// The names of the test users who may send the request, separated by spaces.
    pub(super) allowed: &'static str,
}

/// Builds an access test case that calls the gRPC `method` with `message`.
pub(crate) fn grpc(method: &str, message: &impl Message, allowed: &'static str) -> AccessCase {
    let message = message.encode_to_vec();
    let length = u32::try_from(message.len()).expect("short").to_be_bytes();
    let body = [&[0], &length[..], &message].concat();
    let path = format!("/{method}");
    AccessCase { route: path.clone(), method: "POST", path, body, allowed }
}

/// Builds `Kv` test cases, each from a method, the allowed users, a keyspace and a request.
macro_rules! kv_calls {
    ($($method:literal $who:ident $keyspace:ident $request:ident {
        $($field:ident: $value:expr),*
    })*) => {
        vec![$(grpc(concat!("coterie.v1.Kv/", $method), &v1::$request {
            keyspace: $keyspace.to_owned(),
            $($field: $value,)*
            ..Default::default()
        }, $who)),*]
    };
}

/// Returns the access test cases for the `Kv` gRPC service.
fn kv_calls() -> Vec<AccessCase> {
    let key = || KEY.to_owned();
    let absent = || Some(v1::Condition { expect: Some(Expect::Absent(true)) });
    let operations =
        |action| vec![v1::Operation { key: key(), action: Some(action), ..Default::default() }];
    let item = v1::BatchPutItem { key: key(), data: data(), ..Default::default() };
    let items = || vec![item.clone()];
    let remove = v1::field_operation::Action::Remove(true);
    let removal = v1::FieldOperation { field: key(), action: Some(remove) };
    let prefix = || "user:".to_owned();
    let version = "0000000000000001-0000000000000001".to_owned();
    let write = |key: &str, action| v1::BatchWrite {
        key: key.to_owned(),
        action: Some(action),
        ..Default::default()
    };
    let put = |key| write(key, v1::batch_write::Action::Put("v".to_owned()));
    let increment = write("user:{t}n", v1::batch_write::Action::Increment(1));
    let delete = |key| write(key, v1::batch_write::Action::Delete(true));
    let with_context = v1::BatchWrite { context: version.clone(), ..put("user:{t}2") };
    kv_calls! {
        "Put" WRITE QUORUM PutRequest { key: key(), data: data() }
        "Put" READ_AND_WRITE STRONG PutRequest { key: key(), data: data(), condition: absent() }
        "Put" READ_AND_WRITE QUORUM PutRequest { key: key(), data: data(), context: version }
        "Put" READ_AND_WRITE SIBLINGS PutRequest { key: key(), data: data() }
        "Get" READ QUORUM GetRequest { key: key() }
        "Get" READ STRONG GetRequest { key: key(), omit_value: true }
        "Delete" WRITE QUORUM DeleteRequest { key: key() }
        "Delete" READ_AND_WRITE STRONG DeleteRequest { key: key() }
        "BatchGet" READ QUORUM BatchGetRequest { keys: vec![key()] }
        "BatchGet" READ_ALL QUORUM BatchGetRequest { keys: vec![key(), "users".to_owned()] }
        "BatchPut" WRITE QUORUM BatchPutRequest { items: items() }
        "BatchPut" READ_AND_WRITE SIBLINGS BatchPutRequest { items: items() }
        "WriteBatch" WRITE QUORUM WriteBatchRequest { writes: vec![put("user:{t}1"), put("user:{t}2")] }
        "WriteBatch" WRITE_ALL QUORUM WriteBatchRequest { writes: vec![put("user:{t}1"), put("users{t}")] }
        "WriteBatch" READ_AND_WRITE QUORUM WriteBatchRequest { writes: vec![put("user:{t}1"), with_context] }
        "WriteBatch" READ_AND_WRITE STRONG WriteBatchRequest { writes: vec![put("user:{t}1"), increment] }
        "WriteBatch" WRITE QUORUM WriteBatchRequest { writes: vec![delete("user:{t}1")] }
        "WriteBatch" WRITE STRONG WriteBatchRequest { writes: vec![put("user:{t}1")] }
        "WriteBatch" READ_AND_WRITE STRONG WriteBatchRequest { writes: vec![delete("user:{t}1")] }
        "WriteBatch" READ_AND_WRITE SIBLINGS WriteBatchRequest { writes: vec![put("user:{t}1")] }
        "List" READ QUORUM ListRequest { prefix: prefix() }
        "List" READ_ALL QUORUM ListRequest { prefix: "user".to_owned() }
        "List" READ QUORUM ListRequest { start: "user:1".to_owned(), end: "user;".to_owned() }
        "List" READ_ALL QUORUM ListRequest { start: "user:1".to_owned(), end: "users".to_owned() }
        "DeleteRange" READ_AND_WRITE QUORUM DeleteRangeRequest { prefix: Some("user:none".to_owned()) }
        "DeleteRange" READ_AND_WRITE STRONG DeleteRangeRequest { prefix: Some("user:none".to_owned()) }
        "ListElements" READ STRONG ListElementsRequest { key: key() }
        "ListElements" READ_ALL STRONG ListElementsRequest { key: "users".to_owned() }
        "AppendEntry" WRITE STRONG AppendEntryRequest {
            key: "user:stream".to_owned(), fields: vec![v1::EntryField::new("n", "v")]
        }
        "PutElements" WRITE STRONG PutElementsRequest {
            key: "user:none".to_owned(), r#type: v1::CollectionType::Set.into()
        }
        "Scan" READ STRONG ListRequest { prefix: prefix() }
        "Scan" READ_ALL STRONG ListRequest {}
        "Increment" READ_AND_WRITE QUORUM IncrementRequest { key: key() }
        "Update" READ_AND_WRITE QUORUM UpdateRequest { key: key(), add: vec![key()] }
        "Get" READ QUORUM GetRequest { key: key(), field_names: vec![key()] }
        "Update" READ_AND_WRITE QUORUM UpdateRequest { key: key(), operations: vec![removal] }
        "PrepareWrite" WRITE QUORUM PrepareWriteRequest { key: key() }
        "Expire" READ_AND_WRITE QUORUM ExpireRequest { key: key(), no_ttl: true }
        "Expire" READ_AND_WRITE SIBLINGS ExpireRequest { key: key(), no_ttl: true }
        "Append" READ_AND_WRITE STRONG AppendRequest { key: key(), data: data() }
        "Delete" READ_AND_WRITE STRONG DeleteRequest { key: key(), condition: absent() }
        "Put" READ_AND_WRITE STRONG PutRequest { key: key(), data: data(), return_previous: true }
        "Transact" READ STRONG TransactRequest {
            operations: operations(Action::Check(absent().unwrap_or_default()))
        }
        "Transact" READ STRONG TransactRequest { operations: operations(Action::Read(true)) }
        "Transact" READ_AND_WRITE STRONG TransactRequest { operations: operations(Action::PutBytes("v".into())) }
        "Watch" READ QUORUM WatchRequest { selection: Some(Selection::Prefix(prefix())) }
        "Watch" READ_ALL QUORUM WatchRequest {}
        "Watch" READ STRONG WatchRequest { selection: Some(Selection::Prefix(prefix())) }
        "Watch" READ_ALL STRONG WatchRequest {}
    }
}

/// Returns a sample value for the `data` field of a request.
pub(super) fn data<D: From<Bytes>>() -> Option<D> {
    Some(Bytes::from("v").into())
}

/// Pairs of a gRPC method and the test users that may call it. This table covers only the methods
/// for which authorization does not depend on the contents of the request.
const GRPC_CASES: &[(&str, &str)] = &[
    ("coterie.v1.Admin/Status", USERS),
    ("coterie.v1.Admin/Overview", OBSERVE),
    ("coterie.v1.Admin/CheckStop", OBSERVE),
    ("coterie.v1.Admin/Events", OBSERVE),
    ("coterie.v1.Admin/Ring", OBSERVE),
    ("coterie.v1.Admin/Owners", OBSERVE),
    ("coterie.v1.Admin/ListSettings", OBSERVE),
    ("coterie.v1.Admin/ChangeSetting", OPERATE),
    ("coterie.v1.Admin/PlanRing", OBSERVE),
    ("coterie.v1.Admin/ChangeRing", OPERATE),
    ("coterie.v1.Admin/FinalizeUpgrade", OPERATE),
    ("coterie.v1.Admin/Transfers", OBSERVE),
    ("coterie.v1.Admin/Repair", OPERATE),
    ("coterie.v1.Admin/ListKeyspaces", USERS),
    ("coterie.v1.Admin/CreateKeyspace", ADMIN),
    ("coterie.v1.Admin/UndropKeyspace", ADMIN),
    ("coterie.v1.Admin/Groups", OBSERVE),
    ("coterie.v1.Admin/Relay", OBSERVE),
    ("coterie.v1.Admin/TransferLeader", OPERATE),
    ("coterie.v1.Admin/RecoverGroups", ADMIN),
    ("coterie.v1.Admin/ResetGroupTime", ADMIN),
    ("coterie.v1.Admin/LogIn", ALL),
    ("coterie.v1.Admin/WhoAmI", USERS),
    ("coterie.v1.Admin/ListUsers", ADMIN),
    ("coterie.v1.Admin/ChangeUser", ADMIN),
    ("coterie.v1.Admin/DropUser", ADMIN),
    ("coterie.v1.Admin/ListRoles", ADMIN),
    ("coterie.v1.Admin/ChangeRole", ADMIN),
    ("coterie.v1.Admin/DropRole", ADMIN),
    ("coterie.v1.Admin/ListTokens", ADMIN),
    ("coterie.v1.Admin/CreateToken", ADMIN),
    ("coterie.v1.Admin/DropToken", ADMIN),
    ("coterie.v1.Admin/Deny", ADMIN),
    ("coterie.v1.Admin/EnableAuth", ADMIN),
    ("coterie.v1.Admin/CreateJoinToken", ADMIN),
    ("coterie.v1.Admin/RunBackup", ADMIN),
    ("coterie.v1.Admin/ListBackups", ADMIN),
    ("coterie.v1.Admin/DeleteBackup", ADMIN),
    ("coterie.v1.Admin/ScheduleBackups", ADMIN),
    ("coterie.v1.Admin/GetCa", USERS),
    ("coterie.v1.Admin/RotateCa", ADMIN),
    ("grpc.health.v1.Health/Check", ALL),
    ("grpc.health.v1.Health/List", ALL),
    ("grpc.health.v1.Health/Watch", ALL),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", USERS),
    ("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", USERS),
    ("coterie.v1.Admin/NewCall", ADMIN),
];

/// An HTTP authorization test case. The fields are the route pattern, the HTTP method, the request
/// path, the request body, and the test users that are allowed to send the request.
type HttpCase = (&'static str, &'static str, &'static str, &'static str, &'static str);

const HTTP_CASES: &[HttpCase] = &[
    // A request without a key accesses no data, so it needs no permission. It must still be
    // authenticated.
    ("/kv", "GET", "/kv", "", USERS),
    ("/kv/", "PUT", "/kv/", VALUE, USERS),
    ("/v1/kv/{keyspace}/", "GET", "/v1/kv/visits/", "", USERS),
    ("/kv/{*key}", "GET", "/kv/user:1", "", "reader writer root"),
    ("/kv/{*key}", "HEAD", "/kv/user:1", "", "reader writer root"),
    ("/kv/{*key}", "PUT", "/kv/user:1", VALUE, "writer root"),
    ("/kv/{*key}", "DELETE", "/kv/user:1", "", "writer root"),
    ("/v1/kv/{keyspace}/{*key}", "GET", "/v1/kv/visits/user:1", "", READ),
    ("/v1/kv/{keyspace}/{*key}", "GET", "/v1/kv/visits/users", "", READ_ALL),
    ("/v1/kv/{keyspace}/{*key}", "PUT", "/v1/kv/visits/user:1", VALUE, WRITE),
    ("/v1/kv/{keyspace}/{*key}", "POST", "/v1/kv/visits/user:1?op=increment", "", READ_AND_WRITE),
    ("/v1/kv/{keyspace}/{*key}", "POST", "/v1/kv/visits/user:1?op=update", UPDATE, READ_AND_WRITE),
    (
        "/v1/kv/{keyspace}/{*key}",
        "POST",
        "/v1/kv/visits/user:1?op=expire&ttl=none",
        "",
        READ_AND_WRITE,
    ),
    ("/v1/kv/{keyspace}/{*key}", "POST", "/v1/kv/orders/user:1?op=append", VALUE, READ_AND_WRITE),
    ("/v1/kv/{keyspace}/{*key}", "GET", "/v1/kv/orders/user:1?watch=true", "", READ),
    ("/v1/kv/{keyspace}/{*key}", "GET", "/v1/kv/nowhere/user:1", "", USERS),
    ("/v1/kv/{keyspace}", "GET", "/v1/kv/visits?prefix=user:", "", READ),
    ("/v1/kv/{keyspace}", "GET", "/v1/kv/visits", "", READ_ALL),
    ("/v1/kv/{keyspace}", "GET", "/v1/kv/orders?watch=true", "", READ_ALL),
    ("/v1/kv/{keyspace}", "DELETE", "/v1/kv/visits?prefix=user:none", "", READ_AND_WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/orders", TRANSACTION, READ_AND_WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/visits?op=batch", GETS, READ),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/visits?op=batch", GET_OUTSIDE_PREFIX, READ_ALL),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/visits?op=batch", PUTS, WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/carts?op=batch", PUTS, READ_AND_WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/visits?op=batch", GET_AND_PUT, READ_AND_WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/orders?op=batch", APPENDS, READ_AND_WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/visits?op=write-batch", PUTS, WRITE),
    ("/v1/kv/{keyspace}", "POST", "/v1/kv/visits?op=write-batch", DELETE_OUTSIDE_PREFIX, WRITE_ALL),
    ("/", "GET", "/", "", ALL),
    ("/openapi.json", "GET", "/openapi.json", "", ALL),
    ("/healthz", "GET", "/healthz", "", ALL),
    ("/readyz", "GET", "/readyz?quorum=true", "", ALL),
    ("/ui", "GET", "/ui", "", ALL),
    ("/ui/", "GET", "/ui/", "", ALL),
    ("/ui/{file}", "GET", "/ui/app.js", "", ALL),
    ("/v1/admin/whoami", "GET", "/v1/admin/whoami", "", USERS),
    ("/v1/admin/keyspaces", "GET", "/v1/admin/keyspaces", "", USERS),
    ("/v1/admin/events", "GET", "/v1/admin/events", "", OBSERVE),
    ("/v1/admin/backups", "GET", "/v1/admin/backups?destination=/nowhere", "", ADMIN),
    ("/v1/admin/backup-schedules", "GET", "/v1/admin/backup-schedules", "", ADMIN),
    ("/v1/admin/overview", "GET", "/v1/admin/overview", "", OBSERVE),
    ("/v1/admin/stop-check", "GET", "/v1/admin/stop-check", "", OBSERVE),
    ("/v1/admin/status", "GET", "/v1/admin/status", "", OBSERVE),
    ("/v1/admin/ring", "GET", "/v1/admin/ring", "", OBSERVE),
    ("/v1/admin/ring", "GET", "/v1/admin/ring?key=user:1", "", OBSERVE),
    ("/v1/admin/inspect", "GET", "/v1/admin/inspect?key=user:1&keyspace=visits", "", READ),
    ("/v1/admin/inspect", "GET", "/v1/admin/inspect?key=users&keyspace=orders", "", READ_ALL),
    ("/v1/admin/transfers", "GET", "/v1/admin/transfers", "", OBSERVE),
    ("/metrics", "GET", "/metrics", "", OBSERVE),
    ("/coterie.cluster.v1.Peer/{*method}", "POST", "/coterie.cluster.v1.Peer/Join", "", ALL),
    ("/coterie.cluster.v1.Peer/Enroll", "POST", "/coterie.cluster.v1.Peer/Enroll", "", ALL),
    ("", "GET", "/new", "", ADMIN),
];

const VALUE: &str = r#"{"value":"v"}"#;
const UPDATE: &str = r#"{"operations":[{"field":"f","set":"v"}]}"#;
const TRANSACTION: &str = r#"{"operations":[{"key":"user:1","put":"v"}]}"#;
const GETS: &str = r#"{"operations":[{"op":"get","key":"user:1"},{"op":"exists","key":"user:2"}]}"#;
const GET_OUTSIDE_PREFIX: &str =
    r#"{"operations":[{"op":"get","key":"user:1"},{"op":"get","key":"users"}]}"#;
const PUTS: &str = r#"{"operations":[{"op":"put","key":"user:1","value":"v"}]}"#;
const DELETE_OUTSIDE_PREFIX: &str =
    r#"{"operations":[{"op":"delete","key":"user:{t}1"},{"op":"delete","key":"users{t}"}]}"#;
const GET_AND_PUT: &str =
    r#"{"operations":[{"op":"put","key":"user:1","value":"v"},{"op":"get","key":"user:1"}]}"#;
const APPENDS: &str = r#"{"operations":[{"op":"append","key":"user:1","value":"v"}]}"#;

pub(super) fn all_access_cases() -> Vec<AccessCase> {
    let altered = v1::AlterKeyspaceRequest {
        name: QUORUM.to_owned(),
        limit_bytes_per_second: Some(0),
        ..Default::default()
    };
    // This request is sent once per user, and `keeper` is the first user who may drop the keyspace.
    // For later users, the keyspace no longer exists. That does not change the expected results,
    // because only cluster administrators (`root`) pass the permission check for an unknown
    // keyspace.
    let dropped = v1::DropKeyspaceRequest { name: "spare".to_owned(), purge: false };
    let writable = v1::SetReadOnlyRequest { keyspace: QUORUM.to_owned(), ..Default::default() };
    // The number of shards is invalid, so an authorized request changes nothing.
    let resharded = v1::ReshardKeyspaceRequest { name: QUORUM.to_owned(), shards: 0 };
    let resumed = v1::DrainNodeRequest { resume: true, ..Default::default() };
    let mut cases = kv_calls();
    // Any authenticated user may open a pipeline, because each call in it is authorized separately.
    cases.push(grpc("coterie.v1.Kv/Pipeline", &v1::PipelineRequest::default(), USERS));
    cases.push(grpc("coterie.v1.Admin/AlterKeyspace", &altered, "keeper root"));
    cases.push(grpc("coterie.v1.Admin/SetReadOnly", &writable, "keeper root"));
    cases.push(grpc("coterie.v1.Admin/ReshardKeyspace", &resharded, "keeper root"));
    cases.push(grpc("coterie.v1.Admin/DropKeyspace", &dropped, "keeper root"));
    cases.push(grpc("coterie.v1.Admin/DrainNode", &resumed, OPERATE));
    let inspected = v1::InspectRequest {
        key: KEY.to_owned(),
        keyspace: STRONG.to_owned(),
        ..Default::default()
    };
    cases.push(grpc("coterie.v1.Admin/Inspect", &inspected, READ));
    cases.extend(GRPC_CASES.iter().map(|(method, allowed)| grpc(method, &(), allowed)));
    cases.extend(HTTP_CASES.iter().map(|(route, method, path, body, allowed)| {
        let route = (*route).to_owned();
        let path = (*path).to_owned();
        let body = (*body).into();
        AccessCase { route, method, path, body, allowed }
    }));
    cases
}

/// Returns all gRPC methods and HTTP paths that a node serves. They are extracted from the protobuf
/// descriptors and from the table of HTTP routes.
pub(super) fn served_routes() -> Vec<String> {
    let sets = [
        v1::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut served_routes = Vec::new();
    for file in sets.iter().flat_map(|set| FileDescriptorSet::decode(*set).expect("valid").file) {
        for service in &file.service {
            let method = |descriptor: &prost_types::MethodDescriptorProto| {
                format!("/{}.{}/{}", file.package(), service.name(), descriptor.name())
            };
            served_routes.extend(service.method.iter().map(method));
        }
    }
    served_routes.extend(coterie_api::http_routes().map(str::to_owned));
    served_routes
}
