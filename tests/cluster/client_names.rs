//! The client has its own enums for levels, modes and outcomes. Their names must match the node's.

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::Outcome;
use coterie_core::types::level::Level;

#[test]
fn client_knows_every_name_that_nodes_use() {
    for level in Level::ALL {
        let parsed = level.name().parse::<coterie_client::Level>().expect("a level");
        assert_eq!(format!("{parsed:?}"), format!("{level:?}"));
    }
    for mode in Mode::ALL {
        let parsed = coterie_client::Mode::named(mode.name()).expect("a mode");
        assert_eq!(format!("{parsed:?}"), format!("{mode:?}"));
    }
    for outcome in Outcome::ALL {
        let parsed = coterie_client::Outcome::named(outcome.name()).expect("an outcome");
        assert_eq!(format!("{parsed:?}"), format!("{outcome:?}"));
    }
}
