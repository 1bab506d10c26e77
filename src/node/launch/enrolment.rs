//! How a new node comes to its certificate, so that nobody has to make one.
//!
//! A founder makes an authority first. Another node shows a join token to a member, which it knows
//! by the fingerprint in the token. A node that has a certificate goes on with it, whatever token
//! it is given. One that is known to belong to a secure cluster never speaks in clear.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::config::{Config, EnrolmentOptions};
use crate::net::peer::enrolment::{NotEnrolled, apply};
use crate::node::context::env::Env;
use crate::node::context::start_error::StartError;
use crate::node::raft::open::system_state;
use crate::node::service::Node;
use crate::protocol::access::join_token::JoinToken;
use crate::storage::disk::close_to_others;
use crate::storage::engine_folder;
use crate::storage::identity::{self, Identity};
use crate::storage::wal;
use crate::tls::authority::Authority;
use crate::tls::key_folder::{FreshKey, KeyFolder};
use crate::tls::pinned::to_nodes_of;
use crate::tls::{Connector, NODE_NAME};
use crate::types::{ClusterId, NodeId};

/// How long is waited before members are asked again, also by a new member for its certificate, or
/// a token's file is looked for.
const RETRY: Duration = Duration::from_secs(1);
/// The longest such pause.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// How many refusals in a row are followed by a pause of one length.
const REFUSALS_ALIKE: u32 = 10;

/// How often a node looks whether it needs another certificate, or the authority's key, and whether
/// the cluster needs another authority.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// How a node without its operator's certificates begins.
#[derive(Debug, PartialEq, Eq)]
enum Beginning {
    InClear,
    Founding,
    Joining,
}

/// Gives the node the certificate that it has, or gets it one if it is new and is to have one.
pub(super) async fn certify(
    config: &mut Config,
    known: Option<&Identity>,
    env: &dyn Env,
) -> Result<(), StartError> {
    let folder = KeyFolder::of(&config.data_dir);
    close(&folder)?;
    let is_member = known.is_some_and(|known| known.cluster.is_some());
    let is_certified = folder.options().is_some() || known.is_some_and(|known| known.certified);
    check_flags(config, is_certified, is_member)?;
    if config.tls.cert.is_some() {
        return Ok(());
    }
    let now = Duration::from_millis(env.wall_ms());
    // A node that waited for longer than a day to become a member joins by another token.
    let joins_again =
        || matches!(folder.ended(now), Ok(Some(_))) && beginning(config) == Ok(Beginning::Joining);
    if !is_member && (folder.options().is_none() || joins_again()) {
        let node = known.map_or_else(|| NodeId(env.random()), |known| known.node_id);
        let failed = |why: String| StartError::because("the node has no certificate", why);
        let beginning = beginning(config).map_err(failed)?;
        if known.is_none() && beginning != Beginning::InClear {
            check_new(&config.data_dir)?;
        }
        match beginning {
            Beginning::InClear => {}
            Beginning::Founding => {
                let cluster = ClusterId(env.random());
                found(&folder, cluster, node, config).map_err(|error| failed(error.to_string()))?;
            }
            Beginning::Joining => join(&folder, node, config).await.map_err(failed)?,
        }
    }
    if let Some(options) = folder.options() {
        let renewed = folder.renew_ended(config.addresses(), now);
        if renewed.map_err(|why| StartError::because("cannot use the certificates", why))? {
            tracing::info!("this node's certificate had ended; it has signed itself a new one");
        }
        config.tls = options;
        if !is_member && config.seeds.is_empty() {
            config.seeds = folder.seeds();
        }
    } else if known.is_some_and(|known| known.certified) {
        return Err(would_be_clear(config));
    }
    Ok(())
}

/// Checks that the node does not go on open where its flags ask for a secure cluster.
fn check_flags(config: &Config, is_certified: bool, is_member: bool) -> Result<(), StartError> {
    let EnrolmentOptions { secure, join_token, .. } = &config.enrolment;
    let has_certificate = config.tls.cert.is_some() || is_certified;
    if has_certificate || !is_member || !(*secure || join_token.is_some()) {
        return Ok(());
    }
    let way_out = "its data directory is of a cluster without an authority of its own, which \
                   speaks TLS with certificates of yours alone (docs/security.md, \"From an open \
                   cluster to TLS\"). Start it without --secure and --join-token";
    Err(StartError::because("the node would not be secure", way_out.to_owned()))
}

