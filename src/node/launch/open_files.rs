//! Divides the process's open file limit between client connections and everything else.

use std::sync::Arc;

use coterie_net::connections::PortConnections;
use coterie_storage::lsm::max_open_tables;

use crate::topology::TopologyCell;

/// Number of file descriptors that are reserved and cannot be used for client connections. The
/// reserve covers storage, compactions and listening sockets, the first
/// [`MEMBERS_IN_RESERVE`] members, and some for operators' connections. Together with the open LSM
/// tables, it takes at most half of the open file limit.
const RESERVED_FILES: usize = 256;

const MEMBERS_IN_RESERVE: usize = 16;

/// The descriptors that are reserved for each further member: one for its peer stream, and one for
/// a request for cluster information or a reconnect.
const FILES_PER_MEMBER: usize = 2;

/// Clients keep at least this fraction of the open file limit, however large the cluster is.
const MIN_CLIENT_SHARE_DIVISOR: usize = 8;

/// Derives the limit on client connections from the open file limit and the size of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenFileBudget {
    files: usize,
    /// The value of `--max-connections`.
    max_connections: usize,
}

impl OpenFileBudget {
    /// Raises the open file limit as far as possible, and returns the resulting budget.
    pub(super) fn raise_limit(max_connections: usize) -> OpenFileBudget {
        let files = rlimit::increase_nofile_limit(u64::MAX).unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot raise the open file limit; the node may run out of file descriptors with \
                 many clients, so check `ulimit -n`"
            );
            u64::MAX
        });
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        let budget = OpenFileBudget { files, max_connections };
        budget.log_if_lowered(max_connections, budget.client_connection_limit(0));
        budget
    }

    /// Returns the number of client connections that fit in a cluster with this many members.
    pub(super) fn client_connection_limit(self, members: usize) -> usize {
        let for_members = members.saturating_sub(MEMBERS_IN_RESERVE) * FILES_PER_MEMBER;
        let reserved =
            (RESERVED_FILES + max_open_tables(self.files)).min(self.files / 2) + for_members;
        let available = self.files.saturating_sub(reserved);
        available.max(self.files / MIN_CLIENT_SHARE_DIVISOR).min(self.max_connections)
    }

    /// Adjusts the client port's connection limit whenever the number of members changes.
    pub(super) async fn follow_member_count(
        self,
        topology: Arc<TopologyCell>,
        clients: Arc<PortConnections>,
    ) {
        loop {
            let members = topology.load().members.len();
            let limit = self.client_connection_limit(members);
            self.log_if_lowered(clients.limit(), limit);
            clients.set_limit(limit);
            topology.wait_until(|latest| latest.members.len() != members).await;
        }
    }

    fn log_if_lowered(self, before: usize, after: usize) {
        if after < before {
            tracing::info!(
                files = self.files,
                max_connections = after,
                "lowering the connection limit to fit the open file limit"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_take_descriptors_from_clients_only_if_the_limit_is_low() {
        let limits = |files| {
            let budget = OpenFileBudget { files, max_connections: 4096 };
            [3, 16, 300, 900].map(|members| budget.client_connection_limit(members))
        };
        assert_eq!(limits(1024), [640, 640, 128, 128]);
        assert_eq!(limits(2048), [1536, 1536, 968, 256]);
        assert_eq!(limits(65_536), [4096; 4]);
    }
}
