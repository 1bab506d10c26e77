//! A workload's access to the cluster, the clock and the timeline.

use std::sync::Arc;
use std::time::Duration;

use coterie_client::{Client, ClientError, Keyspace, Outcome};
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;
use tempfile::NamedTempFile;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::{Failure, PROGRESS_TIMEOUT};
use crate::access::{Access, REGIONS};
use crate::timeline::{OPEN_END, Rollback, Timeline};

/// What a client knows about the effect of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Applied,
    Rejected,
    Unknown,
}

impl Effect {
    pub(super) fn of<T>(result: &Result<T, ClientError>) -> Effect {
        match result {
            Ok(_) => Effect::Applied,
            Err(error) if error.outcome() == Outcome::Unknown => Effect::Unknown,
            Err(_) => Effect::Rejected,
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure::Transient(describe(&error))
    }
}

pub(super) fn describe(error: &ClientError) -> String {
    format!("{}: {error} ({})", error.code(), error.outcome())
}

/// One client in each region. They are kept until the operator changes `access`.
#[derive(Clone)]
struct Clients {
    access: Access,
    by_region: Vec<Client>,
}

impl Clients {
    fn connect(runtime: &Runtime, access: Access) -> Clients {
        let _guard = runtime.enter();
        let ca = NamedTempFile::new().expect("create a file for the CA");
        std::fs::write(&ca, &access.ca).expect("write the CA");
        let connect = |region| {
            let nodes = access.endpoints.iter().map(|endpoint| endpoint.client.to_string());
            let builder = Client::builder().nodes(nodes).region(region);
            builder.ca(ca.path()).token(&access.token).connect().expect("valid client settings")
        };
        Clients { by_region: REGIONS.map(connect).into(), access }
    }
}

/// The state that all workloads share.
pub(super) struct Environment {
    timeline: Arc<Timeline>,
    access: watch::Receiver<Access>,
    clients: Mutex<Clients>,
    runtime: Runtime,
}

impl Environment {
    pub(super) fn new(timeline: Arc<Timeline>, access: watch::Receiver<Access>) -> Environment {
        let runtime =
            Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
        let clients = Mutex::new(Clients::connect(&runtime, access.borrow().clone()));
        Environment { timeline, access, clients, runtime }
    }
}

/// The environment as one workload uses it.
pub(super) struct Context {
    pub(super) name: &'static str,
    pub(super) keyspace_name: &'static str,
    pub(super) rng: SimRng,
    /// When the workload was created. No progress is expected before this time.
    created: Duration,
    /// The number of rollbacks that the workload's model allows for.
    applied_rollbacks: usize,
    clients: Clients,
    environment: Arc<Environment>,
}

impl Context {
    pub(super) fn new(
        environment: Arc<Environment>,
        name: &'static str,
        keyspace_name: &'static str,
        rng: SimRng,
    ) -> Context {
        let clients = environment.clients.lock().clone();
        let created = environment.timeline.now();
        Context { name, keyspace_name, rng, created, applied_rollbacks: 0, clients, environment }
    }

    pub(super) fn timeline(&self) -> &Arc<Timeline> {
        &self.environment.timeline
    }

    pub(super) fn runtime(&self) -> &Runtime {
        &self.environment.runtime
    }

    pub(super) fn now(&self) -> Duration {
        self.timeline().now()
    }

    pub(super) fn access(&self) -> &Access {
        &self.clients.access
    }

    /// Replaces the clients if the operator has published new addresses or credentials.
    pub(super) fn refresh_clients(&mut self) {
        let mut shared = self.environment.clients.lock();
        let access = self.environment.access.borrow().clone();
        if shared.access != access {
            *shared = Clients::connect(&self.environment.runtime, access);
        }
        self.clients.clone_from(&shared);
    }

    /// Returns the client of a random region.
    pub(super) fn client(&mut self) -> &Client {
        &self.clients.by_region[self.rng.random_index(REGIONS.len())]
    }

    /// Returns the workload's keyspace, through the client of a random region.
    pub(super) fn keyspace(&mut self) -> Keyspace {
        let name = self.keyspace_name;
        self.client().keyspace(name)
    }

    /// Sends a request, and records it as an operation. A failed condition counts as a success.
    pub(super) async fn send<T>(
        &self,
        request: impl IntoFuture<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let started = self.now();
        let result = request.await;
        match &result {
            Ok(_) | Err(ClientError::ConditionFailed { .. }) => self.record(started, None),
            Err(error) => self.record(started, Some(describe(error))),
        }
        result
    }

    /// The blocking form of [`Context::send`].
    pub(super) fn call<T>(
        &self,
        request: impl IntoFuture<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.runtime().block_on(self.send(request))
    }

    pub(super) fn record(&self, started: Duration, error: Option<String>) {
        self.timeline().record_operation(self.name, started, error);
    }

    pub(super) fn report_violation(&self, message: &str) {
        self.timeline().report_violation(self.name, message);
    }

    pub(super) fn has_succeeded(&self) -> bool {
        let records = self.timeline().records();
        records.operations.iter().any(|call| call.workload == self.name && call.error.is_none())
    }

    /// Returns whether the cluster has been healthy for a total of [`PROGRESS_TIMEOUT`] after `since`.
    pub(super) fn is_overdue(&self, since: Duration) -> bool {
        let since = since.max(self.created);
        let records = self.timeline().records();
        let recent = records.health.windows(2).rev().take_while(|pair| pair[0].at >= since);
        let healthy = recent.filter(|pair| pair.iter().all(|sample| sample.problem.is_none()));
        healthy.map(|pair| pair[1].at.saturating_sub(pair[0].at)).sum::<Duration>()
            > PROGRESS_TIMEOUT
    }

    /// Returns the rollbacks that affect the workload's keyspace.
    pub(super) fn rollbacks(&self) -> Vec<Rollback> {
        let mut rollbacks = self.timeline().rollbacks();
        rollbacks.retain(|rollback| {
            rollback.keyspace.as_deref().is_none_or(|name| name == self.keyspace_name)
        });
        rollbacks
    }

    /// Returns whether a rollback has begun that the model does not allow for yet. If this is false
    /// after a read, the read must agree with the model.
    pub(super) fn is_rolling_back(&self) -> bool {
        self.rollbacks().len() > self.applied_rollbacks
    }

    /// Returns the next rollback that the model must allow for, if it has ended.
    pub(super) fn take_ended_rollback(&mut self) -> Option<Rollback> {
        let next = self.rollbacks().into_iter().nth(self.applied_rollbacks);
        let ended = next.filter(|rollback| rollback.period.end != OPEN_END)?;
        self.applied_rollbacks += 1;
        Some(ended)
    }
}
