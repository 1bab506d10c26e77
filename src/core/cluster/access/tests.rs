//! Tests of permission checks and of changes to users, roles and tokens.

use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;

use super::*;
use crate::cluster::system::SystemRejection;

const ORDERS: KeyspaceId = KeyspaceId(3);
const OTHER_KEYSPACE: KeyspaceId = KeyspaceId(4);

fn name_set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn new_grant(permission: Permission, keyspace: Option<KeyspaceId>, prefix: &str) -> Grant {
    Grant { permission, keyspace, prefix: prefix.to_owned() }
}

fn create_user_command(name: &str, roles: &[&str]) -> AccessCommand {
    let name = name.to_owned();
    let grant = name_set(roles);
    AccessCommand::ChangeUser { name, create: true, grant, revoke: BTreeSet::new() }
}

fn create_role_command(name: &str, grants: impl IntoIterator<Item = Grant>) -> AccessCommand {
    let name = name.to_owned();
    let grant = grants.into_iter().collect();
    AccessCommand::ChangeRole { name, create: true, grant, revoke: BTreeSet::new() }
}

fn new_token(user: &str, expires_ms: Option<u64>, is_login: bool) -> Token {
    Token { user: user.to_owned(), created_ms: 100, expires_ms, is_login, login_expires_ms: None }
}

fn add_token_command(secret: &str, token: Token, login_code: Option<&str>) -> AccessCommand {
    let hash = Sha256::digest(secret.as_bytes());
    let login_code = login_code.map(|secret| Sha256::digest(secret.as_bytes()));
    AccessCommand::AddToken { hash, token, login_code }
}

/// Applies each command as a separate request and returns the resulting state.
fn state_after(commands: impl IntoIterator<Item = AccessCommand>) -> AccessControl {
    let mut access = AccessControl::default();
    for (request, command) in (1..).zip(commands) {
        access.apply(request, &command).unwrap_or_else(|error| panic!("{command:?}: {error}"));
    }
    access
}

/// Asserts that the command is rejected without changing the state, and returns the error message.
fn expect_rejected(access: &mut AccessControl, command: &AccessCommand) -> String {
    let before = access.clone();
    let error: SystemRejection =
        access.apply(u64::MAX, command).expect_err(&format!("{command:?}"));
    assert_eq!(*access, before, "a rejected command must not change the state");
    error.to_string()
}

fn caller_with_token(secret: &str) -> Caller {
    Caller { token: Some(Sha256::digest(secret.as_bytes())), ..Caller::default() }
}

fn key_access(keyspace: KeyspaceId, prefix: &str, reads: bool, writes: bool) -> RequiredAccess<'_> {
    RequiredAccess::Keys { keyspace, prefix: prefix.as_bytes(), reads, writes }
}

/// Returns a state with authentication enabled and one user for each role. Each user is named after
/// its role, and the secret of the user's token is that same name.
fn state_with_auth_enabled() -> AccessControl {
    let clerk = [
        new_grant(Permission::Read, Some(ORDERS), ""),
        new_grant(Permission::Write, Some(ORDERS), "desk:"),
    ];
    let users = ["admin", "operator", "observer", "reader", "writer", "clerk", "owner"];
    let roles = [
        create_role_command("clerk", clerk),
        create_role_command("owner", [new_grant(Permission::Admin, Some(ORDERS), "")]),
    ];
    let create_users = users.iter().map(|name| create_user_command(name, &[name]));
    let tokens =
        users.iter().map(|name| add_token_command(name, new_token(name, None, false), None));
    state_after(
        roles.into_iter().chain(create_users).chain(tokens).chain([AccessCommand::EnableAuth {}]),
    )
}

#[test]
fn generation_changes_only_when_a_user_is_created_again() {
    let mut access = state_with_auth_enabled();
    let change = AccessCommand::ChangeUser {
        name: "reader".to_owned(),
        create: false,
        grant: name_set(&["writer"]),
        revoke: BTreeSet::new(),
    };
    access.apply(100, &change).unwrap();
    assert_eq!(access.users()["reader"].generation, 0);
    access.apply(101, &AccessCommand::DropUser { name: "reader".to_owned() }).unwrap();
    let revision = access.apply(102, &create_user_command("reader", &[])).unwrap();
    access.apply(103, &change).unwrap();
    assert_eq!(access.users()["reader"].generation, revision);
}

