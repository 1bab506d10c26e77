//! Methods of the messages that report the state of a cluster.

use std::fmt;

use crate::v1::{Activity, NodeReport, Overview, Quorums};

impl NodeReport {
    /// Returns whether the node serves requests.
    pub fn is_ready(&self) -> bool {
        self.serving.as_ref().is_some_and(|serving| serving.ready)
    }

    /// Returns why the node is not ready. If the node is ready, returns a problem that does not
    /// prevent it from serving, or an empty string.
    pub fn serving_reason(&self) -> &str {
        self.serving.as_ref().map_or("", |serving| &serving.reason)
    }
}

impl Overview {
    /// Returns whether the responding node belongs to a cluster in which every partition is
    /// readable and writable.
    pub fn is_fully_available(&self) -> bool {
        self.quorums.as_ref().is_some_and(Quorums::is_fully_available)
    }
}

impl Quorums {
    /// Returns whether every partition is readable and writable.
    pub fn is_fully_available(&self) -> bool {
        self.readable.min(self.writable) == self.partitions
    }

    /// Describes how many partitions are readable and writable. The `Display` implementation also
    /// names the missing replicas.
    pub fn summary(&self) -> String {
        let Quorums { partitions, readable, writable, .. } = *self;
        if self.is_fully_available() {
            return format!("all {partitions} partitions are readable and writable at QUORUM");
        }
        let verb = |count| if count == 1 { "is" } else { "are" };
        format!(
            "{readable} of {partitions} partitions {} readable and {writable} {} writable at QUORUM",
            verb(readable),
            verb(writable)
        )
    }
}

impl fmt::Display for Quorums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        match self.missing.as_slice() {
            [] => Ok(()),
            missing => write!(f, "; missing: {}", missing.join(", ")),
        }
    }
}

impl Activity {
    /// Creates the status of the background activity `name`.
    pub fn new(name: &str, state: &str, detail: String) -> Activity {
        Activity { name: name.to_owned(), state: state.to_owned(), detail }
    }
}
