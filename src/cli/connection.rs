//! The way to a cluster: the first of the given nodes that can be reached and takes the request.
//! What is done with keys goes the library's way, by its strict client.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{self, Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use rustls::ClientConfig;
use tokio::time::timeout;
use tonic::Request;
use tonic::transport::Endpoint;

use crate::cli::credentials::{Credentials, Login};
use crate::cli::failure::{Effect, Failure, Result};
use crate::client::{self, Bearer, Builder, Call, Client, NODE_TIME_MAX, bearer, checked, sign};
use crate::config::TlsOptions;
use crate::proto::v1;
use crate::tls::key_folder::{KeyFolder, fingerprint_in, write_secret};
use crate::tls::{self, Connector, pinned};
use crate::types::Sha256;

/// The files by which this command knows nodes, and nodes know this command.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct SecurityArgs {
    /// Speak TLS, with nodes whose certificates an authority in this PEM file has signed.
    #[arg(long, global = true, env = "COTERIE_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// The certificate to show to nodes, PEM.
    #[arg(long, global = true, env = "COTERIE_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of --cert, PEM.
    #[arg(long, global = true, env = "COTERIE_CERT_KEY", value_name = "FILE")]
    pub(crate) cert_key: Option<PathBuf>,
    /// A file with the token of a user; without, COTERIE_TOKEN, else that of `coterie login`.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Act as the node with this data directory, which may do everything.
    #[arg(long, global = true, env = "COTERIE_DATA_DIR", value_name = "DIR")]
    pub(crate) as_node: Option<PathBuf>,
}

impl SecurityArgs {
    /// Those of a node with a certificate by the cluster's own authority.
    pub(crate) fn of_node(data_dir: &Path) -> SecurityArgs {
        SecurityArgs { as_node: Some(absolute(data_dir)), ..SecurityArgs::default() }
    }

    /// Those of a node with its operator's certificates.
    pub(crate) fn of_files(TlsOptions { ca, cert, key, .. }: &TlsOptions) -> SecurityArgs {
        let [ca, cert, cert_key] = [ca, cert, key].map(|file| file.as_deref().map(absolute));
        SecurityArgs { ca, cert, cert_key, ..SecurityArgs::default() }
    }

    /// The options that name files, as one types them.
    pub(crate) fn typed(&self) -> String {
        let SecurityArgs { ca, cert, cert_key, as_node, .. } = self;
        typed(&[("--as-node", as_node), ("--ca", ca), ("--cert", cert), ("--cert-key", cert_key)])
    }

    /// Refuses a directory by which the command cannot act as a node. One that the environment
    /// names may be that of an open cluster, as in containers.
    pub(crate) fn check_as_node(&self) -> Result<()> {
        let by_environment = std::env::var_os("COTERIE_DATA_DIR");
        let is_given = |dir: &&PathBuf| by_environment.as_deref() != Some(dir.as_os_str());
        let Some(dir) = self.as_node.as_ref().filter(|_| self.ca.is_none()).filter(is_given) else {
            return Ok(());
        };
        let file = KeyFolder::of(dir).node();
        let why = match File::open(&file) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound && dir.is_dir() => {
                "it has no certificate; with certificates of your own, give those of a node by \
                 --ca, --cert and --cert-key, and in an open cluster leave out --as-node"
                    .to_owned()
            }
            Err(error) => format!("cannot read {}: {error}", file.display()),
        };
        Err(Failure::usage(format!("--as-node {}: {why}", dir.display())))
    }

    /// With the files of the node as which the command acts, unless others are given. A node of an
    /// open cluster has none. In a node's container, the environment may name its operator's files.
    pub(crate) fn completed(&self) -> SecurityArgs {
        let of_operator = || {
            let variables = ["COTERIE_TLS_CA", "COTERIE_TLS_CERT", "COTERIE_TLS_KEY"];
            let [ca, cert, key] = variables.map(|name| std::env::var_os(name).map(PathBuf::from));
            cert.is_some().then(|| TlsOptions { ca, cert, key, ..TlsOptions::default() })
        };
        let folder = self.as_node.as_deref().filter(|_| self.ca.is_none()).map(KeyFolder::of);
        match folder.and_then(|folder| of_operator().or_else(|| folder.options())) {
            Some(TlsOptions { ca, cert, key, .. }) => {
                SecurityArgs { ca, cert, cert_key: key, ..self.clone() }
            }
            None => self.clone(),
        }
    }
}

/// Options with their files, as one types them; without those that have no file.
pub(crate) fn typed(options: &[(&str, &Option<PathBuf>)]) -> String {
    let given = options.iter().filter_map(|&(name, file)| Some((name, file.as_ref()?.display())));
    given.map(|(name, file)| format!("{name} {file}")).collect::<Vec<String>>().join(" ")
}

