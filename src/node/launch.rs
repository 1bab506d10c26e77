//! Starts a node with real disks, sockets and clocks, and brings it into its cluster.
//!
//! [`launch_node`] locks and recovers the data directory and starts the peer server. A background
//! task then resumes the node's membership, joins through a seed or bootstraps a new cluster, and
//! attaches the transport and gossip. Simulations skip this module and use [`assembly`] directly.

mod activities;
mod address_check;
pub mod assembly;
mod enrollment;
pub mod first_start;
mod gossip_keys;
pub mod key_sealing;
mod open_files;
mod removal_check;
mod second_cluster;
mod seeds;
mod startup_wait;
mod token_discovery;
#[cfg(test)]
mod worker_tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use coterie_backup::encryption::BackupKeys;
use coterie_core::cluster::access::CaState;
use coterie_core::cluster::access::join_token::GeneratedToken;
use coterie_core::cluster::bootstrap::SeedClaim;
use coterie_core::cluster::compatibility::{AdvertisedVersions, ProtocolVersion};
use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::kv::RequestError;
use coterie_core::types::{ClusterId, Lsn, NodeId, Sha256};
use coterie_net::connections::RemoteIdentity;
use coterie_net::gossip::{ChitchatDiscovery, GossipOptions, GossipSealer};
use coterie_net::peer::PeerTransport;
use coterie_net::peer::introduce::{ClusterInfo, fetch_cluster_info};
use coterie_net::peer::link::PeerInfo;
use coterie_net::peer::probe::SeedStatus;
use coterie_net::peer::server::{ClusterInfoProvider, PeerServer, serve};
use coterie_net::tls::ca::{CertificateRequest, IssuedCertificate};
use coterie_net::tls::pinned::certificate_fingerprint;
use coterie_storage::EngineKind;
use coterie_storage::data_keys;
use coterie_storage::disk::DiskFiles;
use coterie_storage::encryption::RandomSource;
use coterie_storage::engine::EngineError;
use coterie_storage::engine_dir::EngineDir;
use coterie_storage::files::Files;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::{quarantine, wal};
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;

use crate::config::{Config, Trigger};
use crate::context::env::{Env, SystemEnv};
use crate::context::identity::StartMode;
use crate::context::progress::idle;
use crate::context::start_error::StartError;
use crate::launch::address_check::{AddressError, RECHECK_INTERVAL};
use crate::launch::assembly::{ClusterAttachment, attach_to_cluster};
use crate::launch::open_files::OpenFileBudget;
use crate::launch::removal_check::{RecentCallers, RemovalCheck};
use crate::launch::second_cluster::SecondClusterCheck;
use crate::launch::seeds::{
    ClaimInbox, ClusterSeed, PollOutcome, SEED_RETRY_INTERVAL, SEED_TIMEOUT, SeedPoller, WaitLog,
};
use crate::launch::token_discovery::UnopenedNode;
use crate::raft::open::{find_group_with_newer_command, load_system_state};
use crate::replica::encryption::ENCRYPTION_KEY_REQUIRED;
use crate::replica::local::{NodeResources, free_space_for_startup};
use crate::replica::salvage::open_or_salvage_engine;
use crate::service::Node;
use crate::service::backup::schedules;
use crate::service::redis_databases::announced_settings;
use crate::service::report::replication_mismatch_warning;
use crate::telemetry::Condition;

/// Maximum number of remembered caller addresses. A caller is a node that recently requested
/// cluster information from this node. If this node is the only member of its cluster, it queries
/// the callers to detect whether it should belong to their cluster instead.
const MAX_RECENT_CALLERS: usize = 8;

/// The maximum number of salvages in one start. After one that has lost rows, the next verifies all
/// files.
const MAX_SALVAGES: usize = 3;

