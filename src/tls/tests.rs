use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::SystemTime;

use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::tls::key_folder::{FreshKey, KeyFolder, fingerprint_in};
use crate::tls::pinned::{authorities_in, to_nodes_of};
use crate::types::tampering::tampered;
use crate::types::{ClusterId, NodeId};

/// A node without TLS.
pub(crate) fn in_clear() -> Arc<Tls> {
    Tls::open(TlsOptions::default()).expect("no files are read")
}

/// An authority, and a folder for what it signs.
pub(crate) struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    folder: TempDir,
}

impl Authority {
    pub(crate) fn new() -> Authority {
        let mut params = CertificateParams::new([]).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key"));
        let authority = Authority {
            issuer: issuer.expect("signed"),
            folder: tempfile::tempdir().expect("made"),
        };
        std::fs::write(authority.path("ca"), authority.issuer.pem()).expect("written");
        authority
    }

    fn path(&self, file: &str) -> PathBuf {
        self.folder.path().join(file)
    }

    /// Options with a certificate that bears this name, in files of that name.
    pub(crate) fn sign(&self, name: &str) -> TlsOptions {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new([name.to_owned()]).expect("a name");
        let certificate = params.signed_by(&key, &self.issuer).expect("signed");
        let cert_file = self.path(name);
        let key_file = self.path(&format!("{name}.key"));
        std::fs::write(&cert_file, certificate.pem()).expect("written");
        std::fs::write(&key_file, key.serialize_pem()).expect("written");
        TlsOptions {
            cert: Some(cert_file),
            key: Some(key_file),
            ca: Some(self.path("ca")),
            ..TlsOptions::default()
        }
    }

    /// A client with a certificate that bears this name.
    fn client(&self, name: &str) -> Connector {
        let TlsOptions { cert, key, .. } = self.sign(name);
        let own = cert.as_deref().zip(key.as_deref());
        let config = to_nodes(&self.path("ca"), own).expect("sound files");
        Connector::new(Some(config), Arc::default())
    }

    fn open(&self, name: &str) -> Arc<Tls> {
        Tls::open(self.sign(name)).expect("sound files")
    }
}

/// A client without a certificate.
fn nameless(authority: &Authority) -> Connector {
    let config = to_nodes(&authority.path("ca"), None).expect("an authority");
    Connector::new(Some(config), Arc::default())
}

/// Has one end connect to the other and say a word; what is heard, or why nothing is.
async fn say(to: &Tls, side: Side, mut by: Connector) -> Result<String, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let speak = async move {
        let uri = format!("http://{address}/").parse().expect("an address");
        let mut stream = by.call(uri).await?.into_inner();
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
    // To one that is refused afterwards, all looks well.
    let (_spoken, heard) = tokio::join!(speak, listen);
    heard.map_err(|error: io::Error| error.to_string())
}

#[tokio::test]
async fn a_port_lets_in_whom_its_authority_has_signed() {
    let ours = Authority::new();
    let theirs = Authority::new();
    let node = ours.open(NODE_NAME);
    let other = ours.open(NODE_NAME);
    let client = ours.client("alice");
    let stranger = theirs.open(NODE_NAME);
    let nameless = nameless(&ours);
    let peers = Side::Peers;
    let clients = Side::Clients;
    for (side, config, is_let_in) in [
        (peers, other.to_peers(), true),
        (peers, client.clone(), false),
        (peers, stranger.to_peers(), false),
        (peers, nameless.clone(), false),
        (clients, client, true),
        (clients, nameless, true),
        (clients, stranger.to_peers(), false),
        (clients, in_clear().to_peers(), true),
    ] {
        let heard = say(&node, side, config).await;
        assert_eq!(heard.is_ok(), is_let_in, "{side:?}: {heard:?}");
    }
}

#[tokio::test]
async fn clients_without_a_certificate_are_kept_out_where_one_is_asked_for() {
    let ours = Authority::new();
    let options = TlsOptions { client_certs: true, ..ours.sign(NODE_NAME) };
    let node = Tls::open(options).expect("sound files");
    assert!(say(&node, Side::Clients, nameless(&ours)).await.is_err());
    assert!(say(&node, Side::Clients, ours.client("alice")).await.is_ok());
}

#[tokio::test]
async fn replaced_certificates_are_used_without_a_restart() {
    let before = Authority::new();
    let after = Authority::new();
    let options = before.sign(NODE_NAME);
    let node = Tls::open(options.clone()).expect("sound files");
    let following = tokio::spawn({
        let node = Arc::clone(&node);
        node.follow()
    });
    let peer = after.open(NODE_NAME);
    assert!(say(&node, Side::Peers, peer.to_peers()).await.is_err());
    let TlsOptions { cert, key, ca, .. } = after.sign(NODE_NAME);
    for (old, new) in [(options.cert, cert), (options.key, key), (options.ca, ca)] {
        let old = old.expect("a file");
        let new = new.expect("a file");
        std::fs::copy(new, old).expect("copied");
    }
    while say(&node, Side::Peers, peer.to_peers()).await.is_err() {
        tokio::task::yield_now().await;
    }
    following.abort();
}