/// Checks that a new node does not begin with the data of another, as after an incomplete restore:
/// a new one has its certificate before it writes any data.
fn check_new(data_dir: &Path) -> Result<(), StartError> {
    if ![engine_folder::NAME, wal::FOLDER].iter().any(|folder| data_dir.join(folder).exists()) {
        return Ok(());
    }
    let identity = data_dir.join(identity::NAME);
    let node = KeyFolder::of(data_dir).node();
    let why = format!(
        "{} has the data of a node, but neither {} nor {}. Restore both files, or start the node \
         with an empty data directory: it then begins as a new one",
        data_dir.display(),
        identity.display(),
        node.display()
    );
    Err(StartError::because("the node does not know who it is", why))
}

/// Keeps private keys from other users, as after a copy that left them open.
fn close(folder: &KeyFolder) -> Result<(), StartError> {
    for file in [folder.node(), folder.authority_key()].iter().filter(|file| file.exists()) {
        close_to_others(file).map_err(|error| {
            let what = format!("others may read {}, and that cannot be changed", file.display());
            StartError::new(&what, &error)
        })?;
    }
    Ok(())
}

/// Checks that a node does not take connections in clear where rights are checked, by all that it
/// knew when it stopped.
pub(super) fn check_encrypted(node: &Node) -> Result<(), StartError> {
    if node.tls.is_required() {
        return Ok(());
    }
    // With a state that cannot be read, the node does not enter its cluster.
    let state = system_state(&node.local.store).ok().flatten();
    match state.is_some_and(|state| state.access().is_enforced()) {
        true => Err(would_be_clear(&node.config)),
        false => Ok(()),
    }
}

fn would_be_clear(config: &Config) -> StartError {
    let way_out = match &config.tls.cert {
        Some(_) => "start it without --tls optional".to_owned(),
        None => format!(
            "it has no certificate. Restore {}, or give --tls-cert if the cluster has certificates \
             of yours; or start the node with an empty data directory and --join-token (`coterie \
             cluster token` on a member makes a token)",
            KeyFolder::of(&config.data_dir).node().display()
        ),
    };
    StartError::because("this node's cluster is secure, and it would speak in clear", way_out)
}

/// A warning where other machines reach a node without certificates.
pub(super) fn warning(config: &Config) -> Option<String> {
    let is_open = config.tls.cert.is_none() && is_reached_by_others(config);
    is_open.then(|| {
        "this node speaks in clear with other machines: whoever reaches its ports can read and \
         change everything (docs/security.md says how to secure a cluster)"
            .to_owned()
    })
}

fn is_reached_by_others(config: &Config) -> bool {
    !(config.listen.ip().is_loopback() && config.peer_listen.ip().is_loopback())
}

fn beginning(config: &Config) -> Result<Beginning, String> {
    let EnrolmentOptions { secure, insecure, join_token, join_token_file, .. } = &config.enrolment;
    let must_be_secure = *secure || (is_reached_by_others(config) && !insecure);
    // In an open cluster nobody writes the file.
    let has_token = join_token.is_some() || (join_token_file.is_some() && !insecure);
    match (has_token, must_be_secure) {
        (true, _) => Ok(Beginning::Joining),
        (false, false) => Ok(Beginning::InClear),
        (false, true) if config.seeds.is_empty() => Ok(Beginning::Founding),
        (false, true) => Err(format!(
            "it would speak in clear with other machines; have it join securely, with --join-token \
             instead of --seeds={} (`coterie cluster token` on a member makes a token), or with \
             --tls-cert if the others have certificates of yours; or add --insecure",
            config.seeds.join(",")
        )),
    }
}

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Makes an authority, and this node's certificate.
fn found(
    folder: &KeyFolder,
    cluster: ClusterId,
    node: NodeId,
    config: &Config,
) -> Result<(), Failed> {
    let authority = Authority::found(cluster)?;
    folder.found(&authority)?;
    let (key, application) = FreshKey::make(node, config.addresses(), Vec::new())?;
    let mut papers = authority.sign(&application)?;
    papers.certificate += &authority.certificate;
    folder.keep(&papers, &key)?;
    Ok(())
}

