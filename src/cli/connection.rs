//! Client-side connection setup for the CLI: TLS, authentication tokens and the list of nodes.
//!
//! A request goes to the first listed node that is reachable and accepts it. Key-value commands use
//! the library [`Client`] in strict mode (`ClientBuilder::strict`), in which it contacts only the
//! listed nodes and does not discover other members.
//!
//! Some commands must reach a particular member. If the first listed node is a member's advertised
//! address, the CLI dials the other members directly. Otherwise it assumes that it is behind a
//! proxy, and asks a listed node to relay the connection (see `docs/internals/security.md`).

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{self, Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use coterie_client::low_level::{
    BearerToken, ClusterPin, Idempotency, NODE_TIMEOUT_BACKSTOP, add_token, bearer_token,
    connect_with, validate_address,
};
use coterie_client::{Call, Client, ClientBuilder, ClientError};
use coterie_core::text::shell_word;
use coterie_core::types::Sha256;
use coterie_net::tls::TlsOptions;
use coterie_net::tls::key_dir::{KeyDir, certificate_file_fingerprint, write_secret};
use coterie_net::tls::{self, Connector, pinned};
use coterie_node::launch::key_sealing::read_key_sealer;
use coterie_proto::states::MemberState;
use coterie_proto::v1;
use rustls::ClientConfig;
use tokio::net::lookup_host;
use tokio::time::timeout;
use tonic::Request;
use tonic::transport::Endpoint;

use crate::cli::credentials::{CredentialStore, SavedLogin};
use crate::cli::failure::{ActionContext, Failure, RequestKind, Result};

/// Options for verifying nodes and authenticating to them.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct SecurityArgs {
    /// Connect with TLS, and verify nodes against the CA certificates in this PEM file.
    #[arg(long, global = true, env = "COTERIE_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Authenticate with the client certificate in this PEM file.
    #[arg(long, global = true, env = "COTERIE_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Read the private key for --cert from this PEM file.
    #[arg(long, global = true, env = "COTERIE_CERT_KEY", value_name = "FILE")]
    pub(crate) cert_key: Option<PathBuf>,
    /// Read the user token from this file [default: COTERIE_TOKEN, then the token saved by `coterie
    /// login`].
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Authenticate as the node that owns this data directory, with full access.
    #[arg(long, global = true, env = "COTERIE_DATA_DIR", value_name = "DIR")]
    pub(crate) as_node: Option<PathBuf>,
    /// Decrypt the private key of --as-node with the node's encryption key file.
    #[arg(long, global = true, env = "COTERIE_ENCRYPTION_KEY_FILE", value_name = "FILE")]
    pub(crate) as_node_key: Option<PathBuf>,
}

impl SecurityArgs {
    /// Returns the security options that authenticate a command as the node that owns `data_dir`.
    /// The node's certificate must have been issued by the cluster's built-in CA. `key_file` is
    /// the node's encryption key file, if it has one.
    pub(crate) fn for_data_dir(data_dir: &Path, key_file: Option<&Path>) -> SecurityArgs {
        let as_node = Some(absolute_path(data_dir));
        let as_node_key = key_file.map(absolute_path);
        SecurityArgs { as_node, as_node_key, ..SecurityArgs::default() }
    }

    /// Returns the security options that let a command authenticate with a node's identity. Uses
    /// the certificate files that the operator configured for that node.
    pub(crate) fn from_tls_options(TlsOptions { ca, cert, key, .. }: &TlsOptions) -> SecurityArgs {
        let [ca, cert, cert_key] = [ca, cert, key].map(|file| file.as_deref().map(absolute_path));
        SecurityArgs { ca, cert, cert_key, ..SecurityArgs::default() }
    }

    /// Formats the certificate options as command-line flags.
    pub(crate) fn to_flags(&self) -> String {
        let SecurityArgs { ca, cert, cert_key, as_node, .. } = self;
        format_file_flags(&[
            ("--as-node", as_node),
            ("--as-node-key", &self.as_node_key),
            ("--ca", ca),
            ("--cert", cert),
            ("--cert-key", cert_key),
        ])
    }