/// Starts a node: opens and recovers its data directory, and listens for peers.
///
/// The node joins or bootstraps its cluster in the background.
/// [`ClusterService::readiness`](crate::service::cluster::ClusterService::readiness) reports when
/// it is ready.
///
/// # Errors
/// Returns [`StartError`] if the data directory, the WAL or a socket cannot be used.
pub async fn launch_node(mut config: Config) -> Result<Arc<Node>, StartError> {
    let file_budget = OpenFileBudget::raise_limit(config.limits.max_connections);
    config.limits.max_connections = file_budget.client_connection_limit(0);
    let listen_context = format!("cannot listen on {} (--peer-listen)", config.peer_listen);
    let listen_error = |error| StartError::new(&listen_context, &error);
    let peer_listener = TcpListener::bind(config.peer_listen).await;
    let peer_listener = peer_listener.and_then(TcpListener::into_std).map_err(listen_error)?;
    let env = Arc::new(SystemEnv::new());
    let lock_config = config.clone();
    let random_env = Arc::clone(&env);
    let (files, identity) =
        run_blocking_step(move || lock_data_dir(&lock_config, &random_env)).await?;
    config.tls.key_sealer = files.cipher().cloned().map(key_sealing::new_key_sealer);
    let files: Arc<dyn Files> = Arc::new(files);
    seeds::infer_advertised_addresses(&mut config, identity.as_ref()).await;
    // Obtain the node certificate before writing any data, so that data without a certificate
    // identifies an incomplete restore.
    let unopened = UnopenedNode { env: &*env, files: &files, peer_listener: &peer_listener };
    enrollment::ensure_certificate(&mut config, identity.as_ref(), &unopened).await?;
    let peer_listener = TcpListener::from_std(peer_listener).map_err(listen_error)?;
    let warning = enrollment::plaintext_exposure_warning(&config);
    let node = run_blocking_step(move || open_node(config, files, env)).await?;
    if let Some(warning) = warning {
        node.local.health.add_operator_notice(Condition::Plaintext, warning);
    }
    let recent_callers = Arc::<RecentCallers>::default();
    let claims = Arc::<ClaimInbox>::default();
    let introducer = NodeIntroducer {
        claims: Arc::clone(&claims),
        node: Arc::downgrade(&node),
        recent_callers: Arc::clone(&recent_callers),
        token: node.config.enrollment.generated_token(),
        initial_ca_fingerprint: node.config.key_dir().ca_fingerprint().ok(),
    };
    let server = PeerServer::new(Arc::new(introducer));
    let peer_server = Arc::clone(&server);
    let tls = Arc::clone(&node.tls);
    let workers = &node.workers;
    workers.spawn_graceful("peer_listener", |mut stop| {
        idle(serve(peer_listener, peer_server, tls, async move { stop.wait_for_stop().await }))
    });
    if let Some(key_file) = node.config.encryption_key_file.clone() {
        let local = Arc::clone(&node.local);
        workers.spawn_graceful("key_rotation", |stop| local.run_key_rotation(key_file, stop));
    }
    if let Some(log) = node.audit.log() {
        workers.spawn("audit_log", idle(Arc::clone(log).propagate_panic()));
    }
    let key_files = enrollment::maintain_key_files(
        Arc::clone(&node.local),
        Arc::clone(&node.tls),
        Arc::clone(&node.config),
    );
    workers.spawn("key_files", key_files);
    // A node may wait for its cluster indefinitely, and its readiness gives the reason.
    let entry = enter_cluster(Arc::clone(&node), server, recent_callers, claims, file_budget);
    workers.spawn("startup", idle(entry));
    Ok(node)
}

/// Runs a startup step that blocks on disk I/O on the blocking thread pool.
async fn run_blocking_step<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let result = tokio::task::spawn_blocking(step).await;
    result.map_err(|error| StartError::new("cannot open the data directory", &error))?
}

