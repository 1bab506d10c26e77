use coterie_core::cluster::access::Permission;
use coterie_core::load::disk_space::DiskSpace;

use super::*;
use crate::batch::Unit;
use crate::testing::{TestDatabase, parse_command};

/// Returns an audited database with the time limits disabled. The simulated clock would otherwise
/// reach them, because it advances with every command that a script calls.
fn audited_database() -> TestDatabase {
    let mut database = TestDatabase { is_audited: true, ..TestDatabase::default() };
    database.script_limits.max_time_ms = u64::MAX;
    database.shard.slowdown = 0;
    database
}

/// Executes one command, or several as a transaction.
fn report(database: &mut TestDatabase, commands: &[&str]) -> UnitReport {
    let unit = match commands {
        [command] => Unit::Command(parse_command(command)),
        _ => Unit::Transaction {
            watched: Vec::new(),
            commands: commands.iter().map(|command| parse_command(command)).collect(),
        },
    };
    database.execute(vec![unit]).reports.pop().unwrap_or_default()
}

#[test]
fn each_command_has_its_own_failure() {
    const FORGED_DENIAL: &str = "EVAL redis.call('set','k','v');return{err='NOPERM'} 0";
    let denied = || Some(Failure::Denied("secret".into()));
    let discarded = || Some(Failure::Discarded);
    let cases = [
        (vec!["SET k v"], vec![None]),
        (vec!["GET secret"], vec![denied()]),
        (vec!["EVAL redis.pcall('get','secret') 1 other"], vec![denied()]),
        (vec!["EVAL return{err='NOPERM'} 0"], vec![Some(Failure::Other)]),
        (vec![FORGED_DENIAL], vec![Some(Failure::AfterWrites)]),
        (vec!["SET k v", "INCR k", "GET k"], vec![None, Some(Failure::WrongValue), None]),
        (vec!["SET k v", "INCRBYFLOAT k 1"], vec![None, Some(Failure::WrongValue)]),
        (vec!["HSET h f v", "HINCRBY h f 1"], vec![None, Some(Failure::WrongValue)]),
        (vec!["INCRBY k x"], vec![Some(Failure::Other)]),
        (vec!["INCRBYFLOAT k x"], vec![Some(Failure::Other)]),
        (vec![FORGED_DENIAL, "GET secret", "GET k"], vec![discarded(), denied(), discarded()]),
    ];
    for (commands, expected) in cases {
        let mut database = audited_database();
        database.shard.denied.insert((Permission::Read, "secret".into()));
        let report = report(&mut database, &commands);
        let failures = (0..commands.len()).map(|position| report.failure_of(position).cloned());
        assert_eq!(failures.collect::<Vec<_>>(), expected, "{commands:?}");
    }
}

#[test]
fn full_disk_fails_every_command_of_a_transaction() {
    let mut database = TestDatabase::default();
    database.shard.disk_space = DiskSpace::ReserveOnly;
    let report = report(&mut database, &["GET k", "SET k v"]);
    assert_eq!([0, 1].map(|position| report.failure_of(position)), [Some(&Failure::DiskFull); 2]);
}

/// Returns a script that writes one key, and then reads `count` keys and ignores any errors.
fn reading_script(count: usize) -> Unit {
    let script = "redis.call('set', 'target', 1) \
                  for i = 1, tonumber(ARGV[1]) do redis.pcall('get', i) end";
    let arguments = ["EVAL", script, "0", &count.to_string()];
    Unit::Command(arguments.iter().map(|argument| Argument::new(argument.as_bytes())).collect())
}

#[test]
fn script_fails_if_its_keys_cannot_be_recorded() {
    let mut database = audited_database();
    let reply = database.execute(vec![reading_script(6000)]);
    let error = reply.replies[0].error_text().expect("an error");
    assert!(error.contains("audited keyspace"), "{error}");
    assert_eq!(reply.reports[0].failure_of(0), Some(&Failure::TooLarge));
    database.check("EXISTS target", "0");

    database.is_audited = false;
    database.execute(vec![reading_script(6000)]);
    database.check("EXISTS target", "1");
}

#[test]
fn script_does_not_share_its_limit_with_earlier_scripts() {
    let reply = audited_database().execute(vec![reading_script(3000); 2]);
    assert_eq!(reply.replies.len(), 1, "the second script must be sent again");
    let KeyAccesses { read, written, .. } = &reply.reports[0].commands[0].accesses;
    assert_eq!(read.len(), 3000);
    assert_eq!(Vec::from_iter(written), [&Key::from("target")]);
}

#[test]
fn long_keys_are_shortened() {
    let commands = ["EVAL redis.call('get',string.rep('k',1e5)) 0"];
    let report = report(&mut audited_database(), &commands);
    assert!((2048..3072).contains(&report.size_bytes()), "{}", report.size_bytes());
}