#[test]
fn roles_allow_only_their_permissions() {
    let access = state_with_auth_enabled();
    let all_users = ["admin", "operator", "observer", "reader", "writer", "clerk", "owner"];
    let cases: [(RequiredAccess<'_>, &[&str]); 12] = [
        (RequiredAccess::Authenticated, &all_users),
        (RequiredAccess::Cluster(Permission::Admin), &["admin"]),
        (RequiredAccess::Cluster(Permission::Operate), &["admin", "operator"]),
        (RequiredAccess::Cluster(Permission::Observe), &["admin", "operator", "observer"]),
        (RequiredAccess::Keyspace(ORDERS), &["admin", "owner"]),
        (RequiredAccess::Keyspace(OTHER_KEYSPACE), &["admin"]),
        (
            key_access(ORDERS, "desk:1", true, false),
            &["admin", "reader", "writer", "clerk", "owner"],
        ),
        (key_access(ORDERS, "desk:1", false, true), &["admin", "writer", "clerk", "owner"]),
        (key_access(ORDERS, "desk:1", true, true), &["admin", "writer", "clerk", "owner"]),
        // The clerk may write keys that start with "desk:". The shorter prefix "desk" also matches
        // other keys, so the clerk is denied.
        (key_access(ORDERS, "desk", false, true), &["admin", "writer", "owner"]),
        (key_access(ORDERS, "till:1", false, true), &["admin", "writer", "owner"]),
        (key_access(OTHER_KEYSPACE, "desk:1", true, false), &["admin", "reader", "writer"]),
    ];
    for (required, allowed) in cases {
        for user in all_users {
            let result = access.authorize(Some(&caller_with_token(user)), required, 100);
            let expected = allowed.contains(&user);
            assert_eq!(result.is_ok(), expected, "{user} {required:?}: {result:?}");
        }
        for unauthenticated in [None, Some(Caller::default()), Some(caller_with_token("nobody"))] {
            assert!(
                access.authorize(unauthenticated.as_ref(), required, 100).is_err(),
                "{required:?}"
            );
        }
        assert_eq!(access.authorize(Some(&Caller::in_process()), required, 100), Ok(None));
    }
    let denied = access.authorize(
        Some(&caller_with_token("clerk")),
        key_access(ORDERS, "till:1", false, true),
        100,
    );
    let expected_message = "permission denied: user \"clerk\" may only write keys with prefix \"desk:\", not \"till:1\"";
    assert_eq!(denied.unwrap_err().to_string(), expected_message);
    let denied = access.authorize(
        Some(&caller_with_token("clerk")),
        key_access(OTHER_KEYSPACE, "till:1", false, true),
        100,
    );
    let expected_message =
        "permission denied: user \"clerk\" may not write key or prefix \"till:1\"";
    assert_eq!(denied.unwrap_err().to_string(), expected_message);
}

#[test]
fn only_users_with_a_grant_on_keys_may_access_any_key() {
    let access = state_with_auth_enabled();
    for user in ["admin", "reader", "writer", "clerk", "owner"] {
        assert!(access.may_access_any_key(&caller_with_token(user), 100), "{user}");
    }
    for user in ["operator", "observer", "unknown"] {
        assert!(!access.may_access_any_key(&caller_with_token(user), 100), "{user}");
    }
}

#[test]
fn everything_is_allowed_until_auth_is_enabled() {
    let access = state_after([create_user_command("a", &[])]);
    let everything = RequiredAccess::Cluster(Permission::Admin);
    for caller in [None, Some(caller_with_token("anything"))] {
        assert_eq!(access.authorize(caller.as_ref(), everything, 0), Ok(None));
    }
}

#[test]
fn certificate_name_authenticates_user() {
    let access = state_with_auth_enabled();
    let with_names = |names: &[&str]| Caller {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        ..Caller::default()
    };
    assert_eq!(access.authenticate(Some(&with_names(&["host", "reader"])), 0), Ok("reader"));
    assert_eq!(
        access.authenticate(Some(&with_names(&["host"])), 0),
        Err(AccessError::MissingCredentials)
    );
    let both = Caller { token: caller_with_token("wrong").token, ..with_names(&["reader"]) };
    assert_eq!(
        access.authenticate(Some(&both), 0),
        Err(AccessError::InvalidToken),
        "the token takes precedence"
    );
}

#[test]
fn node_access_ends_when_certificate_is_invalidated() {
    #[derive(Debug)]
    struct FakeNodeCertificate(AtomicBool);
    impl NodeCertificate for FakeNodeCertificate {
        fn node_description(&self) -> Option<String> {
            self.0.load(Ordering::Relaxed).then(String::new)
        }
    }
    let member = Arc::new(FakeNodeCertificate(AtomicBool::new(true)));
    let caller = Caller { certificate: Some(Arc::clone(&member) as _), ..Caller::default() };
    let is_allowed = || {
        state_with_auth_enabled()
            .authorize(Some(&caller), RequiredAccess::Cluster(Permission::Admin), 0)
            .is_ok()
    };
    assert!(is_allowed());
    member.0.store(false, Ordering::Relaxed);
    assert!(!is_allowed(), "the node was removed");
}

#[test]
fn token_is_invalid_after_expiry_revocation_or_user_deletion() {
    let mut access = state_with_auth_enabled();
    access
        .apply(50, &add_token_command("short", new_token("reader", Some(200), false), None))
        .unwrap();
    assert_eq!(access.authenticate(Some(&caller_with_token("short")), 199), Ok("reader"));
    assert_eq!(
        access.authenticate(Some(&caller_with_token("short")), 200),
        Err(AccessError::InvalidToken)
    );
    access.apply(51, &AccessCommand::DropToken { hash: Sha256::digest(b"clerk") }).unwrap();
    assert_eq!(
        access.authenticate(Some(&caller_with_token("clerk")), 0),
        Err(AccessError::InvalidToken)
    );
    access.apply(52, &AccessCommand::DropUser { name: "reader".to_owned() }).unwrap();
    assert_eq!(
        access.authenticate(Some(&caller_with_token("reader")), 0),
        Err(AccessError::InvalidToken)
    );
}

#[test]
fn deny_list_blocks_users_and_tokens_but_not_nodes() {
    let mut access = state_with_auth_enabled();
    access.apply(50, &add_token_command("other", new_token("clerk", None, false), None)).unwrap();
    let clerk = DenyEntry::Token(Sha256::digest(b"clerk"));
    let denied = BTreeSet::from([DenyEntry::User("reader".to_owned()), clerk]);
    let named = Caller { names: ["reader".to_owned()].into(), ..Caller::default() };
    let node = Caller { is_in_process: true, ..caller_with_token("reader") };
    for (caller, is_served) in [
        (caller_with_token("reader"), false),
        (named, false),
        (node, true),
        (caller_with_token("clerk"), false),
        (caller_with_token("other"), true),
        (caller_with_token("writer"), true),
    ] {
        let user = access.authorize(Some(&caller), RequiredAccess::Authenticated, 0).unwrap();
        let checked = DenyEntry::check_not_denied(&denied, Some(&caller), user);
        assert_eq!(checked.is_ok(), is_served, "{caller:?}: {checked:?}");
    }
}

#[test]
fn login_code_can_only_be_exchanged_once() {
    let mut access = AccessControl::bootstrap(CaState::default());
    access.apply(0, &add_token_command("code", new_token("admin", Some(900), true), None)).unwrap();
    assert_eq!(
        access.authenticate(Some(&caller_with_token("code")), 100),
        Err(AccessError::InvalidToken)
    );
    let exchange =
        |secret| add_token_command(secret, new_token("admin", None, false), Some("code"));
    access.apply(1, &exchange("mine")).unwrap();
    // A retry with the same request ID succeeds although the login code has been used, because the
    // retry is deduplicated.
    access.apply(1, &exchange("mine")).unwrap();
    assert_eq!(access.authenticate(Some(&caller_with_token("mine")), 100), Ok("admin"));
    assert!(
        expect_rejected(&mut access, &exchange("another")).contains("expired or was already used")
    );
}

#[test]
fn last_administrator_cannot_be_removed() {
    let mut access = state_with_auth_enabled();
    let expected_message = "at least one administrator must remain";
    let drop_admin = AccessCommand::DropUser { name: "admin".to_owned() };
    assert!(expect_rejected(&mut access, &drop_admin).contains(expected_message));
    let name = "admin".to_owned();
    let revoke = name_set(&["admin"]);
    let revoke_admin =
        AccessCommand::ChangeUser { name, create: false, grant: BTreeSet::new(), revoke };
    assert!(expect_rejected(&mut access, &revoke_admin).contains(expected_message));
    access.apply(60, &create_user_command("second", &["admin"])).unwrap();
    access.apply(61, &drop_admin).unwrap();
    let mut unenforced = state_after([create_user_command("a", &["reader"])]);
    assert!(
        expect_rejected(&mut unenforced, &AccessCommand::EnableAuth {}).contains(expected_message)
    );
}

#[test]
fn invalid_commands_report_the_reason() {
    let mut access = state_with_auth_enabled();
    let cases = [
        (create_user_command("Alice", &[]), "invalid name (Alice): must be 1 to 64 characters"),
        (create_user_command("", &[]), "invalid name (empty)"),
        (create_user_command("reader", &[]), "user \"reader\" already exists"),
        (create_user_command("a", &["none"]), "role \"none\" does not exist"),
        (create_role_command("reader", []), "built-in roles cannot be created or changed"),
        (create_role_command("clerk", []), "role \"clerk\" already exists"),
        (
            create_role_command("a", [new_grant(Permission::Operate, Some(ORDERS), "")]),
            "only read and write",
        ),
        (
            create_role_command("a", [new_grant(Permission::Admin, Some(ORDERS), "x")]),
            "only read and write",
        ),
        (
            create_role_command("a", [new_grant(Permission::Read, None, "x")]),
            "must name a keyspace",
        ),
        (AccessCommand::DropRole { name: "admin".to_owned() }, "built-in roles cannot be dropped"),
        (AccessCommand::DropRole { name: "none".to_owned() }, "role \"none\" does not exist"),
        (AccessCommand::DropUser { name: "none".to_owned() }, "user \"none\" does not exist"),
        (
            add_token_command("t", new_token("none", None, false), None),
            "user \"none\" does not exist",
        ),
    ];
    for (command, expected_message) in cases {
        let error = expect_rejected(&mut access, &command);
        assert!(error.contains(expected_message), "{command:?}: {error}");
    }
}

#[test]
fn dropping_keyspace_or_role_removes_its_grants() {
    let mut access = state_with_auth_enabled();
    let is_allowed = |access: &AccessControl, user| {
        access
            .authorize(Some(&caller_with_token(user)), key_access(ORDERS, "desk:1", true, false), 0)
            .is_ok()
    };
    assert!(is_allowed(&access, "owner") && is_allowed(&access, "clerk"));
    access.apply(70, &AccessCommand::DropRole { name: "clerk".to_owned() }).unwrap();
    access.suspend_keyspace_grants("orders", ORDERS, &BTreeMap::new());
    assert!(
        !is_allowed(&access, "owner")
            && !is_allowed(&access, "clerk")
            && is_allowed(&access, "reader")
    );
}

fn add_join_token_command(secret: &str, creator: &str) -> AccessCommand {
    let creator = creator.to_owned();
    let used_by = BTreeSet::new();
    let record =
        JoinTokenRecord { created_ms: 0, expires_ms: Some(500), max_nodes: 2, used_by, creator };
    AccessCommand::AddJoinToken { hash: Sha256::digest(secret.as_bytes()), record }
}

fn redeem_join_token_command(secret: &str, node: u64, now_ms: u64) -> AccessCommand {
    let hash = Sha256::digest(secret.as_bytes());
    let key = Sha256([7; 32]);
    AccessCommand::RedeemJoinToken { hash, node: NodeId(node), now_ms, key }
}

#[test]
fn expiry_of_generated_token_is_set_once_and_does_not_restore_a_revoked_token() {
    let token = join_token::GeneratedToken { secret: [1; 32] };
    let hash = Sha256::digest(&token.secret);
    let mut access = AccessControl::bootstrap(CaState::default());
    access.register_generated_token(&token, 0);
    let expire = |expires_ms| AccessCommand::SetJoinTokenExpiry { hash, expires_ms };
    let redeem =
        |now_ms| AccessCommand::RedeemJoinToken { hash, node: NodeId(2), now_ms, key: hash };
    access.apply(1, &expire(500)).unwrap();
    access.apply(2, &expire(900)).unwrap();
    assert!(access.apply(3, &redeem(499)).is_ok());
    assert!(access.apply(4, &redeem(500)).is_err());
    access.apply(5, &AccessCommand::DropToken { hash }).unwrap();
    access.apply(6, &expire(900)).unwrap();
    assert_eq!(access.join_token(&hash), None);
}

#[test]
fn join_tokens_are_revoked_when_creator_loses_permission() {
    let creators = ["admin", "second", "reader", "node 0000000000000002", "node 0000000000000003"];
    let role = create_role_command("chief", [new_grant(Permission::Admin, None, "")]);
    let users =
        [role, create_user_command("admin", &["admin"]), create_user_command("second", &["chief"])];
    let join_tokens = creators.iter().map(|creator| add_join_token_command(creator, creator));
    let redeem = creators
        .iter()
        .zip(10..)
        .map(|(creator, node)| redeem_join_token_command(creator, node, 0));
    let reader = create_user_command("reader", &["reader"]);
    let mut access =
        state_after(users.into_iter().chain([reader]).chain(join_tokens).chain(redeem));
    // This closure calls `revoke_join_tokens` in a cluster whose members are nodes 2 and 11. It
    // returns whether each join token still exists, and the IDs of the nodes whose certificate keys
    // are still valid.
    let remaining = |access: &mut AccessControl, all| {
        access.revoke_join_tokens(all, |node| [2, 11].contains(&node.0));
        let remaining =
            creators.iter().map(|creator| access.join_token(&Sha256::digest(creator.as_bytes())));
        let remaining: Vec<bool> = remaining.map(|record| record.is_some()).collect();
        let known = access.node_keys().keys().filter(|node| !access.is_node_revoked(**node));
        (remaining, known.map(|node| node.0).collect::<Vec<_>>())
    };
    let expected = (vec![true, true, false, true, false], vec![10, 11, 13]);
    assert_eq!(remaining(&mut access, false), expected);
    access.apply(90, &AccessCommand::DropRole { name: "chief".to_owned() }).unwrap();
    access.apply(91, &AccessCommand::DropToken { hash: Sha256::digest(b"admin") }).unwrap();
    let expected = (vec![false, false, false, true, false], vec![11, 13]);
    assert_eq!(remaining(&mut access, false), expected);
    assert_eq!(remaining(&mut access, true), (vec![false; 5], vec![11]));
}

#[test]
fn join_token_enforces_node_limit_and_expiry() {
    let mut access = state_after([add_join_token_command("ticket", "admin")]);
    let redeem = |node, now_ms| redeem_join_token_command("ticket", node, now_ms);
    for (request, node) in [(10, 1), (11, 2), (12, 1)] {
        access.apply(request, &redeem(node, 499)).unwrap();
    }
    assert!(expect_rejected(&mut access, &redeem(3, 499)).contains("limited to 2 nodes"));
    assert!(expect_rejected(&mut access, &redeem(1, 500)).contains("unknown, expired or revoked"));
}

#[test]
fn node_key_renewal_requires_a_registered_key() {
    let node = NodeId(2);
    let key = |number| Sha256([number; 32]);
    let mut access = AccessControl::bootstrap(CaState::default()).with_node_key(node, Some(key(0)));
    let change = |node, presented, new| AccessCommand::ChangeNodeKey {
        node,
        presented: key(presented),
        key: key(new),
    };
    for (node, presented) in [(node, 9), (NodeId(3), 0)] {
        let error = expect_rejected(&mut access, &change(node, presented, 1));
        assert!(error.contains("not registered for this node"), "{error}");
    }
    // Simulate eight renewals whose responses are all lost, so that the node keeps presenting its
    // first key. That key must stay valid.
    for new in 1..9 {
        access.apply(new.into(), &change(node, 0, new)).unwrap();
        assert!(access.is_node_key(node, &key(0)) && access.is_node_key(node, &key(new)));
    }
    assert!(!access.is_node_key(node, &key(1)), "old keys are evicted");
    access.remove_node(node);
    assert!(!access.is_node_key(node, &key(0)));
}

proptest! {
    #[test]
    fn access_control_state_round_trips_through_json(secret in any::<Vec<u8>>()) {
        let hash = Sha256::digest(&secret);
        prop_assert_eq!(hash.to_string().parse(), Ok(hash));
        let mut access = state_with_auth_enabled();
        access.apply(80, &add_token_command("t", new_token("clerk", Some(9), true), None)).unwrap();
        let access = access.with_node_key(NodeId(u64::MAX), Some(hash));
        let text = serde_json::to_string(&access).unwrap();
        prop_assert!(!text.contains("secret"));
        prop_assert_eq!(serde_json::from_str::<AccessControl>(&text).unwrap(), access);
    }
}