    /// Checks that the `--as-node` directory contains a readable node certificate.
    ///
    /// The check is skipped if `--ca` is set, because the directory's certificate is then not used.
    /// It is also skipped if the directory came from the `COTERIE_DATA_DIR` environment variable,
    /// because containers set that variable even in insecure clusters, whose nodes have no
    /// certificate.
    pub(crate) fn check_node_certificate(&self) -> Result<()> {
        let from_env = std::env::var_os("COTERIE_DATA_DIR");
        let is_explicit = |dir: &&PathBuf| from_env.as_deref() != Some(dir.as_os_str());
        let Some(dir) = self.as_node.as_ref().filter(|_| self.ca.is_none()).filter(is_explicit)
        else {
            return Ok(());
        };
        let file = KeyDir::new(dir).node_certificate_path();
        let reason = match File::open(&file) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound && dir.is_dir() => {
                "the directory has no node certificate; if the node is new, wait until it has \
                 joined; if you provide your own certificates, use --ca, --cert and --cert-key; \
                 if the cluster is insecure, omit --as-node"
                    .to_owned()
            }
            Err(error) => format!("cannot read {}: {error}", file.display()),
        };
        Err(Failure::invalid_usage(format!("--as-node {}: {reason}", dir.display())))
    }

    /// Returns a copy of these options in which `--ca`, `--cert` and `--cert-key` point to the
    /// certificate files of the node named by `--as-node`.
    ///
    /// If the `COTERIE_TLS_*` variables name certificate files, as they may in a node's container,
    /// those files are used instead of the ones in the data directory. The options are returned
    /// unchanged if `--ca` is already set, or if the node has no certificate because its cluster is
    /// insecure.
    pub(crate) fn with_node_cert_files(&self) -> SecurityArgs {
        let operator_files = || {
            let variables = ["COTERIE_TLS_CA", "COTERIE_TLS_CERT", "COTERIE_TLS_KEY"];
            let [ca, cert, key] = variables.map(|name| std::env::var_os(name).map(PathBuf::from));
            cert.is_some().then(|| TlsOptions { ca, cert, key, ..TlsOptions::default() })
        };
        let key_dir = self.as_node.as_deref().filter(|_| self.ca.is_none()).map(KeyDir::new);
        match key_dir.and_then(|key_dir| operator_files().or_else(|| key_dir.tls_options())) {
            Some(TlsOptions { ca, cert, key, .. }) => {
                SecurityArgs { ca, cert, cert_key: key, ..self.clone() }
            }
            None => self.clone(),
        }
    }
}

/// Formats `(flag, file)` pairs as command-line arguments, skipping flags without a file.
pub(crate) fn format_file_flags(options: &[(&str, &Option<PathBuf>)]) -> String {
    let given = options.iter().filter_map(|&(name, file)| Some((name, file.as_ref()?.display())));
    given
        .map(|(name, file)| format!("{name} {}", shell_word(&file.to_string())))
        .collect::<Vec<String>>()
        .join(" ")
}