/// Locks the data directory, and loads the node's identity if there is one.
fn lock_data_dir(
    config: &Config,
    env: &Arc<SystemEnv>,
) -> Result<(DiskFiles, Option<NodeIdentity>), StartError> {
    let directory = &config.data_dir;
    let context = format!("cannot use the data directory {}", directory.display());
    let files = DiskFiles::open(directory).map_err(|error| StartError::new(&context, &error))?;
    // The identity comes first, because it has the format of the whole directory.
    let identity = NodeIdentity::load(&files).map_err(|error| StartError::new(&context, &error))?;
    let random_env = Arc::clone(env);
    let random: RandomSource = Arc::new(move || random_env.random());
    // Check the encryption key before reading any data. With the wrong key, all encrypted data
    // would look corrupt.
    let cipher = data_keys::load_cipher(&files, config.encryption_key_file.as_deref(), &random)
        .map_err(|error| StartError::with_message(&context, error))?;
    BackupKeys::from_key_file(config.backup_key_file.as_deref())
        .map_err(|error| StartError::with_message("cannot use the backup key", error))?;
    let files = files.with_replaceable_files(config.key_dir().file_paths());
    Ok((files.with_cipher(cipher), identity))
}

/// Prevents a node that has lost its identity from starting as a new node with the old data.
fn check_data_has_identity(files: &dyn Files, applied: Lsn) -> Result<(), StartError> {
    let context = "cannot use the data directory";
    if NodeIdentity::load(files).map_err(|error| StartError::new(context, &error))?.is_some() {
        return Ok(());
    }
    let mut has_data = applied > Lsn(0);
    wal::read_intact_records(files, &mut |_, _| has_data = true)
        .map_err(|error| StartError::new(context, &error))?;
    if has_data {
        let cause = "it has data, but identity.json and its copy are missing; restore them, or move \
                     the data directory away to start as a new node";
        return Err(StartError {
            needs_operator: true,
            ..StartError::with_message(context, cause)
        });
    }
    Ok(())
}

/// Opens the storage engine and builds the node on top of it. The node is not yet attached to a
/// cluster.
fn open_node(
    config: Config,
    files: Arc<dyn Files>,
    env: Arc<SystemEnv>,
) -> Result<Arc<Node>, StartError> {
    // This removes the copy of an interrupted rewrite, which could make the disk look full.
    let engine_dir = EngineDir::new(&config.data_dir, config.storage).map_err(engine_error)?;
    free_space_for_startup(&config, &files, &*env)?;
    // Salvage needs the identity to record a loss.
    check_data_has_identity(&*files, Lsn(0))?;
    let mut corruptions = Vec::new();
    let node = loop {
        let (engine, found) = open_or_salvage_engine(&config, &files, &engine_dir)?;
        corruptions.extend(found);
        let resources = NodeResources { env: env.clone(), files: Arc::clone(&files), engine };
        match assemble_node(config.clone(), &engine_dir, resources) {
            // Recovery has read a corrupt part of the engine, which the next attempt salvages.
            Err(_) if engine_dir.has_found_corruption() && corruptions.len() < MAX_SALVAGES => {}
            assembled => break assembled?,
        }
    };
    for corruption in corruptions {
        node.local.health.add_operator_notice(Condition::DataLost, corruption);
    }
    let state = load_system_state(&node.local.store).ok().flatten();
    (node.local.track_recoveries(state.as_ref()))
        .or_else(|_| quarantine::keep_all(&*files))
        .map_err(|error| StartError::new("cannot mark the quarantined files", &error))?;
    check_protocol_version(&node)?;
    enrollment::check_tls_required_if_auth_enabled(&node)?;
    Ok(node)
}

/// Rejects a downgrade after finalization. This must precede the start of the Raft groups, which
/// would skip the commands that they cannot decode, and treat newer rows as corrupt.
fn check_protocol_version(node: &Node) -> Result<(), StartError> {
    let downgrade_error = |cause: String| StartError {
        needs_operator: true,
        ..StartError::with_message("cannot use the data directory", cause)
    };
    // An unreadable system state is reported when the groups are opened.
    if let Ok(Some(state)) = load_system_state(&node.local.store) {
        let supported = node.config.max_protocol_version.check_supports(state.version());
        supported.map_err(|error| downgrade_error(error.to_string()))?;
    }
    // A node can receive newer commands before it has applied the finalization.
    match find_group_with_newer_command(&node.local.committer.group_logs.lock()) {
        Some(group) => Err(downgrade_error(format!(
            "the log of Raft group {group} has commands of a newer protocol version; run the same \
             version of Coterie as the other nodes"
        ))),
        None => Ok(()),
    }
}

