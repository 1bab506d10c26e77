//! Automatic certificate enrollment and renewal for nodes.
//!
//! The bootstrap node creates a CA and signs its own certificate. Every other node requests its
//! certificate by presenting a join token to a member. The joining node authenticates that member
//! using the CA fingerprint in the token. A node that already has a certificate keeps it and
//! ignores any token. A node that is known to belong to a secure cluster never falls back to
//! plaintext. A node that is no longer a member deletes its private keys, unless it may have the
//! last copy of the CA key.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::access::join_token::{GeneratedToken, JoinToken};
use coterie_core::types::{ClusterId, NodeId};
use coterie_net::file_watch::wait_for_next_check;
use coterie_net::peer::enrollment::{EnrollError, request_certificate};
use coterie_net::peer::introduce::fetch_cluster_info;
use coterie_net::tls::ca::CertificateAuthority;
use coterie_net::tls::key_dir::{KeyDir, PendingKey};
use coterie_net::tls::pinned::pinned_client_config;
use coterie_net::tls::{BoxError, Connector, NODE_NAME, NodeTls, TlsMode};
use coterie_primitives::backoff::BackoffPolicy;
use coterie_storage::disk::restrict_to_owner;
use coterie_storage::engine_dir;
use coterie_storage::identity::{self, NodeIdentity};
use coterie_storage::wal;

use crate::config::{Config, EnrollmentOptions};
use crate::context::env::run_blocking;
use crate::context::progress::{idle, record_error};
use crate::context::start_error::StartError;
use crate::launch::seeds::WaitLog;
use crate::launch::token_discovery::UnopenedNode;
use crate::raft::open::load_system_state;
use crate::replica::LocalNode;
use crate::service::Node;

/// Initial delay before a failed enrollment is retried. It is also the interval at which a node
/// checks for its join token file, and at which a new member tries to replace its provisional
/// certificate.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound of the retry delay.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Number of consecutive rejections after which the retry delay doubles.
const REJECTIONS_PER_BACKOFF_STEP: u32 = 10;

/// How often a node checks whether it needs a new certificate or a copy of the CA's private key,
/// and whether the CA must be rotated.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// How long a former member waits for a member to report whether it has the CA key.
const CA_KEY_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node compares its [`RenewalInputs`] between those checks. This needs no I/O.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How a new node obtains a certificate when the operator has not provided one.
#[derive(Debug, PartialEq, Eq)]
enum EnrollmentMode {
    /// The node runs without a certificate.
    Plaintext,
    /// The node creates a CA and signs its own certificate.
    Bootstrap,
    /// The node has a join token. It requests a certificate from a member, unless it is elected as
    /// the bootstrap node.
    Join,
}

/// The reason why a new node could not obtain a certificate.
#[derive(Debug, thiserror::Error)]
enum EnrollmentError {
    /// The node must use TLS, but has seeds and no join token.
    #[error(
        "joining with --seeds={} would send plaintext over the network; add --join-token \
         (from `coterie token generate` for a new cluster, or from `coterie token create --join` \
         on a member), pass --tls-cert if the cluster uses your own certificates, or add \
         --insecure",
        .seeds.join(",")
    )]
    PlaintextJoin { seeds: Vec<String> },
    /// The node could not store its identity, start the election or create the CA.
    #[error(transparent)]
    Setup(#[from] BoxError),
    /// The join token is unusable, or every member rejected it.
    #[error("{}", describe_errors(.0))]
    TokenRejected(Vec<EnrollError>),
}

