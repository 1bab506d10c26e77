use std::net::SocketAddr;

use coterie_core::types::{NodeId, PartitionId, Token};

use super::*;

fn loopback_address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

#[test]
fn owners_convert_to_proto() {
    let owner = PreferenceListEntryView {
        node_id: NodeId(0xa),
        name: "n1".to_owned(),
        role: "fallback",
        state: "down".to_owned(),
        client_address: loopback_address(2),
        region: "eu".to_owned(),
    };
    let proto: v1::OwnersResponse = KeyOwners {
        key: "k".into(),
        token: Token(u64::MAX),
        partition: PartitionId(7),
        group: None,
        owners: vec![owner],
    }
    .to_proto();
    let owner = v1::Owner {
        node_id: "000000000000000a".to_owned(),
        name: "n1".to_owned(),
        role: "fallback".to_owned(),
        state: "down".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
        region: "eu".to_owned(),
    };
    assert_eq!((proto.key.as_str(), proto.ring_token, proto.partition), ("k", u64::MAX, 7));
    assert_eq!(proto.owners, [owner]);
}

#[test]
fn empty_ring_change_is_rejected() {
    let error = check_ring_change(&v1::RingChange::default()).unwrap_err();
    assert!(error.to_string().contains("join"), "{error}");
    let non_empty = v1::RingChange { remove: vec!["n".to_owned()], ..Default::default() };
    assert!(check_ring_change(&non_empty).is_ok());
}
