//! The cluster's built-in certificate authority (CA), which issues node certificates, and CA
//! rotation.
//!
//! The system group (the Raft group for cluster metadata) stores the CA certificates, and its
//! voters hold the private keys. Membership changes never change the CA, because every client would
//! need the new certificate. A former voter may have kept the key, but members authenticate each
//! other by recorded public keys, so the CA key alone grants no access to the cluster. An operator
//! who no longer trusts a holder of the key requests a rotation:
//!
//! 1. A new CA starts signing immediately. The previous CA cross-signs the new CA's certificate, so
//!    that members that know only the previous CA also trust certificates from the new one.
//! 2. Once every member has a certificate from the new CA, members stop trusting the previous CA.
//!    The previous CA's key can then no longer be used to impersonate a member to other members.
//! 3. Clients may know only the previous CA, so nodes keep presenting the cross-certificate for a
//!    week. A client that fetches the CA certificates from a node in that time switches to the new
//!    CA.
//!
//! A new rotation may start at any time, even while one is in progress.
//!
//! Invariants: members trust each other even if some have not applied the latest changes to the CA
//! state. A client that misses a rotation can still connect for a week after that rotation.
//!
//! Until step 2 of a rotation is complete, an attacker with both the old CA key and a member's
//! `node.pem` can impersonate that member.
//!
//! Each rotation adds two certificates to the chain until a week passes without one: Java's default
//! limit is exceeded after four rotations, and a saved login that has missed more than six must log
//! in again. A client that already trusts only the new CA rejects nodes that have not renewed yet.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// How long after a CA rotation clients that trust only the previous CA can still connect: one
/// week.
const OVERLAP_MS: u64 = 7 * 24 * 3600 * 1000;

/// The last line of a PEM certificate.
pub const PEM_CERTIFICATE_END: &str = "-----END CERTIFICATE-----\n";

/// The trusted CAs, and the nodes that hold the signing key. Certificates are stored as
/// concatenated PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaState {
    /// The number of changes to this state so far. To detect concurrent changes, a new state is
    /// accepted only if its revision is exactly one above the current one.
    pub revision: u64,
    /// The certificate of the CA that currently issues node certificates. Empty if the built-in CA
    /// is not used because the operator provides the node certificates.
    pub current: String,
    /// The certificate of the previous CA. It is kept until every member has a certificate from the
    /// current CA, and is empty after that.
    previous: String,
    /// The certification path from the current CA to the oldest one that clients may still trust:
    /// the cross-certificates, newest first, and then that CA's own certificate. In a
    /// cross-certificate, an older CA signs the key of a newer one.
    cross_certs: String,
    /// The certificates of earlier CAs that clients may still trust, newest first.
    earlier_certs: String,
    /// When the current CA was created, in Unix milliseconds.
    created_ms: u64,
    /// The nodes that received the current CA's private key. An empty set means that an operator
    /// has requested a rotation, so the key is treated as possibly compromised.
    key_holders: BTreeSet<NodeId>,
}

impl CaState {
    /// Returns the state of a new cluster: a single CA whose private key is held by the bootstrap
    /// node.
    pub fn bootstrap(current: String, bootstrap_node: NodeId) -> CaState {
        CaState { current, key_holders: [bootstrap_node].into(), ..CaState::default() }
    }

    /// Returns the certificate of the oldest CA that members still trust: the previous CA during a
    /// rotation, and otherwise the current one. Even a member that has been offline for a long time
    /// trusts this CA.
    pub fn oldest_trusted_cert(&self) -> &str {
        if self.previous.is_empty() { &self.current } else { &self.previous }
    }

    /// Returns the certificates of the CAs that members trust.
    pub fn trusted_certs(&self) -> String {
        format!("{}{}", self.current, self.previous)
    }

    /// Returns the certificate chain that a node sends after its own certificate in a TLS
    /// handshake.
    ///
    /// All CAs have the same name, so the order matters. OpenSSL uses the first certificate that
    /// matches the issuer, and Java requires each certificate to be signed by the next one until it
    /// reaches a trusted key. The chain therefore starts with a complete certification path. The
    /// self-signed certificates follow, newest first, for clients that pin or fetch one of them.
    pub fn certificate_chain(&self) -> String {
        format!("{}{}{}", self.cross_certs, self.current, self.earlier_certs)
    }

    /// Returns whether an operator has requested a rotation that has not started yet.
    pub fn is_rotation_requested(&self) -> bool {
        !self.current.is_empty() && self.key_holders.is_empty()
    }

    /// Returns the nodes that received the current CA's private key, including former members.
    pub fn key_holders(&self) -> &BTreeSet<NodeId> {
        &self.key_holders
    }

