//! The machines and their network, and the administrator's view of them over HTTPS.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coterie_net::tls::public::{http_client_builder, trusted_ca_certificates};
use coterie_test_support::harness::{HTTP_TIMEOUT, run_http_exchange};
use coterie_test_support::network::RegionNetwork;
use parking_lot::Mutex;
use serde_json::Value;

use crate::access::REGIONS;
use crate::machine::{Machine, new_key, write_secret};
use crate::timeline::Timeline;

/// How long a procedure waits for a condition or retries a failed command, even during a fault.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(240);

const MACHINES_PER_REGION: usize = 2;

pub(crate) struct SoakCluster {
    /// Holds the data directories, logs, keys and backups.
    pub(crate) dir: PathBuf,
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: RegionNetwork,
    pub(crate) timeline: Arc<Timeline>,
    session: Mutex<Option<Session>>,
}

#[derive(Clone)]
struct Session {
    client: reqwest::Client,
    token: String,
}

impl SoakCluster {
    /// Prepares the machines without starting any node.
    pub(crate) fn prepare(
        dir: &Path,
        planted_bug: Option<&str>,
        timeline: Arc<Timeline>,
    ) -> Result<Self> {
        write_secret(&dir.join("backup.key"), &new_key()?)?;
        let network = RegionNetwork::create(REGIONS.len() as u8);
        let machines = (0..MACHINES_PER_REGION * REGIONS.len())
            .map(|index| Machine::new(dir, index, &network, planted_bug, timeline.clone()))
            .collect::<Result<_>>()?;
        Ok(SoakCluster {
            dir: dir.to_owned(),
            machines,
            network,
            timeline,
            session: Mutex::new(None),
        })
    }

    /// Returns the machines whose nodes are running or paused.
    pub(crate) fn running(&self) -> Vec<&Machine> {
        self.machines.iter().filter(|machine| machine.pid().is_some()).collect()
    }

    /// Reads `ca.pem` and `admin.token` for all further requests.
    pub(crate) fn load_credentials(&self) -> Result<()> {
        let ca = self.dir.join("ca.pem").display().to_string();
        let roots = trusted_ca_certificates(Some(ca), "ca.pem")?;
        let client = http_client_builder(roots).no_proxy().build()?;
        let token = std::fs::read_to_string(self.dir.join("admin.token"))?;
        *self.session.lock() = Some(Session { client, token });
        Ok(())
    }

    /// Sends a request with an empty body, and fails unless the response has the status 200.
    pub(crate) fn request(&self, machine: &Machine, method: &str, path: &str) -> Result<String> {
        let session = self.session.lock().clone().context("the cluster has no administrator")?;
        let url = format!("https://{}{path}", machine.address);
        let request = session.client.request(method.parse()?, url).bearer_auth(&session.token);
        let reply = run_http_exchange(HTTP_TIMEOUT, async move {
            let response = request.send().await?;
            Ok((response.status(), response.text().await?))
        });
        let (status, body) = reply.with_context(|| machine.name.clone())?;
        ensure!(status == 200, "{}: {status} {}", machine.name, body.trim());
        Ok(body)
    }

    pub(crate) fn get_json(&self, machine: &Machine, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.request(machine, "GET", path)?)?)
    }

    /// Fails unless `machine` reports that the cluster is OK, apart from the `ignored` findings.
    ///
    /// The reminder after a CA rotation never counts. It lasts for a week, and would explain every
    /// error in the rest of the run. Slow nodes depend on the host, and are recorded as slowdowns.
    pub(crate) fn check_ok(&self, machine: &Machine, ignored: &[&str]) -> Result<()> {
        let overview = self.get_json(machine, "/v1/admin/overview")?;
        for finding in elements(&overview["findings"]) {
            let kind = finding["kind"].as_str().unwrap_or_default();
            let is_slowdown = matches!(kind, "slow" | "disk_slow");
            if is_slowdown {
                let now = self.timeline.now();
                self.timeline.records().slowdowns.push(now);
            }
            let is_ignored = is_slowdown || kind == "ca_rotation" || ignored.contains(&kind);
            ensure!(is_ignored, "{} reports {kind}: {}", machine.name, finding["text"]);
        }
        let is_available = matches!(overview["health"].as_str(), Some("ok" | "warning"));
        ensure!(is_available, "{} reports unavailable keys", machine.name);
        Ok(())
    }

    pub(crate) fn wait_ready(&self, machine: &Machine) -> Result<()> {
        self.timeline.wait_for(&format!("{} is ready", machine.name), STEP_TIMEOUT, || {
            self.request(machine, "GET", "/readyz").map(drop)
        })
    }
}

/// Returns the elements of a JSON array, or none if the field is absent.
pub(crate) fn elements(array: &Value) -> &[Value] {
    array.as_array().map(Vec::as_slice).unwrap_or_default()
}
