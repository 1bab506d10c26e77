//! The components from which the services are created.

use std::sync::Arc;

use coterie_net::connections::PortConnections;
use coterie_net::tls::NodeTls;

use crate::config::Config;
use crate::context::tasks::NodeTasks;
use crate::dispatcher::Dispatcher;
use crate::overview::events::EventLog;
use crate::replica::LocalNode;
use crate::replica::sizes::SizeEstimator;
use crate::service::cluster::ClusterService;

/// The components from which the services are built. Each service keeps only those that it uses.
pub(crate) struct SharedComponents {
    pub(super) config: Arc<Config>,
    pub(super) local: Arc<LocalNode>,
    pub(super) tasks: Arc<NodeTasks>,
    pub(super) tls: Arc<NodeTls>,
    pub(super) clients: Arc<PortConnections>,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) sizes: Arc<SizeEstimator>,
    pub(super) events: Arc<EventLog>,
    pub(super) cluster: Arc<ClusterService>,
}
