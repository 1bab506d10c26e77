//! Spreads periodic work for each member over several rounds, so that its cost per round does not
//! grow with the cluster.

/// Maximum number of members that a periodic task contacts in one round.
pub const MAX_MEMBERS_PER_ROUND: usize = 16;

/// Returns the members whose turn it is in round number `round`. In a small cluster, that is all of
/// them. Otherwise consecutive rounds take consecutive members.
pub fn members_in_round<T>(members: &[T], round: usize) -> impl Iterator<Item = &T> {
    let first = match members.len() {
        0..=MAX_MEMBERS_PER_ROUND => 0,
        count => round % count * MAX_MEMBERS_PER_ROUND % count,
    };
    let (before, after) = members.split_at(first);
    after.iter().chain(before).take(MAX_MEMBERS_PER_ROUND)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_member_gets_a_turn_in_the_fewest_possible_rounds() {
        for count in [0, 3, 16, 17, 48, 50, 300] {
            let members: Vec<usize> = (0..count).collect();
            for start in [0, 7, 1000] {
                let mut contacted = BTreeSet::<&usize>::new();
                for round in start..start + count.div_ceil(MAX_MEMBERS_PER_ROUND) {
                    let turn: Vec<_> = members_in_round(&members, round).collect();
                    assert_eq!(turn.len(), count.min(MAX_MEMBERS_PER_ROUND));
                    contacted.extend(turn);
                }
                assert_eq!(contacted.len(), count);
            }
        }
    }
}
