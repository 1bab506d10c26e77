//! Puts a node together from real disks, sockets and clocks.

mod activities;
pub mod assembly;
mod enrolment;
mod gossip_keys;
pub(crate) mod migration;
mod removal_check;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::backup::encryption::BackupKeys;
use crate::config::{ClusterSettings, Config, Initiative, Limits};
use crate::net::connections::Peer;
use crate::net::gossip::{ChitchatDiscovery, GossipOptions, Sealer};
use crate::net::peer::PeerTransport;
use crate::net::peer::introduce::{Introduction, introduce, new_node_at};
use crate::net::peer::link::LocalPeer;
use crate::net::peer::server::{Introducer, PeerServer, serve};
use crate::node::context::env::{Env, Machine};
use crate::node::context::identity::Entry;
use crate::node::context::start_error::StartError;
use crate::node::launch::assembly::Attachment;
use crate::node::launch::removal_check::{Askers, RemovalCheck};
use crate::node::replica::local::Parts;
use crate::node::service::backups::schedules;
use crate::node::service::{Node, report};
use crate::protocol::compatibility::{ProtocolVersion, Spoken};
use crate::protocol::kv::RequestError;
use crate::protocol::membership::{Member, MemberSet};
use crate::storage::data_keys;
use crate::storage::disk::DiskFiles;
use crate::storage::encryption::Random;
use crate::storage::engine_folder::EngineFolder;
use crate::storage::identity::Identity;
use crate::tls::authority::{Application, Papers};
use crate::types::{ClusterId, NodeId};

/// How long one seed is waited for.
const SEED_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node that found no seed waits before it asks again.
const SEED_RETRY: Duration = Duration::from_millis(250);

/// Reasons to wait that are remembered, so that the log says each once.
const REASONS_MAX: usize = 64;

/// Askers that are remembered until the node has looked there.
const ASKERS_MAX: usize = 8;

/// Open files that are not for clients' connections: some thirty for storage and sockets, one or
/// two for each peer, and those of operators; half of all, where there are few.
const FILES_RESERVED: usize = 256;

/// Starts a node: opens its data directory, recovers, listens to peers, and joins or founds its
/// cluster in the background ([`Node::serving`] tells when it is ready).
///
/// # Errors
/// [`StartError`] when the directory, the log or a socket cannot be used.
pub async fn launch(mut config: Config) -> Result<Arc<Node>, StartError> {
    share_files(&mut config.limits);
    let peer_listener = TcpListener::bind(config.peer_listen).await.map_err(|error| {
        let what = format!("cannot listen on {} (--peer-listen)", config.peer_listen);
        StartError::new(&what, &error)
    })?;
    let env = Arc::new(Machine::new());
    let locking = config.clone();
    let source = Arc::clone(&env);
    let (files, known) = in_background(move || lock(&locking, &source)).await?;
    enrolment::certify(&mut config, known.as_ref(), &*env).await?;
    let warning = enrolment::warning(&config);
    let node = in_background(move || open(config, files, env)).await?;
    if node.audit.is_some() {
        // Whoever moves the log away may send this signal, which ends a process that does not
        // listen.
        let _listening = signal(SignalKind::hangup())
            .map_err(|error| StartError::new("cannot await signals", &error))?;
    }
    warning.into_iter().for_each(|warning| node.local.health.notice(warning));
    let askers = Arc::<Askers>::default();
    let introductions = Introductions { node: Arc::downgrade(&node), askers: Arc::clone(&askers) };
    let server = PeerServer::new(Arc::new(introductions), Arc::clone(&node.clients.pending));
    let mut stop = node.tasks.stop_signal();
    let serving = Arc::clone(&server);
    let tls = Arc::clone(&node.tls);
    node.tasks.spawn(async move {
        let stopped = async move { stop.requested().await };
        serve(peer_listener, serving, tls, stopped).await;
    });
    if let Some(key_file) = node.config.encryption_key_file.clone() {
        let stop = node.tasks.stop_signal();
        node.tasks.spawn(Arc::clone(&node.local).renew_keys(key_file, stop));
    }
    node.tasks.spawn_until_stop(Arc::clone(&node.tls).follow());
    node.tasks.spawn_until_stop(enter(Arc::clone(&node), server, askers));
    Ok(node)
}