fn engine_error(error: EngineError) -> StartError {
    StartError::new("cannot open the storage engine", &error)
}

fn assemble_node(
    config: Config,
    engine_dir: &EngineDir,
    resources: NodeResources,
) -> Result<Arc<Node>, StartError> {
    let NodeResources { env, files, engine } = resources;
    check_data_has_identity(&*files, engine.applied_lsn())?;
    let (engine, rewrite_error) = engine_dir.rewrite_if_needed(engine).map_err(engine_error)?;
    let rewrite_warning = rewrite_error.map(|error| {
        let setting = match config.storage.engine {
            Some(kind) if engine.stats().kind != Some(kind) => format!("--engine {kind}"),
            _ if engine.stats().kind == Some(EngineKind::Lsm) => "the new LSM layout".to_owned(),
            _ => "--compact-engine".to_owned(),
        };
        format!(
            "{setting} was not applied, and the storage engine is unchanged: {error}, then restart \
             the node"
        )
    });
    let node = Node::assemble(config, NodeResources { env, files, engine })?;
    if let Some(warning) = rewrite_warning {
        node.local.health.add_operator_notice(Condition::EngineRewriteFailed, warning);
    }
    Ok(node)
}

/// Resumes, bootstraps or joins a cluster, and then starts the node's peer networking and cluster
/// components. The node starts serving clients once its copy of the cluster's users and permissions
/// is up to date.
async fn enter_cluster(
    node: Arc<Node>,
    server: Arc<PeerServer>,
    recent_callers: Arc<RecentCallers>,
    claims: Arc<ClaimInbox>,
    file_budget: OpenFileBudget,
) {
    if !first_start::verify_no_survivor(&node, &claims).await {
        return;
    }
    let (cluster, members, start_mode) = find_cluster(&node, &claims).await;
    let sealer = gossip_keys::new_gossip_sealer(&node, cluster.cluster_id);
    let check = RemovalCheck {
        node: node.local.identity.node_id(),
        generation: node.local.identity.startup_count(),
        cluster: cluster.cluster_id,
        address: node.cluster.initial_gossip_metadata().peer_address,
        seeds: node.config.seeds.clone(),
        tls: Arc::clone(&node.tls),
        recent_callers,
        sealer: Arc::clone(&sealer),
    };
    // This node may have been removed from the cluster while it was down, or its data directory may
    // have been copied from a node that is still running. Check for both before this node gossips
    // or connects to peers.
    if start_mode == StartMode::Resuming {
        if !check.verify_at_startup(&node).await {
            return;
        }
        address_check::wait_while_new_address_is_unreachable(&node, cluster.cluster_id).await;
    }
    if let Err(error) = start_networking(&node, &server, cluster, members, start_mode, sealer).await
    {
        tracing::error!(%error, "failed to join the cluster");
        node.cluster.set_not_joined_reason(error.to_string());
        return;
    }
    if let Some(attached) = node.dispatcher.attached.get() {
        let topology = Arc::clone(&attached.topology);
        let clients = Arc::clone(&node.clients);
        let input = (Arc::clone(&node.local), Arc::clone(&topology));
        node.workers.spawn_restartable("quarantine_cleanup", &input, |(local, topology)| {
            local.run_quarantine_cleanup(topology)
        });
        node.workers.spawn("connection_limit", file_budget.follow_member_count(topology, clients));
    }
    let scrub_interval = node.config.anti_entropy.scrub_interval;
    node.workers.spawn_restartable("file_scrub", &node.local, move |local| {
        local.scrub_engine_files(scrub_interval)
    });
    node.reports.start_sampling();
    if let Some(warning) = replication_mismatch_warning(&node.reports) {
        tracing::warn!("{warning}");
    }
    node.workers
        .spawn("second_cluster_check", SecondClusterCheck::new(&node, check.cluster, claims).run());
    let weak_node = Arc::downgrade(&node);
    node.workers.spawn_graceful("removal_check", |stop| check.run(weak_node.clone(), stop));
    node.workers.spawn_restartable(
        "certificate_renewal",
        &weak_node,
        enrollment::run_certificate_renewal,
    );
    let scheduler = Arc::downgrade(&node.backup_schedules);
    node.workers.spawn_restartable("backup_schedules", &scheduler, schedules::run_scheduler);
    node.access.sync_permissions().await;
    if let Some(warning) = node.access.auth_disabled_warning() {
        tracing::warn!("{warning}");
    }
}

