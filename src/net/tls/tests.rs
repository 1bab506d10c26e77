use std::sync::LazyLock;
use std::time::SystemTime;

use coterie_core::types::tampering::any_tampered_copy;
use coterie_core::types::{ClusterId, NodeId};
use proptest::prelude::*;
use rcgen::{CertificateParams, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::tls::key_dir::{KeyDir, PendingKey, certificate_file_fingerprint};
use crate::tls::pinned::{ca_certificates_in, pinned_client_config};
use crate::tls::testing::{TestCa, plaintext_tls};

impl TestCa {
    /// Returns a connector with a client certificate for `name`.
    fn client_connector(&self, name: &str) -> Connector {
        let TlsOptions { cert, key, .. } = self.issue_certificate(name);
        let certificate = cert.as_deref().zip(key.as_deref());
        let config =
            load_client_config(&self.path("ca"), certificate, None).expect("load certificates");
        Connector::new(Some(config), Arc::default())
    }

    fn open_node_tls(&self, name: &str) -> Arc<NodeTls> {
        NodeTls::open(self.issue_certificate(name)).expect("load certificates")
    }
}

/// Returns a connector without a client certificate.
fn anonymous_connector(ca: &TestCa) -> Connector {
    let config = load_client_config(&ca.path("ca"), None, None).expect("load CA");
    Connector::new(Some(config), Arc::default())
}

/// Connects to the server `to` and sends a message. Returns the message that the server received,
/// or the server's error.
async fn send_message_over_tls(
    to: &NodeTls,
    side: PortKind,
    mut connector: Connector,
) -> Result<String, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("local address");
    let send = async move {
        let uri = format!("http://{address}/").parse().expect("parse URI");
        let mut stream = connector.call(uri).await?.into_inner();
        stream.write_all(b"word").await?;
        stream.shutdown().await
    };
    let listen = async {
        let (stream, _) = listener.accept().await?;
        let mut first = [0];
        stream.peek(&mut first).await?;
        let mut word = String::new();
        to.accept(stream, first[0], side).await?.read_to_string(&mut word).await?;
        Ok(word)
    };
    // In TLS 1.3 the client finishes its handshake before the server checks the client's
    // certificate, so the client may not notice a rejection. Return the server's result instead.
    let (_sent, received) = tokio::join!(send, listen);
    received.map_err(|error: io::Error| error.to_string())
}

#[tokio::test]
async fn ports_accept_only_certificates_from_their_ca() {
    let trusted_ca = TestCa::new();
    let foreign_ca = TestCa::new();
    let node = trusted_ca.open_node_tls(NODE_NAME);
    let other = trusted_ca.open_node_tls(NODE_NAME);
    let client = trusted_ca.client_connector("alice");
    let foreign = foreign_ca.open_node_tls(NODE_NAME);
    let anonymous = anonymous_connector(&trusted_ca);
    let peers = PortKind::Peers;
    let clients = PortKind::Clients;
    for (side, config, is_accepted) in [
        (peers, other.peer_connector(), true),
        (peers, client.clone(), false),
        (peers, foreign.peer_connector(), false),
        (peers, anonymous.clone(), false),
        (clients, client, true),
        (clients, anonymous, true),
        (clients, foreign.peer_connector(), false),
        (clients, plaintext_tls().peer_connector(), true),
    ] {
        let received = send_message_over_tls(&node, side, config).await;
        assert_eq!(received.is_ok(), is_accepted, "{side:?}: {received:?}");
    }
}