/// How long members are left alone that have refused so often in a row: each refusal has a line in
/// their audit logs.
fn pause(least: Duration, refusals: u32) -> Duration {
    (least * (1_u32 << (refusals / REFUSALS_ALIKE).min(6))).min(RETRY_MAX)
}

/// Has a member give this node a certificate. A token that all refuse ends the start, unless it
/// came from a file, which may be written anew.
async fn join(folder: &KeyFolder, node: NodeId, config: &Config) -> Result<(), String> {
    let EnrolmentOptions { join_token, join_token_file, .. } = &config.enrolment;
    let mut said = String::new();
    let mut refusals = 0;
    loop {
        let token = match (join_token, join_token_file) {
            (Some(token), _) => Ok(token.clone()),
            (None, file) => read_token(file.as_deref().unwrap_or(Path::new(""))),
        };
        let joined = match token {
            Ok(token) => ask(folder, node, config, &token).await,
            Err(missing) => Err(vec![NotEnrolled::Unanswered(missing)]),
        };
        let Err(answers) = joined else { return Ok(()) };
        let texts: BTreeSet<String> = answers.iter().map(ToString::to_string).collect();
        let why = texts.into_iter().collect::<Vec<_>>().join("; ");
        let is_refusal = |it: &NotEnrolled| matches!(it, NotEnrolled::Refused(_));
        // One that is silent may know a token that the others have not heard of.
        if join_token.is_some() && answers.iter().all(is_refusal) {
            return Err(why);
        }
        refusals = if answers.iter().any(is_refusal) { refusals + 1 } else { 0 };
        if why != said {
            tracing::info!("the node does not join yet: {why}");
            said = why;
        }
        tokio::time::sleep(pause(RETRY, refusals)).await;
    }
}

fn read_token(file: &Path) -> Result<String, String> {
    let read = std::fs::read_to_string(file);
    read.map_err(|error| format!("it waits for the join token in {}: {error}", file.display()))
}

/// Asks the members that a token names, one by one.
///
/// # Errors
/// The answers of all of them.
async fn ask(
    folder: &KeyFolder,
    node: NodeId,
    config: &Config,
    token: &str,
) -> Result<(), Vec<NotEnrolled>> {
    let refused = |why: String| vec![NotEnrolled::Refused(why)];
    let unusable = |error: Failed| refused(format!("join token: {error}"));
    let token: JoinToken = token.parse().map_err(|error: &str| unusable(error.into()))?;
    let made = FreshKey::make(node, config.addresses(), token.secret.to_vec());
    let (key, application) = made.map_err(|error| unusable(error.into()))?;
    let tls = to_nodes_of(token.authority).map_err(|error| unusable(error.into()))?;
    let mut answers = Vec::new();
    for member in token.members {
        let by = Connector::new(Some(Arc::clone(&tls)), Arc::default());
        match apply(member, by, &application).await {
            Ok(papers) => {
                let kept = folder.keep(&papers, &key);
                return kept
                    .map_err(|error| refused(format!("the certificate cannot be kept: {error}")));
            }
            Err(answer) => answers.push(answer),
        }
    }
    Err(answers)
}

