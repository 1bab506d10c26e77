//! After faults stop, every hint is delivered to the primary replica that it was stored for.
//!
//! This holds because hinted handoff delivers to every node that comes back (Dynamo paper, section
//! 4.6).

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "hints_drain_after_healing";

/// Reports the hints that are still undelivered at the end of the run.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let remaining = run.hints_left.iter();
    remaining.map(|description| format!("after healing, {description}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::recorded_run;

    #[test]
    fn check_fails_only_if_undelivered_hints_remain() {
        let mut run = recorded_run(Vec::new());
        assert!(check(&run).is_empty());
        run.hints_left.push("n1 stores 1 byte of hints for n2".to_owned());
        assert_eq!(check(&run).len(), 1);
    }
}
