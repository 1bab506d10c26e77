//! The components that the parts of a report are read from.

use std::sync::Arc;

use coterie_net::connections::PortConnections;
use coterie_net::tls::NodeTls;
use parking_lot::Mutex;

use crate::config::Config;
use crate::context::workers::Workers;
use crate::dispatcher::Dispatcher;
use crate::overview::events::EventLog;
use crate::overview::load::LoadHistory;
use crate::overview::tasks::TaskTracker;
use crate::replica::LocalNode;
use crate::replica::sizes::SizeEstimator;
use crate::service::access::AccessService;
use crate::service::audit::AuditService;
use crate::service::backup::BackupService;
use crate::service::backup::schedules::BackupScheduler;
use crate::service::cluster::ClusterService;
use crate::service::enrollment::EnrollmentService;
use crate::service::upgrade::UpgradeService;
use crate::service::watch::WatchService;

/// Builds this node's report, the cluster overview and the metrics.
pub struct ReportService {
    pub(crate) config: Arc<Config>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) workers: Arc<Workers>,
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) clients: Arc<PortConnections>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) sizes: Arc<SizeEstimator>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) cluster: Arc<ClusterService>,
    pub(crate) access: Arc<AccessService>,
    pub(crate) audit: Arc<AuditService>,
    pub(crate) watches: Arc<WatchService>,
    pub(crate) upgrades: Arc<UpgradeService>,
    pub(crate) enrollment: Arc<EnrollmentService>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) backup_schedules: Arc<BackupScheduler>,
    pub(crate) samples: Mutex<Samples>,
}

/// Recent samples of the node's counters, and the progress of its long-running tasks.
#[derive(Default)]
pub(crate) struct Samples {
    pub(super) history: LoadHistory,
    pub(super) tracker: TaskTracker,
}