/// Raises the process's limit of open files as far as it may, and gives clients what storage, peers
/// and operators leave of it.
fn share_files(limits: &mut Limits) {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(files) => {
            let files = usize::try_from(files).unwrap_or(usize::MAX);
            let left = files - FILES_RESERVED.min(files / 2);
            if left < limits.connections_max {
                tracing::info!(files, connections_max = left, "few files may be open at once");
                limits.connections_max = left;
            }
        }
        Err(error) => tracing::warn!(%error, "cannot raise the limit of open files"),
    }
}

async fn in_background<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = tokio::task::spawn_blocking(step).await;
    done.map_err(|error| StartError::new("opening the data directory panicked", &error))?
}

/// Takes the data directory for this process; with what it says of the node, if it is not new.
fn lock(config: &Config, env: &Arc<Machine>) -> Result<(DiskFiles, Option<Identity>), StartError> {
    let directory = &config.data_dir;
    let what = format!("cannot use the data directory {}", directory.display());
    let files = DiskFiles::open(directory).map_err(|it| StartError::new(&what, &it))?;
    let source = Arc::clone(env);
    let random: Random = Arc::new(move || source.random());
    // First of all: to a node without the right key, all that is encrypted looks damaged.
    let cipher = data_keys::open(&files, config.encryption_key_file.as_deref(), &random)
        .map_err(|why| StartError::because(&what, why))?;
    BackupKeys::read(config.backup_key_file.as_deref())
        .map_err(|why| StartError::because("cannot use the key of backups", why))?;
    let known = Identity::load(&files).map_err(|it| StartError::new(&what, &it))?;
    Ok((files.encrypted_by(cipher), known))
}

fn open(config: Config, files: DiskFiles, env: Arc<Machine>) -> Result<Arc<Node>, StartError> {
    let (engine, quarantine) = EngineFolder::of(&config.data_dir, config.storage)
        .and_then(|folder| folder.open())
        .map_err(|error| StartError::new("cannot open the storage engine", &error))?;
    let engine_lost = quarantine.map(|quarantine| {
        let path = quarantine.path.display().to_string();
        let reason = quarantine.reason;
        format!("the storage engine could not be opened ({reason}) and was set aside as {path}")
    });
    let parts = Parts { env, files: Arc::new(files), engine, engine_lost };
    let node = Node::assemble(config, parts)?;
    enrolment::check_encrypted(&node)?;
    Ok(node)
}

/// Resumes, founds or joins, and attaches the node once it knows its cluster. It serves once it
/// knows which rights hold.
async fn enter(node: Arc<Node>, server: Arc<PeerServer>, askers: Arc<Askers>) {
    let (cluster, members, entry) = find_cluster(&node).await;
    let sealer = gossip_keys::sealer(&node, cluster.cluster_id);
    let check = RemovalCheck {
        node: node.local.identity.node_id(),
        generation: node.local.identity.generation(),
        cluster: cluster.cluster_id,
        address: node.facts().peer_address,
        seeds: node.config.seeds.clone(),
        tls: Arc::clone(&node.tls),
        askers,
        sealer: Arc::clone(&sealer),
    };
    if entry == Entry::Resuming && !check.is_passed(&node).await {
        return;
    }
    if let Err(error) = attach(&node, &server, cluster, (members, entry), sealer).await {
        tracing::error!(%error, "the node cannot enter its cluster");
        *node.waits_for.lock() = error.to_string();
        return;
    }
    node.start_reporting();
    if let Some(note) = report::replication_note(&node) {
        tracing::warn!("{note}");
    }
    node.tasks.spawn(check.run(Arc::downgrade(&node), node.tasks.stop_signal()));
    node.tasks.spawn_until_stop(enrolment::renew(Arc::downgrade(&node)));
    node.tasks.spawn(schedules::follow(Arc::downgrade(&node), node.tasks.stop_signal()));
    node.hear_of_rights().await;
    if let Some(warning) = node.openness_warning() {
        tracing::warn!("{warning}");
    }
}

