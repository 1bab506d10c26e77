//! The running node and its services, which the gRPC, HTTP and Redis APIs call into.
//!
//! Each submodule defines one service, a type that holds its own state and references to the
//! components and services that it uses. [`Node`] creates the services and owns them. For example,
//! `node.kv.call(request)` serves a key-value request.
//!
//! A service can depend only on services that were created before it, and never on the [`Node`].
//! Dropping a node does not stop its background tasks, so shut the node down first.

pub mod access;
pub mod audit;
pub mod backup;
pub mod broadcast;
pub mod cluster;
pub mod drain;
pub mod elements;
pub mod endpoints;
pub mod enrollment;
pub mod inspection;
mod intact_replicas;
pub mod kv;
pub mod listing;
pub mod procedures;
pub mod raft_admin;
pub mod range_delete;
pub mod redis_databases;
pub mod repair;
pub mod report;
pub mod requests;
pub mod ring_admin;
pub mod settings;
pub mod upgrade;
pub mod watch;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use coterie_core::kv::RequestError;
use coterie_net::connections::PortConnections;
use coterie_net::tls::NodeTls;
use coterie_net::transport::Inbox;
use coterie_storage::store::Store;
use futures_util::future::OptionFuture;
use parking_lot::Mutex;

use self::access::AccessService;
use self::audit::AuditService;
use self::backup::BackupService;
use self::backup::restore::BackupRestorer;
use self::backup::schedules::BackupScheduler;
use self::broadcast::BroadcastService;
use self::cluster::ClusterService;
use self::drain::DrainService;
use self::elements::ElementService;
use self::enrollment::EnrollmentService;
use self::inspection::InspectionService;
use self::kv::KvService;
use self::listing::ListingService;
use self::procedures::ProcedureService;
use self::raft_admin::RaftAdminService;
use self::range_delete::RangeDeleteService;
use self::repair::RepairService;
use self::report::ReportService;
use self::requests::RequestService;
use self::ring_admin::RingService;
use self::settings::SettingsService;
use self::upgrade::UpgradeService;
use self::watch::WatchService;
use crate::config::{Config, Limits};
use crate::context::audit::AuditLog;
use crate::context::start_error::StartError;
use crate::context::tasks::NodeTasks;
use crate::context::workers::Workers;
use crate::dispatcher::Dispatcher;
use crate::overview::events::EventLog;
use crate::replica::LocalNode;
use crate::replica::local::NodeResources;

/// A running node.
pub struct Node {
    /// The configuration at startup. Settings that can change at runtime are in `local.live`.
    pub config: Arc<Config>,
    /// The node's storage, identity, health and metrics.
    pub local: Arc<LocalNode>,
    /// All tasks of the node, including those of its workers.
    pub(crate) tasks: Arc<NodeTasks>,
    /// The node's background tasks.
    pub workers: Arc<Workers>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    /// The open connections on the client port.
    pub clients: Arc<PortConnections>,
    /// The node's certificate and the CAs that it trusts.
    pub tls: Arc<NodeTls>,
    /// The service for status reports and metrics.
    pub reports: Arc<ReportService>,
    /// The service for scheduled backups.
    pub backup_schedules: Arc<BackupScheduler>,
    /// The service for backups and restores.
    pub backups: Arc<BackupService>,
    /// The service for join tokens and node certificates.
    pub enrollment: Arc<EnrollmentService>,
    /// The service for rolling upgrades.
    pub upgrades: Arc<UpgradeService>,
    /// The service for listing and changing settings.
    pub settings: SettingsService,
    /// The service for repairs that an operator requests.
    pub repairs: RepairService,
    /// The service for the administration of Raft groups.
    pub raft: Arc<RaftAdminService>,
    /// The service for ring changes.
    pub ring: RingService,
    /// The service for locating and inspecting a key's replicas.
    pub inspection: InspectionService,
    /// The service for listing keys.
    pub listing: Arc<ListingService>,
    /// The service for deleting ranges of keys.
    pub range_deletes: RangeDeleteService,
    /// The service for key-value requests.
    pub kv: KvService,
    /// The service for calls to procedures.
    pub procedures: ProcedureService,
    /// The service for the elements of collections.
    pub elements: ElementService,
    /// The service for draining and resuming the node.
    pub draining: DrainService,
    /// The service for watches.
    pub watches: Arc<WatchService>,
    /// The service for publishing messages to subscribers on all nodes.
    pub broadcasts: BroadcastService,
    /// The service that admits and records all requests for data.
    pub requests: Arc<RequestService>,
    /// The service for audit events.
    pub audit: Arc<AuditService>,
    /// The service for authentication, permissions, users and tokens.
    pub access: Arc<AccessService>,
    /// The service for membership, readiness and the cluster metadata.
    pub cluster: Arc<ClusterService>,
    /// A future that shuts down the peer network. Set once the node has joined a cluster.
    pub(crate) close: Mutex<Option<PeerShutdownFuture>>,
}