/// A path that is good in any directory.
fn absolute(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// How this process connects to all nodes, and as whom.
#[derive(Clone, Debug, Default)]
struct Security {
    /// The file with the authority of nodes' certificates.
    ca: Option<PathBuf>,
    tls: Option<Arc<ClientConfig>>,
    token: Option<Bearer>,
}

/// A command line says so once.
static SECURITY: OnceLock<Security> = OnceLock::new();

fn security() -> Security {
    SECURITY.get().cloned().unwrap_or_default()
}

/// Reads the files that the command line names. What it leaves out is as in a login.
pub(crate) fn secure(args: &SecurityArgs, login: Login) -> Result<()> {
    let SecurityArgs { ca, cert, cert_key, token_file, as_node } = args.completed();
    // A node's certificate says who it is.
    let login = if as_node.is_some() { Login::default() } else { login };
    let ca = ca.or(login.ca);
    let own = cert.as_deref().zip(cert_key.as_deref());
    if cert.is_some() != cert_key.is_some() || (own.is_some() && ca.is_none()) {
        return Err(Failure::usage("--cert, --cert-key and --ca: give all three, or --ca alone"));
    }
    let tls = ca.as_ref().map(|ca| tls::to_nodes(ca, own)).transpose();
    let tls = tls.map_err(|problem| Failure::usage(format!("--ca, --cert: {problem}")))?;
    let token = match (token_file, std::env::var("COTERIE_TOKEN")) {
        (Some(file), _) => {
            let read = fs::read_to_string(&file);
            read.map_err(Failure::cannot(format!("read {}", file.display())))?
        }
        (None, Ok(token)) if !token.is_empty() => token,
        _ => login.token,
    };
    let token = (!token.is_empty()).then(|| bearer(&token)).transpose();
    let token = token.map_err(|error| Failure::of_client(error, Effect::Reads))?;
    SECURITY.get_or_init(|| Security { ca, tls, token });
    Ok(())
}

/// The option by which others come to trust this node as this command does; `None` without TLS. It
/// is the authority's fingerprint, or its file where the node does not show the authority.
pub(crate) async fn trust_in(node: &str) -> Result<Option<String>> {
    let Some(ca) = security().ca else { return Ok(None) };
    let fingerprint = fingerprint_in(&ca).map_err(Failure::cannot("read --ca"))?;
    let by = pinned::to_nodes_of(fingerprint).map_err(Failure::cannot("speak TLS"))?;
    Ok(Some(match shown_by(node, Some(by)).await {
        Some(_) => format!("--ca-fingerprint {fingerprint}"),
        None => format!("--ca {}", ca.display()),
    }))
}

/// The authorities that a node shows, in PEM, if it can be trusted and shows them soon.
pub(crate) async fn shown_by(node: &str, by: Option<Arc<ClientConfig>>) -> Option<String> {
    timeout(CONNECT_TIME_MAX, pinned::authorities_of(node, by)).await.ok()?.ok()
}

/// Makes connections as the command line says.
pub(crate) fn connector() -> Connector {
    Connector::new(security().tls, Arc::default())
}

/// How long a connection may take before the next node is tried.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// How often a login asks its nodes for their authorities. A new one is known for a week before the
/// former one ends.
const REFRESH_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The nodes to ask.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<String>,
    /// How long to wait for an answer, if the user has said so.
    pub(crate) timeout: Option<Duration>,
}

impl Cluster {
    pub(crate) fn new(nodes: &[String], timeout: Option<Duration>) -> Result<Self> {
        let cluster = Cluster { nodes: nodes.to_vec(), timeout };
        // Refuses at once what is no node.
        cluster.client()?;
        Ok(cluster)
    }

    /// The node that is asked first.
    pub(crate) fn first(&self) -> &str {
        self.nodes.first().map_or("", String::as_str)
    }

    /// The way to one node alone.
    pub(crate) fn at(&self, node: &str) -> Self {
        Cluster { nodes: vec![node.to_owned()], timeout: self.timeout }
    }

    /// A way by other nodes, and by these where none of the others answers.
    pub(crate) fn by_way_of(&self, others: Vec<String>) -> Result<Self> {
        Cluster::new(&[others, self.nodes.clone()].concat(), self.timeout)
    }

    pub(crate) fn client(&self) -> Result<Client> {
        self.client_of(security().token)
    }

    /// A client of the user whose token this is.
    pub(crate) fn client_of(&self, token: Option<Bearer>) -> Result<Client> {
        self.connect(Client::builder().strict(), token)
    }

    /// A client that goes on by way of other members when these nodes are gone.
    pub(crate) fn lasting_client(&self) -> Result<Client> {
        self.connect(Client::builder(), security().token)
    }