/// Points the TLS options in `config` at the node's certificate. A new node that needs a
/// certificate is enrolled first.
pub(super) async fn ensure_certificate(
    config: &mut Config,
    identity: Option<&NodeIdentity>,
    unopened: &UnopenedNode<'_>,
) -> Result<(), StartError> {
    let key_dir = config.key_dir();
    restrict_key_permissions(&key_dir)?;
    if config.tls.key_sealer.is_some() {
        let sealed = key_dir.seal_plaintext_keys();
        sealed.map_err(|error| StartError::new("cannot encrypt the private keys", &error))?;
    }
    let is_member = identity.is_some_and(|identity| identity.cluster.is_some());
    let is_certified =
        key_dir.tls_options().is_some() || identity.is_some_and(|identity| identity.certified);
    check_plaintext_settings(config, is_certified, is_member)?;
    // Operator-provided certificates take precedence.
    if config.tls.cert.is_some() {
        return Ok(());
    }
    let now = Duration::from_millis(unopened.env.wall_ms());
    // The certificate that a node receives when it enrolls is valid for one day. If it expired
    // before the node became a member, the node must enroll again with a new join token.
    let needs_reenrollment = || {
        matches!(key_dir.node_name_if_not_valid_at(now), Ok(Some(_)))
            && matches!(choose_enrollment_mode(config), Ok(EnrollmentMode::Join))
    };
    if !is_member && (key_dir.tls_options().is_none() || needs_reenrollment()) {
        let failed = |error: EnrollmentError| {
            StartError::with_message("cannot obtain a node certificate", error)
        };
        let mode = choose_enrollment_mode(config).map_err(failed)?;
        if identity.is_none() && mode != EnrollmentMode::Plaintext {
            check_no_orphaned_data(&config.data_dir)?;
        }
        match mode {
            EnrollmentMode::Plaintext => {}
            EnrollmentMode::Bootstrap => {
                bootstrap_ca(config, unopened).map_err(|error| failed(error.into()))?;
            }
            EnrollmentMode::Join => enroll_with_retries(config, unopened).await.map_err(failed)?,
        }
    }
    if let Some(options) = key_dir.tls_options() {
        let renewed = key_dir.renew_if_not_valid_at(config.certificate_addresses(), now);
        if renewed.map_err(|reason| StartError::new("cannot load the TLS certificates", &reason))? {
            tracing::info!(
                "node certificate had expired or was not yet valid; issued a new one with the \
                 local CA key"
            );
        }
        config.tls = options;
        if !is_member && config.seeds.is_empty() {
            config.seeds = key_dir.seeds();
        }
    } else if identity.is_some_and(|identity| identity.certified) {
        // The node once had a certificate, but the file is gone.
        return Err(plaintext_not_allowed_error(config));
    }
    Ok(())
}

/// Checks that a node accepts plaintext only if its settings ask for that. A new node without a
/// certificate is checked by [`choose_enrollment_mode`] instead.
fn check_plaintext_settings(
    config: &Config,
    is_certified: bool,
    is_member: bool,
) -> Result<(), StartError> {
    let EnrollmentOptions { secure, insecure, join_token, .. } = &config.enrollment;
    let is_plaintext_member = is_member && !is_certified && config.tls.cert.is_none();
    let accepts_plaintext = is_plaintext_member || config.tls.mode == Some(TlsMode::Optional);
    if accepts_plaintext && listens_on_non_loopback_address(config) && !insecure {
        return Err(plaintext_on_network_error(config));
    }
    if !is_plaintext_member || !(*secure || join_token.is_some()) {
        return Ok(());
    }
    let remedy = "the data directory belongs to a cluster without a built-in CA, which can only use TLS \
         with your own certificates (see docs/how-to/secure-a-cluster.md); start the node \
         without --secure and --join-token";
    Err(StartError::with_message("cannot start in secure mode", remedy))
}

fn plaintext_on_network_error(config: &Config) -> StartError {
    let context = format!(
        "cannot accept plaintext from the network (--listen {}, --peer-listen {})",
        config.listen, config.peer_listen
    );
    let remedy = match config.tls.cert {
        Some(_) => {
            "remove --tls optional, or add --insecure until the migration to TLS is complete"
                .to_owned()
        }
        None => format!(
            "{} belongs to a cluster that was created without TLS and authentication. To create \
             or join a secure cluster, start with an empty data directory. To keep the data, \
             migrate the cluster to TLS (see docs/how-to/use-your-own-certificates.md). To give \
             everyone on the network full access, add --insecure",
            config.data_dir.display()
        ),
    };
    StartError::with_message(&context, remedy)
}

