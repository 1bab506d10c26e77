//! What the differential test cannot compare: time, blocking, limits, costs and permissions.

use coterie_core::cluster::access::Permission;
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::quota::QuotaSpace;
use coterie_core::shard::procedure::Procedure;

use crate::batch::{Batch, Unit};
use crate::executor::RedisProcedure;
use crate::reply::RespValue;
use crate::testing::{TestDatabase, parse_command, render};

/// Returns a database with the stream `s`, which has the IDs `0-1` to `0-len` and the group `g`.
fn database_with_entries(len: u64) -> TestDatabase {
    let mut database = TestDatabase::default();
    database.check("XGROUP CREATE s g 0 MKSTREAM", "OK");
    for sequence in 1..=len {
        database.check("XADD s 0-* f v", &format!("0-{sequence}"));
    }
    database
}

/// Executes a command, and returns the number of rows that it wrote.
fn count_rows_written(database: &mut TestDatabase, line: &str) -> u64 {
    let batch = Batch { units: vec![Unit::Command(parse_command(line))], ..Batch::default() };
    let written = database.shard.transact(|transaction| {
        RedisProcedure.execute(&batch.encode(), transaction);
        transaction.writes().len() as u64
    });
    written.unwrap()
}

/// Returns the number of entries in a reply.
fn count_entries(reply: &RespValue) -> usize {
    assert_eq!(reply.error_text(), None);
    render(reply).matches("[f, ").count()
}

#[test]
fn ids_rise_when_the_clock_moves_back_and_the_stream_is_emptied() {
    let mut database = TestDatabase::default();
    database.shard.time_ms = 2000;
    database.check("XADD s MAXLEN 0 * f v", "2000-0");
    database.check("TYPE s", "stream");
    database.shard.time_ms = 1000;
    database.check("XADD s * f v", "2000-1");
    database.check("XSETID s 2000-18446744073709551615", "OK");
    database.check("XADD s 2000-* f v", "!ERR The ID specified in XADD is equal or smaller");
    database.check("XADD s * f v", "2001-0");
    database.check("XSETID s 18446744073709551615-18446744073709551615", "OK");
    database.check("XADD s * f v", "!ERR The stream has exhausted");
}

#[test]
fn blocked_read_resolves_its_ids_once() {
    let mut database = database_with_entries(2);
    database.check("XDEL s 0-2", "1");
    database.check("XREAD STREAMS s +", "[s, [[0-1, [f, v]]]]");
    let mut unit = Unit::Command(parse_command("XREAD BLOCK 0 STREAMS s missing $ +"));
    database.execute(vec![unit.clone()]).blocked.unwrap().rewrite(&mut unit);
    assert_eq!(unit, Unit::Command(parse_command("XREAD BLOCK 0 STREAMS s missing 0-2 0-0")));
}

#[test]
fn idle_consumer_rarely_writes() {
    let mut database = database_with_entries(0);
    let read = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
    database.check(read, "nil");
    database.shard.time_ms += 59_000;
    for command in [read, "XREADGROUP GROUP g c STREAMS s 0", "XAUTOCLAIM s g c 0 0", "XACK s g 1"]
    {
        assert_eq!(count_rows_written(&mut database, command), 0, "{command}");
    }
    database.check("XINFO CONSUMERS s g", "[[name, c, pending, 0, idle, 59000, inactive, -1]]");
    database.shard.time_ms += 1000;
    database.check(read, "nil");
    database.check("XINFO CONSUMERS s g", "[[name, c, pending, 0, idle, 0, inactive, -1]]");
    database.check("XGROUP CREATECONSUMER s g c", "0");
    database.check("XGROUP CREATECONSUMER s g d", "1");
}