#[tokio::test]
async fn client_without_certificate_is_rejected_when_required() {
    let trusted_ca = TestCa::new();
    let options = TlsOptions { client_certs: true, ..trusted_ca.issue_certificate(NODE_NAME) };
    let node = NodeTls::open(options).expect("load certificates");
    assert!(
        send_message_over_tls(&node, PortKind::Clients, anonymous_connector(&trusted_ca))
            .await
            .is_err()
    );
    assert!(
        send_message_over_tls(&node, PortKind::Clients, trusted_ca.client_connector("alice"))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn replaced_certificates_are_used_without_a_restart() {
    let before = TestCa::new();
    let after = TestCa::new();
    let options = before.issue_certificate(NODE_NAME);
    let node = NodeTls::open(options.clone()).expect("load certificates");
    let peer = after.open_node_tls(NODE_NAME);
    assert!(send_message_over_tls(&node, PortKind::Peers, peer.peer_connector()).await.is_err());
    let TlsOptions { cert, key, ca, .. } = after.issue_certificate(NODE_NAME);
    for (old, new) in [(options.cert, cert), (options.key, key), (options.ca, ca)] {
        let old = old.expect("path is set");
        let new = new.expect("path is set");
        std::fs::copy(new, old).expect("copy file");
    }
    node.reload_if_changed();
    assert!(send_message_over_tls(&node, PortKind::Peers, peer.peer_connector()).await.is_ok());
}

#[tokio::test]
async fn certificate_not_issued_by_pinned_ca_is_rejected() {
    let trusted_ca = TestCa::new();
    let foreign_ca = TestCa::new();
    let fingerprint = certificate_file_fingerprint(&trusted_ca.path("ca")).expect("load CA");
    for (signer, is_trusted) in [(&trusted_ca, true), (&foreign_ca, false)] {
        let options = signer.issue_certificate(NODE_NAME);
        let chain = std::fs::read_to_string(signer.path(NODE_NAME)).expect("read file");
        std::fs::write(signer.path(NODE_NAME), chain + &trusted_ca.issuer.pem())
            .expect("write file");
        let node = NodeTls::open(options).expect("load certificates");
        let config = pinned_client_config(fingerprint).expect("build client config");
        let received = send_message_over_tls(
            &node,
            PortKind::Clients,
            Connector::new(Some(config), Arc::default()),
        )
        .await;
        assert_eq!(received.is_ok(), is_trusted, "{received:?}");
    }
}

/// Creates the TLS state of a node with a certificate from the built-in CA `ca`. The node presents
/// its own certificate followed by the PEM certificates in `chain`, and trusts the CA certificates
/// in `trusted`.
pub(crate) fn node_with_certificate(
    node: u64,
    ca: &ca::CertificateAuthority,
    chain: &str,
    trusted: &str,
) -> Arc<NodeTls> {
    node_with_join_secret(Vec::new(), node, ca, chain, trusted)
}

/// Like [`node_with_certificate`], but requests the certificate with the join token secret
/// `secret`. An empty secret yields a member's certificate, and a non-empty secret yields a joining
/// node's certificate.
fn node_with_join_secret(
    secret: Vec<u8>,
    node: u64,
    ca: &ca::CertificateAuthority,
    chain: &str,
    trusted: &str,
) -> Arc<NodeTls> {
    let data_dir = tempfile::tempdir().expect("create temp dir");
    let dir = KeyDir::new(data_dir.path());
    let generated = PendingKey::generate(NodeId(node), vec![[127, 0, 0, 1].into()], secret);
    let (key, request) = generated.expect("generate key");
    let mut issued = ca.issue_certificate(&request).expect("sign certificate");
    issued.certificate += chain;
    issued.ca_certificates = trusted.to_owned();
    dir.store_certificate(&issued, &key).expect("store keys");
    assert!(
        dir.has_cas_and_chain(trusted, chain)
            && !dir.has_cas_and_chain("", chain)
            && !dir.has_cas_and_chain(trusted, "-")
    );
    NodeTls::open(dir.tls_options().expect("key files exist")).expect("load certificates")
}

#[tokio::test]
async fn ca_rotation_keeps_nodes_and_clients_connected() {
    let previous = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let (new, link) = previous.generate_successor().expect("sign certificate");
    let both = new.certificate.clone() + &previous.certificate;
    let chain = link + &both;
    let behind = node_with_certificate(2, &previous, &previous.certificate, &previous.certificate);
    let current = node_with_certificate(2, &new, &chain, &both);
    let ahead = node_with_certificate(2, &new, &chain, &new.certificate);
    let certificate = current.local_certificate();
    assert!(
        certificate.is_issued_by_any_of(&new.certificate)
            && !certificate.is_issued_by_any_of(&previous.certificate)
    );
    let data_dir = tempfile::tempdir().expect("create temp dir");
    let client = |file: &str, ca_pem: &str| {
        let file = data_dir.path().join(file);
        std::fs::write(&file, ca_pem).expect("write file");
        let pinned = pinned_client_config(certificate_file_fingerprint(&file).expect("load CA"));
        let by_file = load_client_config(&file, None, None).expect("load CA");
        [by_file, pinned.expect("build client config")]
            .map(|item| Connector::new(Some(item), Arc::default()))
    };
    let [old_file, old_pin] = client("former", &previous.certificate);
    let [new_file, new_pin] = client("new", &new.certificate);
    for (to, side, connector, expected) in [
        (&behind, PortKind::Peers, current.peer_connector(), true),
        (&current, PortKind::Peers, behind.peer_connector(), true),
        (&current, PortKind::Peers, ahead.peer_connector(), true),
        (&ahead, PortKind::Peers, current.peer_connector(), true),
        // Once all members have renewed their certificates, the previous CA is no longer trusted.
        (&ahead, PortKind::Peers, behind.peer_connector(), false),
        (&ahead, PortKind::Clients, old_file, true),
        (&ahead, PortKind::Clients, old_pin, true),
        (&ahead, PortKind::Clients, new_file, true),
        (&ahead, PortKind::Clients, new_pin, true),
    ] {
        let received = send_message_over_tls(to, side, connector).await;
        assert_eq!(received.is_ok(), expected, "{received:?}");
    }
}

#[tokio::test]
async fn join_certificate_is_accepted_by_members_but_not_clients() {
    let ca = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let ca_pem = &ca.certificate;
    let member = node_with_certificate(1, &ca, ca_pem, ca_pem);
    let joiner = node_with_join_secret(vec![7; 32], 2, &ca, ca_pem, ca_pem);
    let named = |node| NodeDnsName { node: NodeId(node), cluster: ClusterId(1) };
    assert_eq!(joiner.local_certificate().names[..], [named(2).to_string()]);
    let data_dir = tempfile::tempdir().expect("create temp dir");
    let file = data_dir.path().join("ca.pem");
    std::fs::write(&file, ca_pem).expect("write file");
    let by_file = load_client_config(&file, None, None).expect("load CA");
    let by_pin = pinned_client_config(certificate_file_fingerprint(&file).expect("load CA"))
        .expect("build client config");
    for (to, side, connector, expected) in [
        (&member, PortKind::Peers, joiner.peer_connector(), true),
        (&member, PortKind::Peers, joiner.peer_connector().with_expected_node(named(1)), true),
        (&joiner, PortKind::Peers, member.peer_connector().with_expected_node(named(2)), true),
        (&joiner, PortKind::Peers, member.peer_connector().with_expected_node(named(3)), false),
        (&joiner, PortKind::Peers, member.peer_connector(), false),
        (&joiner, PortKind::Clients, Connector::new(Some(by_file), Arc::default()), false),
        (&joiner, PortKind::Clients, Connector::new(Some(by_pin), Arc::default()), false),
    ] {
        let received = send_message_over_tls(to, side, connector).await;
        assert_eq!(received.is_ok(), expected, "{side:?}: {received:?}");
    }
}

#[test]
fn certificate_alert_is_expected_only_for_a_provisional_certificate() {
    let ca = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let ca_pem = &ca.certificate;
    let member = node_with_certificate(1, &ca, ca_pem, ca_pem);
    let joiner = node_with_join_secret(vec![7; 32], 2, &ca, ca_pem, ca_pem);
    let alert = |description| io::Error::other(rustls::Error::AlertReceived(description));
    assert!(joiner.is_provisional_certificate_alert(&alert(AlertDescription::BadCertificate)));
    assert!(!joiner.is_provisional_certificate_alert(&alert(AlertDescription::UnknownCA)));
    assert!(!member.is_provisional_certificate_alert(&alert(AlertDescription::BadCertificate)));
}

#[test]
fn members_are_identified_by_recorded_public_keys() {
    let previous = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let (new, link) = previous.generate_successor().expect("sign certificate");
    let chain = |text: &str| -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(text.as_bytes())
            .map(|item| item.expect("parse PEM"))
            .collect()
    };
    let issue = |ca: &ca::CertificateAuthority, after: &str| {
        chain(
            &(ca.issue_certificate(&certificate_request()).expect("sign certificate").certificate
                + after),
        )
    };
    let after = link + &new.certificate + &previous.certificate;
    let behind = issue(&previous, &previous.certificate);
    let renewed = issue(&new, &after);
    let forged = issue(&previous, &after);
    assert_eq!(chain(&ca_certificates_in(&renewed)), chain(&new.certificate));
    assert_eq!(chain(&ca_certificates_in(&behind)), chain(&previous.certificate));

    let [behind, renewed, forged] =
        [behind, renewed, forged].map(|chain| PeerCertificate::from_chain(&chain));
    let operator_ca = TestCa::new();
    let file = operator_ca.issue_certificate(NODE_NAME).cert.expect("path is set");
    let operator_issued =
        PeerCertificate::from_chain(&load_certificates(&file).expect("parse PEM"));
    let keys = [(NodeId(2), vec![behind.key_hash.expect("certificate has a key")])].into();
    let members = MemberKeys { keys, ca_certificates: after };
    // Each case lists a node ID, the certificate that the node presents, whether the node may
    // connect, and whether its key counts as registered.
    for (node, chain, may_connect, is_registered) in [
        (2, &behind, true, true),
        (2, &renewed, false, false),
        (2, &forged, false, false),
        (2, &operator_issued, true, true),
        (3, &renewed, true, false),
    ] {
        let found = (
            members.check_peer_key(NodeId(node), chain).is_ok(),
            members.is_registered(NodeId(node), chain),
        );
        assert_eq!(found, (may_connect, is_registered), "{node} {chain:?}");
    }
}

#[test]
fn ca_key_is_found_by_its_certificate() {
    let data_dir = tempfile::tempdir().expect("create temp dir");
    let dir = KeyDir::new(data_dir.path());
    let found = |ca: &ca::CertificateAuthority| {
        let found = dir.load_ca(ClusterId(1), &ca.certificate).expect("load CA key");
        found.map(|found| found.key.serialize_pem())
    };
    let previous = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let (new, _link) = previous.generate_successor().expect("sign certificate");
    assert_eq!(found(&new), None);
    dir.store_ca(&previous).expect("store keys");
    assert_eq!(found(&new), None);
    dir.store_ca(&new).expect("store keys");
    for ca in [&new, &previous] {
        assert_eq!(found(ca), Some(ca.key.serialize_pem()));
    }
}

#[test]
fn voter_renews_expired_certificate_with_the_same_key() {
    let data_dir = tempfile::tempdir().expect("create temp dir");
    let dir = KeyDir::new(data_dir.path());
    let ca = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let generated = PendingKey::generate(NodeId(2), Vec::new(), Vec::new());
    let (key, request) = generated.expect("generate key");
    let mut issued = ca.issue_certificate(&request).expect("sign certificate");
    issued.certificate += &ca.certificate;
    dir.store_certificate(&issued, &key).expect("store keys");
    let certificate = || {
        NodeTls::open(dir.tls_options().expect("key files exist"))
            .expect("load certificates")
            .local_certificate()
    };
    let text = || std::fs::read_to_string(dir.node_certificate_path()).expect("read file");
    let renew = |days: u64| {
        let then = UnixTime::now().as_secs() + days * 86_400;
        dir.renew_if_not_valid_at(Vec::new(), Duration::from_secs(then))
    };
    let before = text();
    let key_hash = certificate().key_hash;
    assert!(matches!(renew(300), Ok(false)));
    let message = renew(400).expect_err("renewal should need the CA key").to_string();
    assert!(message.contains("--join-token") && text() == before, "{message}");
    dir.store_ca(&ca).expect("store keys");
    assert!(matches!(renew(400), Ok(true)));
    assert!(text() != before && key_hash.is_some());
    assert_eq!(certificate().key_hash, key_hash);
    assert!(dir.has_cas_and_chain(&ca.certificate, &ca.certificate));
}

/// A root store with a built-in CA, and a node certificate issued by it.
static SIGNED: LazyLock<(Arc<RootCertStore>, Vec<u8>)> = LazyLock::new(|| {
    let ca = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
    let issued = ca.issue_certificate(&certificate_request()).expect("sign certificate");
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("parse PEM");
    let mut roots = RootCertStore::empty();
    roots.add(der(&issued.ca_certificates)).expect("load CA");
    let roots = Arc::new(roots);
    let certificate = der(&issued.certificate);
    verify_chain(&roots, std::slice::from_ref(&certificate), UnixTime::now())
        .expect("certificate should be valid");
    (roots, certificate.to_vec())
});

#[test]
fn node_certificate_names_are_reserved() {
    let names = dns_names(&CertificateDer::from(SIGNED.1.clone()));
    assert!(
        names.len() >= 3 && names.iter().all(|name| ca::is_reserved_for_nodes(name)),
        "{names:?}"
    );
    for name in ["alice", "my-coterie-node", "localhost.example"] {
        assert!(!ca::is_reserved_for_nodes(name), "{name}");
    }
}

/// Returns a certificate request for a new key.
fn certificate_request() -> ca::CertificateRequest {
    let generated = PendingKey::generate(NodeId(2), Vec::new(), Vec::new());
    generated.expect("generate key").1
}

proptest! {
    #[test]
    fn tampered_certificate_is_rejected(
        certificate in any_tampered_copy(SIGNED.1.clone()),
    ) {
        let certificate = CertificateDer::from(certificate);
        let _found = NodeDnsName::from_certificate_names(&dns_names(&certificate));
        prop_assert!(verify_chain(&SIGNED.0, &[certificate], UnixTime::now()).is_err());
    }

    #[test]
    fn invalid_public_key_is_not_signed(public_key in any_tampered_copy(certificate_request().public_key)) {
        let ca = ca::CertificateAuthority::generate(ClusterId(1)).expect("generate key");
        let request = ca::CertificateRequest { public_key, ..certificate_request() };
        prop_assert!(ca.issue_certificate(&request).is_err());
    }
}

#[test]
fn expiring_certificate_causes_a_warning() {
    let trusted_ca = TestCa::new();
    let mut warnings = Vec::new();
    let provisional = "0a795e7441c08f23.3426eaa2fbeb0fb9.coterie-node";
    for (days, name) in [(0, NODE_NAME), (3, NODE_NAME), (300, NODE_NAME), (1, provisional)] {
        let key = KeyPair::generate().expect("generate key");
        let mut params = CertificateParams::new([name.to_owned()]).expect("create params");
        let expiry = Duration::from_secs(UnixTime::now().as_secs() + days * 86_400 + 1_800);
        params.not_after = (SystemTime::UNIX_EPOCH + expiry).into();
        let certificate = params.signed_by(&key, &trusted_ca.issuer).expect("sign certificate");
        let options = trusted_ca.issue_certificate(NODE_NAME);
        std::fs::write(trusted_ca.path(NODE_NAME), certificate.pem()).expect("write file");
        std::fs::write(trusted_ca.path("coterie-node.key"), key.serialize_pem())
            .expect("write file");
        warnings.push(NodeTls::open(options).expect("load certificates").expiry_warning());
    }
    let mentions = |warning: &Option<String>, left| {
        warning.as_ref().is_some_and(|warning| warning.contains(&format!("expires in {left};")))
    };
    assert!(mentions(&warnings[0], "0 hours") && mentions(&warnings[1], "3 days"), "{warnings:?}");
    assert_eq!(warnings[2], None);
    let needs_operator = |index: usize| warnings[index].as_ref().unwrap().contains("replace");
    assert!(needs_operator(1) && !needs_operator(3), "{warnings:?}");
}

#[test]
fn certificate_load_error_mentions_file_name() {
    let trusted_ca = TestCa::new();
    let valid = trusted_ca.issue_certificate(NODE_NAME);
    let alice = trusted_ca.issue_certificate("alice");
    let other_ca = TestCa::new();
    let file = |name: &str| Some(trusted_ca.path(name));
    for (options, expected) in [
        (TlsOptions { cert: file("none"), ..valid.clone() }, "cannot read"),
        (TlsOptions { cert: valid.key.clone(), ..valid.clone() }, "contains no PEM certificate"),
        (TlsOptions { key: valid.cert.clone(), ..valid.clone() }, "contains no private key"),
        (TlsOptions { key: alice.key.clone(), ..valid.clone() }, "cannot be used with the key"),
        (alice, "other nodes would reject"),
        (TlsOptions { ca: Some(other_ca.path("ca")), ..valid.clone() }, "other nodes would reject"),
    ] {
        let error = NodeTls::open(options).expect_err("loading should fail").to_string();
        assert!(error.contains(expected) && error.contains("/"), "{error}");
    }
}