    /// Returns the remaining time, in milliseconds, during which clients that trust only an earlier
    /// CA can still connect. Returns `None` if no rotation is in progress, in which case there are
    /// no cross-certificates.
    pub fn overlap_remaining_ms(&self, now_ms: u64) -> Option<u64> {
        // Use the absolute difference. Otherwise, if the clock were set back by years, the
        // cross-certificates would be kept for those years.
        let remaining_ms = OVERLAP_MS.saturating_sub(now_ms.abs_diff(self.created_ms));
        (!self.cross_certs.is_empty()).then_some(remaining_ms)
    }

    /// Returns the next revision of the state, with the set of key holders cleared. The empty set
    /// records that an operator has requested a CA rotation.
    pub fn with_rotation_requested(&self) -> CaState {
        CaState { key_holders: BTreeSet::new(), ..self.with_next_revision() }
    }

    /// Returns the next revision of the state, with `node` recorded as holding the current CA's
    /// private key. Returns `None` if `node` is already recorded, or if a rotation has been
    /// requested.
    pub fn with_key_holder(&self, node: NodeId) -> Option<CaState> {
        let mut next = self.with_next_revision();
        (!self.key_holders.is_empty() && next.key_holders.insert(node)).then_some(next)
    }

    /// Returns the next state, with a new CA as the current one.
    ///
    /// `cross_cert` is the new CA's certificate signed by the oldest trusted CA, and `creator` is
    /// the node that holds the new private key.
    pub fn with_new_ca(
        &self,
        current: String,
        cross_cert: &str,
        creator: NodeId,
        created_ms: u64,
    ) -> CaState {
        let previous = self.oldest_trusted_cert().to_owned();
        let key_holders = [creator].into();
        let path_of_signer = match self.cross_certs.split_once(PEM_CERTIFICATE_END) {
            None => &*previous,
            Some(_) if self.previous.is_empty() => &*self.cross_certs,
            // The unfinished rotation is abandoned, and its CA is not on the new path.
            Some((_, older)) => older,
        };
        let cross_certs = format!("{cross_cert}{path_of_signer}");
        let earlier_certs = self.current.clone() + &self.earlier_certs;
        CaState {
            current,
            previous,
            cross_certs,
            earlier_certs,
            created_ms,
            key_holders,
            ..self.with_next_revision()
        }
    }

    /// Returns the state after the current phase of a rotation has completed. Returns `None` if
    /// that phase cannot complete yet, or if no rotation is in progress.
    ///
    /// `all_renewed` is whether every member has a certificate from the current CA.
    pub fn advance_rotation(&self, all_renewed: bool, now_ms: u64) -> Option<CaState> {
        // In the first phase of a rotation, stop trusting the previous CA once every member has a
        // certificate from the current CA.
        let previous = String::new();
        if !self.previous.is_empty() {
            return all_renewed.then(|| CaState { previous, ..self.with_next_revision() });
        }
        // In the second phase of a rotation, drop the cross-certificates once clients have had a
        // week to learn about the new CA.
        let cross_certs = String::new();
        let earlier_certs = String::new();
        let overlap_ended = self.overlap_remaining_ms(now_ms) == Some(0);
        overlap_ended.then(|| CaState { cross_certs, earlier_certs, ..self.with_next_revision() })
    }