#[tokio::test]
async fn a_node_that_shows_an_authority_must_have_its_certificate_from_it() {
    let ours = Authority::new();
    let theirs = Authority::new();
    let fingerprint = fingerprint_in(&ours.path("ca")).expect("an authority");
    for (signer, is_trusted) in [(&ours, true), (&theirs, false)] {
        let options = signer.sign(NODE_NAME);
        let shown = std::fs::read_to_string(signer.path(NODE_NAME)).expect("written");
        std::fs::write(signer.path(NODE_NAME), shown + &ours.issuer.pem()).expect("written");
        let node = Tls::open(options).expect("sound files");
        let config = to_nodes_of(fingerprint).expect("a configuration");
        let heard = say(&node, Side::Clients, Connector::new(Some(config), Arc::default())).await;
        assert_eq!(heard.is_ok(), is_trusted, "{heard:?}");
    }
}

/// A node with a certificate by an authority of its cluster, which shows and trusts others.
pub(crate) fn certified(
    node: u64,
    by: &authority::Authority,
    shown: &str,
    trusted: &str,
) -> Arc<Tls> {
    certified_by(Vec::new(), node, by, (shown, trusted))
}

/// A node whose certificate came by this secret of a join token, which is empty for a member.
fn certified_by(
    secret: Vec<u8>,
    node: u64,
    by: &authority::Authority,
    (shown, trusted): (&str, &str),
) -> Arc<Tls> {
    let data_dir = tempfile::tempdir().expect("made");
    let folder = KeyFolder::of(data_dir.path());
    let made = FreshKey::make(NodeId(node), vec![[127, 0, 0, 1].into()], secret);
    let (key, application) = made.expect("a key");
    let mut papers = by.sign(&application).expect("signed");
    papers.certificate += shown;
    papers.authority = trusted.to_owned();
    folder.keep(&papers, &key).expect("kept");
    assert!(folder.has(trusted, shown) && !folder.has("", shown) && !folder.has(trusted, "-"));
    Tls::open(folder.options().expect("files")).expect("sound files")
}

#[tokio::test]
async fn one_authority_replaces_another_among_nodes_and_later_among_clients() {
    let former = authority::Authority::found(ClusterId(1)).expect("a key");
    let (new, link) = former.successor().expect("signed");
    let both = new.certificate.clone() + &former.certificate;
    let shown = link + &both;
    let behind = certified(2, &former, &former.certificate, &former.certificate);
    let present = certified(2, &new, &shown, &both);
    let ahead = certified(2, &new, &shown, &new.certificate);
    let own = present.own();
    assert!(own.leads_to(&new.certificate) && !own.leads_to(&former.certificate));
    let data_dir = tempfile::tempdir().expect("made");
    let client = |file: &str, authority: &str| {
        let file = data_dir.path().join(file);
        std::fs::write(&file, authority).expect("written");
        let pinned = to_nodes_of(fingerprint_in(&file).expect("an authority"));
        let by_file = to_nodes(&file, None).expect("an authority");
        [by_file, pinned.expect("sound")].map(|it| Connector::new(Some(it), Arc::default()))
    };
    let [old_file, old_pin] = client("former", &former.certificate);
    let [new_file, new_pin] = client("new", &new.certificate);
    for (to, side, by, expected) in [
        (&behind, Side::Peers, present.to_peers(), true),
        (&present, Side::Peers, behind.to_peers(), true),
        (&present, Side::Peers, ahead.to_peers(), true),
        (&ahead, Side::Peers, present.to_peers(), true),
        // All members have renewed their certificates: the former one's key is worth nothing.
        (&ahead, Side::Peers, behind.to_peers(), false),
        (&ahead, Side::Clients, old_file, true),
        (&ahead, Side::Clients, old_pin, true),
        (&ahead, Side::Clients, new_file, true),
        (&ahead, Side::Clients, new_pin, true),
    ] {
        let heard = say(to, side, by).await;
        assert_eq!(heard.is_ok(), expected, "{heard:?}");
    }
}