/// Determines the node's cluster: from its identity file, from a seed, or by creating a new one.
async fn find_cluster(node: &Node, claims: &ClaimInbox) -> (ClusterSettings, MemberSet, StartMode) {
    if let Some(cluster) = node.local.identity.get().cluster {
        return (cluster, MemberSet::default(), StartMode::Resuming);
    }
    if !node.config.seeds.is_empty()
        && !was_elected_with_token(node)
        && let Some(ClusterInfo { cluster, members, .. }) = poll_seeds(node, claims).await
    {
        return (cluster, members, StartMode::Joining);
    }
    // If the node certificate names a cluster, the new cluster must use that ID.
    let certified_id = node.tls.node_name().map(|name| name.cluster);
    let cluster = ClusterSettings {
        cluster_id: certified_id.unwrap_or_else(|| ClusterId(node.local.env.random())),
        partitions: node.config.partitions,
        replication: node.config.initial_replication(),
    };
    tracing::info!(cluster_id = %cluster.cluster_id, "bootstrapping a new cluster");
    (cluster, MemberSet::default(), StartMode::Bootstrapping)
}

/// Returns whether this node won the election before it had a certificate, and created the CA. A
/// certificate from another node would have come with a list of members.
fn was_elected_with_token(node: &Node) -> bool {
    let identity = node.local.identity.get();
    let is_candidate = identity.bootstrap_vote == Some(identity.node_id);
    is_candidate && identity.certified && node.config.key_dir().seeds().is_empty()
}

/// Polls the seed nodes until one responds with its cluster's settings and members. Returns `None`
/// if this node should bootstrap a new cluster instead.
async fn poll_seeds(node: &Node, claims: &ClaimInbox) -> Option<ClusterInfo> {
    let poller = SeedPoller {
        config: &node.config,
        env: &*node.local.env,
        identity: &node.local.identity,
        tls: &node.tls,
        token: None,
        claims,
        listening_since: node.local.env.now(),
        survivor: OnceLock::new(),
    };
    let mut log = WaitLog::default();
    let mut report = |reason: String| {
        log.report(&reason);
        node.cluster.set_not_joined_reason(reason);
    };
    loop {
        match poller.poll().await {
            PollOutcome::Elected => return None,
            PollOutcome::Wait(reason) => report(reason),
            PollOutcome::Found(seeds) => {
                for ClusterSeed { peer_address, .. } in seeds {
                    let seed = peer_address.to_string();
                    match fetch_cluster_info(&node.tls, &seed, None, SEED_TIMEOUT).await {
                        Ok(info) => match find_reason_not_to_join(node, &info).await {
                            None => return Some(info),
                            Some(reason) => {
                                report(reason);
                                tokio::time::sleep(RECHECK_INTERVAL).await;
                            }
                        },
                        Err(error) => report(format!("waiting for a seed: {error}")),
                    }
                }
            }
        }
        tokio::time::sleep(SEED_RETRY_INTERVAL).await;
    }
}

