//! Shows the settings of this node, and changes those that can change while it runs.

use crate::config::running::{Refused, RunningSettings, SettingView};
use crate::node::service::Node;
use crate::protocol::kv::RequestError;

impl Node {
    /// The setting of this name, or all settings.
    pub(crate) fn list_settings(
        &self,
        name: Option<&str>,
    ) -> Result<Vec<SettingView>, RequestError> {
        self.running_settings()?.show(name).map_err(invalid)
    }

    /// Gives a setting a value until the process ends, or without one its value from the start.
    /// Returns the setting as it is now, and its value before.
    pub(crate) fn change_setting(
        &self,
        name: &str,
        value: Option<&str>,
    ) -> Result<(SettingView, String), RequestError> {
        let changed = self.running_settings()?.change(name, value, &self.local.live);
        let (setting, before) = changed.map_err(invalid)?;
        let SettingView { name, value, .. } = &setting;
        tracing::warn!(setting = name, before, value, "a setting was changed");
        // Hinted handoff may sleep for as long as its former rate demands.
        if let Some(attached) = self.dispatcher.attached.get() {
            attached.handoff.woken.notify_one();
        }
        Ok((setting, before))
    }

    fn running_settings(&self) -> Result<&RunningSettings, RequestError> {
        let reason = "this node is part of another program, which keeps its settings";
        self.settings.get().ok_or_else(|| RequestError::Rejected { reason: reason.to_owned() })
    }
}

fn invalid(Refused { field, problem }: Refused) -> RequestError {
    RequestError::invalid(field, problem)
}