/// Fails if the data directory contains data although the node has no identity file, which
/// indicates an incomplete restore. A new node cannot be in this state, because it gets its
/// certificate before it writes any data.
fn check_no_orphaned_data(data_dir: &Path) -> Result<(), StartError> {
    if ![engine_dir::DIR_NAME, wal::WAL_DIR].iter().any(|dir| data_dir.join(dir).exists()) {
        return Ok(());
    }
    let identity = data_dir.join(identity::FILE_NAME);
    let node = KeyDir::new(data_dir).node_certificate_path();
    let reason = format!(
        "{} contains node data, but {} and {} are missing; restore both files, or start with an \
         empty data directory to create a new node",
        data_dir.display(),
        identity.display(),
        node.display()
    );
    Err(StartError::with_message("node identity is missing", reason))
}

/// Makes the private key files accessible only to their owner, in case copying the data directory
/// changed their permissions.
fn restrict_key_permissions(key_dir: &KeyDir) -> Result<(), StartError> {
    for file in
        [key_dir.node_certificate_path(), key_dir.ca_key_path()].iter().filter(|file| file.exists())
    {
        restrict_to_owner(file).map_err(|error| {
            let context = format!(
                "cannot restrict the permissions of {}, which other users can read",
                file.display()
            );
            StartError::new(&context, &error)
        })?;
    }
    Ok(())
}

/// Checks that the node does not accept plaintext connections if its stored system state has
/// authentication enabled.
pub(super) fn check_tls_required_if_auth_enabled(node: &Node) -> Result<(), StartError> {
    if node.tls.is_required() {
        return Ok(());
    }
    // Ignore a failure to read the system state. This does not bypass the check, because the same
    // failure stops the node later in startup, before it joins the cluster.
    let state = load_system_state(&node.local.store).ok().flatten();
    match state.is_some_and(|state| state.access().is_enforced()) {
        true => Err(plaintext_not_allowed_error(&node.config)),
        false => Ok(()),
    }
}

fn plaintext_not_allowed_error(config: &Config) -> StartError {
    let remedy = match &config.tls.cert {
        Some(_) => "start the node without --tls optional".to_owned(),
        None => format!(
            "the node has no certificate. If it has left or was removed from the cluster, start \
             with an empty data directory and --join-token (run `coterie token create --join` on \
             a member to create one). Otherwise restore {}, or pass --tls-cert if the cluster uses \
             your own certificates",
            KeyDir::new(&config.data_dir).node_certificate_path().display()
        ),
    };
    StartError::with_message("plaintext connections are not allowed in a secure cluster", remedy)
}

/// Returns a warning if the node does not require TLS and listens on a non-loopback address.
pub(super) fn plaintext_exposure_warning(config: &Config) -> Option<String> {
    let accepts_plaintext = config.tls.cert.is_none() || config.tls.mode == Some(TlsMode::Optional);
    let is_exposed = accepts_plaintext && listens_on_non_loopback_address(config);
    is_exposed.then(|| {
        "node accepts plaintext connections from the network: anyone who can reach its ports can \
         read and change all data (see docs/how-to/secure-a-cluster.md)"
            .to_owned()
    })
}

/// Returns whether a cluster that this node bootstraps has TLS and authentication. A node that is
/// reachable from the network needs both, unless `--insecure` is set.
pub(super) fn must_be_secure(config: &Config) -> bool {
    let EnrollmentOptions { secure, insecure, .. } = config.enrollment;
    secure || (listens_on_non_loopback_address(config) && !insecure)
}

fn listens_on_non_loopback_address(config: &Config) -> bool {
    !(config.listen.ip().is_loopback() && config.peer_listen.ip().is_loopback())
}

/// Chooses whether a new node runs in plaintext, creates a CA, or enrolls with a join token.
fn choose_enrollment_mode(config: &Config) -> Result<EnrollmentMode, EnrollmentError> {
    let EnrollmentOptions { insecure, join_token, join_token_file, .. } = &config.enrollment;
    // With `--insecure`, ignore the join token file. A plaintext cluster never writes that file, so
    // the node would wait for it forever.
    let has_token = join_token.is_some() || (join_token_file.is_some() && !insecure);
    match (has_token, must_be_secure(config)) {
        (true, _) => Ok(EnrollmentMode::Join),
        (false, false) => Ok(EnrollmentMode::Plaintext),
        (false, true) if config.seeds.is_empty() => Ok(EnrollmentMode::Bootstrap),
        (false, true) => Err(EnrollmentError::PlaintextJoin { seeds: config.seeds.clone() }),
    }
}