/// Returns why this node cannot join the cluster that a seed has described, if it cannot.
async fn find_reason_not_to_join(node: &Node, info: &ClusterInfo) -> Option<String> {
    if info.encrypts_data && node.config.requires_unencrypted_cluster() {
        return Some(ENCRYPTION_KEY_REQUIRED.to_owned());
    }
    match address_check::check_new_node(node, info).await.err() {
        // This takes precedence. A node that advertises the address of a running member must not
        // advise the operator to remove that member.
        Some(error @ AddressError::NotReached { .. }) => Some(error.to_string()),
        error => find_conflicting_member(node, &info.members).or(error.map(|it| it.to_string())),
    }
}

/// Returns a reason not to join if the cluster already has a member with this node's name or
/// address. The name takes precedence, because addresses may be reassigned.
///
/// That member is probably this node before it lost its disk. Its partitions would wait for it to
/// return, and this node's join would wait for those partitions. The check is skipped for manual
/// joins, because the operator can then replace the old member with this node.
fn find_conflicting_member(node: &Node, members: &MemberSet) -> Option<String> {
    let local_address = node.config.peer_address();
    let by_name = members.iter().find(|(_, member)| member.name == node.config.name);
    let by_address = members.iter().find(|(_, member)| member.peer_address == local_address);
    let (id, member) = by_name.or(by_address).filter(|_| node.config.join == Trigger::Auto)?;
    // In a secure cluster, removing the old member also invalidates the certificates of nodes that
    // have not joined yet, including this one. This node then has to enroll again.
    let next_step = match node.tls.node_name() {
        Some(_) => "then restart this node with an empty data directory and a new join token",
        None => "this node then joins in its place",
    };
    let matched_by = if by_name.is_some() {
        "with this node's --name".to_owned()
    } else {
        format!("at this node's address {local_address}")
    };
    Some(format!(
        "data directory is empty, but the cluster already has member {} ({id}) {matched_by}; restore \
         that member's data directory, or, if it is lost, run `coterie cluster remove {id}` on \
         another node, with --allow-fewer-replicas if it reports too few nodes; {next_step}; if most \
         members are lost, run `coterie raft recover` first, and remove them with --force (see \
         docs/how-to/recover-a-lost-majority.md)",
        member.name
    ))
}

/// Starts the peer transport and gossip, and then creates the node's cluster components and
/// background tasks (see `attach_to_cluster`).
async fn start_networking(
    node: &Arc<Node>,
    server: &PeerServer,
    cluster: ClusterSettings,
    members: MemberSet,
    start_mode: StartMode,
    sealer: Arc<GossipSealer>,
) -> Result<(), StartError> {
    let identity = &node.local.identity;
    let mut settings = node.config.cluster_wide_settings();
    settings.extend(announced_settings(&node.config.redis));
    // Each node has its own key file, so only its presence is compared.
    let encryption = if node.config.encryption_key_file.is_some() { "set" } else { "not set" };
    settings.insert("encryption-key-file".to_owned(), encryption.to_owned());
    let local = PeerInfo {
        cluster_id: cluster.cluster_id,
        node_id: identity.node_id(),
        incarnation: identity.incarnation(),
        name: node.config.name.clone(),
        region: node.config.region.clone(),
        partitions: cluster.partitions,
        settings,
        versions: AdvertisedVersions {
            active: ProtocolVersion::OLDEST,
            newest: node.config.max_protocol_version,
        },
    };
    let transport = PeerTransport::new(local, &node.tls, node.inbox());
    transport.simulate_region_latency(node.config.simulated_region_latency);
    if let Some(tracer) = &node.local.tracer {
        transport.interceptor.get_or_init(|| Arc::clone(tracer) as _);
    }
    let discovery = start_gossip(node, &cluster, &members, &sealer).await?;
    let server_transport = Arc::clone(&transport);
    let closing = (Arc::clone(&transport), Arc::clone(&discovery));
    let key_updates = gossip_keys::run_gossip_key_sync(
        Arc::clone(&node.dispatcher),
        Arc::clone(&transport),
        sealer,
    );
    let attachment = ClusterAttachment {
        transport,
        discovery,
        settings: cluster,
        seed_members: members,
        start_mode,
        close: Box::pin(async move {
            closing.0.stop().await;
            closing.1.stop().await;
        }),
    };
    attach_to_cluster(node, attachment)?;
    // Start accepting peer connections only after `attach_to_cluster` has created the
    // components that handle peer messages. Any message that arrived earlier would be dropped.
    server.attach_transport(Arc::clone(&server_transport));
    node.workers.spawn("peer_connections", idle(server_transport.propagate_panic()));
    node.workers.spawn("gossip_keys", key_updates);
    Ok(())
}