#[tokio::test]
async fn a_join_token_brings_a_certificate_by_which_members_know_a_node_and_clients_do_not() {
    let authority = authority::Authority::found(ClusterId(1)).expect("a key");
    let known = &authority.certificate;
    let member = certified(1, &authority, known, known);
    let joiner = certified_by(vec![7; 32], 2, &authority, (known, known));
    let named = |node| NodeName { node: NodeId(node), cluster: ClusterId(1) };
    assert_eq!(joiner.own().names[..], [named(2).to_string()]);
    let data_dir = tempfile::tempdir().expect("made");
    let file = data_dir.path().join("ca.pem");
    std::fs::write(&file, known).expect("written");
    let by_file = to_nodes(&file, None).expect("an authority");
    let by_pin = to_nodes_of(fingerprint_in(&file).expect("an authority")).expect("sound");
    for (to, side, by, expected) in [
        (&member, Side::Peers, joiner.to_peers(), true),
        (&member, Side::Peers, joiner.to_peers().expecting(named(1)), true),
        (&joiner, Side::Peers, member.to_peers().expecting(named(2)), true),
        (&joiner, Side::Peers, member.to_peers().expecting(named(3)), false),
        (&joiner, Side::Peers, member.to_peers(), false),
        (&joiner, Side::Clients, Connector::new(Some(by_file), Arc::default()), false),
        (&joiner, Side::Clients, Connector::new(Some(by_pin), Arc::default()), false),
    ] {
        let heard = say(to, side, by).await;
        assert_eq!(heard.is_ok(), expected, "{side:?}: {heard:?}");
    }
}

#[test]
fn members_are_known_by_recorded_keys_whichever_authority_of_the_cluster_signs() {
    let former = authority::Authority::found(ClusterId(1)).expect("a key");
    let (new, link) = former.successor().expect("signed");
    let chain = |text: &str| -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(text.as_bytes()).map(|it| it.expect("PEM")).collect()
    };
    let certified = |by: &authority::Authority, after: &str| {
        chain(&(by.sign(&application()).expect("signed").certificate + after))
    };
    let after = link + &new.certificate + &former.certificate;
    let behind = certified(&former, &former.certificate);
    let renewed = certified(&new, &after);
    let forged = certified(&former, &after);
    assert_eq!(chain(&authorities_in(&renewed)), chain(&new.certificate));
    assert_eq!(chain(&authorities_in(&behind)), chain(&former.certificate));

    let [behind, renewed, forged] = [behind, renewed, forged].map(|chain| Shown::of(&chain));
    let operators = Authority::new();
    let file = operators.sign(NODE_NAME).cert.expect("a file");
    let by_operator = Shown::of(&certificates(&file).expect("PEM"));
    let keys = [(NodeId(2), vec![behind.key.expect("a key")])].into();
    let members = MemberKeys { keys, authorities: after };
    // The node, what it shows, and whether it may connect and is known.
    for (node, shown, may_connect, is_known) in [
        (2, &behind, true, true),
        (2, &renewed, false, false),
        (2, &forged, false, false),
        (2, &by_operator, true, true),
        (3, &renewed, true, false),
    ] {
        let found = (members.check(NodeId(node), shown).is_ok(), members.know(NodeId(node), shown));
        assert_eq!(found, (may_connect, is_known), "{node} {shown:?}");
    }
}

#[test]
fn a_voter_finds_the_key_of_each_authority_by_its_certificate() {
    let data_dir = tempfile::tempdir().expect("made");
    let folder = KeyFolder::of(data_dir.path());
    let found = |known: &authority::Authority| {
        let found = folder.authority(ClusterId(1), &known.certificate).expect("a sound file");
        found.map(|found| found.key.serialize_pem())
    };
    let former = authority::Authority::found(ClusterId(1)).expect("a key");
    let (new, _link) = former.successor().expect("signed");
    assert_eq!(found(&new), None);
    folder.found(&former).expect("kept");
    assert_eq!(found(&new), None);
    folder.found(&new).expect("kept");
    for authority in [&new, &former] {
        assert_eq!(found(authority), Some(authority.key.serialize_pem()));
    }
}

#[test]
fn a_voter_whose_certificate_has_ended_signs_another_for_the_same_key() {
    let data_dir = tempfile::tempdir().expect("made");
    let folder = KeyFolder::of(data_dir.path());
    let authority = authority::Authority::found(ClusterId(1)).expect("a key");
    let made = FreshKey::make(NodeId(2), Vec::new(), Vec::new());
    let (key, application) = made.expect("a key");
    let mut papers = authority.sign(&application).expect("signed");
    papers.certificate += &authority.certificate;
    folder.keep(&papers, &key).expect("kept");
    let own = || Tls::open(folder.options().expect("files")).expect("sound files").own();
    let text = || std::fs::read_to_string(folder.node()).expect("written");
    let renew = |days: u64| {
        let then = UnixTime::now().as_secs() + days * 86_400;
        folder.renew_ended(Vec::new(), Duration::from_secs(then))
    };
    let before = text();
    let known = own().key;
    assert_eq!(renew(300), Ok(false));
    let told = renew(400).expect_err("it has no authority's key");
    assert!(told.contains("--join-token") && text() == before, "{told}");
    folder.found(&authority).expect("kept");
    assert_eq!(renew(400), Ok(true));
    assert!(text() != before && known.is_some());
    assert_eq!(own().key, known);
    assert!(folder.has(&authority.certificate, &authority.certificate));
}

