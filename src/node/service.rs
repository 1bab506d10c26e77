//! The running node and its services, which the gRPC, HTTP and Redis APIs call into.
//!
//! Each submodule defines one service, a type that holds its own state and references to the
//! components and services that it uses. [`Node`] creates the services and owns them. For example,
//! `node.kv().call(request)` serves a key-value request.
//!
//! A service can depend only on services that were created before it, and never on the [`Node`].
//! Dropping a node does not stop its background tasks, so shut the node down first.

pub mod access;
pub mod audit;
pub mod backup;
pub mod broadcast;
pub mod cluster;
mod components;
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
pub mod repair;
pub mod report;
pub mod requests;
pub mod ring_admin;
pub mod settings;
pub mod upgrade;
pub mod watch;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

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
use self::backup::schedules::BackupScheduler;
use self::broadcast::BroadcastService;
use self::cluster::ClusterService;
use self::components::SharedComponents;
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
use self::report::{ReportService, ReportSources};
use self::requests::RequestService;
use self::ring_admin::RingService;
use self::settings::SettingsService;
use self::upgrade::UpgradeService;
use self::watch::WatchService;
use crate::config::{Config, Limits};
use crate::context::audit::AuditLog;
use crate::context::start_error::StartError;
use crate::context::tasks::NodeTasks;
use crate::dispatcher::Dispatcher;
use crate::replica::LocalNode;
use crate::replica::local::NodeResources;