/// Starts gossip. Its seeds are the configured seeds, the stored members and the members in
/// `introduced`.
async fn start_gossip(
    node: &Node,
    cluster: &ClusterSettings,
    introduced: &MemberSet,
    sealer: &Arc<GossipSealer>,
) -> Result<Arc<ChitchatDiscovery>, StartError> {
    let metadata = node.cluster.initial_gossip_metadata();
    let local_address = metadata.peer_address;
    let known = node.local.identity.get().members;
    let addresses = known.iter().chain(introduced.iter()).map(|(_, member)| member.peer_address);
    let others =
        addresses.filter(|address| *address != local_address).map(|address| address.to_string());
    let seeds: BTreeSet<String> = others.chain(node.config.seeds.iter().cloned()).collect();
    let options = GossipOptions {
        cluster_id: cluster.cluster_id,
        generation: node.local.identity.startup_count(),
        listen: node.config.peer_listen,
        advertise: local_address,
        metadata,
        seeds: seeds.into_iter().collect(),
        sealer: Arc::clone(sealer),
    };
    let discovery = ChitchatDiscovery::start(options).await.map_err(|error| {
        StartError::new(&format!("cannot start gossip on {}", node.config.peer_listen), &error)
    })?;
    Ok(Arc::new(discovery))
}

/// Serves other nodes' requests for this cluster's settings and members, and their requests for a
/// node certificate.
struct NodeIntroducer {
    node: Weak<Node>,
    claims: Arc<ClaimInbox>,
    recent_callers: Arc<RecentCallers>,
    token: Option<GeneratedToken>,
    /// The fingerprint at startup, which applies until the system state is known.
    initial_ca_fingerprint: Option<Sha256>,
}

impl NodeIntroducer {
    /// Returns the CA fingerprint for a new node, which needs it even to learn that a rotation has
    /// revoked its token.
    fn ca_fingerprint(&self) -> Option<Sha256> {
        let state = self.node.upgrade()?.cluster.system_state();
        state
            .and_then(|it| fingerprint_to_pin(it.access().ca_state()))
            .or(self.initial_ca_fingerprint)
    }
}

/// Returns the fingerprint of the current CA. A new node must never pin the previous CA, whose key
/// may be stolen. It retries until the members have renewed their certificates.
fn fingerprint_to_pin(ca_state: &CaState) -> Option<Sha256> {
    certificate_fingerprint(&ca_state.current)
}

impl ClusterInfoProvider for NodeIntroducer {
    fn cluster_info(&self, caller: Option<SocketAddr>) -> Option<ClusterInfo> {
        let node = self.node.upgrade()?;
        let attached = node.dispatcher.attached.get()?;
        match caller {
            // The caller already belongs to a cluster. Remember the caller's address, so that the
            // removal check can later ask whether the caller's cluster lists this node as a member.
            Some(caller) => {
                let mut recent_callers = self.recent_callers.lock();
                if recent_callers.len() < MAX_RECENT_CALLERS {
                    recent_callers.insert(caller);
                }
            }
            // The calling node wants to join. Return nothing if this node is out of service. It may
            // have bootstrapped its cluster by mistake or know only former members, and such a
            // cluster must not gain members.
            None if node.local.health.out_of_service_reason().is_some() => return None,
            None => {}
        }
        let identity = node.local.identity.get();
        let responder = (identity.node_id, identity.generation);
        let system_state = attached.groups.gateway.durable_system_state();
        let version =
            system_state.as_ref().map_or(ProtocolVersion::OLDEST, |state| state.version());
        let gossip_keys = system_state.as_ref().map(|state| state.access().gossip_keys().clone());
        // Secret gossip keys may only be sent over an encrypted connection. At key generation 0 the
        // cluster has not created any keys yet, so there is no secret to protect.
        let gossip_keys =
            gossip_keys.filter(|keys| keys.generation() == 0 || node.tls.is_required());
        // Former members must not rely on each other's copies.
        let has_ca_key = !node.local.health.is_removed()
            && system_state.as_ref().is_some_and(|state| {
                let signer = state.access().ca_state().oldest_trusted_cert();
                !attached.members.ca_key_holders(signer).is_empty()
            });
        let cluster = system_state.map(|state| state.settings()).or(identity.cluster)?;
        let members = attached.members.member_set();
        let encrypts_data = node.config.encryption_key_file.is_some();
        Some(ClusterInfo {
            responder,
            cluster,
            members,
            version,
            gossip_keys,
            has_ca_key,
            encrypts_data,
        })
    }