/// The authority of a cluster, in the form in which nodes trust it, and a node's certificate by it.
static SIGNED: LazyLock<(Arc<RootCertStore>, Vec<u8>)> = LazyLock::new(|| {
    let authority = authority::Authority::found(ClusterId(1)).expect("a key");
    let papers = authority.sign(&application()).expect("signed");
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
    let mut roots = RootCertStore::empty();
    roots.add(der(&papers.authority)).expect("an authority");
    let roots = Arc::new(roots);
    let certificate = der(&papers.certificate);
    check(&roots, std::slice::from_ref(&certificate), UnixTime::now()).expect("others take it");
    (roots, certificate.to_vec())
});

#[test]
fn no_user_can_have_a_name_that_is_in_the_certificate_of_a_node() {
    let names = names_in(&CertificateDer::from(SIGNED.1.clone()));
    assert!(names.len() >= 3 && names.iter().all(|name| authority::is_of_nodes(name)), "{names:?}");
    for name in ["alice", "my-coterie-node", "localhost.example"] {
        assert!(!authority::is_of_nodes(name), "{name}");
    }
}

/// The request of a new node.
fn application() -> authority::Application {
    let made = FreshKey::make(NodeId(2), Vec::new(), Vec::new());
    made.expect("a key").1
}

proptest! {
    #[test]
    fn a_certificate_that_was_tampered_with_is_good_for_nothing(
        certificate in tampered(SIGNED.1.clone()),
    ) {
        let certificate = CertificateDer::from(certificate);
        let _found = NodeName::among(&names_in(&certificate));
        prop_assert!(check(&SIGNED.0, &[certificate], UnixTime::now()).is_err());
    }

    #[test]
    fn what_is_no_public_key_gets_no_certificate(public_key in tampered(application().public_key)) {
        let authority = authority::Authority::found(ClusterId(1)).expect("a key");
        let application = authority::Application { public_key, ..application() };
        prop_assert!(authority.sign(&application).is_err());
    }
}

#[test]
fn a_certificate_that_is_about_to_end_is_warned_of() {
    let ours = Authority::new();
    let mut told = Vec::new();
    for days in [0, 3, 300] {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new([NODE_NAME.to_owned()]).expect("a name");
        let ends = Duration::from_secs(UnixTime::now().as_secs() + days * 86_400 + 1_800);
        params.not_after = (SystemTime::UNIX_EPOCH + ends).into();
        let certificate = params.signed_by(&key, &ours.issuer).expect("signed");
        let options = ours.sign(NODE_NAME);
        std::fs::write(ours.path(NODE_NAME), certificate.pem()).expect("written");
        std::fs::write(ours.path("coterie-node.key"), key.serialize_pem()).expect("written");
        told.push(Tls::open(options).expect("sound files").warning());
    }
    let says = |told: &Option<String>, left| {
        told.as_ref().is_some_and(|told| told.contains(&format!("for {left} more")))
    };
    assert!(says(&told[0], "0 hours") && says(&told[1], "3 days"), "{told:?}");
    assert_eq!(told[2], None);
}

#[test]
fn a_file_that_cannot_be_used_is_named() {
    let ours = Authority::new();
    let sound = ours.sign(NODE_NAME);
    let alice = ours.sign("alice");
    let strangers_ca = Authority::new();
    let file = |name: &str| Some(ours.path(name));
    for (options, told) in [
        (TlsOptions { cert: file("none"), ..sound.clone() }, "cannot read"),
        (TlsOptions { cert: sound.key.clone(), ..sound.clone() }, "has no certificate in PEM"),
        (TlsOptions { key: sound.cert.clone(), ..sound.clone() }, "has no private key"),
        (TlsOptions { key: alice.key.clone(), ..sound.clone() }, "cannot be used with the key"),
        (alice, "other nodes would not take"),
        (
            TlsOptions { ca: Some(strangers_ca.path("ca")), ..sound.clone() },
            "other nodes would not take",
        ),
    ] {
        let error = Tls::open(options).expect_err("unusable files");
        assert!(error.contains(told) && error.contains("/"), "{error}");
    }
}
