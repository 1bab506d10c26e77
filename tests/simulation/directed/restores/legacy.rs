//! Upgrades of clusters in whose system group version 0.1.0 has logged a restore.

use std::sync::Arc;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::backups::{BackupCommand, RestoreTarget};
use coterie_core::kv::RequestError;
use coterie_core::planted::PlantedBug;
use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::{Fixture, KEYSPACE, LWW, NEW, OLD, SPEC, options, put};
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::requests::NodeClient;
use crate::run::run_in_virtual_time;
use crate::strong;

const FIRST_VERSION: ProtocolVersion = ProtocolVersion(1);
const RUN: u64 = 7;

impl Fixture {
    /// Returns a cluster with the first protocol version, whose keyspace is closed for a restore. Only
    /// a repair raises its reap floors.
    async fn with_unfinished_restore() -> Fixture {
        let spec = ClusterSpec { repair_mode: RepairMode::ReapingWithoutAntiEntropy, ..SPEC };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        (0..SPEC.machines).for_each(|it| cluster.set_max_protocol_version(it, FIRST_VERSION));
        let fixture = Fixture::on(cluster, LWW).await;
        fixture.write_all_keys(0, put(OLD)).await;
        fixture.back_up("full").await;
        let mut target = RestoreTarget::new(strong::keyspace(&fixture.cluster, KEYSPACE));
        target.overwrite = true;
        let backup = "full".to_owned();
        fixture.log(BackupCommand::Restore { backup, keyspaces: vec![target], run: RUN }).await;
        fixture
    }

    async fn log(&self, command: BackupCommand) {
        self.node(0).cluster.propose(SystemCommand::Backup(command)).await.expect("committed");
    }

    /// Restarts all nodes with the newest version, and checks that the upgrade is not finalized.
    async fn upgrade_without_finalizing(&self) {
        self.cluster.shut_down();
        for machine in 0..SPEC.machines {
            self.cluster.set_max_protocol_version(machine, ProtocolVersion::NEWEST);
            self.cluster.start_node(machine);
        }
        self.sleep(60).await;
        assert_eq!(self.version(), FIRST_VERSION);
        let error = self.run(self.replace("full")).await.expect_err("the upgrade is not finalized");
        assert!(error.to_string().contains("upgrade"), "{error}");
    }

    fn version(&self) -> ProtocolVersion {
        self.node(0).cluster.system_state().expect("the node has started").version()
    }

    async fn assert_upgrade_completes(&self) {
        self.wait_for("the upgrade", || self.version() == ProtocolVersion::NEWEST).await;
        self.write_all_keys(1, put(NEW)).await;
        self.run(self.replace("full")).await.expect("all nodes are up");
        assert!(self.all_keys_are(Some(OLD)).await);
    }
}

#[test]
fn unfinished_restore_keeps_its_keyspace_closed_and_holds_up_the_upgrade() {
    assert_detects_planted_bug(PlantedBug::RestoringKeyspaceServed, async || {
        let fixture = Fixture::with_unfinished_restore().await;
        fixture.upgrade_without_finalizing().await;
        let read = fixture.node(1).get("k0".into(), options()).await;
        let abort =
            BackupRequest { action: BackupAction::AbortRestore.into(), ..fixture.restore("") };
        fixture.run(abort).await.expect("all nodes are up");
        fixture.assert_upgrade_completes().await;
        fixture.finish(matches!(read, Err(RequestError::KeyspaceRestoring { .. })))
    });
}

#[test]
fn missed_owner_holds_up_the_upgrade_until_it_is_repaired() {
    run_in_virtual_time(async {
        let fixture = Fixture::with_unfinished_restore().await;
        let keyspace = strong::keyspace(&fixture.cluster, KEYSPACE).id;
        let nodes = [fixture.cluster.node_ids()[&2]].into();
        let latest_ms = fixture.cluster.true_wall_ms();
        fixture.log(BackupCommand::SkipOwners { keyspace, nodes, latest_ms }).await;
        fixture.log(BackupCommand::Restored { keyspaces: [keyspace].into(), run: RUN }).await;
        fixture.upgrade_without_finalizing().await;
        assert!(fixture.all_keys_are(Some(OLD)).await);
        for node in fixture.cluster.running_nodes() {
            node.repairs.start_repair(None, None, Default::default()).expect("the repair starts");
        }
        fixture.assert_upgrade_completes().await;
        fixture.finish(());
    });
}
