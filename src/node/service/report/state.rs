//! The components that the parts of a report are read from.

use std::sync::Arc;

use coterie_net::connections::PortConnections;
use coterie_net::tls::NodeTls;
use parking_lot::Mutex;

use crate::config::Config;
use crate::context::tasks::NodeTasks;
use crate::dispatcher::Dispatcher;
use crate::overview::events::EventLog;
use crate::overview::load::LoadHistory;
use crate::overview::tasks::TaskTracker;
use crate::replica::LocalNode;
use crate::replica::sizes::SizeEstimator;
use crate::replica::usage_scan::UsageScanner;
use crate::service::access::AccessService;
use crate::service::audit::AuditService;
use crate::service::backup::BackupService;
use crate::service::backup::schedules::BackupScheduler;
use crate::service::cluster::ClusterService;
use crate::service::enrollment::EnrollmentService;
use crate::service::ring_admin::RingService;
use crate::service::upgrade::UpgradeService;
use crate::service::watch::WatchService;

/// The services whose state appears in the reports.
pub(crate) struct ReportSources {
    pub(crate) access: Arc<AccessService>,
    pub(crate) audit: Arc<AuditService>,
    pub(crate) watches: Arc<WatchService>,
    pub(crate) ring: Arc<RingService>,
    pub(crate) upgrades: Arc<UpgradeService>,
    pub(crate) enrollment: Arc<EnrollmentService>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) backup_schedules: Arc<BackupScheduler>,
}

/// Builds this node's report, the cluster overview and the metrics.
pub struct ReportService {
    pub(super) config: Arc<Config>,
    pub(super) local: Arc<LocalNode>,
    pub(super) tasks: Arc<NodeTasks>,
    pub(super) tls: Arc<NodeTls>,
    pub(super) clients: Arc<PortConnections>,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) sizes: Arc<SizeEstimator>,
    pub(super) usage_scanner: Arc<UsageScanner>,
    pub(super) events: Arc<EventLog>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) sources: ReportSources,
    pub(super) samples: Mutex<Samples>,
}

/// Recent samples of the node's counters, and the progress of its long-running tasks.
#[derive(Default)]
pub(super) struct Samples {
    pub(super) history: LoadHistory,
    pub(super) tracker: TaskTracker,
}