/// Creates the cluster's CA and issues this node's certificate.
fn bootstrap_ca(config: &Config, unopened: &UnopenedNode<'_>) -> Result<(), BoxError> {
    let key_dir = config.key_dir();
    let node = unopened.open_identity()?.node_id();
    let ca = CertificateAuthority::generate(ClusterId(unopened.env.random()))?;
    key_dir.store_ca(&ca)?;
    let (key, request) = PendingKey::generate(node, config.certificate_addresses(), Vec::new())?;
    let mut issued = ca.issue_certificate(&request)?;
    issued.certificate += &ca.certificate;
    key_dir.store_certificate(&issued, &key)?;
    Ok(())
}

/// Returns the retry delay after `rejections` consecutive rejected requests. The delay grows in
/// order to limit audit log noise: each rejection adds a line to the audit log of the member that
/// rejected the request.
fn enrollment_backoff(base: Duration, rejections: u32) -> Duration {
    BackoffPolicy::new(base, MAX_RETRY_INTERVAL).delay(rejections / REJECTIONS_PER_BACKOFF_STEP)
}

/// Requests a node certificate from the cluster's members with a join token, retrying until one of
/// them issues the certificate. With a generated token, this node may create the CA instead.
///
/// If the token was given with `--join-token`, fails once all members reject the token. If the
/// token comes from a file, keeps retrying and reads the file again after each failed request,
/// because the file may be replaced.
async fn enroll_with_retries(
    config: &Config,
    unopened: &UnopenedNode<'_>,
) -> Result<(), EnrollmentError> {
    let EnrollmentOptions { join_token, join_token_file, .. } = &config.enrollment;
    let identity = unopened.open_identity()?;
    let mut log = WaitLog::default();
    let mut rejections = 0;
    loop {
        let token = match (join_token, join_token_file) {
            (Some(token), _) => Ok(token.clone()),
            (None, file) => read_join_token(file.as_deref().unwrap_or(Path::new(""))),
        };
        let token = match token.as_deref().ok().and_then(GeneratedToken::parse) {
            Some(token) => match unopened.discover_cluster(config, &identity, token).await? {
                Some(completed) => Ok(completed),
                None => return Ok(bootstrap_ca(config, unopened)?),
            },
            None => token.and_then(|text| text.parse().map_err(unusable_token)),
        };
        let joined = match token {
            Ok(token) => enroll_with_token(identity.node_id(), config, token).await,
            Err(error) => Err(vec![error]),
        };
        let Err(errors) = joined else { return Ok(()) };
        let is_rejection = |error: &EnrollError| matches!(error, EnrollError::Rejected(_));
        // Give up only if every member rejected the token. A newly created token may so far be
        // known only to a member that is currently unreachable.
        if join_token.is_some() && errors.iter().all(is_rejection) {
            return Err(EnrollmentError::TokenRejected(errors));
        }
        rejections = if errors.iter().any(is_rejection) { rejections + 1 } else { 0 };
        log.report(&describe_errors(&errors));
        tokio::time::sleep(enrollment_backoff(RETRY_INTERVAL, rejections)).await;
    }
}

/// Joins the distinct messages of the errors that the members returned.
fn describe_errors(errors: &[EnrollError]) -> String {
    let texts: BTreeSet<String> = errors.iter().map(ToString::to_string).collect();
    texts.into_iter().collect::<Vec<_>>().join("; ")
}

fn unusable_token(error: impl std::fmt::Display) -> EnrollError {
    EnrollError::Rejected(format!("cannot use the join token: {error}"))
}

fn read_join_token(file: &Path) -> Result<String, EnrollError> {
    std::fs::read_to_string(file).map_err(|error| {
        let reason = format!("waiting for a join token in {}: {error}", file.display());
        EnrollError::Unavailable(reason)
    })
}

