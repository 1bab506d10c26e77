//! How people and nodes get into a secure cluster: by login codes, which are exchanged for tokens
//! that later commands show, and by join tokens.

use std::io::{self, IsTerminal};
use std::path;

use console::Term;
use serde_json::json;

use crate::cli::connection::{Cluster, SecurityArgs, secure, shown_by, typed};
use crate::cli::credentials::{Credentials, Login};
use crate::cli::failure::{Effect, Failure, Result};
use crate::cli::output::{self, Output};
use crate::cli::runtime_of_this_thread;
use crate::client::{bearer, checked};
use crate::config::EnrolmentOptions;
use crate::node::service::Node;
use crate::proto::v1;
use crate::protocol::access::{Access, FIRST_USER};
use crate::protocol::kv::RequestError;
use crate::tls::key_folder::write_secret;
use crate::tls::{self, pinned};
use crate::types::Sha256;

#[derive(Debug, clap::Args)]
pub(crate) struct LoginArgs {
    /// A node of the cluster, instead of --node.
    #[arg(value_name = "HOST:PORT")]
    pub(crate) node: Option<String>,
    /// The login code; without, it is asked for, or read from stdin.
    #[arg(long)]
    code: Option<String>,
    /// Trust the authority that the node shows, if this is the SHA-256 of its certificate.
    #[arg(long, value_name = "HEX")]
    ca_fingerprint: Option<Sha256>,
}

/// The login for any of these nodes, or an empty one. The first of them may be a new member of a
/// cluster that a login is for: it shows that by the cluster's authority, and is remembered.
pub(crate) fn find(nodes: &[String], security: &SecurityArgs) -> Result<Login> {
    let Some(credentials) = Credentials::of_user() else { return Ok(Login::default()) };
    if let Some(login) = credentials.find(nodes)? {
        return Ok(login);
    }
    let is_told = security.ca.is_some() || security.as_node.is_some();
    let logins = if is_told { Vec::new() } else { credentials.load()? };
    let runtime = runtime_of_this_thread()?;
    for login in logins {
        let by = login.ca.as_ref().and_then(|ca| tls::to_nodes(ca, None).ok());
        let Some((by, node)) = by.zip(nodes.first()) else { continue };
        if runtime.block_on(shown_by(node, Some(by))).is_some() {
            let login = Login { nodes: [&login.nodes[..], &nodes[..1]].concat(), ..login };
            credentials.keep(login.clone())?;
            return Ok(login);
        }
    }
    Ok(Login::default())
}

/// Logs in at the nodes, and keeps the token for them and all other members.
pub(crate) async fn log_in(
    cluster: &Cluster,
    args: LoginArgs,
    security: &SecurityArgs,
    out: Output,
) -> Result<()> {
    let nodes = &cluster.nodes;
    let nowhere = "there is no place to keep a login: set HOME, or use COTERIE_TOKEN instead";
    let credentials = Credentials::of_user().ok_or_else(|| Failure::usage(nowhere))?;
    let known = credentials.find(nodes)?;
    let ca = match (&args.ca_fingerprint, &security.ca) {
        (Some(fingerprint), _) => {
            let by = pinned::to_nodes_of(*fingerprint).map_err(Failure::cannot("speak TLS"))?;
            let shown = pinned::authorities_of(&nodes[0], Some(by)).await;
            let shown = shown.map_err(Failure::cannot(format!("trust {}", nodes[0])))?;
            Some(credentials.write(&format!("ca-{fingerprint}.pem"), &shown)?)
        }
        (None, Some(ca)) => Some(path::absolute(ca).map_err(Failure::cannot("find --ca"))?),
        (None, None) => known.and_then(|login| login.ca),
    };
    secure(&SecurityArgs { ca: ca.clone(), ..security.clone() }, Login::default())?;
    let refused = |error| Failure::of_client(error, Effect::Reads);
    // The code is as good as the token.
    nodes.iter().try_for_each(|node| checked(node, ca.is_none()).map(drop)).map_err(refused)?;
    let code = args.code.map_or_else(read_code, Ok)?;
    let made = cluster.ask(v1::LogInRequest { code }).await?;
    let client = cluster.client_of(Some(bearer(&made.secret).map_err(refused)?))?;
    // The login is good without them.
    let members = client.admin().nodes().await.unwrap_or_default();
    let mut nodes = nodes.clone();
    nodes.extend(members.into_iter().map(|member| member.client_address));
    nodes.sort();
    nodes.dedup();
    let user = made.token.unwrap_or_default().user;
    let path = credentials.keep(Login { nodes, ca, token: made.secret })?;
    let file = path.to_string_lossy();
    let node = cluster.first();
    let text = format!(
        "logged in as {user}; {file} has the token\nOther commands ask this node with --node \
         {node}, or COTERIE_NODE={node} in the environment"
    );
    out.print(|| json!({ "user": user, "credentials": file }), || text)
}