#[test]
fn only_idle_entries_are_claimed() {
    let mut database = database_with_entries(2);
    for _ in 0..2 {
        database.run("XREADGROUP GROUP g c COUNT 1 STREAMS s >");
        database.shard.time_ms += 100;
    }
    database.check("XPENDING s g IDLE 200 - + 9", "[[0-1, c, 200, 1]]");
    database.check("XAUTOCLAIM s g d 101 0", "[0-0, [[0-1, [f, v]]], []]");
    database.shard.time_ms -= 500;
    database.check("XCLAIM s g e 1 0-1 0-2", "[]");
    database.check("XPENDING s g - + 9", "[[0-1, d, 0, 2], [0-2, c, 0, 1]]");
}

#[test]
fn approximate_trimming_removes_whole_steps() {
    let mut database = database_with_entries(450);
    database.check("XTRIM s MAXLEN ~ 351", "0");
    database.check("XTRIM s MAXLEN ~ 0 LIMIT 150", "100");
    database.check("XTRIM s MAXLEN ~ 0 LIMIT 10", "10");
    database.check("XTRIM s MINID ~ 0-400", "200");
    database.check("XTRIM s MINID ~ 1", "140");
}

#[test]
fn cost_grows_with_the_height_of_the_trees() {
    let costs = [10, 3000].map(|len| {
        let mut database = database_with_entries(len);
        database.run(&format!("XREADGROUP GROUP g c COUNT {} STREAMS s >", len - 2));
        let commands = [
            "XADD s * f v",
            "XREADGROUP GROUP g c COUNT 1 STREAMS s >",
            "XACK s g 0-5",
            "XCLAIM s g c 0 0-6",
            "XDEL s 0-7",
        ];
        commands.map(|command| {
            database.shard.rows_read.set(0);
            let written = count_rows_written(&mut database, command);
            assert!(written > 0, "{command}");
            written + database.shard.rows_read.get()
        })
    });
    let [small, large] = costs;
    assert!(small.iter().zip(large).all(|(small, large)| large <= 2 * small + 2), "{costs:?}");
}

#[test]
fn large_removals_fit_into_a_small_log_entry_on_a_full_disk() {
    let mut database = database_with_entries(3000);
    for number in 0..300 {
        database.run(&format!("XREADGROUP GROUP g c{} COUNT 10 STREAMS s >", number % 3));
    }
    database.shard.limits.max_write_bytes = 8000;
    database.shard.disk_space = DiskSpace::DeletesOnly;
    database.check("XGROUP DELCONSUMER s g c0", "1000");
    database.check("XPENDING s g", "[2000, 0-11, 0-3000, [[c1, 1000], [c2, 1000]]]");
    database.check("XPENDING s g - + 1", "[[0-11, c1, 0, 1]]");
    database.check("XACK s g 0-11", "1");
    database.check("XDEL s 0-11", "1");
    database.check("XTRIM s MAXLEN 1500", "1499");
    database.check("XGROUP DESTROY s g", "1");
    database.check("XRANGE s - + COUNT 1", "[[0-1501, [f, v]]]");
}

#[test]
fn stream_can_be_consumed_but_not_extended_on_a_full_disk_or_at_a_quota() {
    for (disk_space, quota_space) in [
        (DiskSpace::ReserveOnly, QuotaSpace::Available),
        (DiskSpace::Available, QuotaSpace::Exhausted),
    ] {
        let mut database = database_with_entries(110);
        database.shard.disk_space = disk_space;
        database.shard.quota_space = quota_space;
        database.check("XADD s * f v", "!OOM");
        database.check("XGROUP CREATE s other 0", "!OOM");
        let read = "XREADGROUP GROUP g new COUNT 100 STREAMS s >";
        assert_eq!(count_entries(&database.run(read)), 100);
        assert_eq!(count_entries(&database.run("XAUTOCLAIM s g newer 0 0")), 100);
        database.check("XACK s g 0-1 0-50", "2");
        // The delivery enlarges rows that the acknowledgment has already written.
        let script = "redis.call('XACK', 's', 'g', '0-100') \
            return redis.call('XREADGROUP', 'GROUP', 'g', 'newer', 'STREAMS', 's', '>')";
        assert_eq!(count_entries(&database.run_arguments(&["EVAL", script, "1", "s"])), 10);
        database.check("XDEL s 0-50", "1");
        database.check("XTRIM s MAXLEN 5", "104");
    }
}