/// Requests a certificate from each member listed in the token, until one issues it.
///
/// # Errors
/// Returns the errors from all members.
async fn enroll_with_token(
    node: NodeId,
    config: &Config,
    token: JoinToken,
) -> Result<(), Vec<EnrollError>> {
    let rejected = |reason: String| vec![EnrollError::Rejected(reason)];
    let generated =
        PendingKey::generate(node, config.certificate_addresses(), token.secret.to_vec());
    let (key, mut request) = generated.map_err(|error| vec![unusable_token(error)])?;
    request.requires_unencrypted_cluster = config.requires_unencrypted_cluster();
    let tls =
        pinned_client_config(token.ca_fingerprint).map_err(|error| vec![unusable_token(error)])?;
    let mut errors = Vec::new();
    for member in token.members {
        let connector = Connector::new(Some(Arc::clone(&tls)), Arc::default());
        match request_certificate(member, connector, &request).await {
            Ok(issued) => {
                let stored = config.key_dir().store_certificate(&issued, &key);
                return stored
                    .map_err(|error| rejected(format!("cannot store the certificate: {error}")));
            }
            Err(error) => errors.push(error),
        }
    }
    Err(errors)
}

/// Reloads the certificate files whenever they change, for as long as this node is a member. Then
/// deletes the private keys of the CA and of the node, with either of which the next owner of the
/// disk could impersonate a node to clients.
pub(super) async fn maintain_key_files(
    local: Arc<LocalNode>,
    tls: Arc<NodeTls>,
    config: Arc<Config>,
) {
    let reload = async {
        while tls.is_enabled() {
            wait_for_next_check().await;
            let tls = Arc::clone(&tls);
            run_blocking(&*local.env, move || tls.reload_if_changed()).await;
        }
    };
    tokio::select! { biased;
        () = idle(local.health.wait_until_removed()) => {}
        () = reload => idle(local.health.wait_until_removed()).await,
    }
    let key_dir = config.key_dir();
    if key_dir.ca_key_path().try_exists().unwrap_or(true) {
        tokio::select! { biased;
            // A node leaves only after a remaining member has fetched the key.
            () = local.health.wait_until_left() => {}
            () = wait_until_cluster_has_ca_key(&local, &tls, &config) => {}
        }
    }
    // Repeat the deletion, because a renewal that is in flight may still store keys.
    loop {
        let key_dir = key_dir.clone();
        match run_blocking(&*local.env, move || key_dir.delete_private_keys()).await {
            Ok(true) => tracing::info!("deleted the private keys of this former member"),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot delete the private keys; retrying"),
        }
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

/// Waits until a member that knows of this node's removal reports another copy of the CA key.
async fn wait_until_cluster_has_ca_key(local: &LocalNode, tls: &NodeTls, config: &Config) {
    let identity = local.identity.get();
    let others = identity.members.iter().filter(|(id, _)| *id != identity.node_id);
    let mut addresses = Vec::from_iter(others.map(|(_, member)| member.peer_address.to_string()));
    addresses.extend_from_slice(&config.seeds);
    let caller = Some(config.peer_address());
    for round in 0_u64.. {
        for address in &addresses {
            let response = fetch_cluster_info(tls, address, caller, CA_KEY_QUERY_TIMEOUT).await;
            if response.is_ok_and(|it| it.has_ca_key && it.members.is_removed(identity.node_id)) {
                return;
            }
        }
        // In the first round, the members may not have learned of the removal yet.
        if round == 1 {
            tracing::warn!(file = %config.key_dir().ca_key_path().display(),
                "keeping the CA key until a member reports that it has a copy; if none has, copy \
                 this file into the data directory of a running member");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Periodically renews this node's certificate if the cluster's built-in CA issued it, rotates the
/// CA on request, and sets the expiry of the generated join token.
pub(super) async fn run_certificate_renewal(weak_node: Weak<Node>) {
    let mut last_logged = String::new();
    let mut failures = 0;
    // The first renewal may wait for the system group, which must not delay this announcement.
    if let Some(node) = weak_node.upgrade() {
        node.enrollment.announce_ca_keys().await;
    }
    let is_enrolled =
        |node: &Arc<Node>| node.tls.node_name().is_some() && !node.local.health.is_removed();
    while let Some(node) = weak_node.upgrade().filter(is_enrolled) {
        let inputs = RenewalInputs::of(&node);
        if let Err(error) = node.enrollment.limit_generated_token().await {
            tracing::debug!(%error, "cannot set the expiry of the generated join token; retrying");
        }
        let rotated = node.enrollment.advance_ca_rotation().await;
        let renewed = node.enrollment.renew_certificate_if_needed().await.and(rotated);
        node.enrollment.announce_ca_keys().await;
        failures = if renewed.is_err() { failures + 1 } else { 0 };
        if let Err(error) = renewed {
            let reason = error.to_string();
            record_error(&reason);
            if reason != last_logged {
                tracing::warn!(%reason, "certificate renewal failed; retrying");
                last_logged = reason;
            }
        }
        // A new member starts with a provisional certificate that clients do not trust. Until that
        // certificate has been replaced, check every `RETRY_INTERVAL` instead of every
        // `RENEWAL_INTERVAL`.
        let is_trusted = node.tls.local_certificate().names.iter().any(|name| name == NODE_NAME);
        drop(node);
        let interval = if is_trusted && failures == 0 { RENEWAL_INTERVAL } else { RETRY_INTERVAL };
        let delay = enrollment_backoff(interval, failures);
        let _elapsed = tokio::time::timeout(delay, inputs.wait_for_change(&weak_node)).await;
    }
}

/// The state whose change starts the next renewal check early, so that it takes effect promptly.
#[derive(PartialEq, Eq)]
struct RenewalInputs {
    ca_revision: Option<u64>,
    key_holders: Option<BTreeSet<NodeId>>,
    is_forming: bool,
}

impl RenewalInputs {
    fn of(node: &Node) -> RenewalInputs {
        RenewalInputs {
            ca_revision: node.cluster.system_state().map(|it| it.access().ca_state().revision),
            key_holders: node.enrollment.ca_key_holders(),
            is_forming: node
                .cluster
                .system_state()
                .is_some_and(|it| it.formation_progress().is_some()),
        }
    }

    async fn wait_for_change(&self, node: &Weak<Node>) {
        loop {
            tokio::time::sleep(INPUT_POLL_INTERVAL).await;
            if node.upgrade().is_none_or(|node| RenewalInputs::of(&node) != *self) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use coterie_storage::disk::DiskFiles;

    use super::*;
    use crate::context::env::SystemEnv;

    #[test]
    fn non_loopback_node_uses_plaintext_only_with_insecure_flag() {
        let token = || Some("token".to_owned());
        // Each case lists the listen address, the `--secure` and `--insecure` flags, whether seeds
        // are set, the join token, and the expected enrollment mode.
        let cases = [
            ([127, 0, 0, 1], (false, false), false, None, Ok(EnrollmentMode::Plaintext)),
            ([127, 0, 0, 1], (false, false), true, None, Ok(EnrollmentMode::Plaintext)),
            ([127, 0, 0, 1], (true, false), false, None, Ok(EnrollmentMode::Bootstrap)),
            ([127, 0, 0, 1], (true, false), true, None, Err(())),
            ([127, 0, 0, 1], (false, false), false, token(), Ok(EnrollmentMode::Join)),
            ([0, 0, 0, 0], (false, false), false, None, Ok(EnrollmentMode::Bootstrap)),
            ([10, 0, 0, 1], (false, false), true, None, Err(())),
            ([10, 0, 0, 1], (false, true), true, None, Ok(EnrollmentMode::Plaintext)),
            ([10, 0, 0, 1], (false, true), false, None, Ok(EnrollmentMode::Plaintext)),
            ([10, 0, 0, 1], (false, true), true, token(), Ok(EnrollmentMode::Join)),
        ];
        for (ip, (secure, insecure), has_seeds, join_token, expected) in cases {
            let mut config = Config::default();
            config.peer_listen.set_ip(ip.into());
            config.enrollment =
                EnrollmentOptions { secure, insecure, join_token, ..Default::default() };
            config.seeds.extend(has_seeds.then(|| "other:7401".to_owned()));
            let mode = choose_enrollment_mode(&config);
            if let Err(error) = &mode {
                let message = error.to_string();
                assert!(
                    message.contains("--join-token") && message.contains("--insecure"),
                    "{message}"
                );
            }
            let warned = plaintext_exposure_warning(&config).is_some();
            assert_eq!(mode.map_err(|_| ()), expected, "{ip:?} {secure} {insecure}");
            assert_eq!(warned, !config.peer_listen.ip().is_loopback());
        }
    }

    #[test]
    fn member_of_plaintext_cluster_refuses_to_start_with_secure_flags() {
        // Each case lists, in order, whether:
        //
        // * the node has a certificate from the operator,
        // * it has a certificate from the cluster's CA,
        // * it is already a member,
        // * `--secure` is given,
        // * a join token is given,
        // * the node is expected to start.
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
            config.enrollment.secure = secure;
            config.enrollment.join_token = has_token.then(|| "token".to_owned());
            let result = check_plaintext_settings(&config, is_certified, is_member);
            let result = result.map_err(|error| error.to_string());
            assert_eq!(result.is_ok(), expected, "{result:?}");
        }
    }

    #[test]
    fn member_accepts_plaintext_from_the_network_only_with_insecure_flag() {
        let check = |tls_mode: Option<TlsMode>, insecure: bool| {
            let mut config = Config::default();
            config.listen.set_ip([10, 0, 0, 1].into());
            config.tls.cert = tls_mode.map(|_| "node.pem".into());
            config.tls.mode = tls_mode;
            config.enrollment.insecure = insecure;
            check_plaintext_settings(&config, false, true).map_err(|error| error.to_string())
        };
        for tls_mode in [None, Some(TlsMode::Optional)] {
            assert!(check(tls_mode, false).unwrap_err().contains("--insecure"), "{tls_mode:?}");
            assert_eq!(check(tls_mode, true), Ok(()));
        }
        assert_eq!(check(Some(TlsMode::Required), false), Ok(()));
    }

    #[test]
    fn optional_tls_on_the_network_is_reported_as_plaintext() {
        let mut config = Config::default();
        config.listen.set_ip([10, 0, 0, 1].into());
        config.tls.cert = Some("node.pem".into());
        assert_eq!(plaintext_exposure_warning(&config), None);
        config.tls.mode = Some(TlsMode::Optional);
        assert!(plaintext_exposure_warning(&config).is_some());
    }

    #[test]
    fn enrollment_backoff_grows_with_each_rejection() {
        let delays = [0, 1, 9, 10, 20, 59, u32::MAX]
            .map(|rejections| enrollment_backoff(RETRY_INTERVAL, rejections));
        assert_eq!(delays.map(|delay| delay.as_secs()), [1, 1, 1, 2, 4, 32, 60]);
        assert_eq!(enrollment_backoff(RENEWAL_INTERVAL, u32::MAX), MAX_RETRY_INTERVAL);
    }

    #[tokio::test]
    async fn data_directory_without_identity_file_is_rejected() {
        let data_dir = tempfile::tempdir().expect("create temp dir");
        let mut config = Config { data_dir: data_dir.path().to_owned(), ..Config::default() };
        config.enrollment.join_token = Some("none".to_owned());
        let missing = ["identity.json", "keys/node.pem", "empty data directory"];
        let files = Arc::new(DiskFiles::open(data_dir.path()).expect("lock the directory")) as _;
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let env = SystemEnv::new();
        let unopened = UnopenedNode { env: &env, files: &files, peer_listener: &listener };
        for (dir, expected) in
            [(None, &["join token"][..]), (Some(engine_dir::DIR_NAME), &missing[..])]
        {
            if let Some(dir) = dir {
                std::fs::create_dir(data_dir.path().join(dir)).expect("create dir");
            }
            let rejected = ensure_certificate(&mut config, None, &unopened).await;
            let rejected = rejected.expect_err("startup should fail").to_string();
            assert!(expected.iter().all(|text| rejected.contains(text)), "{rejected}");
        }
    }

    #[test]
    fn insecure_node_ignores_token_file() {
        let mut config = Config::default();
        config.enrollment.join_token_file = Some("token".into());
        assert_eq!(choose_enrollment_mode(&config).unwrap(), EnrollmentMode::Join);
        config.enrollment.insecure = true;
        assert_eq!(choose_enrollment_mode(&config).unwrap(), EnrollmentMode::Plaintext);
    }
}