/// Makes `path` absolute, or returns it unchanged if that fails.
fn absolute_path(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The TLS configuration and token that this process uses for all connections.
#[derive(Clone, Debug, Default)]
struct ClientSecurity {
    /// The CA file that verifies node certificates.
    ca: Option<PathBuf>,
    tls: Option<Arc<ClientConfig>>,
    token: Option<BearerToken>,
    /// Keeps all requests of a command within the cluster that responded first.
    cluster: ClusterPin,
}

/// The process-wide TLS configuration and authentication token. Set once at startup by
/// [`init_security`].
static SECURITY: OnceLock<ClientSecurity> = OnceLock::new();

/// Returns the TLS configuration and token of this process, or the defaults if none were loaded.
fn client_security() -> ClientSecurity {
    SECURITY.get().cloned().unwrap_or_default()
}

/// Loads the TLS certificates and the authentication token into [`SECURITY`].
///
/// `login` holds the CA and token that `coterie login` saved. Each is used only if `args` and the
/// environment do not provide one.
pub(crate) fn init_security(args: &SecurityArgs, login: SavedLogin) -> Result<()> {
    let SecurityArgs { ca, cert, cert_key, token_file, as_node, as_node_key } =
        args.with_node_cert_files();
    // With `--as-node`, the command authenticates with that node's certificate, so the CA and token
    // saved by `coterie login` are ignored.
    let login = if as_node.is_some() { SavedLogin::default() } else { login };
    let ca = ca.or(login.ca);
    let identity = cert.as_deref().zip(cert_key.as_deref());
    if cert.is_some() != cert_key.is_some() || (identity.is_some() && ca.is_none()) {
        return Err(Failure::invalid_usage(
            "--cert and --cert-key must be used together, and require --ca",
        ));
    }
    let source = match as_node.is_some() && args.ca.is_none() {
        true => "--as-node",
        false => "--ca, --cert and --cert-key",
    };
    let sealer = match as_node.zip(as_node_key).filter(|_| identity.is_some()) {
        Some((data_dir, key_file)) => read_key_sealer(&data_dir, &key_file).map_err(|error| {
            Failure::invalid_usage(format!("cannot use --as-node-key: {error}"))
        })?,
        None => None,
    };
    let load = |ca: &PathBuf| tls::load_client_config(ca, identity, sealer.as_ref());
    let tls = ca.as_ref().map(load).transpose();
    let tls = tls.map_err(|error| {
        Failure::invalid_usage(format!("cannot load the TLS files given by {source}: {error}"))
    })?;
    // Precedence: --token-file, then COTERIE_TOKEN, then the saved login.
    let token = match (token_file, std::env::var("COTERIE_TOKEN")) {
        (Some(file), _) => fs::read_to_string(&file)
            .or_cannot(format!("read the token file {}", file.display()))?,
        (None, Ok(token)) if !token.is_empty() => token,
        _ => login.token,
    };
    let token = (!token.is_empty()).then(|| bearer_token(&token)).transpose();
    let token = token.map_err(Failure::from_read)?;
    SECURITY.get_or_init(|| ClientSecurity { ca, tls, token, cluster: ClusterPin::default() });
    Ok(())
}

/// Returns the command-line flag that a client on another machine must pass to verify the
/// certificate of `node`. Returns `None` if TLS is not in use.
///
/// The flag is `--ca-fingerprint` if the node presents its CA certificate, and `--ca` otherwise.
pub(crate) async fn ca_verification_flag(node: &str) -> Result<Option<String>> {
    let Some(ca) = client_security().ca else { return Ok(None) };
    let fingerprint = certificate_file_fingerprint(&ca).or_cannot("read the --ca file")?;
    let tls = pinned::pinned_client_config(fingerprint).or_cannot("configure TLS")?;
    Ok(Some(match fetch_ca_certs(node, Some(tls)).await {
        Some(_) => format!("--ca-fingerprint {fingerprint}"),
        None => format!("--ca {}", shell_word(&ca.to_string_lossy())),
    }))
}

/// Fetches the CA certificates of `node` in PEM format. Returns `None` if the node fails
/// verification or does not respond in time.
pub(crate) async fn fetch_ca_certs(node: &str, tls: Option<Arc<ClientConfig>>) -> Option<String> {
    timeout(CONNECT_TIMEOUT, pinned::fetch_ca_certificates(node, tls)).await.ok()?.ok()
}

/// What answers at an address for which a login is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsProbe {
    /// A node that the login's CA verifies, or nothing.
    Consistent,
    /// A server without TLS.
    Plaintext,
    /// A server that the login's CA does not verify.
    Untrusted,
}

/// Performs a TLS handshake with `node`, to find out whether it still belongs to the cluster of the
/// CA file `ca`. Sends no credentials.
pub(crate) async fn probe_tls(node: &str, ca: &Path) -> TlsProbe {
    let Ok(tls) = tls::load_client_config(ca, None, None) else { return TlsProbe::Consistent };
    match timeout(CONNECT_TIMEOUT, pinned::uses_builtin_ca(node, Some(tls))).await {
        Ok(Err(tls::TlsError::Connect(error))) => match error.kind() {
            ErrorKind::Unsupported => TlsProbe::Plaintext,
            ErrorKind::InvalidData => TlsProbe::Untrusted,
            _ => TlsProbe::Consistent,
        },
        _ => TlsProbe::Consistent,
    }
}

/// Returns a connector with this process's TLS configuration.
pub(crate) fn configured_connector() -> Connector {
    Connector::new(client_security().tls, Arc::default())
}

/// How long to wait for a connection to a node before trying the next node in the list.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the CLI downloads the cluster's CA certificates again for a saved login. Once a day is
/// enough, because a CA rotation publishes the new CA a week before the nodes stop using the old
/// one.
const CA_REFRESH_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The addresses of the nodes that a command sends its requests to, in order of preference, and the
/// request timeout.
#[derive(Clone, Debug)]
pub(crate) struct ClusterEndpoints {
    pub(crate) nodes: Vec<String>,
    /// The request timeout from `--timeout`.
    pub(crate) timeout: Option<Duration>,
    /// If set, [`Self::call`] sends requests to this member instead of the first available node.
    member: Option<Box<v1::Member>>,
    /// Whether the first node is not a member's advertised address. Set by [`Self::fetch_status`].
    is_proxied: Arc<OnceLock<bool>>,
}

