//! Lists this node's settings, and changes those that can be changed at runtime.

use std::sync::{Arc, OnceLock};

use coterie_core::kv::RequestError;
use coterie_proto::v1::Setting;

use crate::config::load::SettingSource;
use crate::config::replication::format_quorum;
use crate::config::running::RunningSettings;
use crate::replica::LocalNode;
use crate::service::cluster::ClusterService;

/// Lists and changes the node's settings.
pub struct SettingsService {
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
    /// The source of each setting, and the changes made to settings at runtime. Set only if the
    /// node was started by `coterie serve`.
    pub(super) running: OnceLock<RunningSettings>,
}

impl SettingsService {
    /// Makes the settings of a server available for listing and changing. Only the first call has
    /// an effect.
    pub fn install(&self, settings: RunningSettings) {
        self.running.get_or_init(|| settings);
    }

    /// Returns the named setting, or all settings if `name` is `None`.
    pub fn list_settings(&self, name: Option<&str>) -> Result<Vec<Setting>, RequestError> {
        let mut views = self.running_settings()?.setting_views(name)?;
        for view in &mut views {
            if let Some(value) = self.cluster_value(&view.name).filter(|value| *value != view.value)
            {
                view.value = value;
                view.source = SettingSource::Cluster.name().to_owned();
                view.origin.clear();
            }
        }
        Ok(views)
    }

    /// Returns the value of a setting that the cluster stores. Returns `None` for other settings,
    /// and until this node has joined.
    fn cluster_value(&self, name: &str) -> Option<String> {
        let topology = self.cluster.attached()?.topology.load();
        let placement = topology.default_placement();
        let replication = placement.replication;
        match name {
            "partitions" => Some(self.local.identity.get().cluster?.partitions.to_string()),
            "replication-factor" => Some(replication.factor.to_string()),
            "read-quorum" => Some(format_quorum(placement.read_level, replication.read_quorum)),
            "write-quorum" => Some(format_quorum(placement.write_level, replication.write_quorum)),
            _ => None,
        }
    }

    /// Overrides a setting until the process exits, or resets it to its startup value if `value` is
    /// `None`. Returns the updated setting and its previous value.
    pub fn change_setting(
        &self,
        name: &str,
        value: Option<&str>,
    ) -> Result<(Setting, String), RequestError> {
        let (setting, before) =
            self.running_settings()?.set_or_reset(name, value, &self.local.live)?;
        let Setting { name, value, .. } = &setting;
        tracing::warn!(setting = name, before, value, "setting changed");
        // Wake the hinted handoff task in case its rate limit changed. It may be sleeping for a
        // duration that was computed from the old rate.
        if let Some(attached) = self.cluster.attached() {
            attached.quorum.handoff.wakeup.notify_one();
        }
        Ok((setting, before))
    }

    /// Returns the settings of the running server, or an error if the node is embedded in another
    /// program.
    fn running_settings(&self) -> Result<&RunningSettings, RequestError> {
        let reason = "settings are not available: this node is embedded in another application, which \
             manages them";
        self.running.get().ok_or_else(|| RequestError::Rejected { reason: reason.to_owned() })
    }
}
