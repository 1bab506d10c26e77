//! Validates the attributes with which a node registers as a member.

use crate::cluster::membership::Member;
use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::ring::MAX_VNODES;

/// The maximum length of a node's name, region or zone, in bytes. All three are gossiped, and a
/// gossip message must fit in one datagram.
pub const MAX_LABEL_BYTES: usize = 64;

/// Returns whether `name` is a valid region name. The empty name, which means no region, is valid.
///
/// The syntax is stricter than that of zones, because region names appear in lists such as
/// `eu=3,us=3` and in metric labels.
pub fn is_valid_region_name(name: &str) -> bool {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    name.len() <= MAX_LABEL_BYTES && name.bytes().all(is_valid_byte)
}

/// Describes the syntax that [`is_valid_region_name`] accepts, for error messages.
pub fn region_name_requirement() -> String {
    format!("must be at most {MAX_LABEL_BYTES} ASCII letters, digits, '-', '_' or '.'")
}

/// Validates a node's name, region, zone and vnode count.
pub(super) fn validate_member_metadata(member: &Member) -> Result<(), SystemRejection> {
    validate_name_or_zone("name", &member.name)?;
    ensure(!member.name.is_empty(), "name", "", "a member must have a name")?;
    let region = &member.region;
    let is_valid = is_valid_region_name(region);
    ensure(is_valid, "region", format!("{region:?}"), region_name_requirement())?;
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