/// The command by which a person logs in with a code, on a machine that knows nothing of the
/// cluster yet; with the option by which it trusts the node.
pub(crate) fn login_command(node: &str, trust: Option<String>, code: &str) -> String {
    let trust = trust.map(|option| format!(" {option}"));
    format!("coterie login {node}{} --code {code}", trust.unwrap_or_default())
}

/// Reads a login code, which a terminal does not show.
fn read_code() -> Result<String> {
    let terminal = Term::stderr();
    let read = if io::stdin().is_terminal() && terminal.is_term() {
        output::tell(io::stderr(), b"Login code: ");
        terminal.read_secure_line()
    } else {
        io::read_to_string(io::stdin().lock())
    };
    read.map_err(Failure::cannot("read the login code"))
}

/// Forgets the login at these nodes, and ends its token.
pub(crate) async fn log_out(cluster: &Cluster, out: Output) -> Result<()> {
    let nodes = &cluster.nodes;
    let missing = || Failure::failed(format!("nobody is logged in at {}", nodes.join(", ")));
    let credentials = Credentials::of_user().ok_or_else(missing)?;
    let login = credentials.find(nodes)?.ok_or_else(missing)?;
    let id = Sha256::of(login.token.as_bytes()).to_string();
    let dropped = cluster.ask(v1::DropTokenRequest { id }).await;
    credentials.forget(&login)?;
    if let Err(failure) = &dropped {
        output::note(format_args!("note: the token may still be good: {failure}"));
    }
    out.print(|| json!({ "token_dropped": dropped.is_ok() }), || "logged out".to_owned())
}

/// Nodes that a token in a file is for.
const FILE_NODES: u32 = 32;

/// The command that starts a further node, but for how it joins.
const FURTHER_NODE: &str = "coterie serve --listen HOST:7400 --peer-listen HOST:7401";

/// `coterie cluster token`.
pub(crate) async fn join_token(cluster: &Cluster, nodes: u32, out: Output) -> Result<()> {
    let made = cluster.ask(v1::CreateJoinTokenRequest { nodes }).await?;
    out.print(|| json!(made), || made.token.clone())
}

/// `coterie cluster renew-authority`.
pub(crate) async fn renew_authority(cluster: &Cluster, out: Output) -> Result<()> {
    cluster.ask(v1::RenewAuthorityRequest {}).await?;
    let begins = "another authority begins within seconds; `coterie status` shows how far it is";
    out.print(|| json!({ "ordered": true }), || begins.to_owned())
}

/// Writes the join token that a node is to write when it starts, and tells the founder of a new
/// cluster how to go on.
pub(crate) async fn welcome(node: &Node) {
    if let Err(error) = write_token(node).await {
        tracing::error!(%error, "cannot write the join token (--join-token-out)");
    }
    match greeting(node).await {
        Ok(text) => output::tell(io::stdout(), text.as_bytes()),
        Err(error) => tracing::warn!(%error, "cannot make a first login now"),
    }
}

