//! Requests at LOCAL_ONE and LOCAL_QUORUM succeed in a healthy region that has replicas of the key,
//! even if the region is cut off or all other regions are down.
//!
//! This holds because such a request waits for no other region, and because quorum keyspaces do not
//! depend on the system group while the ring is unchanged.
//!
//! A region counts as healthy until the first fault within it. A request with a causal context is
//! exempt, because the version in the context may not have reached the region. So is a node that
//! has not confirmed its permissions since it started. Simulated nodes skip that step of the startup,
//! so with authentication they reject all requests for their first ten seconds.

use coterie_core::cluster::system::regions::RegionReplicas;

use crate::history::{Operation, OperationResult, RecordedRun};
use crate::regions::RegionalFacts;
use crate::requests::RequestError;

pub(crate) const NAME: &str = "healthy_regions_serve_local_levels";

/// Returns a violation for each request at a local level that failed in a healthy region.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.operations.iter().filter_map(|operation| check_operation(&run.regions, operation)).collect()
}

fn check_operation(facts: &RegionalFacts, operation: &Operation) -> Option<String> {
    let Some(OperationResult::Rejected(error)) = &operation.result else { return None };
    let region = facts.region_of(operation);
    let keyspace = facts.setup.keyspace(operation.options.keyspace.as_deref())?;
    // Without replicas per region, N is at least the number of regions, so each one has a replica.
    let includes_region =
        |replicas: &RegionReplicas| replicas.is_empty() || replicas.get(region).is_some();
    let must_succeed = facts.is_local(operation)
        && includes_region(&keyspace.replicas)
        && operation.wall_clocks.1.latest_ms < *facts.healthy_until_ms.get(region)?
        && operation.options.context.is_none()
        && !is_caused_by_permissions(error);
    must_succeed.then(|| {
        let Operation { key, action, machine, .. } = operation;
        format!("{key}: {action:?} failed on n{machine} although {region} was healthy: {error}")
    })
}

fn is_caused_by_permissions(error: &RequestError) -> bool {
    match error {
        RequestError::Denied(_) => true,
        RequestError::NotServing { reason } => {
            reason.contains("the current permissions")
                || reason.contains("permissions may be stale")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::level::Level;

    use super::*;
    use crate::history::Action;
    use crate::history::builders::operation;
    use crate::regions::builders::{EU, at_level, regional_run};

    #[test]
    fn failure_is_a_violation_only_at_a_local_level_before_the_first_fault() {
        let violations = |level, healthy_until_ms| {
            let result = OperationResult::Rejected(RequestError::quorum_unavailable(2, 1));
            let failed = at_level(level, EU, operation(Action::Get, 1..5, result));
            let mut run = regional_run(vec![failed]);
            run.regions.healthy_until_ms.insert("eu", healthy_until_ms);
            check(&run).len()
        };
        assert_eq!(violations(Level::LocalQuorum, 6), 1);
        assert_eq!(violations(Level::LocalOne, 6), 1);
        assert_eq!(violations(Level::LocalQuorum, 4), 0);
        assert_eq!(violations(Level::EachQuorum, 6), 0);
    }
}
