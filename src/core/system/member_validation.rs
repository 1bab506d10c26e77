//! Validates the attributes with which a node registers as a member.

use crate::membership::Member;
use crate::ring::MAX_VNODES;
use crate::system::rejection::{SystemRejection, ensure};

/// The maximum length of a node's name or zone, in bytes. Both are gossiped, and a gossip message
/// must fit in one datagram.
pub const MAX_LABEL_BYTES: usize = 64;

/// Validates a node's name, zone and vnode count.
pub(super) fn validate_member_metadata(member: &Member) -> Result<(), SystemRejection> {
    validate_name_or_zone("name", &member.name)?;
    ensure(!member.name.is_empty(), "name", "", "a member must have a name")?;
    validate_name_or_zone("zone", &member.zone)?;
    let vnodes = (1..=MAX_VNODES).contains(&member.vnodes);
    ensure(vnodes, "vnodes", member.vnodes, format!("must be between 1 and {MAX_VNODES}"))
}

fn validate_name_or_zone(field: &str, text: &str) -> Result<(), SystemRejection> {
    let is_valid_char = |c: char| !c.is_whitespace() && !c.is_control() && c != ',';
    let allowed = text.len() <= MAX_LABEL_BYTES && text.chars().all(is_valid_char);
    let reason = format!("must be at most {MAX_LABEL_BYTES} bytes, without spaces or commas");
    ensure(allowed, field, format!("{text:?}"), reason)
}