/// Writes a new join token where the settings name a file for it. An open cluster has none.
async fn write_token(node: &Node) -> Result<(), String> {
    use RequestError::{NoLeader, OutcomeUnknown};
    let EnrolmentOptions { join_token_out, insecure, .. } = &node.config.enrolment;
    let Some(file) = join_token_out.clone().filter(|_| !insecure) else { return Ok(()) };
    let token = loop {
        match node.create_join_token(FILE_NODES, None).await {
            // The others may take longer to start. Each attempt waits for them for some seconds.
            Err(error @ (NoLeader { .. } | OutcomeUnknown { .. })) => {
                tracing::warn!(%error, "there is no join token yet (--join-token-out)");
            }
            made => break made.map_err(|error| error.to_string())?,
        }
    };
    let written = tokio::task::spawn_blocking(move || write_secret(&file, &token.to_string()));
    written.await.map_err(io::Error::from).flatten().map_err(|error| error.to_string())
}

/// The text for the founder of a cluster to which nobody has logged in yet; empty for others.
async fn greeting(node: &Node) -> Result<String, RequestError> {
    let state = node.system().filter(|_| node.local.identity.get().founder);
    // Users may be known by certificates, and need no token.
    let is_new = |access: &Access| {
        let is_unused = access.tokens().is_empty() && access.users().keys().eq([FIRST_USER]);
        access.is_enforced() && is_unused
    };
    if !state.is_some_and(|state| is_new(state.access())) {
        return Ok(String::new());
    }
    // Whoever reads a log must not find a way in.
    if !io::stdout().is_terminal() {
        return Ok(instructions(node));
    }
    let code = node.create_token(FIRST_USER.to_owned(), None, true).await?.secret;
    let owner = owner(node);
    let (trust, further_node) = if owner.as_node.is_some() {
        let token = node.create_join_token(0, None).await?;
        let trust = format!("--ca-fingerprint {}", token.authority);
        (trust, format!("{FURTHER_NODE} --join-token {token}"))
    } else if node.config.tls.client_certs {
        (owner.typed(), joining_by_certificate(node))
    } else {
        (typed(&[("--ca", &owner.ca)]), joining_by_certificate(node))
    };
    let login = login_command(&node.facts().client_address.to_string(), Some(trust), &code);
    Ok(format!(
        "This cluster is new, and secure. Within 30 minutes, log in:\n  {login}\nand start two \
         more nodes, each with its own addresses:\n  {further_node}\n"
    ))
}

/// The commands by which the owner of this node's files makes a login and lets nodes in.
fn instructions(node: &Node) -> String {
    let owner = owner(node);
    let as_owner = format!("coterie {} --node {}", owner.typed(), node.facts().client_address);
    let further_nodes = match owner.as_node {
        Some(_) => format!("and this a token for further nodes:\n  {as_owner} cluster token"),
        None => {
            let joining = joining_by_certificate(node);
            format!("Further nodes join by certificates, and need no token:\n  {joining}")
        }
    };
    format!(
        "This cluster is new, and secure. On this machine, this makes a first login:\n  {as_owner} \
         token create {FIRST_USER} --login\n{further_nodes}\n"
    )
}

/// The files by which their owner acts as this node, and so may do everything.
fn owner(node: &Node) -> SecurityArgs {
    match node.tls.name() {
        Some(_) => SecurityArgs::of_node(&node.config.data_dir),
        None => SecurityArgs::of_files(&node.config.tls),
    }
}

/// The command that starts a further node where an operator has made the certificates.
fn joining_by_certificate(node: &Node) -> String {
    let seed = node.facts().peer_address;
    format!("{FURTHER_NODE} --seeds {seed} --tls-cert FILE --tls-key FILE --tls-ca FILE")
}
