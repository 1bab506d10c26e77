//! Secure clusters for which nobody makes a certificate by hand.

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use coterie::Client;
use coterie::protocol::access::join_token::JoinToken;
use coterie::types::Sha256;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::access::Person;
use crate::certify;
use crate::certify::{DAY, short_certificate, since_1970};
use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_for, wait_until};

/// Runs a command as the node with the data directory of `owner`, by way of `node`.
pub(crate) fn by_owner(
    owner: &NodeProcess,
    node: &NodeProcess,
    command: &[&str],
) -> (i32, String, String) {
    let data_dir = owner.spec.data_dir.display().to_string();
    coterie(node, &[&["--as-node", &data_dir], command].concat())
}

fn status(node: &NodeProcess) -> Result<Value, String> {
    let (_, out, error) = by_owner(node, node, &["status", "--verbose", "--output", "json"]);
    serde_json::from_str::<Value>(&out).map(|mut all| all["node"].take()).map_err(|_| error)
}

fn secure_cluster(count: usize) -> Cluster {
    start_secure(Cluster::prepare(count, &[]))
}

/// Starts nodes of which the first founds a secure cluster and the others join by its token.
pub(crate) fn start_secure(mut cluster: Cluster) -> Cluster {
    let count = cluster.nodes.len();
    let token = cluster.root.path().join("join-token").display().to_string();
    let founding = ["--secure".to_owned(), format!("--join-token-out={token}")];
    cluster.nodes[0].spec.arguments.extend(founding);
    for node in &mut cluster.nodes[1..] {
        node.spec.seeds.clear();
        node.spec.arguments.push(format!("--join-token-file={token}"));
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    for node in &cluster.nodes {
        wait_until("all nodes see each other", PATIENCE, || {
            let status = status(node)?;
            let members = status["members"].as_array().cloned().unwrap_or_default();
            let up = members.iter().filter(|member| member["state"] == "up").count();
            let is_whole = status["serving"]["ready"] == true && status["ring"]["unsettled"] == 0;
            if up == count && is_whole { Ok(()) } else { Err(status.to_string()) }
        });
    }
    cluster
}

pub(crate) fn join_token(cluster: &Cluster, nodes: &str) -> String {
    let founder = &cluster.nodes[0];
    let made = by_owner(founder, founder, &["cluster", "token", "--nodes", nodes]);
    assert_eq!(made.0, 0, "{made:?}");
    made.1.trim().to_owned()
}

/// The names that the certificate of a node bears.
pub(crate) fn names_of(node: &NodeProcess) -> Vec<String> {
    certify::names_of(&status(node).expect("a status"))
}

/// A file in which a node keeps its certificate or what belongs to it.
fn read(node: &NodeProcess, name: &str) -> String {
    fs::read_to_string(node.spec.data_dir.join("keys").join(name)).expect("a file")
}

/// A certificate by the cluster's own authority: see [`certify::certify`].
pub(crate) fn certify(
    founder: &NodeProcess,
    own: Option<&str>,
    names: Vec<String>,
    ends: Duration,
) -> String {
    let status = status(founder).expect("a status");
    let ca_key = read(founder, "ca.key");
    certify::certify(&status, &ca_key, own, names, ends)
}

/// Has somebody who shows this certificate ask a node for its users.
fn pose(cluster: &Cluster, certificate: &str) -> (i32, String, String) {
    let founder = &cluster.nodes[0];
    let file = cluster.root.path().join("forged");
    fs::write(&file, certificate).expect("written");
    let ca = founder.spec.data_dir.join("keys/ca.pem").display().to_string();
    let file = file.display().to_string();
    coterie(founder, &["--ca", &ca, "--cert", &file, "--cert-key", &file, "user", "list"])
}

/// Has a client write by way of a node, over and over; how often it has.
pub(crate) fn keep_writing(
    runtime: &Runtime,
    cluster: &Cluster,
    node: &NodeProcess,
) -> Arc<AtomicUsize> {
    let founder = &cluster.nodes[0];
    // That node goes by the token then; others may hear of it later.
    let token = by_owner(founder, node, &["token", "create", "admin"]).1;
    let client = Client::builder().nodes([node.spec.client_address.to_string()]).strict();
    let client = client.ca(founder.spec.data_dir.join("keys/ca.pem")).token(token);
    let client = client.timeout(PATIENCE).connect().expect("a client");
    let written = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&written);
    runtime.spawn(async move {
        loop {
            client.keyspace("default").put("k", "v").await.expect("an undisturbed write");
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    written
}

/// Waits until that client has written more.
#[track_caller]
pub(crate) fn goes_on(written: &AtomicUsize) {
    let before = written.load(Ordering::Relaxed);
    wait_until("the client goes on", PATIENCE, || match written.load(Ordering::Relaxed) {
        now if now > before + 10 => Ok(()),
        now => Err(now - before),
    });
}

#[test]
fn a_cluster_is_secure_from_its_first_start_and_nodes_join_by_a_token() {
    let cluster = secure_cluster(3);
    let [first, _, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let put = by_owner(first, third, &["put", "k", "v", "-w", "3"]);
    assert_eq!(put.0, 0, "{put:?}");
    assert_eq!(by_owner(third, first, &["get", "k", "--raw"]).1.trim(), "v");
    let ca = first.spec.data_dir.join("keys/ca.pem").display().to_string();
    let (stranger, _, why) = coterie(first, &["--ca", &ca, "get", "k"]);
    assert!(stranger != 0 && why.contains("log in"), "{why}");
    let (in_clear, _, why) = coterie(first, &["get", "k"]);
    assert!(in_clear != 0 && why.contains("speaks TLS only"), "{why}");
    let nowhere = cluster.root.path().join("nowhere").display().to_string();
    let without = first.spec.data_dir.join("keys").display().to_string();
    for (data_dir, reason) in [(nowhere, "cannot read"), (without, "--cert-key")] {
        let (exit, _, why) = coterie(first, &["--as-node", &data_dir, "get", "k"]);
        assert!(exit == 2 && why.contains(reason), "{why}");
    }
    let login = by_owner(first, first, &["token", "create", "admin", "--login"]);
    assert!(login.1.starts_with("coterie login 127.0.0.1:"), "{login:?}");
    // Whoever reads the log of a founder finds no way in.
    let log = first.log();
    assert!(log.contains("token create admin --login") && !log.contains("coterie_"), "{log}");
    // The authority's key reaches the others, so that the founder may be lost.
    wait_until("another voter has the authority's key", PATIENCE, || {
        let has_key = |node: &&NodeProcess| node.spec.data_dir.join("keys/ca.key").exists();
        if cluster.nodes[1..].iter().any(|node| has_key(&node)) { Ok(()) } else { Err("none") }
    });
}

#[test]
fn a_join_token_is_good_for_as_many_nodes_as_it_was_made_for_and_for_one_cluster() {
    let mut cluster = secure_cluster(1);
    let token = join_token(&cluster, "1");
    let others = Cluster::prepare(3, &[]).nodes;
    let start = |mut node: NodeProcess, token: &str| {
        node.spec.data_dir = cluster.root.path().join(node.spec.name.replace('n', "joiner-"));
        node.spec.log = node.spec.data_dir.with_extension("log");
        node.spec.seeds.clear();
        node.spec.arguments = vec![format!("--join-token={token}")];
        node.start();
        node
    };
    let [one, two, three] = others.try_into().ok().expect("three nodes");
    let one = start(one, &token);
    wait_until("a node joins", PATIENCE, || match status(&one)?["serving"]["ready"] == true {
        true => Ok(()),
        false => Err(one.log()),
    });
    let mut two = start(two, &token);
    let ended = wait_for("the next one is refused", PATIENCE, || two.exited().ok_or(two.log()));
    assert!(!ended.success() && two.log().contains("it was for 1 nodes"), "{}", two.log());
    let token: JoinToken = join_token(&cluster, "1").parse().expect("a token");
    let foreign = JoinToken { authority: Sha256([7; 32]), ..token };
    let three = start(three, &foreign.to_string());
    wait_until("a stranger is not trusted", PATIENCE, || {
        match three.log().contains("it shows no authority with this") {
            true => Ok(()),
            false => Err(three.log()),
        }
    });
    cluster.nodes.clear();
}

#[test]
fn a_node_says_that_its_token_is_refused_although_another_member_is_down() {
    let mut cluster = secure_cluster(2);
    let token: JoinToken = join_token(&cluster, "1").parse().expect("a token");
    assert_eq!(token.members.len(), 2);
    // As one that has ended.
    let token = JoinToken { secret: [7; 32], ..token };
    cluster.nodes[1].terminate();
    let mut node = Cluster::prepare(1, &[]).nodes.remove(0);
    node.spec.data_dir = cluster.root.path().join("joiner");
    node.spec.log = node.spec.data_dir.with_extension("log");
    node.spec.seeds.clear();
    node.spec.arguments = vec![format!("--join-token={token}")];
    node.start();
    wait_until("it says both", PATIENCE, || {
        let log = node.log();
        let is_told = log.contains("never was one") && log.contains("cannot reach");
        if is_told { Ok(()) } else { Err(log) }
    });
    cluster.nodes.clear();
}

#[test]
fn a_node_that_waited_until_its_first_certificate_had_ended_joins_by_another_token() {
    let mut cluster = secure_cluster(1);
    let founder = &cluster.nodes[0];
    let mut node = Cluster::prepare(1, &[]).nodes.remove(0);
    node.spec.data_dir = cluster.root.path().join("joiner");
    node.spec.log = node.spec.data_dir.with_extension("log");
    node.spec.seeds.clear();
    node.spec.arguments = vec![format!("--join-token={}", join_token(&cluster, "1"))];
    let ended = certify(founder, None, names_of(founder), since_1970() - DAY);
    let keys = node.spec.data_dir.join("keys");
    let ca = read(founder, "ca.pem");
    fs::create_dir_all(&keys).expect("made");
    fs::write(keys.join("ca.pem"), &ca).expect("written");
    fs::write(keys.join("node.pem"), ended + &ca).expect("written");
    node.start();
    wait_until("it joins", PATIENCE, || match status(&node)?["serving"]["ready"] == true {
        true => Ok(()),
        false => Err(node.log()),
    });
    cluster.nodes.clear();
}

/// Begins to watch a keyspace as the node of `owner`, by way of `node`.
fn watch_by_owner(owner: &NodeProcess, node: &NodeProcess, keyspace: &str) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
    command.args(["--node", &node.spec.client_address.to_string(), "--as-node"]);
    command.arg(&owner.spec.data_dir).args(["watch", keyspace, "--json"]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the coterie binary runs");
    let mut line = String::new();
    let told = BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line);
    assert!(told.is_ok() && line.contains("created"), "{told:?} {line}");
    child
}

#[test]
fn a_removed_node_can_do_nothing_with_its_certificate() {
    let mut cluster = secure_cluster(3);
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let create = ["keyspace", "create", "orders", "--mode", "strong"];
    assert_eq!(by_owner(first, first, &create).0, 0);
    let mut watch = watch_by_owner(third, second, "orders");
    cluster.nodes[2].terminate();
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    assert_eq!(by_owner(third, second, &["put", "k", "v"]).0, 0);
    let removed = by_owner(first, first, &["cluster", "remove", "n3", "--force"]);
    assert!(removed.0 == 0 && removed.2.contains("renew-authority"), "{removed:?}");
    wait_until("another node has heard of it", PATIENCE, || {
        let (code, _, why) = by_owner(third, second, &["get", "k"]);
        if code != 0 && why.contains("log in") { Ok(()) } else { Err(why) }
    });
    wait_until("its watch ends, though nothing changes", PATIENCE, || match watch.try_wait() {
        Ok(Some(status)) if !status.success() => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.nodes[2].start();
    let third = &cluster.nodes[2];
    wait_until("it hears that it was removed", PATIENCE, || {
        if third.log().contains("was removed") { Ok(()) } else { Err(third.log()) }
    });
}

#[test]
fn a_certificate_is_renewed_before_it_ends() {
    let mut cluster = secure_cluster(2);
    let founder = &cluster.nodes[0];
    let node = &cluster.nodes[1];
    let status = status(node).expect("a status");
    let ca = read(node, "ca.pem");
    let ca_key = read(founder, "ca.key");
    let own = read(node, "node.pem");
    let short = short_certificate(&status, &ca, &ca_key, Some(&own));
    cluster.nodes[1].terminate();
    fs::write(cluster.nodes[1].spec.data_dir.join("keys/node.pem"), &short).expect("written");
    cluster.nodes[1].start();
    let node = &cluster.nodes[1];
    wait_until("it has another one", PATIENCE, || match read(node, "node.pem") == short {
        true => Err(node.log()),
        false => Ok(()),
    });
    wait_until("it serves with it", PATIENCE, || {
        let warnings = self::status(node)?["warnings"].to_string();
        if warnings.contains("is good for") { Err(warnings) } else { Ok(()) }
    });
}

#[test]
fn a_node_with_a_new_address_gets_a_certificate_for_it() {
    let mut cluster = secure_cluster(1);
    let node = &mut cluster.nodes[0];
    node.kill();
    node.spec.arguments.push("--advertise=192.0.2.7:7400".to_owned());
    node.start();
    wait_until("the certificate bears the new address", PATIENCE, || {
        let own = CertificateDer::from_pem_slice(read(node, "node.pem").as_bytes()).expect("PEM");
        let own = webpki::EndEntityCert::try_from(&own).expect("a certificate");
        own.verify_is_valid_for_subject_name(&"192.0.2.7".try_into().expect("an address"))
    });
}

#[test]
fn whoever_has_the_authoritys_key_is_no_member_and_no_user_by_it() {
    let mut cluster = secure_cluster(2);
    let founder = &cluster.nodes[0];
    let node = &cluster.nodes[1];
    let ca = read(node, "ca.pem");
    let ca_key = read(founder, "ca.key");
    let forged = short_certificate(&status(node).expect("a status"), &ca, &ca_key, None);
    for names in [names_of(node), vec!["coterie-node".to_owned()], vec!["admin".to_owned()]] {
        let posed = pose(&cluster, &certify(founder, None, names.clone(), since_1970() + DAY));
        assert!(posed.0 != 0 && posed.2.contains("log in"), "{names:?}: {posed:?}");
    }
    // A node renews such a certificate at once, if others take it for the member's.
    cluster.nodes[1].terminate();
    fs::write(cluster.nodes[1].spec.data_dir.join("keys/node.pem"), &forged).expect("written");
    cluster.nodes[1].start();
    let founder = &cluster.nodes[0];
    let node = &cluster.nodes[1];
    wait_until("it is not taken for the member", PATIENCE, || {
        let log = founder.log();
        if log.contains("does not bear a key that the cluster knows") { Ok(()) } else { Err(log) }
    });
    assert_eq!(read(node, "node.pem"), forged);
}

/// Starts a node that stops by itself rather than to speak in clear, and says this.
#[track_caller]
pub(crate) fn refuses_to_be_clear(node: &mut NodeProcess, way_out: &str) {
    node.start();
    let ended = wait_for("it does not start", PATIENCE, || node.exited().ok_or(node.log()));
    let log = node.log();
    let says_why = log.contains("would speak in clear") && log.contains(way_out);
    assert!(!ended.success() && says_why, "{log}");
    node.kill();
}

#[test]
fn a_member_that_has_lost_its_certificate_does_not_start_in_clear() {
    let mut cluster = secure_cluster(2);
    let token = join_token(&cluster, "1");
    let node = &mut cluster.nodes[1];
    node.terminate();
    let keys = node.spec.data_dir.join("keys");
    let kept = node.spec.data_dir.join("kept");
    fs::rename(&keys, &kept).expect("its keys");
    let arguments = node.spec.arguments.clone();
    for given in ["--secure", "--insecure", &format!("--join-token={token}")] {
        node.spec.arguments = vec![given.to_owned()];
        refuses_to_be_clear(node, "keys/node.pem");
    }
    node.spec.arguments = arguments;
    fs::rename(&kept, &keys).expect("its keys");
    let file = keys.join("node.pem");
    fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("a file of ours");
    node.start();
    wait_until("it serves again", PATIENCE, || match status(node)?["serving"]["ready"] == true {
        true => Ok(()),
        false => Err(node.log()),
    });
    let mode = fs::metadata(&file).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "others could read the node's private key");
}

/// How many certificates a text has.
fn certificates(text: &str) -> usize {
    text.matches("BEGIN CERTIFICATE").count()
}

#[test]
fn an_authority_is_replaced_while_clients_go_on_and_its_key_is_worth_nothing_then() {
    let cluster = secure_cluster(2);
    let [founder, other] = &cluster.nodes[..] else { panic!("two nodes") };
    let runtime = Runtime::new().expect("a runtime");
    let written = keep_writing(&runtime, &cluster, other);
    let former = read(founder, "ca.pem");
    // With a node's key and the authority's, anybody can pose as that node.
    let forge = || {
        let own = read(founder, "node.pem");
        certify(founder, Some(&own), names_of(founder), since_1970() + DAY)
    };
    let forged = forge();
    let posed = pose(&cluster, &forged);
    assert_eq!(posed.0, 0, "{posed:?}");

    let ordered = by_owner(founder, other, &["cluster", "renew-authority"]);
    assert_eq!(ordered.0, 0, "{ordered:?}");
    for node in &cluster.nodes {
        wait_until("nodes trust another authority alone", 2 * PATIENCE, || {
            let trusted = read(node, "ca.pem");
            let is_over = certificates(&trusted) == 1 && trusted != former;
            if is_over { Ok(()) } else { Err(status(node)?["activities"].to_string()) }
        });
    }
    wait_until("the former one's key is good for nothing", PATIENCE, || {
        match pose(&cluster, &forged) {
            (0, out, _) => Err(out),
            _ => Ok(()),
        }
    });
    let posed = pose(&cluster, &forge());
    assert_eq!(posed.0, 0, "the new one's key is: {posed:?}");
    goes_on(&written);
    // The client ends before the nodes do.
    drop(runtime);
}

#[test]
fn a_voter_that_is_removed_brings_about_another_authority_which_logins_learn() {
    let mut cluster = secure_cluster(3);
    let third = &cluster.nodes[2];
    wait_until("the third node has the authority's key", PATIENCE, || {
        if third.spec.data_dir.join("keys/ca.key").exists() { Ok(()) } else { Err(third.log()) }
    });
    cluster.nodes[2].terminate();
    let first = &cluster.nodes[0];
    let former = read(first, "ca.pem");
    let admin = Person { home: cluster.root.path().join("home"), cluster: &cluster };
    let login = by_owner(first, first, &["token", "create", "admin", "--login"]).1;
    admin.run(login.trim().strip_prefix("coterie ").expect("a command"));
    let removed = by_owner(first, first, &["cluster", "remove", "n3", "--force"]);
    assert_eq!(removed.0, 0, "{removed:?}");
    wait_until("the others go by another authority, which clients can learn", 2 * PATIENCE, || {
        let activities = status(first)?["activities"].to_string();
        let is_told = activities.contains("clients have 168 h more to learn the new one");
        let is_over = is_told && !read(first, "ca.pem").contains(&former);
        if is_over { Ok(()) } else { Err(activities) }
    });

    let kept = fs::read_to_string(admin.home.join("coterie/credentials.toml")).expect("a login");
    let ca = kept.split('"').find(|text| text.ends_with(".pem")).expect("an authority");
    let known = || fs::read_to_string(ca).expect("a file").replace('\r', "");
    assert_eq!((known(), admin.run("whoami")), (former, "admin: admin".to_owned()));
    let file = File::options().write(true).open(ca).expect("a file");
    file.set_modified(SystemTime::UNIX_EPOCH).expect("an old file");
    admin.run("whoami");
    // The removed node has the former one's key, and could pose as a node to whoever trusts it.
    assert_eq!(known(), read(first, "ca.pem"));
}