    fn with_next_revision(&self) -> CaState {
        CaState { revision: self.revision + 1, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const DAY_MS: u64 = OVERLAP_MS / 7;
    const END: &str = PEM_CERTIFICATE_END;

    fn initial_ca_state() -> CaState {
        CaState::bootstrap(format!("00{END}"), NodeId(1))
    }

    /// Returns the state after a rotation to the CA with the given number. Certificates are modeled
    /// as strings that end with `END`: `01` is CA 1, and `01>00` is CA 1 cross-signed by CA 0.
    fn state_after_rotation(state: &CaState, number: usize, now_ms: u64) -> CaState {
        let cross_cert = format!("{number:02}>{}", state.oldest_trusted_cert());
        state.with_new_ca(format!("{number:02}{END}"), &cross_cert, NodeId(1), now_ms)
    }

    #[test]
    fn rotation_is_needed_only_on_request() {
        let shared = initial_ca_state().with_key_holder(NodeId(2)).expect("node 2 is a new holder");
        assert_eq!(shared.with_key_holder(NodeId(2)), None);
        let requested = shared.with_rotation_requested();
        assert_eq!(
            requested.with_key_holder(NodeId(3)),
            None,
            "the rotation request remains in effect"
        );
        let rotated = state_after_rotation(&requested, 1, 0);
        assert!(requested.is_rotation_requested());
        for state in [initial_ca_state(), shared, rotated, CaState::default()] {
            assert!(!state.is_rotation_requested(), "{state:?}");
        }
    }

    #[test]
    fn members_stop_trusting_previous_ca_before_client_overlap_ends() {
        let certs = |state: &CaState| {
            (state.trusted_certs().replace(END, ";"), state.certificate_chain().replace(END, ";"))
        };
        let rotated = state_after_rotation(&initial_ca_state(), 1, 0);
        assert_eq!(certs(&rotated), ("01;00;".to_owned(), "01>00;00;01;00;".to_owned()));
        assert_eq!(
            rotated.advance_rotation(false, 9 * OVERLAP_MS),
            None,
            "a member has been offline and has not renewed"
        );
        let renewed = rotated.advance_rotation(true, 0).expect("the rotation advances");
        assert_eq!(certs(&renewed), ("01;".to_owned(), certs(&rotated).1));
        assert_eq!(renewed.advance_rotation(true, 6 * DAY_MS), None);
        assert_eq!(renewed.overlap_remaining_ms(6 * DAY_MS), Some(DAY_MS));
        let over = renewed.advance_rotation(false, 7 * DAY_MS).expect("the rotation advances");
        assert_eq!(certs(&over), ("01;".to_owned(), "01;".to_owned()));
        assert_eq!((over.overlap_remaining_ms(0), over.advance_rotation(true, 0)), (None, None));
    }

    /// A simulated member. It holds the CA that issued its certificate, the chain that it presents
    /// and the CAs that it trusts, all as of its last certificate renewal.
    #[derive(Clone, Debug)]
    struct SimulatedMember {
        issuer: String,
        chain: String,
        trusted: String,
        /// The last revision of the CA state that the member has reported as applied.
        revision: u64,
    }

    impl SimulatedMember {
        fn with_renewed_certificate(state: &CaState) -> SimulatedMember {
            let issuer = state.current.clone();
            let revision = state.revision;
            SimulatedMember {
                issuer,
                chain: state.certificate_chain(),
                trusted: state.trusted_certs(),
                revision,
            }
        }

        /// Returns whether a peer that trusts the given CAs accepts this member's certificate, if
        /// it follows the chain strictly in order, as Java does.
        fn is_trusted_by(&self, trusted_cas: &str) -> bool {
            let mut signer = self.issuer.trim_end_matches(END);
            for certificate in self.chain.split_terminator(END) {
                let (key, next_signer) =
                    certificate.split_once('>').unwrap_or((certificate, certificate));
                if key != signer {
                    return false;
                }
                if trusted_cas.split_terminator(END).any(|ca| ca == key) {
                    return true;
                }
                signer = next_signer;
            }
            false
        }
    }

    proptest! {
        #[test]
        fn members_stay_trusted_throughout_rotation(
            steps in vec((0..7, 0..4_usize), 1..80),
        ) {
            let mut state = initial_ca_state();
            let mut now_ms = 0;
            let mut members = vec![SimulatedMember::with_renewed_certificate(&state); 4];
            // Each simulated client is a pair: the CA certificates that it trusts, and the time of
            // the first rotation that it missed, if any.
            let mut clients: Vec<(String, Option<u64>)> = Vec::new();
            for (number, (step, index)) in (1..).zip(steps) {
                let all_renewed = members.iter().all(|member| member.revision == state.revision);
                match step {
                    0 => {
                        state = state_after_rotation(&state, number, now_ms);
                        clients.iter_mut().for_each(|(_, since)| *since = since.or(Some(now_ms)));
                    }
                    1 => now_ms += DAY_MS,
                    2 => {
                        let bundle = members[index].trusted.clone();
                        let since = (!bundle.contains(&state.current)).then_some(state.created_ms);
                        clients.push((bundle, since));
                    }
                    3 => state = state.with_key_holder(NodeId(index as u64)).unwrap_or(state),
                    4 if members[index].issuer == state.current => members[index].revision = state.revision,
                    5 => state = state.advance_rotation(all_renewed, now_ms).unwrap_or(state),
                    _ => members[index] = SimulatedMember::with_renewed_certificate(&state),
                }
                clients.retain(|(_, since)| since.is_none_or(|since| now_ms < since + OVERLAP_MS));
                let bundles = members.iter().map(|member| &member.trusted);
                for bundle in bundles.chain(clients.iter().map(|(bundle, _)| bundle)) {
                    let are_trusted = members.iter().all(|member| member.is_trusted_by(bundle));
                    prop_assert!(are_trusted, "{bundle} {members:?} {state:?}");
                }
            }
        }
    }
}