    fn connect(&self, client: Builder, token: Option<Bearer>) -> Result<Client> {
        let client = self.timeout.into_iter().fold(client.nodes(&self.nodes), Builder::timeout);
        let client = client.connect_by(security().tls, token);
        client.map_err(|error| Failure::of_client(error, Effect::Reads))
    }

    /// Asks the nodes in turn, until one answers or an attempt may have had an effect.
    pub(crate) async fn ask<C: Call>(&self, message: C) -> Result<C::Answer> {
        let reads = C::EFFECT == client::Effect::Read;
        let effect = if reads { Effect::Reads } else { Effect::Operates };
        let answer = self.client()?.admin().ask(message).await;
        answer.map_err(|error| Failure::of_client(error, effect))
    }

    /// The status of the first node that answers. The login in use is then for all members that it
    /// names, if it serves: one that does not may know former ones.
    pub(crate) async fn status(&self) -> Result<v1::StatusResponse> {
        let status = self.ask(v1::StatusRequest {}).await?;
        let is_serving = status.serving.as_ref().is_some_and(|serving| serving.ready);
        let login = Credentials::of_user().zip(security().ca).filter(|_| is_serving);
        if let Some((credentials, ca)) = login {
            let members = status.members.iter().map(|member| member.client_address.clone());
            // The next command tries it again.
            let _unless_it_fails = credentials.learn(&self.nodes, &ca, members.collect());
        }
        Ok(status)
    }

    /// Once a day, has the login in use trust the authorities that nodes have now, if it knows them
    /// from a node, and be for the present members. So people need not log in again when one is
    /// replaced.
    pub(crate) async fn refresh_authorities(&self) {
        let Security { ca: Some(file), tls, .. } = security() else { return };
        // Files that users name themselves are left alone.
        let named_by = file.file_stem().and_then(|name| name.to_str()?.strip_prefix("ca-"));
        let is_of_login = named_by.is_some_and(|name| name.parse::<Sha256>().is_ok());
        let changed = fs::metadata(&file).and_then(|metadata| metadata.modified());
        let is_new = |at: SystemTime| at.elapsed().is_ok_and(|age| age < REFRESH_INTERVAL);
        if !is_of_login || changed.is_ok_and(is_new) {
            return;
        }
        for node in &self.nodes {
            if let Some(authorities) = shown_by(node, tls.clone()).await {
                // The next command tries it again.
                let _unless_it_fails = write_secret(&file, &authorities);
                let _unless_it_is_late = timeout(CONNECT_TIME_MAX, self.status()).await;
                return;
            }
        }
    }

    /// Whether the cluster has an authority of its own, as the first node that answers shows.
    pub(crate) async fn has_own_authority(&self) -> bool {
        let Some(tls) = security().tls else { return false };
        for node in &self.nodes {
            let asking = pinned::is_by_own_authority(node, Some(tls.clone()));
            if let Ok(Ok(is_own)) = timeout(CONNECT_TIME_MAX, asking).await {
                return is_own;
            }
        }
        false
    }
}

/// A request that shows who sends it, and tells the node how long its client waits, if the user has
/// said so.
pub(crate) fn request<T>(message: T, timeout: Option<Duration>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    sign(&mut request, SECURITY.get().and_then(|security| security.token.as_ref()));
    request
}

/// How to connect to a node given as `host:port`.
pub(crate) fn endpoint(node: &str) -> Result<Endpoint> {
    let security = security();
    let is_open = security.token.is_some() && security.tls.is_none();
    let node = checked(node, is_open).map_err(|error| Failure::of_client(error, Effect::Reads))?;
    let endpoint = Endpoint::from_shared(format!("http://{node}"));
    let endpoint = endpoint.expect("invariant: the checked host and port make an address");
    Ok(endpoint.connect_timeout(CONNECT_TIME_MAX).timeout(NODE_TIME_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::failure::Exit;

    #[test]
    fn nodes_are_host_and_port() {
        assert!(endpoint("n1:1").is_ok());
        assert_eq!(endpoint("7400").err().map(|failure| failure.exit), Some(Exit::Usage));
        let cluster = Cluster::new(&["n1:1".to_owned(), "7400".to_owned()], None);
        assert_eq!(cluster.err().map(|failure| failure.exit), Some(Exit::Usage));
    }

    #[tokio::test]
    async fn when_none_can_be_reached_each_is_named() {
        // Held so that nobody else listens there either.
        let ports = [(); 2].map(|()| {
            let port = tokio::net::TcpSocket::new_v4().expect("a socket");
            port.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
            port
        });
        let nodes = ports.each_ref().map(|port| port.local_addr().expect("bound").to_string());
        let cluster = Cluster::new(&nodes, None).expect("nodes");
        let failure = cluster.ask(v1::StatusRequest {}).await.expect_err("none");
        assert_eq!(failure.exit, Exit::Unavailable);
        for node in &nodes {
            assert!(failure.to_string().contains(node), "{failure}");
        }
    }
}