#[test]
fn backlog_beyond_the_reply_limit_is_delivered_in_pages() {
    let mut database = database_with_entries(500);
    database.check("COPY s t", "1");
    database.shard.limits.max_reply_bytes = 20_000;
    database.check("XRANGE s - +", "!ERR the reply exceeds");
    let read = || count_entries(&database.run("XREADGROUP GROUP g c STREAMS s t > >"));
    assert_eq!(std::iter::repeat_with(read).take_while(|count| *count > 0).sum::<usize>(), 1000);
    for command in ["XREADGROUP GROUP g c STREAMS s 0", "XAUTOCLAIM s g d 0 0 COUNT 1000000000"] {
        assert!((1..500).contains(&count_entries(&database.run(command))), "{command}");
    }
}

#[test]
fn backlogs_do_not_starve_later_streams() {
    let mut database = database_with_entries(200);
    database.shard.limits.max_reply_bytes = 200_000;
    let reply = database.run(&format!("XREAD STREAMS{}{}", " s".repeat(30), " 0".repeat(30)));
    assert_eq!(render(&reply).matches("[[0-1, ").count(), 30);
    assert!(count_entries(&reply) < 30 * 200);
}

#[test]
fn scattered_removals_do_not_rewrite_a_leaf_for_each_id() {
    let mut database = database_with_entries(1600);
    database.run("XREADGROUP GROUP g c STREAMS s >");
    database.shard.limits.max_write_bytes = 24_000;
    let ids = Vec::from_iter((1..1600).step_by(32).map(|sequence| format!("0-{sequence}")));
    for command in ["XACK s g", "XDEL s"] {
        for removed in ["50", "0"] {
            database.check(&format!("{command} {}", ids.join(" ")), removed);
        }
    }
    database.check("XPENDING s g 0-1569 + 1 c", "[[0-1570, c, 0, 1]]");
    database.check("XRANGE s 0-1568 0-1570", "[[0-1568, [f, v]], [0-1570, [f, v]]]");
    database.check("XTRIM s MAXLEN 1", "1549");
}

#[test]
fn wrong_arity_is_reported_first() {
    let mut database = TestDatabase::default();
    database.check("XADD s 0-0 f v f", "!ERR wrong number of arguments");
    database.check("XGROUP create s", "!ERR wrong number of arguments for 'xgroup|create'");
    database.check("XINFO nope s", "!ERR unknown subcommand");
}

#[test]
fn entries_and_names_have_size_limits() {
    let mut database = database_with_entries(0);
    database
        .check(&format!("XADD s *{}", " f v".repeat(32_769)), "!ERR the entry has 32769 fields");
    database.check(&format!("XGROUP CREATE s {} 0", "g".repeat(1025)), "!ERR the group or");
    database.shard.limits.max_value_bytes = 100;
    database.check(&format!("XADD s *{}", " f v".repeat(51)), "!ERR value has 102 bytes");
}

#[test]
fn deliveries_need_both_permissions() {
    for (denied, allowed) in
        [(Permission::Read, "XADD s * f v"), (Permission::Write, "XREAD BLOCK 1 STREAMS s 0")]
    {
        let mut database = database_with_entries(1);
        database.shard.denied.insert((denied, "s".into()));
        assert_eq!(database.run(allowed).error_text(), None);
        for command in
            ["XREADGROUP GROUP g c STREAMS s 0", "XCLAIM s g c 0 0-1 FORCE", "XAUTOCLAIM s g c 0 0"]
        {
            database.check(command, "!NOPERM");
        }
    }
}
