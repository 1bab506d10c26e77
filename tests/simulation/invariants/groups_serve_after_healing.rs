//! After faults stop, every Raft group has one leader, and its voters are the N replicas of its
//! placement and catch up. Every shard accepts a write, and every key is readable.
//!
//! This holds because elections terminate while a majority is connected (Ongaro 2014, section 3.4),
//! lagging replicas receive snapshots (section 5), and group membership follows the placement
//! (section 4).

use crate::history::RecordedRun;
use crate::strong::history::AttemptResult;

pub(crate) const NAME: &str = "groups_serve_after_healing";

/// Reports Raft groups that are unhealthy after the faults ended, and requests that got no
/// response.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let strong = &run.strong;
    let mut violations: Vec<String> = strong.unhealthy_groups.clone();
    violations.extend(strong.failed_requests.iter().cloned());
    for command in &strong.commands {
        let unanswered = command.attempts.iter().filter(|attempt| {
            attempt.result.as_ref().is_none_or(|(_, result)| *result == AttemptResult::NoResponse)
        });
        violations.extend(unanswered.map(|attempt| {
            format!("node {} never responded to {:?}", attempt.machine, command.request)
        }));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strong::builders::{recorded_put, recorded_run_from_commands};

    #[test]
    fn check_passes_for_healthy_raft_groups() {
        assert!(check(&recorded_run_from_commands(vec![recorded_put("r", "a", 1..2)])).is_empty());
    }

    #[test]
    fn check_fails_for_missing_response_or_unhealthy_raft_group() {
        let mut unanswered = recorded_put("r", "a", 1..2);
        unanswered.attempts[0].result = None;
        let mut run = recorded_run_from_commands(vec![unanswered]);
        run.strong.unhealthy_groups.push("group 1 has 2 leaders".to_owned());
        run.strong.failed_requests.push("group 1/1 rejects writes".to_owned());
        assert_eq!(check(&run).len(), 3);
    }
}