/// A future that shuts down a node's peer network.
pub type PeerShutdownFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Node {
    /// Opens and recovers a node's storage, and creates its services. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns [`StartError`] if the WAL, the hints or the identity file cannot be used.
    pub fn assemble(config: Config, parts: NodeResources) -> Result<Arc<Node>, StartError> {
        let tls = NodeTls::open(config.tls.clone())
            .map_err(|error| StartError::new("cannot load the TLS certificates", &error))?;
        let open = |path: &PathBuf| {
            let context = format!("cannot open the audit log {} (--audit-log)", path.display());
            let opened = AuditLog::open(path, &config.name, &parts.env);
            opened.map_err(|error| StartError::new(&context, &error))
        };
        let audit_log = config.audit.log.as_ref().map(open).transpose()?;
        let local = LocalNode::open(&config, parts, tls.node_name().map(|name| name.node))?;
        let pending = Arc::clone(&local.admission.memory.connections);
        let clients = PortConnections::new(config.limits.max_connections, pending);
        let config = Arc::new(config);
        let dispatcher = Arc::new(Dispatcher::default());
        let tasks = Arc::new(NodeTasks::new());
        let workers = Workers::new(&local.env, &local.health, &local.hangs, &tasks);
        let events = Arc::new(EventLog::default());
        let not_joined_reason = "node is starting, and has not connected to a cluster yet";

        // The services that other services depend on.
        let cluster = Arc::new(ClusterService {
            config: Arc::clone(&config),
            local: Arc::clone(&local),
            tls: Arc::clone(&tls),
            dispatcher: Arc::clone(&dispatcher),
            not_joined_reason: Mutex::new(not_joined_reason.to_owned()),
        });
        let access = Arc::new(AccessService {
            config: Arc::clone(&config),
            local: Arc::clone(&local),
            cluster: Arc::clone(&cluster),
        });
        let audit = Arc::new(AuditService {
            config: Arc::clone(&config),
            access: Arc::clone(&access),
            log: audit_log,
        });
        let requests = Arc::new(RequestService {
            config: Arc::clone(&config),
            local: Arc::clone(&local),
            cluster: Arc::clone(&cluster),
            access: Arc::clone(&access),
            audit: Arc::clone(&audit),
            keyspaces: requests::KeyspaceResolver::new(),
        });
        let listing = Arc::new(ListingService {
            local: Arc::clone(&local),
            tasks: Arc::clone(&tasks),
            requests: Arc::clone(&requests),
        });
        let watches = Arc::new(WatchService::new(&requests, &workers));
        let raft =
            Arc::new(RaftAdminService { local: Arc::clone(&local), cluster: Arc::clone(&cluster) });
        let upgrades =
            Arc::new(UpgradeService { config: Arc::clone(&config), cluster: Arc::clone(&cluster) });
        let enrollment = Arc::new(EnrollmentService {
            config: Arc::clone(&config),
            local: Arc::clone(&local),
            tls: Arc::clone(&tls),
            cluster: Arc::clone(&cluster),
            access: Arc::clone(&access),
            audit: Arc::clone(&audit),
            raft: Arc::clone(&raft),
        });
        let backups = Arc::new(BackupService {
            local: Arc::clone(&local),
            cluster: Arc::clone(&cluster),
            events: Arc::clone(&events),
            restorer: BackupRestorer {
                cluster: Arc::clone(&cluster),
                access: Arc::clone(&access),
                listing: Arc::clone(&listing),
            },
            running: Mutex::default(),
            runs: backup::takeover::ActiveRuns::default(),
        });
        let backup_schedules = Arc::new(BackupScheduler {
            local: Arc::clone(&local),
            cluster: Arc::clone(&cluster),
            backups: Arc::clone(&backups),
        });
        let reports = Arc::new(ReportService {
            config: Arc::clone(&config),
            local: Arc::clone(&local),
            workers: Arc::clone(&workers),
            tls: Arc::clone(&tls),
            clients: Arc::clone(&clients),
            dispatcher: Arc::clone(&dispatcher),
            events: Arc::clone(&events),
            cluster: Arc::clone(&cluster),
            access: Arc::clone(&access),
            audit: Arc::clone(&audit),
            watches: Arc::clone(&watches),
            upgrades: Arc::clone(&upgrades),
            enrollment: Arc::clone(&enrollment),
            backups: Arc::clone(&backups),
            backup_schedules: Arc::clone(&backup_schedules),
            sizes: Arc::default(),
            samples: Mutex::default(),
        });

        Ok(Arc::new(Node {
            settings: SettingsService {
                local: Arc::clone(&local),
                cluster: Arc::clone(&cluster),
                running: OnceLock::new(),
            },
            repairs: RepairService { cluster: Arc::clone(&cluster) },
            ring: RingService {
                local: Arc::clone(&local),
                cluster: Arc::clone(&cluster),
                reports: Arc::clone(&reports),
            },
            inspection: InspectionService {
                local: Arc::clone(&local),
                cluster: Arc::clone(&cluster),
                requests: Arc::clone(&requests),
            },
            range_deletes: RangeDeleteService {
                local: Arc::clone(&local),
                requests: Arc::clone(&requests),
                listing: Arc::clone(&listing),
                events,
            },
            kv: KvService { requests: Arc::clone(&requests) },
            procedures: ProcedureService { requests: Arc::clone(&requests) },
            elements: ElementService { requests: Arc::clone(&requests) },
            draining: DrainService {
                local: Arc::clone(&local),
                clients: Arc::clone(&clients),
                cluster: Arc::clone(&cluster),
                watches: Arc::clone(&watches),
                reports: Arc::clone(&reports),
                delay: config.drain_delay,
                blocking_calls: Default::default(),
            },
            broadcasts: BroadcastService::new(&requests, &tasks),
            config,
            local,
            tasks,
            workers,
            dispatcher,
            clients,
            tls,
            reports,
            backup_schedules,
            backups,
            enrollment,
            upgrades,
            raft,
            listing,
            watches,
            requests,
            audit,
            access,
            cluster,
            close: Mutex::default(),
        }))
    }

    /// Returns the limits on client requests.
    pub fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// Returns the inbox to which the transport delivers incoming messages.
    pub fn inbox(&self) -> Arc<dyn Inbox> {
        Arc::clone(&self.dispatcher) as Arc<dyn Inbox>
    }

    /// Returns the local store, for inspection. Very recent writes may not be visible yet.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined.
    pub fn store(&self) -> Result<&Store, RequestError> {
        self.cluster.require_cluster_components().map(|_| &*self.local.store)
    }

    /// Stops serving, makes all data durable and closes the node. Idempotent.
    ///
    /// Call [`DrainService::drain`] first to transfer leadership. Otherwise the groups that this
    /// node leads are unavailable until they elect new leaders.
    pub async fn stop(&self) {
        let close = self.close.lock().take();
        tokio::join!(self.tasks.stop(), OptionFuture::from(close));
        if let Some(attached) = self.dispatcher.attached.get() {
            attached.quorum.handoff.flush(&*self.dispatcher).await;
        }
        self.local.flush_and_close_wal().await;
        OptionFuture::from(self.audit.log().map(|audit| audit.close())).await;
    }

    /// Aborts all tasks without flushing anything, as a crash would.
    pub fn abort(&self) {
        self.tasks.abort();
    }
}
