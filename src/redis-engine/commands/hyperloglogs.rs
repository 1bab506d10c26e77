//! The commands for strings that hold a [HyperLogLog sketch](crate::hyperloglog).
//!
//! `PFCOUNT` does not cache its result in the value, so it needs only the `read` permission. A
//! value grows to 12 KiB at about 1,700 elements.

use coterie_core::cluster::access::Permission;
use coterie_core::collection::store::rows::Value;

use crate::arguments::to_key;
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::commands::strings::{read_string, update};
use crate::hyperloglog::{DENSE_BYTES, Sketch};
use crate::reply::{OK, RespValue};

pub(crate) const COMMANDS: &[Command] = &[
    Command::write("pfadd", -2, pfadd),
    Command::new("pfcount", -2, Read, KeySpec::ALL, pfcount),
    Command::new("pfmerge", -2, Write, KeySpec::ALL, pfmerge),
];

/// Decodes the value of a key. A missing key is an empty sketch.
fn decode(context: &Context<'_, '_>, value: Option<&Value>) -> CommandResult<Sketch> {
    // A sparse value is short, but takes as long to process as a dense one.
    context.transaction.charge_work(DENSE_BYTES)?;
    let Some(value) = value else { return Ok(Sketch::default()) };
    Sketch::decode(&value.bytes).map_err(|error| CommandError::WrongValue(error.to_string()))
}

/// Returns the union of `first` and the sketches at `other_keys`, which are read one at a time.
fn read_union(
    context: &Context<'_, '_>,
    first: Option<&Value>,
    other_keys: &[Argument],
) -> CommandResult<Sketch> {
    let mut sketch = decode(context, first)?;
    for key in other_keys {
        let other = read_string(context, &to_key(key))?;
        sketch.merge(&decode(context, other.as_ref())?);
    }
    Ok(sketch)
}

fn pfadd(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    context.transaction.check_access(Permission::Write, &key)?;
    let current = read_string(context, &key)?;
    let mut sketch = decode(context, current.as_ref())?;
    let mut has_changed = current.is_none();
    for element in &arguments[2..] {
        has_changed |= sketch.add(element);
    }
    if has_changed {
        update(context, &key, current.as_ref(), sketch.encode())?;
    }
    Ok(RespValue::count(has_changed))
}

/// Executes `PFCOUNT`. Unlike Redis, it does not cache the count in the value, because a replicated
/// write costs far more than the estimate.
fn pfcount(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let first = read_string(context, &to_key(&arguments[1]))?;
    Ok(RespValue::count(read_union(context, first.as_ref(), &arguments[2..])?.count()))
}

fn pfmerge(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let current = read_string(context, &key)?;
    let sketch = read_union(context, current.as_ref(), &arguments[2..])?;
    update(context, &key, current.as_ref(), sketch.encode())?;
    Ok(OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDatabase;

    #[test]
    fn updates_keep_the_elements_and_the_ttl() {
        let mut database = TestDatabase::default();
        database.check("PFADD k", "1");
        database.check("EXPIRE k 10", "1");
        database.check("PFADD k a b", "1");
        database.check("PFADD k a", "0");
        database.check("PFADD other b c", "1");
        database.check("PFMERGE k other absent", "OK");
        database.check("PFCOUNT k", "3");
        database.check("TTL k", "10");
        database.run("APPEND k x");
        database.check("PFCOUNT k", "!INVALIDOBJ");
    }

    #[test]
    fn counting_needs_only_the_read_permission() {
        let mut database = TestDatabase::default();
        database.check("PFADD k a", "1");
        database.shard.denied.insert((Permission::Write, "k".into()));
        database.check("PFCOUNT k", "1");
        database.check("PFMERGE other k", "OK");
        database.check("PFADD k a", "!NOPERM");
        database.shard.denied.insert((Permission::Read, "k".into()));
        database.check("PFMERGE other k", "!NOPERM");
    }
}
