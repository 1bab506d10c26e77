//! `user`, `role`, `token`, `node`, `whoami` and `cluster secure`: who may do what.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use serde_json::json;

use crate::cli::connection::{Cluster, trust_in};
use crate::cli::failure::{Failure, Result};
use crate::cli::keyspace::{Named, confirm, one};
use crate::cli::login::login_command;
use crate::cli::output::{Output, columns};
use crate::cli::positive_duration;
use crate::config::units::about_time;
use crate::node::context::env::{Env, Machine};
use crate::proto::v1;
use crate::protocol::access::{ADMIN_ROLE, Right};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user.
    Create {
        /// Its name.
        name: String,
        /// A role that it has; may be repeated.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
    },
    /// Show all users with their roles.
    List,
    /// Show one user.
    Show(Named),
    /// Drop a user with all its tokens.
    Drop(Named),
    /// Give a user roles.
    Grant(RolesArgs),
    /// Take roles from a user.
    Revoke(RolesArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RolesArgs {
    /// The user's name.
    name: String,
    /// The roles.
    #[arg(value_name = "ROLE", required = true)]
    roles: Vec<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role, which allows nothing yet.
    Create(Named),
    /// Show all roles with what they allow.
    List,
    /// Show one role.
    Show(Named),
    /// Drop a role; its users lose it.
    Drop(Named),
    /// Have a role allow more.
    Grant(GrantArgs),
    /// Have a role allow less; names a grant as it was given.
    Revoke(GrantArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct GrantArgs {
    /// The role's name.
    name: String,
    /// The rights, separated by commas.
    #[arg(value_name = "RIGHT", value_delimiter = ',', required = true)]
    #[arg(value_parser = PossibleValuesParser::new(Right::ALL.map(Right::name)))]
    rights: Vec<String>,
    /// Only in this keyspace.
    #[arg(short, long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Only keys that begin with this.
    #[arg(long, requires = "keyspace")]
    prefix: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token for a user and print its secret, which nobody can read again.
    Create {
        /// The user.
        user: String,
        /// How long it is good, such as 90d; without, until it is dropped, and a login code 30m.
        #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
        expires: Option<Duration>,
        /// Make a code instead, and print the command that logs in with it, once.
        #[arg(long)]
        login: bool,
    },
    /// Show the tokens of all users, or of one; also those by which nodes join.
    List {
        /// The user.
        user: Option<String>,
    },
    /// End a token, or a join token.
    Drop {
        /// Its id, or the beginning of it.
        id: String,
    },
    /// Replace a token by a new one of the same user, and print the secret of that.
    Rotate {
        /// Its id, or the beginning of it.
        id: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct DenyArgs {
    /// The kind of the one that is named.
    #[arg(value_parser = PossibleValuesParser::new(["user", "token", "node"]))]
    kind: String,
    /// A user's name, the beginning of a token's id, or a node's name or id.
    name: String,
}

pub(crate) async fn user(cluster: &Cluster, command: UserCommand, out: Output) -> Result<()> {
    let change = async |name, create, grant, revoke| {
        let user = cluster.ask(v1::ChangeUserRequest { name, create, grant, revoke }).await?;
        out.print(|| json!(user), || user_text(&user))
    };
    match command {
        UserCommand::Create { name, roles } => change(name, true, roles, vec![]).await,
        UserCommand::Grant(RolesArgs { name, roles }) => change(name, false, roles, vec![]).await,
        UserCommand::Revoke(RolesArgs { name, roles }) => change(name, false, vec![], roles).await,
        UserCommand::List => {
            let all = cluster.ask(v1::ListUsersRequest {}).await?;
            let table = || columns!(&all.users, it => "NAME" name, "ROLES" (it.roles.join(", ")));
            out.print(|| json!(all), table)
        }
        UserCommand::Show(Named { name }) => {
            let users = cluster.ask(v1::ListUsersRequest {}).await?.users;
            let user = one("user", &name, users, |user| user.name == name)?;
            out.print(|| json!(user), || user_text(&user))
        }
        UserCommand::Drop(Named { name }) => {
            cluster.ask(v1::DropUserRequest { name: name.clone() }).await?;
            out.print(|| json!({ "dropped": name }), || format!("dropped {name} and its tokens"))
        }
    }
}

pub(crate) async fn role(cluster: &Cluster, command: RoleCommand, out: Output) -> Result<()> {
    let change = async |name, create, grant, revoke| {
        let role = cluster.ask(v1::ChangeRoleRequest { name, create, grant, revoke }).await?;
        out.print(|| json!(role), || role_text(&role))
    };
    match command {
        RoleCommand::Create(Named { name }) => change(name, true, vec![], vec![]).await,
        RoleCommand::Grant(args) => change(args.name.clone(), false, args.grants(), vec![]).await,
        RoleCommand::Revoke(args) => change(args.name.clone(), false, vec![], args.grants()).await,
        RoleCommand::List => {
            let all = cluster.ask(v1::ListRolesRequest {}).await?;
            let table = || {
                columns!(&all.roles, role => "NAME" name, "ALLOWS" (grants_text(role)),
                    "NOTES" (if role.built_in { "built in" } else { "" }))
            };
            out.print(|| json!(all), table)
        }
        RoleCommand::Show(Named { name }) => {
            let roles = cluster.ask(v1::ListRolesRequest {}).await?.roles;
            let role = one("role", &name, roles, |role| role.name == name)?;
            out.print(|| json!(role), || role_text(&role))
        }
        RoleCommand::Drop(Named { name }) => {
            cluster.ask(v1::DropRoleRequest { name: name.clone() }).await?;
            out.print(|| json!({ "dropped": name }), || format!("dropped {name}"))
        }
    }
}

pub(crate) async fn token(cluster: &Cluster, command: TokenCommand, out: Output) -> Result<()> {
    let drop = async |id| cluster.ask(v1::DropTokenRequest { id }).await;
    let create = async |user, lifetime_ms, login| {
        let made = cluster.ask(v1::CreateTokenRequest { user, lifetime_ms, login }).await?;
        let trust = if login { trust_in(cluster.first()).await? } else { None };
        let text = || match login {
            true => login_command(cluster.first(), trust, &made.secret),
            false => made.secret.clone(),
        };
        out.print(|| json!(made), text)
    };
    match command {
        TokenCommand::Create { user, expires, login } => {
            let lifetime_ms = expires.and_then(|expires| u64::try_from(expires.as_millis()).ok());
            create(user, lifetime_ms, login).await
        }
        TokenCommand::List { user } => {
            let mut tokens = cluster.ask(v1::ListTokensRequest {}).await?.tokens;
            tokens.retain(|token| user.as_ref().is_none_or(|user| *user == token.user));
            let now_ms = Machine::new().wall_ms();
            out.print(|| json!({ "tokens": tokens }), || tokens_table(&tokens, now_ms))
        }
        TokenCommand::Drop { id } => {
            drop(id.clone()).await?;
            out.print(|| json!({ "dropped": id }), || format!("dropped {id}"))
        }
        TokenCommand::Rotate { id } => {
            let tokens = cluster.ask(v1::ListTokensRequest {}).await?.tokens;
            let is_it = |token: &v1::Token| token.joins.is_none() && token.id.starts_with(&id);
            let old = one("token", &id, tokens, is_it)?;
            let lifetime_ms = old.expires_ms.map(|end| end.saturating_sub(old.created_ms));
            // Printed first: a secret that nobody has seen is lost.
            create(old.user, lifetime_ms, old.login).await?;
            drop(old.id).await.map(|_| ())
        }
    }
}

/// Has one node serve somebody again, or no more.
pub(crate) async fn admit(cluster: &Cluster, of: DenyArgs, allow: bool, out: Output) -> Result<()> {
    let DenyArgs { kind, name } = of;
    let request = v1::DenyRequest { kind: kind.clone(), name: name.clone(), allow };
    let node = cluster.ask(request).await?.node;
    let from_now_on = if allow { "again" } else { "no more; ask each other node for the same" };
    let json = || json!({ "node": node, "kind": kind, "name": name, "denied": !allow });
    out.print(json, || format!("{node} serves {kind} {name} {from_now_on}"))
}

pub(crate) async fn who_am_i(cluster: &Cluster, out: Output) -> Result<()> {
    let user = cluster.ask(v1::WhoAmIRequest {}).await?;
    let nobody = "no user: you act as a node, or the cluster does not check rights";
    let text = || if user.name.is_empty() { nobody.to_owned() } else { user_text(&user) };
    out.print(|| json!(user), text)
}

/// Has all nodes check rights from now on.
pub(crate) async fn secure(cluster: &Cluster, yes: bool, out: Output) -> Result<()> {
    let refusal = "rights are not checked yet";
    let v1::User { name, roles } = cluster.ask(v1::WhoAmIRequest {}).await?;
    if !roles.iter().any(|role| role == ADMIN_ROLE) {
        let right = "log in first as a user with the role admin, or you are locked out";
        return Err(Failure::failed(format!("{refusal}: {right}")));
    }
    if !yes {
        let question = format!(
            "From now on the cluster serves only users, each by its rights. You are {name}. Type \
             your name to go on: "
        );
        confirm(&question, &name, refusal)?;
    }
    cluster.ask(v1::EnforceRightsRequest {}).await?;
    out.print(|| json!({ "enforced": true }), || "all nodes check rights from now on".to_owned())
}

impl GrantArgs {
    fn grants(self) -> Vec<v1::Grant> {
        let GrantArgs { rights, keyspace, prefix, .. } = self;
        let keyspace = keyspace.unwrap_or_default();
        let prefix = prefix.unwrap_or_default();
        let grant = |right| v1::Grant { right, keyspace: keyspace.clone(), prefix: prefix.clone() };
        rights.into_iter().map(grant).collect()
    }
}

fn user_text(v1::User { name, roles }: &v1::User) -> String {
    let roles = if roles.is_empty() { "no roles".to_owned() } else { roles.join(", ") };
    format!("{name}: {roles}")
}

fn role_text(role: &v1::Role) -> String {
    format!("{}: {}", role.name, grants_text(role))
}

/// The grants of a role, such as `observe, read orders, write orders/user:*`.
fn grants_text(role: &v1::Role) -> String {
    let text = |v1::Grant { right, keyspace, prefix }: &v1::Grant| match prefix.is_empty() {
        true => format!("{right} {keyspace}").trim_end().to_owned(),
        // Escaped, as keys may hold anything.
        false => format!("{right} {keyspace}/{}*", prefix.escape_debug()),
    };
    let grants: Vec<String> = role.grants.iter().map(text).collect();
    if grants.is_empty() { "nothing".to_owned() } else { grants.join(", ") }
}

fn tokens_table(tokens: &[v1::Token], now_ms: u64) -> String {
    let ends = |token: &v1::Token| match token.expires_ms {
        None => "never".to_owned(),
        Some(end) if end <= now_ms => "has ended".to_owned(),
        Some(end) => format!("in {}", about_time(end - now_ms)),
    };
    let notes = |token: &v1::Token| match token.joins {
        Some(nodes) => format!("join token for {nodes} more nodes"),
        None if token.login => "login code".to_owned(),
        None => String::new(),
    };
    columns!(tokens, token => "ID" id, "USER" user,
        "MADE" (about_time(now_ms.saturating_sub(token.created_ms)) + " ago"),
        "ENDS" (ends(token)), "NOTES" (notes(token)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::failure::Exit;

    #[test]
    fn grants_say_what_they_are_for() {
        let grant = |right: &str, keyspace: &str, prefix: &str| v1::Grant {
            right: right.to_owned(),
            keyspace: keyspace.to_owned(),
            prefix: prefix.to_owned(),
        };
        let role = v1::Role { name: "r".to_owned(), ..v1::Role::default() };
        assert_eq!(role_text(&role), "r: nothing");
        let grants = vec![
            grant("observe", "", ""),
            grant("read", "orders", ""),
            grant("write", "orders", "user:\n"),
        ];
        let text = role_text(&v1::Role { grants, ..role });
        assert_eq!(text, r"r: observe, read orders, write orders/user:\n*");
    }

    #[test]
    fn tokens_say_when_they_end() {
        const DAY_MS: u64 = 86_400_000;
        let token = |expires_ms| v1::Token {
            id: "12ab".to_owned(),
            user: "alice".to_owned(),
            created_ms: DAY_MS,
            expires_ms,
            login: expires_ms.is_none(),
            joins: expires_ms.filter(|end| *end == 2 * DAY_MS).map(|_| 3),
        };
        let tokens = [token(Some(90 * DAY_MS - 1)), token(Some(2 * DAY_MS)), token(None)];
        let text = tokens_table(&tokens, 2 * DAY_MS + 90_000);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        let expected = [
            "ID    USER   MADE     ENDS       NOTES",
            "12ab  alice  1 d ago  in 87 d",
            "12ab  alice  1 d ago  has ended  join token for 3 more nodes",
            "12ab  alice  1 d ago  never      login code",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn only_one_thing_is_meant_by_a_name() {
        let named = |name: &str| {
            let found = one("token", name, vec!["ab", "ac"], |id| id.starts_with(name));
            found.map_err(|failure| failure.exit)
        };
        assert_eq!(named("ab").ok(), Some("ab"));
        assert_eq!(named("a").err(), Some(Exit::Usage));
        assert_eq!(named("b").err(), Some(Exit::NotFound));
    }
}
