use coterie_core::cluster::access::Permission;
use coterie_core::load::disk_space::DiskSpace;

use super::*;
use crate::batch::Unit;
use crate::testing::{TestDatabase, parse_command};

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
        (vec![FORGED_DENIAL, "GET secret", "GET k"], vec![discarded(), denied(), discarded()]),
    ];
    for (commands, expected) in cases {
        let mut database = TestDatabase::default();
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

/// Returns a script that reads `count` keys and then writes one.
fn reading_script(count: usize) -> Unit {
    let script = "local keys = {} for i = 1, ARGV[1] do keys[i] = i end \
                  redis.call('mget', unpack(keys)) redis.call('set', 'target', 1)";
    let arguments = ["EVAL", script, "0", &count.to_string()];
    Unit::Command(arguments.iter().map(|argument| Argument::new(argument.as_bytes())).collect())
}

#[test]
fn reads_beyond_the_limit_are_counted_and_do_not_hide_a_write() {
    let reply = TestDatabase::default().execute(vec![reading_script(3000)]);
    let KeyAccesses { read, written, .. } = &reply.reports[0].commands[0].accesses;
    assert!(read.omitted > 0);
    assert_eq!(read.keys.len() + read.omitted, 3000);
    assert_eq!(Vec::from_iter(&written.keys), [&Key::from("target")]);
}

#[test]
fn script_does_not_share_its_limit_with_earlier_scripts() {
    let reply = TestDatabase::default().execute(vec![reading_script(1500); 2]);
    assert_eq!(reply.replies.len(), 1, "the second script must be sent again");
    assert!(!reply.reports[0].is_incomplete());
}

#[test]
fn long_keys_are_shortened() {
    let commands = ["EVAL redis.call('get',string.rep('k',1e5)) 0"];
    let report = report(&mut TestDatabase::default(), &commands);
    assert!((2048..3072).contains(&report.size_bytes()), "{}", report.size_bytes());
}
