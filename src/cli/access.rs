//! Access control commands: `user`, `role`, `token`, `whoami`, `node deny`, `node allow` and
//! `cluster secure`.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use coterie_core::cluster::access::{ADMIN_ROLE, Permission};
use coterie_core::text::escape_line;
use coterie_node::config::units::human_millis;
use coterie_node::context::env::{Env, SystemEnv};
use coterie_proto::v1;
use serde_json::json;

use crate::cli::confirmation::confirm_irreversible_action;
use crate::cli::connection::{ClusterEndpoints, ca_verification_flag};
use crate::cli::duration_arg::positive_duration;
use crate::cli::each_node::call_each_node;
use crate::cli::failure::{Failure, Result};
use crate::cli::keyspace::find_unique;
use crate::cli::login::{create_join_token, format_login_command, generate_join_token};
use crate::cli::operator::{has_name_or_id, select_node};
use crate::cli::output::{columns, print_result};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user.
    Create {
        /// The user name.
        name: String,
        /// Assign this role to the user. Can be repeated.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
    },
    /// List users and their roles.
    List {
        /// Show only this user.
        name: Option<String>,
    },
    /// Delete a user and all of their tokens.
    Drop(NameArg),
    /// Grant roles to a user.
    Grant(UserRolesArgs),
    /// Revoke roles from a user.
    Revoke(UserRolesArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct NameArg {
    /// The name.
    name: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UserRolesArgs {
    /// The user name.
    name: String,
    /// The role names.
    #[arg(value_name = "ROLE", required = true)]
    roles: Vec<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role with no permissions.
    Create(NameArg),
    /// List roles and their permissions.
    List {
        /// Show only this role.
        name: Option<String>,
    },
    /// Delete a role and revoke it from all users.
    Drop(NameArg),
    /// Grant permissions to a role.
    Grant(GrantArgs),
    /// Revoke permissions from a role. The keyspace and prefix must match the original grant.
    Revoke(GrantArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct GrantArgs {
    /// The role name.
    name: String,
    /// Comma-separated permissions.
    #[arg(value_name = "PERMISSION", value_delimiter = ',', required = true)]
    #[arg(value_parser = PossibleValuesParser::new(Permission::ALL.map(Permission::name)))]
    permissions: Vec<String>,
    /// Limit the permissions to this keyspace.
    #[arg(short, long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Limit the permissions to keys with this prefix.
    #[arg(long, requires = "keyspace")]
    prefix: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token for a user or for new nodes, and print its secret. The secret is shown only
    /// once.
    Create {
        /// The user name.
        #[arg(required_unless_present = "join")]
        user: Option<String>,
        /// Expire the token or login after this time, such as 90d [default: never, or 30m with
        /// --join].
        #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
        expires: Option<Duration>,
        /// Create a single-use login code instead, valid for 30 minutes, and print the login
        /// command.
        #[arg(long)]
        login: bool,
        /// Create a join token, which adds nodes to a secure cluster.
        #[arg(long, conflicts_with_all = ["user", "login"])]
        join: bool,
        /// With --join, allow this many nodes to join with the token.
        #[arg(long, value_name = "COUNT", default_value_t = 2, conflicts_with = "user")]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
        nodes: u32,
    },
    /// Generate a join token with which to start a new secure cluster. Needs no running node. The
    /// token expires 30 minutes after the expected nodes have joined.
    Generate,
    /// List user tokens and join tokens.
    List {
        /// List only the tokens of this user.
        user: Option<String>,
    },
    /// Revoke a user token or a join token.
    Drop {
        /// The token ID, or a unique prefix of it.
        id: String,
    },
    /// Replace a token with a new one for the same user, and print the new secret.
    Rotate {
        /// The token ID, or a unique prefix of it.
        id: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct DenyArgs {
    /// The kind of identity.
    #[arg(value_parser = PossibleValuesParser::new(["user", "token", "node"]))]
    kind: String,
    /// A user name, a token ID prefix, or a node name or ID.
    name: String,
    /// Edit only the deny list of the member with this name or ID [default: all members].
    #[arg(long, value_name = "NODE")]
    member: Option<String>,
}

pub(crate) async fn run_user_command(
    cluster: &ClusterEndpoints,
    command: UserCommand,
) -> Result<()> {
    let change = async |name, create, grant, revoke| {
        let user = cluster.call(v1::ChangeUserRequest { name, create, grant, revoke }).await?;
        print_result(json!(user), format_user(&user))
    };
    match command {
        UserCommand::Create { name, roles } => change(name, true, roles, vec![]).await,
        UserCommand::Grant(UserRolesArgs { name, roles }) => {
            change(name, false, roles, vec![]).await
        }
        UserCommand::Revoke(UserRolesArgs { name, roles }) => {
            change(name, false, vec![], roles).await
        }
        UserCommand::List { name: None } => {
            let all = cluster.call(v1::ListUsersRequest {}).await?;
            let table = columns!(&all.users, user => "NAME" name, "ROLES" (user.roles.join(", ")));
            print_result(json!(all), table)
        }
        UserCommand::List { name: Some(name) } => {
            let users = cluster.call(v1::ListUsersRequest {}).await?.users;
            let user = find_unique("user", &name, users, |user| user.name == name)?;
            print_result(json!(user), format_user(&user))
        }
        UserCommand::Drop(NameArg { name }) => {
            cluster.call(v1::DropUserRequest { name: name.clone() }).await?;
            print_result(
                json!({ "dropped": name }),
                format!("dropped user {name} and their tokens"),
            )
        }
    }
}

pub(crate) async fn run_role_command(
    cluster: &ClusterEndpoints,
    command: RoleCommand,
) -> Result<()> {
    let change = async |name, create, grant, revoke| {
        let role = cluster.call(v1::ChangeRoleRequest { name, create, grant, revoke }).await?;
        print_result(json!(role), format_role(&role))
    };
    match command {
        RoleCommand::Create(NameArg { name }) => change(name, true, vec![], vec![]).await,
        RoleCommand::Grant(args) => {
            change(args.name.clone(), false, args.into_grants(), vec![]).await
        }
        RoleCommand::Revoke(args) => {
            change(args.name.clone(), false, vec![], args.into_grants()).await
        }
        RoleCommand::List { name: None } => {
            let all = cluster.call(v1::ListRolesRequest {}).await?;
            let table = columns!(&all.roles, role => "NAME" name,
                "PERMISSIONS" (format_grants(role)),
                "NOTES" (if role.built_in { "built-in" } else { "" }));
            print_result(json!(all), table)
        }
        RoleCommand::List { name: Some(name) } => {
            let roles = cluster.call(v1::ListRolesRequest {}).await?.roles;
            let role = find_unique("role", &name, roles, |role| role.name == name)?;
            print_result(json!(role), format_role(&role))
        }
        RoleCommand::Drop(NameArg { name }) => {
            cluster.call(v1::DropRoleRequest { name: name.clone() }).await?;
            print_result(json!({ "dropped": name }), format!("dropped {name}"))
        }
    }
}

pub(crate) async fn run_token_command(
    cluster: &ClusterEndpoints,
    command: TokenCommand,
) -> Result<()> {
    let drop = async |id| cluster.call(v1::DropTokenRequest { id }).await;
    let create = async |user, ttl_ms, login| {
        let created = cluster.call(v1::CreateTokenRequest { user, ttl_ms, login }).await?;
        let trust_option =
            if login { ca_verification_flag(cluster.first_node()).await? } else { None };
        let text = match login {
            true => format_login_command(cluster.first_node(), trust_option, &created.secret),
            false => created.secret.clone(),
        };
        print_result(json!(created), text)
    };
    match command {
        TokenCommand::Create { user, expires, login, nodes, join: _ } => {
            let ttl_ms = expires.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            match user {
                Some(user) => create(user, ttl_ms, login).await,
                None => create_join_token(cluster, nodes, ttl_ms).await,
            }
        }
        TokenCommand::Generate => {
            let token = generate_join_token();
            print_result(json!({ "token": token }), &token)
        }
        TokenCommand::List { user } => {
            let mut tokens = cluster.call(v1::ListTokensRequest {}).await?.tokens;
            tokens.retain(|token| user.as_ref().is_none_or(|user| *user == token.user));
            // A name that has tokens need not be a user, because nodes can create join tokens.
            if let Some(name) = user.filter(|_| tokens.is_empty()) {
                let users = cluster.call(v1::ListUsersRequest {}).await?.users;
                find_unique("user", &name, users, |user| user.name == name)?;
            }
            let now_ms = SystemEnv::new().wall_ms();
            print_result(json!({ "tokens": tokens }), format_tokens_table(&tokens, now_ms))
        }
        TokenCommand::Drop { id } => {
            drop(id.clone()).await?;
            print_result(json!({ "dropped": id }), format!("dropped {id}"))
        }
        TokenCommand::Rotate { id } => {
            let tokens = cluster.call(v1::ListTokensRequest {}).await?.tokens;
            let matches_id =
                |token: &v1::Token| token.joins_left.is_none() && token.id.starts_with(&id);
            let old = find_unique("token", &id, tokens, matches_id)?;
            // The new token gets the same TTL that the old one was created with.
            let expires_ms = if old.login { old.login_expires_ms } else { old.expires_ms };
            let ttl_ms = expires_ms.map(|expires_ms| expires_ms.saturating_sub(old.created_ms));
            // Print the new secret before revoking the old token, so that a failure cannot leave
            // the user without a usable token.
            create(old.user, ttl_ms, old.login).await?;
            let state = format!(
                "the new token was created; revoke the old one with `coterie token drop {}`",
                old.id
            );
            drop(old.id).await.map(|_| ()).map_err(|failure| failure.after_partial_effect(state))
        }
    }
}

/// Adds a user, token or node to the members' deny lists, or removes the entry if `allow` is set.
pub(crate) async fn update_deny_list(
    cluster: &ClusterEndpoints,
    args: DenyArgs,
    allow: bool,
) -> Result<()> {
    let DenyArgs { kind, name, member } = args;
    let mut nodes = Vec::new();
    if member.is_none() {
        let mut members = cluster.fetch_status().await?.members;
        // A node cannot deny itself.
        members.retain(|it| kind != "node" || !has_name_or_id(it, &name));
        members.sort_by(|a, b| a.name.cmp(&b.name));
        nodes.extend(members.iter().map(|it| (it.name.clone(), cluster.with_member(it))));
    }
    if nodes.is_empty() {
        let (node, address) = select_node(cluster, member.as_deref()).await?;
        nodes.push((address, node));
    }
    let identity_kind = v1::IdentityKind::named(&kind).into();
    let request = v1::DenyRequest { identity_kind, name: name.clone(), allow };
    let state = if allow { "is allowed again" } else { "is denied" };
    let text = |responses: &[v1::DenyResponse]| {
        let line =
            |it: &v1::DenyResponse| escape_line(&format!("{}: {kind} {name} {state}", it.node));
        Vec::from_iter(responses.iter().map(line)).join("\n")
    };
    call_each_node(nodes, request, text).await
}

pub(crate) async fn print_current_user(cluster: &ClusterEndpoints) -> Result<()> {
    let user = cluster.call(v1::WhoAmIRequest {}).await?;
    let no_user = "no user: you are authenticated as a node, or authentication is disabled";
    let text = if user.name.is_empty() { no_user.to_owned() } else { format_user(&user) };
    print_result(json!(user), text)
}

/// Enables authentication and permission checks on all nodes. This cannot be undone.
pub(crate) async fn enable_authentication(cluster: &ClusterEndpoints, yes: bool) -> Result<()> {
    let error_prefix = "authentication was not enabled";
    let v1::User { name, roles } = cluster.call(v1::WhoAmIRequest {}).await?;
    if !roles.iter().any(|role| role == ADMIN_ROLE) {
        let remedy =
            "log in as a user with the admin role first, otherwise you would be locked out";
        return Err(Failure::from_message(format!("{error_prefix}: {remedy}")));
    }
    if !yes {
        let prompt = format!(
            "This permanently enables authentication and permission checks. You are logged in as \
             {name}. Type your user name to continue: "
        );
        confirm_irreversible_action(&prompt, &name, error_prefix)?;
    }
    cluster.call(v1::EnableAuthRequest {}).await?;
    print_result(json!({ "enforced": true }), "authentication is enabled on all nodes")
}

impl GrantArgs {
    fn into_grants(self) -> Vec<v1::Grant> {
        let GrantArgs { permissions, keyspace, prefix, .. } = self;
        let keyspace = keyspace.unwrap_or_default();
        let prefix = prefix.unwrap_or_default();
        let grant = |permission: &String| v1::Grant {
            permission: v1::Permission::named(permission).into(),
            keyspace: keyspace.clone(),
            prefix: prefix.clone(),
        };
        permissions.iter().map(grant).collect()
    }
}

fn format_user(v1::User { name, roles }: &v1::User) -> String {
    let roles = if roles.is_empty() { "no roles".to_owned() } else { roles.join(", ") };
    format!("{name}: {roles}")
}

fn format_role(role: &v1::Role) -> String {
    format!("{}: {}", role.name, format_grants(role))
}

/// Formats the grants of a role, such as `observe, read orders, write orders/user:*`.
fn format_grants(role: &v1::Role) -> String {
    let text = |grant: &v1::Grant| {
        let permission = grant.permission();
        let v1::Grant { keyspace, prefix, .. } = grant;
        match prefix.is_empty() {
            true => format!("{permission} {keyspace}").trim_end().to_owned(),
            false => format!("{permission} {keyspace}/{}*", escape_line(prefix)),
        }
    };
    let grants: Vec<String> = role.grants.iter().map(text).collect();
    if grants.is_empty() { "no permissions".to_owned() } else { grants.join(", ") }
}

fn format_tokens_table(tokens: &[v1::Token], now_ms: u64) -> String {
    let expires = |token: &v1::Token| match token.expires_ms {
        None if token.joins_left.is_some() => "30 min after the cluster forms".to_owned(),
        None => "never".to_owned(),
        Some(expires_ms) if expires_ms <= now_ms => "expired".to_owned(),
        Some(expires_ms) => format!("in {}", human_millis(expires_ms - now_ms)),
    };
    let notes = |token: &v1::Token| match token.joins_left {
        Some(nodes) => format!("join token for {nodes} more nodes"),
        None if token.login => "login code".to_owned(),
        None => String::new(),
    };
    columns!(tokens, token => "ID" id, "USER" user,
        "CREATED" (human_millis(now_ms.saturating_sub(token.created_ms)) + " ago"),
        "EXPIRES" (expires(token)), "NOTES" (notes(token)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::failure::CliExitCode;

    #[test]
    fn formatted_role_shows_grant_scopes() {
        let grant = |permission: &str, keyspace: &str, prefix: &str| v1::Grant {
            permission: v1::Permission::named(permission).into(),
            keyspace: keyspace.to_owned(),
            prefix: prefix.to_owned(),
        };
        let role = v1::Role { name: "r".to_owned(), ..v1::Role::default() };
        assert_eq!(format_role(&role), "r: no permissions");
        let grants = vec![
            grant("observe", "", ""),
            grant("read", "orders", ""),
            grant("write", "orders", "user:\n"),
        ];
        let text = format_role(&v1::Role { grants, ..role });
        assert_eq!(text, r"r: observe, read orders, write orders/user:\n*");
    }

    #[test]
    fn token_table_shows_expiry() {
        const DAY_MS: u64 = 86_400_000;
        let token = |expires_ms| v1::Token {
            id: "12ab".to_owned(),
            user: "alice".to_owned(),
            created_ms: DAY_MS,
            expires_ms,
            login: expires_ms.is_none(),
            login_expires_ms: None,
            joins_left: expires_ms.filter(|expiry| *expiry == 2 * DAY_MS).map(|_| 3),
        };
        let tokens = [token(Some(90 * DAY_MS - 1)), token(Some(2 * DAY_MS)), token(None)];
        let text = format_tokens_table(&tokens, 2 * DAY_MS + 90_000);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        let expected = [
            "ID    USER   CREATED  EXPIRES  NOTES",
            "12ab  alice  1 d ago  in 87 d",
            "12ab  alice  1 d ago  expired  join token for 3 more nodes",
            "12ab  alice  1 d ago  never    login code",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn token_id_prefix_must_match_exactly_one_token() {
        let lookup = |name: &str| {
            let found = find_unique("token", name, vec!["ab", "ac"], |id| id.starts_with(name));
            found.map_err(|failure| failure.exit)
        };
        assert_eq!(lookup("ab").ok(), Some("ab"));
        assert_eq!(lookup("a").err(), Some(CliExitCode::Usage));
        assert_eq!(lookup("b").err(), Some(CliExitCode::NotFound));
    }
}