async fn find_cluster(node: &Node) -> (ClusterSettings, MemberSet, Entry) {
    if let Some(cluster) = node.local.identity.get().cluster {
        return (cluster, MemberSet::default(), Entry::Resuming);
    }
    if !node.config.seeds.is_empty()
        && let Some(Introduction { cluster, members, .. }) = ask_seeds(node).await
    {
        return (cluster, members, Entry::Joining);
    }
    let named = node.tls.name().map(|name| name.cluster);
    let cluster = ClusterSettings {
        cluster_id: named.unwrap_or_else(|| ClusterId(node.local.env.random())),
        partitions: node.config.partitions,
        replication: node.config.replication.unwrap_or_default(),
    };
    tracing::info!(cluster_id = %cluster.cluster_id, "founding a cluster");
    (cluster, MemberSet::default(), Entry::Founding)
}

/// Waits until a seed introduces its cluster; `None` if this node is to found one instead.
async fn ask_seeds(node: &Node) -> Option<Introduction> {
    let seeds = &node.config.seeds;
    let own = node.facts().peer_address.to_string();
    let may_found = node.config.founder.as_ref() == Some(&node.config.name);
    let mut said = BTreeSet::new();
    loop {
        if may_found && are_seeds_new(node).await {
            return None;
        }
        // A node that has no other seed learns by its own answer that it needs one.
        for seed in seeds.iter().filter(|seed| **seed != own || seeds.len() == 1) {
            match introduce(&node.tls, seed, None, SEED_TIMEOUT).await {
                Ok(introduction) => match predecessor(node, &introduction.members) {
                    None => return Some(introduction),
                    Some(note) => wait(node, note, &mut said),
                },
                Err(error) => wait(node, format!("it waits for a seed: {error}"), &mut said),
            }
        }
        tokio::time::sleep(SEED_RETRY).await;
    }
}

/// Whether each seed answers that it belongs to no cluster. A silent seed may have the cluster's
/// data. Each answer must come from another node: an outdated name may lead to the wrong one.
async fn are_seeds_new(node: &Node) -> bool {
    let seeds = &node.config.seeds;
    let answers = join_all(seeds.iter().map(|seed| new_node_at(&node.tls, seed, SEED_TIMEOUT)));
    answers.await.into_iter().flatten().collect::<BTreeSet<NodeId>>().len() == seeds.len()
}

/// Why this node does not join yet: another member is known at its address, which must be the one
/// that it was before it lost its data directory. The partitions of that one would wait for it, and
/// so would this node. One that joins when it is told to may take the other's place instead.
/// With `--founder` the name counts in place of the address, which may have been any node's.
fn predecessor(node: &Node, members: &MemberSet) -> Option<String> {
    let here = node.facts().peer_address;
    let by_name = node.config.founder.is_some();
    let is_former = |member: &Member| match by_name {
        true => member.name == node.config.name,
        false => member.peer_address == here,
    };
    let mut there = members.iter().filter(|(_, member)| is_former(member));
    let (id, member) = there.next().filter(|_| node.config.join == Initiative::Auto)?;
    // A removal ends the certificates of those who have not joined.
    let then = match node.tls.name() {
        Some(_) => "start this one anew, with an empty data directory and another join token",
        None => "this one joins in its stead",
    };
    let place =
        if by_name { "already".to_owned() } else { format!("at this node's address {here}") };
    Some(format!(
        "its data directory is new, but the cluster has the member {} ({id}) {place}: if the data \
         of that member is lost, have another node remove it, and {then}: coterie cluster remove \
         {id}; if not, give it back its data directory",
        member.name
    ))
}

/// Has the status tell why the node waits, and the log, too, if it has not said so yet.
fn wait(node: &Node, note: String, said: &mut BTreeSet<String>) {
    if said.len() >= REASONS_MAX {
        said.clear();
    }
    if said.insert(note.clone()) {
        tracing::info!("the node does not join yet: {note}");
    }
    *node.waits_for.lock() = note;
}

