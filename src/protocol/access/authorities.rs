//! The cluster's own authorities, by which its nodes are known, and how one replaces another.
//!
//! The system group has their certificates. Their private keys are with members that have a vote
//! there. A node that is removed may keep a key, so another authority is due then:
//!
//! 1. The new authority signs at once. The former one vouches for it by a certificate, the link. So
//!    members that have not heard of the new one trust what it signs.
//! 2. Once every member has a certificate by the new one, members do not trust the former one any
//!    more. Its key is worth nothing to them then.
//! 3. Clients may know the former one alone. So nodes go on to show the link for a week. A client
//!    that asks a node for its authorities learns the present one, and then trusts no other.
//!
//! Another authority may begin at any time.
//!
//! Invariant: members trust each other, whatever each has heard, and clients trust them for a week
//! after an authority that they did not know began.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// How long clients have to learn a new authority: a week.
const OVERLAP_MS: u64 = 7 * 24 * 3600 * 1000;

/// The authorities that are trusted, and who can sign. Certificates are in PEM, one after another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    /// How often anything here was changed. Each change is thought of in the state before it.
    pub(crate) number: u64,
    /// The certificate of the authority that signs; none where an operator has certificates made.
    pub(crate) present: String,
    /// The certificate of the authority before it, until every member has renewed its own.
    former: String,
    /// Links, the latest first, and the authorities that clients may know by them.
    links: String,
    past: String,
    /// When the present authority began, in Unix milliseconds.
    began_ms: u64,
    /// The nodes that were given the present authority's key; none if others may have it, too.
    holders: BTreeSet<NodeId>,
}

impl Authorities {
    /// Those of a new cluster: one, whose private key is with the founder.
    pub(crate) fn founded(present: String, founder: NodeId) -> Authorities {
        Authorities { present, holders: [founder].into(), ..Authorities::default() }
    }

    /// The certificate of the authority that every member trusts, also one that was away for long.
    pub(crate) fn oldest(&self) -> &str {
        if self.former.is_empty() { &self.present } else { &self.former }
    }

    /// The certificates of the authorities that members trust.
    pub(crate) fn trusted(&self) -> String {
        format!("{}{}", self.present, self.former)
    }

    /// The certificates that nodes show after their own. Links come first: OpenSSL takes the first
    /// certificate that fits.
    pub(crate) fn shown(&self) -> String {
        format!("{}{}{}", self.links, self.present, self.past)
    }

    /// Whether another authority is to begin: somebody may have the present one's key who is no
    /// member.
    pub(crate) fn is_due(&self, is_member: impl Fn(&NodeId) -> bool) -> bool {
        let is_safe = !self.holders.is_empty() && self.holders.iter().all(is_member);
        !self.present.is_empty() && !is_safe
    }

    /// How long clients are served yet that know a former authority alone; `None` if all are.
    pub(crate) fn overlap_left_ms(&self, now_ms: u64) -> Option<u64> {
        // A clock that was set back must not keep links for years.
        let left_ms = OVERLAP_MS.saturating_sub(now_ms.abs_diff(self.began_ms));
        (!self.links.is_empty()).then_some(left_ms)
    }

    /// With an operator's order for another authority.
    pub(crate) fn ordered(&self) -> Authorities {
        Authorities { holders: BTreeSet::new(), ..self.next() }
    }

    /// With another holder of the present authority's key; `None` where that is no news.
    pub(crate) fn held_by(&self, node: NodeId) -> Option<Authorities> {
        let mut next = self.next();
        (!self.holders.is_empty() && next.holders.insert(node)).then_some(next)
    }

    /// With a new authority, its link by the oldest one, and the node that has its key.
    pub(crate) fn begun(
        &self,
        present: String,
        link: &str,
        maker: NodeId,
        began_ms: u64,
    ) -> Authorities {
        let former = self.oldest().to_owned();
        let holders = [maker].into();
        let links = format!("{link}{}", self.links);
        let past = self.present.clone() + &self.past;
        Authorities { present, former, links, past, began_ms, holders, ..self.next() }
    }

    /// With the next step of a replacement, if it is time for that. `is_renewed` says whether every
    /// member has a certificate by the present authority.
    pub(crate) fn advanced(&self, is_renewed: bool, now_ms: u64) -> Option<Authorities> {
        let former = String::new();
        if !self.former.is_empty() {
            return is_renewed.then(|| Authorities { former, ..self.next() });
        }
        let links = String::new();
        let past = String::new();
        let is_over = self.overlap_left_ms(now_ms) == Some(0);
        is_over.then(|| Authorities { links, past, ..self.next() })
    }

