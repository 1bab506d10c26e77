use coterie_core::cluster::access::Permission;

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
    database.shard.is_disk_full = true;
    let report = report(&mut database, &["GET k", "SET k v"]);
    assert_eq!([0, 1].map(|position| report.failure_of(position)), [Some(&Failure::DiskFull); 2]);
}
