//! A fixture for tests of Redis commands that need users and permissions.

use std::fs;
use std::net::SocketAddr;

use coterie_test_support::harness::{Cluster, NodeProcess};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::redis::RespConnection;
use crate::tls::connect_tls;

/// The name of the audit log in the cluster's directory.
const AUDIT_LOG: &str = "audit";

/// One node with TLS, authentication and an audit log. No keyspace is audited.
pub(crate) struct SecureNode {
    /// The address of a TLS proxy, because [`RespConnection`] supports only plaintext.
    proxy: SocketAddr,
    _proxy_runtime: Runtime,
    cluster: Cluster,
}

impl SecureNode {
    pub(crate) fn start() -> SecureNode {
        let mut cluster = Cluster::prepare(1, &["--partitions=8", "--replication-factor=1"]);
        let log = cluster.root.path().join(AUDIT_LOG);
        cluster.nodes[0].spec.arguments.push(format!("--audit-log={}", log.display()));
        let cluster = start_prepared_cluster_securely(cluster);
        let runtime = Runtime::new().expect("a runtime");
        let proxy = start_tls_proxy(&runtime, &cluster.nodes[0]);
        SecureNode { proxy, _proxy_runtime: runtime, cluster }
    }

    /// Runs a CLI command with the node's own certificate, and returns its output.
    pub(crate) fn run(&self, command: &str) -> String {
        let node = &self.cluster.nodes[0];
        let arguments: Vec<&str> = command.split(' ').collect();
        let (code, output, error) = run_with_node_certificate(node, node, &arguments);
        assert_eq!(code, 0, "{command}: {error}");
        output.trim().to_owned()
    }

    /// Opens a Redis connection that is authenticated as `user`.
    pub(crate) fn log_in(&self, user: &str) -> RespConnection {
        let token = self.run(&format!("token create {user}"));
        let mut connection = RespConnection::open(self.proxy);
        assert_eq!(connection.call(format!("AUTH {token}")), "+OK");
        connection
    }

    /// Stops the node, and returns its audit log.
    pub(crate) fn stop(mut self) -> String {
        assert!(self.cluster.nodes[0].terminate().success());
        fs::read_to_string(self.cluster.root.path().join(AUDIT_LOG)).expect("an audit log")
    }
}

/// Accepts plaintext connections, and forwards them to `node` over TLS.
fn start_tls_proxy(runtime: &Runtime, node: &NodeProcess) -> SocketAddr {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    let target = node.spec.client_address;
    let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = connect_tls(target, &ca, None).await;
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });
    address
}