/// A running node.
pub struct Node {
    /// The configuration at startup. Settings that can change at runtime are in `local.live`.
    pub config: Arc<Config>,
    /// The node's storage, identity, health and metrics.
    pub local: Arc<LocalNode>,
    /// The node's background tasks.
    pub(crate) tasks: Arc<NodeTasks>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    /// The open connections on the client port.
    pub clients: Arc<PortConnections>,
    /// The node's certificate and the CAs that it trusts.
    pub tls: Arc<NodeTls>,
    reports: Arc<ReportService>,
    backup_schedules: Arc<BackupScheduler>,
    backups: Arc<BackupService>,
    enrollment: Arc<EnrollmentService>,
    upgrades: Arc<UpgradeService>,
    settings: Arc<SettingsService>,
    repairs: Arc<RepairService>,
    raft: Arc<RaftAdminService>,
    ring: Arc<RingService>,
    inspection: Arc<InspectionService>,
    listing: Arc<ListingService>,
    range_deletes: RangeDeleteService,
    kv: KvService,
    procedures: ProcedureService,
    elements: ElementService,
    draining: Arc<DrainService>,
    watches: Arc<WatchService>,
    broadcasts: BroadcastService,
    requests: Arc<RequestService>,
    audit: Arc<AuditService>,
    access: Arc<AccessService>,
    cluster: Arc<ClusterService>,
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
        let shared = SharedComponents {
            cluster: Arc::new(ClusterService::new(&config, &local, &tls, &dispatcher)),
            tasks: Arc::new(NodeTasks::new()),
            sizes: Arc::default(),
            events: Arc::default(),
            config,
            local,
            tls,
            clients,
            dispatcher,
        };
        let access = Arc::new(AccessService::new(&shared));
        let audit = Arc::new(AuditService::new(&shared, &access, audit_log));
        let requests = Arc::new(RequestService::new(&shared, &access, &audit));
        let kv = KvService::new(&requests);
        let procedures = ProcedureService::new(&requests);
        let elements = ElementService::new(&requests);
        let listing = Arc::new(ListingService::new(&shared, &requests));
        let range_deletes = RangeDeleteService::new(&shared, &requests, &listing);
        let watches = Arc::new(WatchService::new(&shared, &access, &requests));
        let inspection = Arc::new(InspectionService::new(&shared, &requests));
        let broadcasts = BroadcastService::new(&shared, &access, &audit);
        let ring = Arc::new(RingService::new(&shared));
        let raft = Arc::new(RaftAdminService::new(&shared));
        let repairs = Arc::new(RepairService::new(&shared));
        let settings = Arc::new(SettingsService::new(&shared));
        let upgrades = Arc::new(UpgradeService::new(&shared));
        let enrollment = Arc::new(EnrollmentService::new(&shared, &access, &audit, &raft));
        let backups = Arc::new(BackupService::new(&shared, &access, &listing));
        let backup_schedules = Arc::new(BackupScheduler::new(&shared, &backups));
        let sources = ReportSources {
            access: Arc::clone(&access),
            audit: Arc::clone(&audit),
            watches: Arc::clone(&watches),
            ring: Arc::clone(&ring),
            upgrades: Arc::clone(&upgrades),
            enrollment: Arc::clone(&enrollment),
            backups: Arc::clone(&backups),
            backup_schedules: Arc::clone(&backup_schedules),
        };
        let reports = Arc::new(ReportService::new(&shared, sources));
        reports.serve_replica_surveys();
        let draining = Arc::new(DrainService::new(&shared, &watches, &reports));
        let SharedComponents { config, local, tasks, tls, clients, dispatcher, cluster, .. } =
            shared;
        Ok(Arc::new(Node {
            config,
            local,
            tasks,
            dispatcher,
            clients,
            tls,
            reports,
            backup_schedules,
            backups,
            enrollment,
            upgrades,
            settings,
            repairs,
            raft,
            ring,
            inspection,
            listing,
            range_deletes,
            kv,
            procedures,
            elements,
            draining,
            watches,
            broadcasts,
            requests,
            audit,
            access,
            cluster,
            close: Mutex::default(),
        }))
    }

    /// Returns the service for membership, readiness and the cluster metadata.
    pub fn cluster(&self) -> &ClusterService {
        &self.cluster
    }

    /// Returns the service for authentication, permissions, users and tokens.
    pub fn access(&self) -> &Arc<AccessService> {
        &self.access
    }

    /// Returns the service for audit events.
    pub fn audit(&self) -> &AuditService {
        &self.audit
    }

    /// Returns the service that admits and records all requests for data.
    pub fn requests(&self) -> &RequestService {
        &self.requests
    }

    /// Returns the service for key-value requests.
    pub fn kv(&self) -> &KvService {
        &self.kv
    }

    /// Returns the service for the elements of collections.
    pub fn elements(&self) -> &ElementService {
        &self.elements
    }

    /// Returns the service for calls to procedures.
    pub fn procedures(&self) -> &ProcedureService {
        &self.procedures
    }

    /// Returns the service for listing keys.
    pub fn listing(&self) -> &ListingService {
        &self.listing
    }

    /// Returns the service for deleting ranges of keys.
    pub fn range_deletes(&self) -> &RangeDeleteService {
        &self.range_deletes
    }

    /// Returns the service for watches.
    pub fn watches(&self) -> &WatchService {
        &self.watches
    }

    /// Returns the service for publishing messages to subscribers on all nodes.
    pub fn broadcasts(&self) -> &BroadcastService {
        &self.broadcasts
    }

    /// Returns the service for locating and inspecting a key's replicas.
    pub fn inspection(&self) -> &InspectionService {
        &self.inspection
    }

    /// Returns the service for draining and resuming the node.
    pub fn draining(&self) -> &DrainService {
        &self.draining
    }

    /// Returns the service for ring changes.
    pub fn ring(&self) -> &RingService {
        &self.ring
    }

    /// Returns the service for the administration of Raft groups.
    pub fn raft(&self) -> &RaftAdminService {
        &self.raft
    }

    /// Returns the service for repairs that an operator requests.
    pub fn repairs(&self) -> &RepairService {
        &self.repairs
    }

    /// Returns the service for listing and changing settings.
    pub fn settings(&self) -> &SettingsService {
        &self.settings
    }

    /// Returns the service for rolling upgrades.
    pub fn upgrades(&self) -> &UpgradeService {
        &self.upgrades
    }

    /// Returns the service for join tokens and node certificates.
    pub fn enrollment(&self) -> &EnrollmentService {
        &self.enrollment
    }

    /// Returns the service for backups and restores.
    pub fn backups(&self) -> &BackupService {
        &self.backups
    }

    /// Returns the service for scheduled backups.
    pub fn backup_schedules(&self) -> &Arc<BackupScheduler> {
        &self.backup_schedules
    }

    /// Returns the service for status reports and metrics.
    pub fn reports(&self) -> &Arc<ReportService> {
        &self.reports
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
            attached.handoff.flush(&*self.dispatcher).await;
        }
        self.local.flush_and_close_wal().await;
        OptionFuture::from(self.audit.log().map(|audit| audit.close())).await;
    }

    /// Aborts all tasks without flushing anything, as a crash would.
    pub fn abort(&self) {
        self.tasks.abort();
    }
}