    fn next(&self) -> Authorities {
        Authorities { number: self.number + 1, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const DAY_MS: u64 = OVERLAP_MS / 7;

    fn founded() -> Authorities {
        Authorities::founded("00;".to_owned(), NodeId(1))
    }

    /// With another authority, of that number. Its link reads `new>old;`.
    fn begin(known: &Authorities, number: usize, now_ms: u64) -> Authorities {
        let link = format!("{number:02}>{}", known.oldest());
        known.begun(format!("{number:02};"), &link, NodeId(1), now_ms)
    }

    #[test]
    fn another_one_is_due_when_a_holder_is_no_member_or_somebody_orders_it() {
        let shared = founded().held_by(NodeId(2)).expect("news");
        assert_eq!(shared.held_by(NodeId(2)), None);
        let ordered = shared.ordered();
        assert_eq!(ordered.held_by(NodeId(3)), None, "the order stands");
        let begun = begin(&ordered, 1, 0);
        // The state, the members, and whether another one is due.
        let cases: [(&Authorities, &[u64], bool); 8] = [
            (&founded(), &[1, 2, 3], false),
            (&shared, &[1, 2], false),
            (&shared, &[1, 3], true),
            (&ordered, &[1, 2, 3], true),
            (&begun, &[1, 2, 3], false),
            (&begun, &[1], false),
            (&begun, &[2, 3], true),
            (&Authorities::default(), &[1], false),
        ];
        for (known, members, expected) in cases {
            let is_due = known.is_due(|node| members.contains(&node.0));
            assert_eq!(is_due, expected, "{known:?} {members:?}");
        }
    }

    #[test]
    fn members_cease_to_trust_the_former_one_long_before_clients_have_to() {
        let texts = |known: &Authorities| (known.trusted(), known.shown());
        let begun = begin(&founded(), 1, 0);
        assert_eq!(texts(&begun), ("01;00;".to_owned(), "01>00;01;00;".to_owned()));
        assert_eq!(begun.advanced(false, 9 * OVERLAP_MS), None, "a member was away for long");
        let renewed = begun.advanced(true, 0).expect("a step");
        assert_eq!(texts(&renewed), ("01;".to_owned(), texts(&begun).1));
        assert_eq!(renewed.advanced(true, 6 * DAY_MS), None);
        assert_eq!(renewed.overlap_left_ms(6 * DAY_MS), Some(DAY_MS));
        let over = renewed.advanced(false, 7 * DAY_MS).expect("a step");
        assert_eq!(texts(&over), ("01;".to_owned(), "01;".to_owned()));
        assert_eq!((over.overlap_left_ms(0), over.advanced(true, 0)), (None, None));
    }

    /// The certificate of a member, and those that it shows and trusts, since it last renewed it.
    #[derive(Clone, Debug)]
    struct Member {
        by: String,
        shown: String,
        trusted: String,
        /// The last change that it has told the others to go by.
        number: u64,
    }

    impl Member {
        fn renew(known: &Authorities) -> Member {
            let by = known.present.clone();
            let number = known.number;
            Member { by, shown: known.shown(), trusted: known.trusted(), number }
        }

        /// Whether those who trust these authorities trust its certificate.
        fn is_trusted(&self, authorities: &str) -> bool {
            let mut vouched_for = vec![self.by.trim_end_matches(';')];
            for (new, old) in self.shown.split(';').filter_map(|link| link.split_once('>')) {
                if vouched_for.contains(&new) {
                    vouched_for.push(old);
                }
            }
            authorities.split(';').any(|authority| vouched_for.contains(&authority))
        }
    }

    proptest! {
        #[test]
        fn members_and_clients_trust_members_whatever_each_has_heard(
            steps in vec((0..7, 0..4_usize), 1..80),
        ) {
            let mut known = founded();
            let mut now_ms = 0;
            let mut members = vec![Member::renew(&known); 4];
            // Files of clients, and when the first authority began that was not in them.
            let mut clients: Vec<(String, Option<u64>)> = Vec::new();
            for (number, (step, at)) in (1..).zip(steps) {
                let is_renewed = members.iter().all(|it| it.number == known.number);
                match step {
                    0 => {
                        known = begin(&known, number, now_ms);
                        clients.iter_mut().for_each(|(_, since)| *since = since.or(Some(now_ms)));
                    }
                    1 => now_ms += DAY_MS,
                    2 => {
                        let file = members[at].trusted.clone();
                        let since = (!file.contains(&known.present)).then_some(known.began_ms);
                        clients.push((file, since));
                    }
                    3 => known = known.held_by(NodeId(at as u64)).unwrap_or(known),
                    4 if members[at].by == known.present => members[at].number = known.number,
                    5 => known = known.advanced(is_renewed, now_ms).unwrap_or(known),
                    _ => members[at] = Member::renew(&known),
                }
                clients.retain(|(_, since)| since.is_none_or(|since| now_ms < since + OVERLAP_MS));
                let files = members.iter().map(|it| &it.trusted);
                for file in files.chain(clients.iter().map(|(file, _)| file)) {
                    let are_trusted = members.iter().all(|it| it.is_trusted(file));
                    prop_assert!(are_trusted, "{file} {members:?} {known:?}");
                }
            }
        }
    }
}
