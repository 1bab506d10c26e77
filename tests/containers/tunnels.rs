//! TLS tunnels that let plaintext clients reach secure nodes.
//!
//! A tunnel forwards each connection over TLS with a client certificate, so the clients of the
//! other test suites work here unchanged.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

/// A set of tunnels that are closed on drop.
pub(crate) struct TlsTunnels {
    _runtime: Runtime,
}

impl TlsTunnels {
    /// Opens a tunnel from the first to the second address of each pair.
    ///
    /// `pem` is the contents of a `node.pem`: a private key, its certificate and the CA
    /// certificate.
    pub(crate) fn open(
        pem: &str,
        routes: impl IntoIterator<Item = (SocketAddr, SocketAddr)>,
    ) -> TlsTunnels {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime");
        let connector = TlsConnector::from(Arc::new(tls_client_config(pem)));
        for (from, to) in routes {
            let listener = runtime.block_on(TcpListener::bind(from)).expect("a free port");
            runtime.spawn(forward_connections_over_tls(listener, to, connector.clone()));
        }
        TlsTunnels { _runtime: runtime }
    }
}

fn tls_client_config(pem: &str) -> ClientConfig {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let chain = chain.expect("certificates");
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).expect("a key");
    let mut roots = RootCertStore::empty();
    roots.add(chain.last().expect("a CA certificate").clone()).expect("a valid CA certificate");
    #[expect(deprecated, reason = "uses the same provider as the nodes")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider);
    let config = config.with_protocol_versions(&[&rustls::version::TLS13]).expect("TLS 1.3");
    config
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .expect("a matching certificate and key")
}

async fn forward_connections_over_tls(
    listener: TcpListener,
    to: SocketAddr,
    connector: TlsConnector,
) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else { continue };
        let connector = connector.clone();
        // If either side of the connection fails, both are closed.
        tokio::spawn(async move {
            let server = TcpStream::connect(to).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            let name = ServerName::try_from("coterie-node").expect("a name");
            let mut server = connector.connect(name, server).await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}