impl ClusterEndpoints {
    pub(crate) fn new(nodes: &[String], timeout: Option<Duration>) -> Result<Self> {
        let cluster = ClusterEndpoints {
            // A member's address is empty if it cannot be reached from this machine.
            nodes: nodes.iter().filter(|node| !node.is_empty()).cloned().collect(),
            timeout,
            member: None,
            is_proxied: Arc::default(),
        };
        // Build a client and discard it, so that a malformed node address is reported before the
        // first request.
        cluster.client()?;
        Ok(cluster)
    }

    /// Returns the address of the first node.
    pub(crate) fn first_node(&self) -> &str {
        self.nodes.first().map_or("", String::as_str)
    }

    /// Returns a copy of these endpoints that sends requests only to `node`.
    pub(crate) fn with_only_node(&self, node: &str) -> Self {
        ClusterEndpoints { nodes: vec![node.to_owned()], member: None, ..self.clone() }
    }

    /// Returns a copy of these endpoints whose [`Self::call`] goes to `member`, which must come
    /// from [`Self::fetch_status`].
    pub(crate) fn with_member(&self, member: &v1::Member) -> Self {
        ClusterEndpoints { member: Some(Box::new(member.clone())), ..self.clone() }
    }

    /// Returns whether the cluster is reached through a proxy, so that the members' advertised
    /// addresses may be unreachable. Known only after [`Self::fetch_status`].
    pub(crate) fn is_proxied(&self) -> bool {
        self.is_proxied.get() == Some(&true)
    }

    /// Returns a copy of these endpoints that tries the addresses in `others` before the existing
    /// ones.
    pub(crate) fn with_preferred_nodes(&self, others: Vec<String>) -> Result<Self> {
        ClusterEndpoints::new(&[others, self.nodes.clone()].concat(), self.timeout)
    }

    /// Returns a client in strict mode, which contacts only the listed nodes. It authenticates with
    /// the token that was loaded at startup.
    pub(crate) fn client(&self) -> Result<Client> {
        self.client_with_token(client_security().token)
    }

    /// Returns a client in strict mode, which contacts only the listed nodes. It authenticates with
    /// `token`.
    pub(crate) fn client_with_token(&self, token: Option<BearerToken>) -> Result<Client> {
        self.build_client(Client::builder().strict(), token)
    }

    /// Returns a client that retries until its timeout. It discovers the other members and fails
    /// over to them, unless the cluster is reached through a proxy.
    pub(crate) async fn failover_client(&self) -> Result<Client> {
        let token = client_security().token;
        match timeout(CONNECT_TIMEOUT, self.fetch_status_and_source()).await {
            Ok(Ok((mut proxies, status))) if self.is_proxied() => {
                // A saved login may have added advertised addresses to the list.
                let members = status.members;
                proxies.nodes.retain(|node| !members.iter().any(|it| it.client_address == *node));
                proxies.build_client(Client::builder().without_discovery(), token)
            }
            Ok(Ok((endpoints, _))) => endpoints.build_client(Client::builder(), token),
            // If the status request failed, the caller's own request reports the problem.
            _ => self.build_client(Client::builder(), token),
        }
    }

    fn build_client(&self, client: ClientBuilder, token: Option<BearerToken>) -> Result<Client> {
        let client =
            self.timeout.into_iter().fold(client.nodes(&self.nodes), ClientBuilder::timeout);
        let ClientSecurity { tls, cluster, .. } = client_security();
        let client = connect_with(client, tls, token, cluster);
        client.map_err(Failure::from_read)
    }

    /// Sends an admin request to each listed node in turn until one responds.
    ///
    /// The request is not sent to the next node if a failed attempt may already have changed the
    /// cluster.
    pub(crate) async fn call<C: Call + Clone>(&self, message: C) -> Result<C::Response> {
        let is_read = C::IDEMPOTENCY == Idempotency::ReadOnly;
        let effect = if is_read { RequestKind::Read } else { RequestKind::Admin };
        let result = match &self.member {
            Some(member) => self.call_member(member, message).await?,
            None => self.client()?.admin().send(message).await,
        };
        result.map_err(|error| Failure::from_client_error(error, effect))
    }