/// Renews the certificate of a node that has it from the cluster's own authority.
pub(super) async fn renew(node: Weak<Node>) {
    let mut said = String::new();
    let mut failures = 0;
    while let Some(node) = node.upgrade().filter(|node| node.tls.name().is_some()) {
        let replaced = node.replace_authority().await;
        let renewed = node.renew_certificate().await.and(replaced);
        failures = if renewed.is_err() { failures + 1 } else { 0 };
        if let Err(error) = renewed {
            let why = error.to_string();
            if why != said {
                tracing::warn!(%why, "certificates cannot be renewed now");
                said = why;
            }
        }
        // Clients do not trust a new member before it has another certificate.
        let is_trusted = node.tls.own().names.iter().any(|name| name == NODE_NAME);
        drop(node);
        let interval = if is_trusted { RENEWAL_INTERVAL } else { RETRY };
        tokio::time::sleep(pause(interval, failures)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::env::Machine;

    #[test]
    fn a_node_that_others_reach_is_open_only_where_its_operator_says_so() {
        let token = || Some("token".to_owned());
        // Where it listens, how it is told to begin, its seeds, its token, and how it begins.
        let cases = [
            ([127, 0, 0, 1], (false, false), false, None, Ok(Beginning::InClear)),
            ([127, 0, 0, 1], (false, false), true, None, Ok(Beginning::InClear)),
            ([127, 0, 0, 1], (true, false), false, None, Ok(Beginning::Founding)),
            ([127, 0, 0, 1], (true, false), true, None, Err(())),
            ([127, 0, 0, 1], (false, false), false, token(), Ok(Beginning::Joining)),
            ([0, 0, 0, 0], (false, false), false, None, Ok(Beginning::Founding)),
            ([10, 0, 0, 1], (false, false), true, None, Err(())),
            ([10, 0, 0, 1], (false, true), true, None, Ok(Beginning::InClear)),
            ([10, 0, 0, 1], (false, true), false, None, Ok(Beginning::InClear)),
            ([10, 0, 0, 1], (false, true), true, token(), Ok(Beginning::Joining)),
        ];
        for (at, (secure, insecure), has_seeds, join_token, expected) in cases {
            let mut config = Config::default();
            config.peer_listen.set_ip(at.into());
            config.enrolment =
                EnrolmentOptions { secure, insecure, join_token, ..Default::default() };
            config.seeds.extend(has_seeds.then(|| "other:7401".to_owned()));
            let found = beginning(&config);
            if let Err(told) = &found {
                assert!(told.contains("--join-token") && told.contains("--insecure"), "{told}");
            }
            let warned = warning(&config).is_some();
            assert_eq!(found.map_err(|_| ()), expected, "{at:?} {secure} {insecure}");
            assert_eq!(warned, !config.peer_listen.ip().is_loopback());
        }
    }

    #[test]
    fn a_node_does_not_go_on_open_where_its_flags_ask_for_more() {
        // Whether it has certificates of its operator and by the cluster, is a member, is told to
        // be secure, and has a token; and whether it starts.
        let cases = [
            ((true, false), false, (true, false), true),
            ((true, false), true, (true, false), true),
            ((false, false), true, (true, false), false),
            ((false, false), true, (false, true), false),
            ((false, false), true, (false, false), true),
            ((false, true), true, (true, true), true),
            ((false, false), false, (true, false), true),
        ];
        for ((has_files, is_certified), is_member, (secure, has_token), expected) in cases {
            let mut config = Config::default();
            config.tls.cert = has_files.then(|| "node.pem".into());
            config.enrolment.secure = secure;
            config.enrolment.join_token = has_token.then(|| "token".to_owned());
            let told = check_flags(&config, is_certified, is_member);
            let told = told.map_err(|error| error.to_string());
            assert_eq!(told.is_ok(), expected, "{told:?}");
        }
    }

    #[test]
    fn members_that_refuse_are_asked_less_and_less_often() {
        let pauses = [0, 1, 9, 10, 20, 59, u32::MAX].map(|refusals| pause(RETRY, refusals));
        assert_eq!(pauses.map(|pause| pause.as_secs()), [1, 1, 1, 2, 4, 32, 60]);
        assert_eq!(pause(RENEWAL_INTERVAL, u32::MAX), RETRY_MAX);
    }

    #[tokio::test]
    async fn a_new_node_does_not_begin_with_the_data_of_another() {
        let data_dir = tempfile::tempdir().expect("made");
        let mut config = Config { data_dir: data_dir.path().to_owned(), ..Config::default() };
        config.enrolment.join_token = Some("none".to_owned());
        let missing = ["identity.json", "keys/node.pem", "empty data directory"];
        for (folder, told) in
            [(None, &["join token"][..]), (Some(engine_folder::NAME), &missing[..])]
        {
            if let Some(folder) = folder {
                std::fs::create_dir(data_dir.path().join(folder)).expect("made");
            }
            let refused = certify(&mut config, None, &Machine::new()).await;
            let refused = refused.expect_err("the token is none").to_string();
            assert!(told.iter().all(|it| refused.contains(it)), "{refused}");
        }
    }

    #[test]
    fn a_node_that_is_to_be_open_does_not_wait_for_a_token() {
        let mut config = Config::default();
        config.enrolment.join_token_file = Some("token".into());
        assert_eq!(beginning(&config), Ok(Beginning::Joining));
        config.enrolment.insecure = true;
        assert_eq!(beginning(&config), Ok(Beginning::InClear));
    }
}