async fn attach(
    node: &Arc<Node>,
    server: &PeerServer,
    cluster: ClusterSettings,
    (members, entry): (MemberSet, Entry),
    sealer: Arc<Sealer>,
) -> Result<(), StartError> {
    let identity = &node.local.identity;
    let local = LocalPeer {
        cluster_id: cluster.cluster_id,
        node_id: identity.node_id(),
        incarnation: identity.incarnation(),
        name: node.config.name.clone(),
        partitions: cluster.partitions,
        settings: node.config.alike(),
        versions: Spoken {
            active: ProtocolVersion::OLDEST,
            newest: node.config.protocol_version_max,
        },
    };
    let transport = PeerTransport::new(local, &node.tls, node.inbox());
    if let Some(tracer) = &node.local.tracer {
        transport.tap.get_or_init(|| Arc::clone(tracer) as _);
    }
    let discovery = start_gossip(node, &cluster, &members, &sealer).await?;
    let accepting = Arc::clone(&transport);
    let closing = (Arc::clone(&transport), Arc::clone(&discovery));
    let following =
        gossip_keys::follow(Arc::clone(&node.dispatcher), Arc::clone(&transport), sealer);
    node.attach(Attachment {
        transport,
        discovery,
        settings: cluster,
        introduced: members,
        entry,
        close: Box::pin(async move {
            closing.0.stop().await;
            closing.1.stop().await;
        }),
    })?;
    // Peers may connect from now on: what they had sent before would have been lost.
    server.attach(accepting);
    node.tasks.spawn_until_stop(following);
    Ok(())
}

async fn start_gossip(
    node: &Node,
    cluster: &ClusterSettings,
    introduced: &MemberSet,
    sealer: &Arc<Sealer>,
) -> Result<Arc<ChitchatDiscovery>, StartError> {
    let facts = node.facts();
    let own = facts.peer_address;
    let known = node.local.identity.get().members;
    let addresses = known.iter().chain(introduced.iter()).map(|(_, member)| member.peer_address);
    let others = addresses.filter(|address| *address != own).map(|address| address.to_string());
    let seeds: BTreeSet<String> = others.chain(node.config.seeds.iter().cloned()).collect();
    let options = GossipOptions {
        cluster_id: cluster.cluster_id,
        generation: node.local.identity.generation(),
        listen: node.config.peer_listen,
        advertise: own,
        facts,
        seeds: seeds.into_iter().collect(),
        sealer: Arc::clone(sealer),
    };
    let discovery = ChitchatDiscovery::start(options).await.map_err(|error| {
        StartError::because(&format!("cannot gossip on {}", node.config.peer_listen), error)
    })?;
    Ok(Arc::new(discovery))
}

/// Tells other nodes what cluster this one belongs to, once it does.
struct Introductions {
    node: Weak<Node>,
    askers: Arc<Askers>,
}

#[async_trait]
impl Introducer for Introductions {
    fn introduce(&self, asker: Option<SocketAddr>) -> Option<Introduction> {
        let node = self.node.upgrade()?;
        let attached = node.dispatcher.attached.get()?;
        match asker {
            Some(asker) => {
                let mut askers = self.askers.lock();
                if askers.len() < ASKERS_MAX {
                    askers.insert(asker);
                }
            }
            // Nobody must join a cluster that may be a mistake.
            None if node.local.health.barred().is_some() => return None,
            None => {}
        }
        let identity = node.local.identity.get();
        let by = (identity.node_id, identity.generation);
        let decided = attached.groups.gateway.system();
        let version = decided.as_ref().map_or(ProtocolVersion::OLDEST, |state| state.version());
        let gossip_keys = decided.as_ref().map(|state| state.access().gossip_keys().clone());
        // They may only travel encrypted.
        let gossip_keys = gossip_keys.filter(|keys| keys.made() == 0 || node.tls.is_required());
        let cluster = decided.map(|state| state.settings()).or(identity.cluster)?;
        let members = attached.members.set();
        Some(Introduction { by, cluster, members, version, gossip_keys })
    }

    fn new_node(&self) -> Option<NodeId> {
        let identity = self.node.upgrade()?.local.identity.get();
        identity.cluster.is_none().then_some(identity.node_id)
    }

    fn on_refused(&self, from: Option<SocketAddr>) {
        if let Some(node) = self.node.upgrade() {
            node.tell_refused("connect_peer", from);
        }
    }

    async fn enrol(&self, application: Application, from: &Peer) -> Result<Papers, RequestError> {
        let node =
            self.node.upgrade().ok_or_else(|| RequestError::not_serving("it is stopping"))?;
        node.enrol_audited(application, from).await
    }

    fn client_address(&self) -> Option<SocketAddr> {
        Some(self.node.upgrade()?.facts().client_address)
    }
}