    fn seed_status(&self) -> Option<SeedStatus> {
        let node = self.node.upgrade()?;
        let encrypts_data = node.config.encryption_key_file.is_some();
        Some(match node.local.identity.get().ballot() {
            Some(ballot) => SeedStatus::New { ballot, encrypts_data },
            None => SeedStatus::InCluster {
                ca_fingerprint: self.ca_fingerprint(),
                client_address: self.client_address()?,
            },
        })
    }

    fn requires_tls(&self) -> bool {
        self.node.upgrade().is_some_and(|node| node.tls.is_required())
    }

    fn node_id(&self) -> Option<NodeId> {
        Some(self.node.upgrade()?.local.identity.node_id())
    }

    fn on_claim(&self, claim: SeedClaim, is_authenticated: bool) -> Option<ClusterId> {
        let node = self.node.upgrade()?;
        let cluster = node.local.identity.cluster_id();
        // A node that has just created a CA cannot verify a survivor's certificate. A forged claim
        // can only keep its new cluster from starting.
        let is_trusted = is_authenticated
            || !node.tls.is_required()
            || first_start::is_listening_for_survivors(&node);
        if cluster != Some(claim.sender.cluster) && is_trusted {
            self.claims.push(claim);
        }
        cluster
    }

    fn generated_token(&self) -> Option<&GeneratedToken> {
        self.token.as_ref()
    }

    fn on_connection_rejected(&self, from: Option<SocketAddr>) {
        if let Some(node) = self.node.upgrade() {
            node.audit.audit_rejected_connection("connect_peer", from);
        }
    }

    fn enroll<'a>(
        &'a self,
        application: CertificateRequest,
        from: &'a RemoteIdentity,
    ) -> BoxFuture<'a, Result<IssuedCertificate, RequestError>> {
        Box::pin(async move {
            let node = self
                .node
                .upgrade()
                .ok_or_else(|| RequestError::not_serving("node is shutting down"))?;
            node.enrollment.enroll_node_and_audit(application, from).await
        })
    }

    fn client_address(&self) -> Option<SocketAddr> {
        Some(self.node.upgrade()?.cluster.initial_gossip_metadata().client_address)
    }
}

#[cfg(test)]
mod tests {
    use coterie_net::tls::ca::CertificateAuthority;

    use super::*;

    #[test]
    fn new_node_pins_the_new_ca_while_members_still_trust_the_previous_one() {
        let previous = CertificateAuthority::generate(ClusterId(1)).unwrap();
        let (current, cross_cert) = previous.generate_successor().unwrap();
        let expected = certificate_fingerprint(&current.certificate).unwrap();
        let initial = CaState::bootstrap(previous.certificate.clone(), NodeId(1));
        let rotating = initial.with_new_ca(current.certificate.clone(), &cross_cert, NodeId(1), 0);
        assert_eq!(rotating.oldest_trusted_cert(), previous.certificate);
        assert_eq!(fingerprint_to_pin(&rotating), Some(expected));
    }
}
