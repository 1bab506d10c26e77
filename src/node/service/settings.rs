//! Lists this node's settings, and changes those that can be changed at runtime.

use crate::config::running::{RunningSettings, SettingError, SettingView};
use crate::node::service::Node;
use crate::protocol::kv::RequestError;

impl Node {
    /// Returns the named setting, or all settings if `name` is `None`.
    pub(crate) fn list_settings(
        &self,
        name: Option<&str>,
    ) -> Result<Vec<SettingView>, RequestError> {
        self.running_settings()?.setting_views(name).map_err(invalid_setting_error)
    }

    /// Overrides a setting until the process exits, or resets it to its startup value if `value` is
    /// `None`. Returns the updated setting and its previous value.
    pub(crate) fn change_setting(
        &self,
        name: &str,
        value: Option<&str>,
    ) -> Result<(SettingView, String), RequestError> {
        let changed = self.running_settings()?.set_or_reset(name, value, &self.local.live);
        let (setting, before) = changed.map_err(invalid_setting_error)?;
        let SettingView { name, value, .. } = &setting;
        tracing::warn!(setting = name, before, value, "setting changed");
        // Wake the hinted handoff task in case its rate limit changed. It may be sleeping for a
        // duration that was computed from the old rate.
        if let Some(attached) = self.dispatcher.attached.get() {
            attached.handoff.wakeup.notify_one();
        }
        Ok((setting, before))
    }

    /// Returns the settings of the running server, or an error if the node is embedded in another
    /// program.
    fn running_settings(&self) -> Result<&RunningSettings, RequestError> {
        let reason = "settings are not available: this node is embedded in another application, which \
             manages them";
        self.settings.get().ok_or_else(|| RequestError::Rejected { reason: reason.to_owned() })
    }
}

fn invalid_setting_error(SettingError { field, reason }: SettingError) -> RequestError {
    RequestError::invalid_field(field, reason)
}
