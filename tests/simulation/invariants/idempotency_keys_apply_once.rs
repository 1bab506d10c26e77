//! All requests with one idempotency key together take effect at most once, even if they write
//! different shards. If any of them succeeds, the effect exists, and all successes report it.
//!
//! The scenarios in `directed/idempotency.rs` check this for each key.

use coterie_core::types::Version;

use crate::invariants::Violation;

pub(crate) const NAME: &str = "idempotency_keys_apply_once";

/// Checks the number of `effects` in the final state against the versions that were acknowledged.
pub(crate) fn check(effects: usize, acknowledged: &[Version]) -> Result<(), Violation> {
    let is_lost = effects == 0 && !acknowledged.is_empty();
    let responses_differ = acknowledged.windows(2).any(|pair| pair[0] != pair[1]);
    if effects > 1 || is_lost || responses_differ {
        let detail = format!("a key had {effects} effects, acknowledged as {acknowledged:?}");
        return Err(Violation { invariant: NAME, detail });
    }
    Ok(())
}