    /// Sends a request to `member`, directly or through a relay. If no connection can be
    /// established on the more promising route, tries the other one.
    async fn call_member<C: Call + Clone>(
        &self,
        member: &v1::Member,
        message: C,
    ) -> Result<Result<C::Response, ClientError>> {
        let is_unreachable = |result: &Result<C::Response, ClientError>| {
            result.as_ref().is_err_and(|error| error.code() == "unreachable")
        };
        let direct = || self.with_only_node(&member.client_address).client();
        let relayed = self.client()?.admin().member(&member.node_id);
        let (first, second) = match self.is_proxied() || member.client_address.is_empty() {
            true => (relayed, direct().ok().map(|client| client.admin())),
            false => (direct()?.admin(), Some(relayed)),
        };
        if serves_only_local_clients(member)
            && let Ok(status) = first.send(v1::StatusRequest {}).await
            && !status.node_id.is_empty()
            && status.node_id != member.node_id
        {
            return Err(Failure::from_message(format!(
                "another node responds at the client address of {}; run the command on that \
                 member's machine, or restart it with a --listen address that is not on loopback",
                member.name
            )));
        }
        let result = first.send(message.clone()).await;
        let Some(second) =
            second.filter(|_| is_unreachable(&result) && member.state() == MemberState::Up)
        else {
            return Ok(result);
        };
        // From behind a proxy, an advertised address may lead to an unrelated node.
        let status = second.send(v1::StatusRequest {}).await;
        if !status.is_ok_and(|status| status.node_id == member.node_id) {
            return Ok(result);
        }
        Ok(second.send(message).await)
    }

    /// Returns the status of the first node that responds and is in a cluster, and endpoints that
    /// try that node first. If no node is in a cluster, returns the first response.
    ///
    /// A node that has left or has not joined yet responds too, but only about itself.
    async fn find_cluster_node(&self) -> Result<(ClusterEndpoints, v1::NodeReport)> {
        // A user without the `observe` permission sees neither field.
        let is_outside =
            |status: &v1::NodeReport| status.serving.is_some() && status.members.is_empty();
        let first = self.call(v1::StatusRequest {}).await?;
        if is_outside(&first) && self.member.is_none() {
            for (index, node) in self.nodes.iter().enumerate().skip(1) {
                let status = self.with_only_node(node).call(v1::StatusRequest {}).await;
                if let Some(status) = status.ok().filter(|status| !is_outside(status)) {
                    let mut endpoints = self.clone();
                    endpoints.nodes.rotate_left(index);
                    return Ok((endpoints, status));
                }
            }
        }
        Ok((self.clone(), first))
    }

    /// Returns the status of the first node that responds, preferring one that is in a cluster.
    pub(crate) async fn fetch_status(&self) -> Result<v1::NodeReport> {
        Ok(self.fetch_status_and_source().await?.1)
    }

    /// Like [`Self::fetch_status`], but also returns endpoints that try the same node first.
    ///
    /// As a side effect, updates the login that `coterie login` saved. The member addresses in the
    /// response are added to the login, so that it applies to those members too. The update is
    /// skipped if the node is not ready, because the node's member list may then be stale.
    pub(crate) async fn fetch_status_and_source(&self) -> Result<(Self, v1::NodeReport)> {
        let (endpoints, status) = self.find_cluster_node().await?;
        if self.is_proxied.get().is_none() && !status.members.is_empty() {
            let is_advertised = is_advertised(endpoints.first_node(), &status.members).await;
            self.is_proxied.get_or_init(|| !is_advertised);
        }
        let is_serving = status.serving.as_ref().is_some_and(|serving| serving.ready);
        let login =
            CredentialStore::for_current_user().zip(client_security().ca).filter(|_| is_serving);
        if let Some((credentials, ca)) = login {
            let members = status.members.iter().map(|member| member.client_address.clone());
            // Ignore a failure to update the credentials file, because the next status request
            // updates it again.
            let _best_effort =
                credentials.add_member_addresses(&self.nodes, &ca, members.collect());
        }
        Ok((endpoints, status))
    }

    /// Refreshes the CA certificates and member list of the saved login, at most once a day.
    ///
    /// Without this refresh, a saved login would stop working when the cluster rotates its CA.
    pub(crate) async fn refresh_ca_certs(&self) {
        let ClientSecurity { ca: Some(file), tls, .. } = client_security() else { return };
        // Refresh the CA file only if `coterie login` created it, which its name
        // (`ca-<fingerprint>.pem`) shows. Never overwrite a file that the user provided.
        let fingerprint = file.file_stem().and_then(|name| name.to_str()?.strip_prefix("ca-"));
        let is_managed = fingerprint.is_some_and(|name| name.parse::<Sha256>().is_ok());
        let modified = fs::metadata(&file).and_then(|metadata| metadata.modified());
        let is_fresh = |time: SystemTime| time.elapsed().is_ok_and(|age| age < CA_REFRESH_INTERVAL);
        if !is_managed || modified.is_ok_and(is_fresh) {
            return;
        }
        for node in &self.nodes {
            if let Some(ca_certs) = fetch_ca_certs(node, tls.clone()).await {
                // Ignore a failure to write the CA file, because the next command then repeats the
                // refresh.
                let _best_effort = write_secret(&file, &ca_certs);
                let _best_effort_status = timeout(CONNECT_TIMEOUT, self.fetch_status()).await;
                return;
            }
        }
    }

    /// Returns whether the cluster uses its built-in CA, according to the first node that responds.
    pub(crate) async fn uses_builtin_ca(&self) -> bool {
        let Some(tls) = client_security().tls else { return false };
        for node in &self.nodes {
            let check = pinned::uses_builtin_ca(node, Some(tls.clone()));
            if let Ok(Ok(is_builtin)) = timeout(CONNECT_TIMEOUT, check).await {
                return is_builtin;
            }
        }
        false
    }
}

/// Returns whether `member` has a loopback address for clients, but not for peers. On any other
/// machine, its client address may lead to another member.
fn serves_only_local_clients(member: &v1::Member) -> bool {
    let is_loopback = |address: &str| {
        address.parse::<std::net::SocketAddr>().is_ok_and(|it| it.ip().is_loopback())
    };
    (member.client_address.is_empty() || is_loopback(&member.client_address))
        && !is_loopback(&member.peer_address)
}

/// Returns whether `node` is, or resolves to, the advertised address of one of `members`.
async fn is_advertised(node: &str, members: &[v1::Member]) -> bool {
    let Ok(node) = validate_address(node, false) else { return false };
    let mut addresses = lookup_host(node).await.into_iter().flatten();
    addresses.any(|address| members.iter().any(|it| it.client_address == address.to_string()))
}

/// Builds a gRPC request with this process's token and the optional timeout.
pub(crate) fn authenticated_request<T>(message: T, timeout: Option<Duration>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    add_token(&mut request, SECURITY.get().and_then(|security| security.token.as_ref()));
    request
}

/// Returns the gRPC endpoint for a `host:port` address.
pub(crate) fn grpc_endpoint(node: &str) -> Result<Endpoint> {
    let security = client_security();
    let sends_plaintext_token = security.token.is_some() && security.tls.is_none();
    let node = validate_address(node, sends_plaintext_token).map_err(Failure::from_read)?;
    let endpoint = Endpoint::from_shared(format!("http://{node}"));
    let endpoint = endpoint.expect("invariant: a validated host and port form a valid URI");
    Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(NODE_TIMEOUT_BACKSTOP))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::failure::CliExitCode;

    #[test]
    fn node_address_requires_host_and_port() {
        assert!(grpc_endpoint("n1:1").is_ok());
        assert_eq!(
            grpc_endpoint("7400").err().map(|failure| failure.exit),
            Some(CliExitCode::Usage)
        );
        let cluster = ClusterEndpoints::new(&["n1:1".to_owned(), "7400".to_owned()], None);
        assert_eq!(cluster.err().map(|failure| failure.exit), Some(CliExitCode::Usage));
    }

    #[tokio::test]
    async fn error_lists_all_unreachable_nodes() {
        // Bind two ports without listening on them. Connections to the ports are then refused, and
        // no other process can take the ports during the test.
        let ports = [(); 2].map(|()| {
            let port = tokio::net::TcpSocket::new_v4().expect("a socket");
            port.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
            port
        });
        let nodes = ports.each_ref().map(|port| port.local_addr().expect("bound").to_string());
        let cluster = ClusterEndpoints::new(&nodes, None).expect("nodes");
        let failure = cluster.call(v1::StatusRequest {}).await.expect_err("none");
        assert_eq!(failure.exit, CliExitCode::Unavailable);
        for node in &nodes {
            assert!(failure.to_string().contains(node), "{failure}");
        }
    }
}
