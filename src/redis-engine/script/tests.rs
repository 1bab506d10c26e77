//! Tests of scripts, run through `EVAL` against an in-memory shard.
//!
//! The shard's clock advances by 1 ms whenever it is read, so the time limit counts the checks and
//! does not depend on the machine's load. A loop that never checks the limit hangs its test.

use coterie_core::cluster::access::Permission;
use coterie_core::collection::store::working_memory::WorkingMemory;
use mlua::{Lua, LuaOptions, StdLib};
use proptest::prelude::*;

use super::native::MAX_ERROR_BYTES;
use super::{MAX_SCRIPT_BYTES, sha1_hex};
use crate::batch::{CommandArguments, Unit};
use crate::command::{Argument, CommandError, ScriptLimits};
use crate::reply::RespValue;
use crate::testing::{TestDatabase, parse_command, render};

const TIMEOUT: &str = "!ERR script exceeded its time limit";
const OUT_OF_MEMORY: &str = "!ERR script exceeded its memory limit";

fn eval(database: &mut TestDatabase, script: &str) -> String {
    render(&database.run_arguments(&["eval", script, "0"]))
}

fn check_syntax(source: &[u8]) -> Result<(), CommandError> {
    super::check_syntax(source, ScriptLimits::default(), &WorkingMemory::with_limit(1 << 30), &|| 0)
}

/// Creates a state without the sandbox.
fn plain_lua() -> Lua {
    Lua::new_with(StdLib::STRING | StdLib::TABLE, LuaOptions::default()).unwrap()
}

fn eval_command(script: &str) -> CommandArguments {
    ["eval", script, "0"].iter().map(|word| Argument::new(word.as_bytes())).collect()
}

/// Compares the reply to each script. An expected error only has to be a prefix of the actual one.
#[track_caller]
fn check_all(database: &mut TestDatabase, cases: &[(&str, &str)]) {
    let mut failures = Vec::new();
    for (script, expected) in cases {
        let actual = eval(database, script);
        if actual != *expected && !(expected.starts_with('!') && actual.starts_with(expected)) {
            failures.push(format!("{script}\n  expected {expected}\n  actual   {actual:.300}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Checks scripts to which Redis gives the same replies.
#[track_caller]
fn check_like_redis(cases: &[(&str, &str)]) {
    check_all(&mut TestDatabase::default(), cases);
}

/// Checks that each script is aborted, however it tries to catch the error, and has no effect.
#[track_caller]
fn check_aborted(database: &mut TestDatabase, expected: &str, scripts: &[&str]) {
    let catchers = [
        "f()",
        "pcall(f)",
        "xpcall(f, function() while true do end end)",
        "pcall(coroutine.wrap(f))",
        "coroutine.resume(coroutine.create(f))",
    ];
    for (index, script) in scripts.iter().enumerate() {
        // The first script tries all ways to catch an error, and the others take turns.
        let catchers = if index == 0 { &catchers[..] } else { &catchers[index % 5..][..1] };
        for catcher in catchers {
            let script = format!(
                "redis.call('set', 'trace', 1) redis.call('publish', 'channel', 'message')
                 local function f() {script} end {catcher} return 'caught'"
            );
            let reply = database.execute(vec![Unit::Command(eval_command(&script))]);
            let actual = render(&reply.replies[0]);
            assert!(actual.starts_with(expected), "{script} returned {actual:.300}");
            assert_eq!(reply.publications, []);
            database.check("exists trace", "0");
        }
    }
}

#[test]
fn keys_and_arguments_are_passed() {
    let mut database = TestDatabase::default();
    database.check("eval return{KEYS,ARGV} 2 a b c", "[[a, b], [c]]");
    database.check("eval return{KEYS,ARGV} 0", "[[], []]");
    database.check("eval return 2 a", "!ERR Number of keys can't be greater");
    database.check("eval return -1", "!ERR Number of keys can't be negative");
    database.check("eval return x", "!ERR value is not an integer");
    let reply = database.run_arguments(&[&b"eval"[..], b"return ARGV[1]", b"0", b"\0\xff"]);
    assert_eq!(reply, RespValue::bulk(&b"\0\xff"[..]));
}

#[test]
fn lua_values_become_replies() {
    let mut database = TestDatabase::default();
    let bulk = |text: &'static str| RespValue::bulk(text);
    for (script, expected) in [
        ("return -1.9", RespValue::Integer(-1)),
        ("return 0/0", RespValue::Integer(i64::MIN)),
        ("return true", RespValue::Integer(1)),
        ("return false", RespValue::Null),
        ("return type", RespValue::Null),
        ("redis.setresp(3) return false", RespValue::Boolean(false)),
        ("return {'a', nil, 'b'}", RespValue::Array(vec![bulk("a")])),
        ("return {ok = 'fine'}", RespValue::simple("fine")),
        ("return {err = 'MY error'}", RespValue::error("MY error")),
        ("return {double = 1.5}", RespValue::Double(1.5)),
        ("return {map = {a = 'b'}}", RespValue::Map(vec![bulk("a"), bulk("b")])),
        ("return {set = {a = 1}}", RespValue::Set(vec![bulk("a")])),
        ("return {big_number = '12'}", bulk("12")),
        ("return {verbatim_string = {format = 'txt', string = 'hi'}}", bulk("hi")),
        ("return setmetatable({}, {__index = error})", RespValue::Array(Vec::new())),
    ] {
        assert_eq!(database.run_arguments(&["eval", script, "0"]), expected, "{script}");
    }
}

/// The expected texts are the replies of Valkey 9.1.
#[test]
fn arguments_and_scores_are_formatted_as_in_valkey() {
    for (number, expected) in [
        ("19.99", "19.99"),
        ("1 / 3", "0.3333333333333333"),
        ("-1e-5", "-0.00001"),
        ("1e-6", "0.000001"),
        ("1.5e-6", "1.5e-6"),
        ("0.00012345678901234567", "1.2345678901234567e-4"),
        ("1234.5678901234567", "1234.5678901234567"),
        ("12345.678901234567", "1.2345678901234567e+4"),
        ("1700000000.123456", "1700000000.123456"),
        ("1e17", "100000000000000000"),
        ("-2 ^ 62", "-4611686018427387904"),
        ("2 ^ 62 + 1024", "4611686018427389000"),
        ("5e18", "5e+18"),
        ("1.2345678901234567e23", "123456789012345670000000"),
        ("1.2345678901234567e24", "1.2345678901234568e+24"),
        ("5e-324", "5e-324"),
        ("-1 / 0", "-inf"),
        ("tonumber('-0')", "0"),
    ] {
        let argument = format!("return redis.call('echo', {number})");
        let score =
            format!("redis.call('zadd', 'z', {number}, 'm') return redis.call('zscore', 'z', 'm')");
        check_like_redis(&[(argument.as_str(), expected), (score.as_str(), expected)]);
    }
}

/// The expected texts are the replies of Valkey 9.1.
#[test]
fn numbers_are_converted_as_in_valkey() {
    check_like_redis(&[
        ("return redis.call('incrby', 'integer', 1e17)", "100000000000000000"),
        ("return redis.call('incrbyfloat', 'float', 19.99)", "19.99"),
        ("return {double = tonumber('-0')}", "-0"),
        ("return {double = 1e-7}", "1e-7"),
        ("return bit.tobit(1e17)", "-2049400832"),
        ("return bit.tobit(1 / 0)", "0"),
        ("return cjson.encode({[2 ^ 31] = 1})", r#"{"2147483648":1}"#),
    ]);
}

#[test]
fn replies_become_lua_values() {
    check_like_redis(&[
        ("return redis.call('set', 'a', 0.1).ok", "OK"),
        ("return redis.call('get', 'a')", "0.1"),
        ("return tostring(redis.call('get', 'none'))", "false"),
        ("return type(redis.call('hset', 'h', 'f', 'v'))", "number"),
        ("return redis.call('hgetall', 'h')[2]", "v"),
        ("redis.call('zadd', 'z', 1.5, 'm') return type(redis.call('zscore', 'z', 'm'))", "string"),
        ("redis.setresp(3) return tostring(redis.call('get', 'none'))", "nil"),
        ("redis.setresp(3) return redis.call('hgetall', 'h').map.f", "v"),
        ("redis.setresp(3) return redis.call('zscore', 'z', 'm').double * 2", "3"),
        ("redis.setresp(3) return redis.call('zrange', 'z', 0, 0, 'withscores')", "[[m, 1.5]]"),
        ("redis.call('sadd', 's', 'm') return redis.call('smembers', 's')", "[m]"),
        ("redis.setresp(3) return tostring(redis.call('smembers', 's').set.m)", "true"),
        (
            "local t = {} for i = 1, 7500 do t[i] = 'v' .. i end return redis.call('rpush', 'l', unpack(t))",
            "7500",
        ),
    ]);
}

#[test]
fn errors_have_the_text_of_redis() {
    let script = "local a = 1\nreturn redis.call('get')";
    let expected = format!(
        "!ERR Wrong number of args calling Redis command from script script: {}, on @user_script:2.",
        sha1_hex(script.as_bytes())
    );
    assert_eq!(eval(&mut TestDatabase::default(), script), expected);
    check_like_redis(&[
        ("redis.call()", "!ERR Please specify at least one argument"),
        ("redis.call('nosuch')", "!ERR Unknown Redis command called from script"),
        ("redis.call('multi')", "!ERR This Redis command is not allowed from script"),
        ("redis.call('eval', 'return 1', 0)", "!ERR This Redis command is not allowed from script"),
        ("redis.call('get', {})", "!ERR Lua redis lib command arguments must be strings"),
        ("redis.call('set', 'a', 'x') redis.call('lpop', 'a')", "!WRONGTYPE Operation"),
        ("return redis.pcall('incr', 'a').err", "ERR value is not an integer or out of range"),
        (
            "return {pcall(redis.call, 'incr', 'a')}",
            "[nil, ERR value is not an integer or out of range]",
        ),
        ("return {xpcall(function() redis.call('incr', 'a') end, type)}", "[nil, table]"),
        ("return {pcall(function() return 1, 2 end)}", "[1, 1, 2]"),
        ("return select(2, pcall(error, {7}))", "[7]"),
        ("error('boom')", "!ERR user_script:1: boom script: "),
        ("error({err = 'MY boom'})", "!MY boom script: "),
        ("error()", "!ERR nil script: "),
        (
            "return x",
            "!ERR user_script:1: Script attempted to access nonexistent global variable 'x'",
        ),
        (
            "return +",
            "!ERR Error compiling script (new function): user_script:1: unexpected symbol",
        ),
        ("return redis.error_reply('word')", "!ERR word"),
        ("return redis.error_reply('-MY error')", "!MY error"),
        ("return redis.status_reply()", "!ERR wrong number or type of arguments"),
        ("redis.setresp(4)", "!ERR RESP version must be 2 or 3."),
        ("redis.log(9, 'a')", "!ERR Invalid debug level."),
        ("redis.set_repl(9)", "!ERR Invalid replication flags."),
    ]);
}

#[test]
fn remaining_redis_functions_work() {
    check_like_redis(&[
        ("return redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("return redis.status_reply('fine')", "fine"),
        ("redis.set_repl(redis.REPL_ALL) return redis.replicate_commands()", "1"),
        ("return redis.log(redis.LOG_WARNING, 'a', 1, {})", "nil"),
    ]);
}

#[test]
fn blocking_command_does_not_block() {
    let command = eval_command("return redis.call('blpop', 'empty', 0)");
    let reply = TestDatabase::default().execute(vec![Unit::Command(command)]);
    assert_eq!(reply.replies, [RespValue::Null]);
    assert_eq!(reply.blocked, None);
}

#[test]
fn writes_before_an_error_are_kept() {
    let mut database = TestDatabase::default();
    assert!(eval(&mut database, "redis.call('set', 'a', 1) error({})").starts_with("!ERR unknown"));
    database.check("get a", "1");
}

#[test]
fn read_only_script_cannot_write() {
    let mut database = TestDatabase::default();
    database.check("eval_ro redis.call('set','a',1) 0", "!ERR Write commands are not allowed");
    database.check("eval_ro return(redis.call('exists','a')) 0", "0");
    let reply = database.run_arguments(&["eval_ro", "#!lua\nreturn 1", "0"]);
    assert!(render(&reply).starts_with("!ERR Can not execute a script with write flag"));
    check_like_redis(&[
        ("#!lua flags=no-writes\nredis.call('del', 'a')", "!ERR Write commands are not allowed"),
        ("#!lua flags=allow-oom,allow-stale\nreturn redis.call('del', 'a')", "0"),
        ("#!lua flags=\nerror('x')", "!ERR user_script:2: x"),
        ("#!lua flags=x\n", "!ERR Unexpected flag in script shebang: x"),
        ("#!lua x=1\n", "!ERR Unknown lua shebang option: x=1"),
        ("#!js\n", "!ERR Unexpected engine in script shebang: #!js"),
        ("#!lua", "!ERR Invalid script shebang"),
    ]);
}

#[test]
fn syntax_check_compiles_without_running() {
    assert_eq!(check_syntax(b"while true do end"), Ok(()));
    assert!(check_syntax(b"return +").is_err());
    assert!(check_syntax(&vec![b' '; MAX_SCRIPT_BYTES + 1]).is_err());
}

#[test]
fn bytecode_is_rejected() {
    let lua = plain_lua();
    let bytecode = lua.load("return 1").into_function().unwrap().dump(false);
    assert!(check_syntax(&bytecode).is_err());
    assert!(check_syntax(&[b"#!lua\n", &bytecode[..]].concat()).is_err());
}

#[test]
fn only_safe_globals_exist() {
    let mut database = TestDatabase::default();
    let names = "load loadstring loadfile dofile require module package io os debug print newproxy \
        getfenv setfenv";
    for name in names.split(' ') {
        assert!(eval(&mut database, &format!("return {name}")).contains("nonexistent global"));
        assert_eq!(eval(&mut database, &format!("return type(rawget(_G, '{name}'))")), "nil");
    }
    assert_eq!(eval(&mut database, "return type(string.dump or ('').dump)"), "nil");
    // Errors of Rust functions are userdata, which a script must never hold.
    let script = "local function f() cjson.decode('') end
        return {type(select(2, pcall(f))), select(2, xpcall(f, type)),
                type(select(2, coroutine.resume(coroutine.create(f))))}";
    assert_eq!(eval(&mut database, script), "[string, string, string]");
}

#[test]
fn script_cannot_affect_the_next_one() {
    let mut database = TestDatabase::default();
    let observe = "return {type(rawget(_G, 'x')), type(next(_G)), type(next(math)), type(redis.x),
        type(('').x), cjson.encode(1 / 3), false, collectgarbage('count')}";
    let pristine = eval(&mut database, observe);
    for attack in [
        "x = 1",
        "_G.x = 1",
        "redis.x = 1",
        "string.x = 1",
        "rawset(_G, 'x', 1)",
        "rawget(_G, 'redis').x = 1",
        "setmetatable(_G, nil)",
        "getmetatable(_G).__index = {x = 1}",
        "getmetatable('').__index.x = 1",
        "getmetatable('').__index = {x = 1}",
    ] {
        assert!(eval(&mut database, attack).starts_with("!ERR"), "{attack}");
        assert_eq!(eval(&mut database, observe), pristine, "{attack}");
    }
    for attack in [
        "table.insert(_G, 1) table.insert(math, 1)",
        "cjson.encode_number_precision(1)",
        "redis.setresp(3)",
        "collectgarbage('stop')",
    ] {
        assert_eq!(eval(&mut database, attack), "nil");
        assert_eq!(eval(&mut database, observe), pristine, "{attack}");
    }
    let seeded = "math.randomseed(1) return math.random(1e9)";
    assert_eq!(eval(&mut database, seeded), eval(&mut database, seeded));
    let mut next_random = || {
        eval(&mut database, "math.randomseed(1)");
        eval(&mut database, "return math.random(1e9)")
    };
    assert_ne!(next_random(), next_random());
}

#[test]
fn script_has_the_permissions_of_its_caller() {
    let mut database = TestDatabase::default();
    database.shard.denied.insert((Permission::Write, "secret".into()));
    let script =
        "return {redis.acl_check_cmd('get', 'secret'), redis.acl_check_cmd('del', 'secret')}";
    assert_eq!(eval(&mut database, script), "[1, nil]");
    check_aborted(&mut database, "!NOPERM", &["redis.pcall('set', 'secret', 1)"]);
}

#[test]
fn time_limit_aborts_the_script() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = 12;
    let dag = "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t, t, t} end";
    let sparse = "local t = {1, 2, 3, 4} for i = 3, 29 do t[2 ^ i] = 1 end t[5] = 1";
    check_aborted(
        &mut database,
        TIMEOUT,
        &[
            "while true do end",
            "while true do pcall(function() while true do end end) end",
            "while true do redis.pcall('get', 'a') end",
            "local function g(n) if n > 0 then for i = 1, 2 do coroutine.wrap(g)(n - 1) end end end g(50)",
            "string.find(('a'):rep(100), ('a*'):rep(50) .. 'b')",
            "string.match(('a'):rep(100), ('a-'):rep(50) .. 'b')",
            "string.gsub(('a'):rep(60), ('a?'):rep(60) .. ('a'):rep(60) .. 'b', '')",
            "for _ in ('('):rep(1e5):gmatch('%b()') do end",
            "string.find(('a'):rep(2e5), ('a'):rep(1e5) .. 'b', 1, true)",
            "string.gsub(('a'):rep(1e4), '', ('%0'):rep(1e4))",
            "local s = ('a'):rep(1e7) while s <= s do end",
            "table.sort({3, 2, 1}, function() while true do end end)",
            "local t = {} for i = 1, 2000 do t[i] = i end while true do table.sort(t) end",
            "while true do collectgarbage() end",
            "table.insert({}, -2 ^ 31 + 1, 1)",
            "table.insert({}, 2 ^ 31 + 1, nil)",
            &format!("{sparse} while true do table.foreachi(t, math.randomseed) end"),
            &format!("{dag} cjson.encode(t)"),
            &format!("{dag} cmsgpack.pack(t)"),
            "cjson.encode_sparse_array(false, 0) cjson.encode({[2 ^ 30] = 1})",
            "cjson.decode('[' .. ('0,'):rep(1e5))",
        ],
    );
    check_all(&mut database, &[(&format!("{dag} return t"), TIMEOUT)]);
    check_all(&mut database, &[(&format!("return {}x", "x or ".repeat(200_000)), TIMEOUT)]);
}

/// Each script spends almost all its time in a single VM instruction or C function call.
#[test]
fn time_limit_interrupts_single_operations() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = 50;
    let rehash = "local t = {} for i = 1, 65537 do t[2 ^ 52 + i * 131071] = 1 end";
    let sort = "local s, t = ('a'):rep(2 ^ 22), {} for i = 1, 1e4 do t[i] = s end table.sort(t)";
    let collect = "local weak, t = {}, {} for i = 1, 1e5 do t[i] = setmetatable({}, weak) end
        weak.__mode = ('x'):rep(4e6) collectgarbage()";
    check_all(&mut database, &[(rehash, TIMEOUT), (sort, TIMEOUT), (collect, TIMEOUT)]);
}

#[test]
fn time_limit_counts_only_cpu_time() {
    let mut database = TestDatabase::default();
    database.shard.slowdown = 100;
    let script = "for i = 1, 50 do redis.call('incr', 'a') end return redis.call('get', 'a')";
    assert_eq!(eval(&mut database, script), "50");
}

#[test]
fn killed_script_is_aborted() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = u64::MAX;
    database.shard.kill_at_cpu_ms = 10;
    check_aborted(&mut database, "!ERR Script killed by user", &["while true do end"]);
}

/// Regression test for CVE-2025-49844. The second call to the reader function runs the garbage
/// collector, which frees the chunk name unless the parser has anchored it.
#[test]
fn chunk_name_survives_garbage_collection_during_compilation() {
    let script = "local reads, strings = 0, {}
        local _, problem = load(function()
            reads = reads + 1
            if reads ~= 2 then return nil end
            collectgarbage()
            for i = 1, 1000 do strings[i] = '=x' .. 10000 + i end
            return '+'
        end)
        return problem";
    let problem: String = plain_lua().load(script).eval().unwrap();
    assert!(problem.starts_with("(load):1:"), "{problem}");
}

/// Regression test for CVE-2025-46819. The lexer buffers 512 MiB before it reaches the limit.
#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn lexer_rejects_a_delimiter_before_its_length_overflows() {
    let script = "local reads, mebibyte = 0, ('='):rep(2 ^ 20)
        local _, problem = load(function()
            reads = reads + 1
            if reads == 1 then return 'return [' end
            if reads <= 513 then return mebibyte end
        end)
        return problem:sub(1, 100)";
    let problem: String = plain_lua().load(script).eval().unwrap();
    assert!(problem.ends_with("long string delimiter too long"), "{problem}");
}

/// A script is too small to reach that limit of the lexer. `only_safe_globals_exist` checks that
/// scripts cannot bypass the source size limit by compiling code.
#[test]
fn delimiter_of_a_long_string_is_limited_by_the_size_of_the_source() {
    let script = |length| format!("return [{0}[a]{0}]", "=".repeat(length));
    check_like_redis(&[(&script(MAX_SCRIPT_BYTES / 4), "a")]);
    check_all(&mut TestDatabase::default(), &[(&script(MAX_SCRIPT_BYTES), "!ERR script has")]);
}

#[test]
fn long_errors_are_truncated() {
    let mut database = TestDatabase::default();
    let setup = "local s = ('\\255'):rep(1e6)";
    for script in [
        format!("{setup} error(s, 0)"),
        format!("{setup} error({{err = s}})"),
        format!("{setup} return {{err = s}}"),
        format!("{setup} return redis.error_reply(s)"),
        format!("{setup} return _G[s]"),
        format!("return 1 {}", "x".repeat(500_000)),
    ] {
        let reply = eval(&mut database, &script);
        assert!(reply.starts_with('!') && reply.contains("..."), "{script:.60}: {reply:.60}");
        assert!(reply.len() < 4 * MAX_ERROR_BYTES, "{script:.60}");
    }
}

#[test]
fn heap_and_copies_of_its_data_use_working_memory() {
    const MAX_BYTES: usize = 8 << 20;
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = u64::MAX;
    database.shard.memory = WorkingMemory::with_limit(MAX_BYTES);
    let exceeded = "!ERR the request needs more than";
    let copies = "local s, t = ('\\255'):rep(1e5), {} for i = 1, 100 do t[i] = s end";
    check_aborted(
        &mut database,
        exceeded,
        &[
            "local s, t = ('a'):rep(1e5), {} for i = 1, 100 do t[i] = s .. i end",
            "string.rep('a', 5e6)",
            &format!("{copies} redis.call('exists', unpack(t))"),
            &format!("{copies} cjson.encode(t)"),
            &format!("{copies} cmsgpack.pack(t)"),
            &format!("{copies} struct.pack(('s'):rep(100), unpack(t))"),
            &format!("{copies} for i = 1, 100 do redis.call('publish', 'a', s) end"),
        ],
    );
    check_all(
        &mut database,
        &[
            (&format!("{copies} return t"), exceeded),
            (&format!("{copies} return {{ok = s:rep(25)}}"), exceeded),
            // The errors total 20 MB, so they must be collected in time.
            (
                "local s = ('a'):rep(5e4) for i = 1, 400 do pcall(function() return _G[s] end) end",
                "nil",
            ),
        ],
    );
    assert_eq!(database.shard.memory.free_bytes(), MAX_BYTES);
}

#[test]
fn aborted_script_fails_its_transaction() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = 5;
    let commands = vec![parse_command("set a 1"), eval_command("while true do end")];
    let reply = database.execute(vec![Unit::Transaction { watched: Vec::new(), commands }]);
    assert!(render(&reply.replies[0]).starts_with(TIMEOUT));
    database.check("exists a", "0");
}

#[test]
fn memory_limit_aborts_the_script() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = u64::MAX;
    database.script_limits.max_memory_bytes = 1 << 20;
    let copies = "local s = ('a'):rep(1e5) local t = {} for i = 1, 5000 do t[i] = s end";
    check_aborted(
        &mut database,
        OUT_OF_MEMORY,
        &[
            "local s = 'a' while true do s = s .. s end",
            "local t = {} while true do t[#t + 1] = {} end",
            "local t = {} while true do t[#t + 1] = coroutine.create(function() end) end",
            "string.rep('abc', 2 ^ 62)",
            "local s = ('a'):rep(1e4) s:gsub('.', s)",
            "cjson.decode('[' .. ('{},'):rep(1e5))",
            "cmsgpack.unpack('\\221\\255\\255\\255\\255' .. ('\\144'):rep(2e5))",
            "local k = ('a'):rep(1000) while true do redis.call('hincrby', k, 'f', 1) end",
            &format!("{copies} redis.call('del', unpack(t))"),
            &format!("{copies} table.concat(t)"),
            &format!("{copies} cjson.encode(t)"),
            &format!("{copies} cmsgpack.pack(t)"),
            &format!("{copies} struct.pack(('s'):rep(5000), unpack(t))"),
        ],
    );
    let garbage = "local s = ('a'):rep(1e5) for i = 1, 500 do local _ = s .. i end return 1";
    assert_eq!(eval(&mut database, garbage), "1");
}

/// An allocation can fail anywhere, including in the code that handles errors.
#[test]
fn any_memory_limit_is_survived() {
    let script = "local function g(n)
            pcall(cjson.decode, '[{\"a\": ' .. n .. '}')
            pcall(redis.call, 'incr', 'a', n)
            if n > 0 then coroutine.wrap(g)(n - 1, unpack({}, 1, 100)) end
        end
        g(3) return redis.call('mget', 'a', 'b')";
    let mut database = TestDatabase::default();
    for max_memory_bytes in (0..40_000).step_by(197) {
        database.script_limits.max_memory_bytes = max_memory_bytes;
        let reply = eval(&mut database, script);
        let is_expected = reply == "[nil, nil]" || reply.starts_with(OUT_OF_MEMORY);
        assert!(is_expected || reply.contains("too many"), "{max_memory_bytes}: {reply}");
    }
}

#[test]
fn size_limits_abort_the_script() {
    let mut database = TestDatabase::default();
    database.shard.limits.max_write_bytes = 10_000;
    database.shard.limits.max_reply_bytes = 10_000;
    let writes = "for i = 1, 1e9 do redis.pcall('set', i, ('a'):rep(1000)) end";
    check_aborted(&mut database, "!ERR the request writes more than", &[writes]);
    let messages = "while true do redis.pcall('publish', 'a', ('a'):rep(1000)) end";
    check_aborted(&mut database, "!ERR the reply exceeds", &[messages]);
    check_all(
        &mut database,
        &[("local t = {} t[1] = t t[2] = t return t", "!ERR the reply exceeds")],
    );
}

#[test]
fn overflowing_arguments_are_errors() {
    check_all(
        &mut TestDatabase::default(),
        &[
            // The cases of `unpack` cover CVE-2025-46817.
            ("unpack({}, 0, 2 ^ 31 - 1)", "!ERR user_script:1: too many results"),
            ("unpack({}, -2 ^ 31, 2 ^ 31 - 1)", "!ERR user_script:1: too many results"),
            ("return select('#', unpack({}, 0 / 0, 1))", "2"),
            ("return select('#', unpack({}, 2 ^ 31 - 2, 2 ^ 31 - 1))", "2"),
            ("return type(unpack({1}, -2 ^ 31, -2 ^ 31))", "nil"),
            ("unpack({}, 1, 1e5)", "!ERR user_script:1: too many results"),
            ("return string.rep('', 2 ^ 62)", ""),
            ("return ('a'):find('a', -2 ^ 63)", "1"),
            ("return bit.tohex(65535, -2 ^ 31)", "0000FFFF"),
            ("struct.pack('i2147483648', 1)", "!ERR user_script:1: integral size overflow"),
            ("struct.unpack('bc0', '\\255a')", "!ERR user_script:1: bad argument #2"),
            ("struct.unpack('b', 'a', 2 ^ 63)", "!ERR user_script:1: bad argument #2"),
            ("struct.unpack(('b'):rep(9000), ('a'):rep(9000))", "!ERR user_script:1: too many"),
            ("cmsgpack.unpack(('a'):rep(9000))", "!ERR user_script:1: too many"),
            ("cmsgpack.unpack(('\\160'):rep(7999))", "!ERR"),
            ("cmsgpack.unpack('\\219\\255\\255\\255\\255')", "!ERR user_script:1: Missing bytes"),
            ("cmsgpack.unpack('\\129\\192\\1')", "!ERR table index is nil"),
            ("local t = {} for i = 1, 7995 do t[i] = 'a' end redis.call(unpack(t))", "!ERR"),
        ],
    );
}

/// Test threads have the same 2 MiB of stack as the threads that run scripts in a node.
#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = u64::MAX;
    // Each function is called at every depth of the C stack that Lua allows.
    let at_full_stack = |call: &str| {
        format!(
            "local t = {{}} t.a = t
             local function f(n) if n > 180 then pcall(function() {call} end) end
               if n < 190 then string.format('%s', select(2, pcall(f, n + 1)) or '') end end
             f(0) return 1"
        )
    };
    check_all(
        &mut database,
        &[
            ("('a'):rep(1e5):find(('a?'):rep(1e5))", "!ERR"),
            ("cjson.decode(('['):rep(1e5))", "!ERR user_script:1: Found too many nested"),
            ("local t = {} t[1] = t cjson.encode(t)", "!ERR user_script:1: Cannot serialise, exce"),
            ("cmsgpack.unpack(('\\145'):rep(1e5))", "!ERR user_script:1: Found too many nested"),
            ("local function f() return 1 + f() end f()", "!ERR"),
            ("local function f() coroutine.wrap(f)() end f()", "!ERR"),
            ("local function f() string.gsub('a', 'a', f) end f()", "!ERR"),
            ("local function f() table.sort({1, 2}, f) end f()", "!ERR"),
            (&"(".repeat(1000), "!ERR Error compiling script"),
            (&at_full_stack("cjson.encode(t)"), "1"),
            (&at_full_stack("cjson.decode(('['):rep(999))"), "1"),
            (&at_full_stack("cmsgpack.unpack(('\\145'):rep(999))"), "1"),
            (&at_full_stack("string.find('', ('a*'):rep(999))"), "1"),
        ],
    );
    // The reply must also be decodable inside the reply to a transaction.
    let commands = vec![eval_command("local t = {} t[1] = t return t")];
    let reply = database.execute(vec![Unit::Transaction { watched: Vec::new(), commands }]);
    assert!(render(&reply.replies[0]).contains("[!ERR reached lua stack limit]"));
}

#[test]
fn replaced_standard_functions_work() {
    check_like_redis(&[
        ("return {unpack({1, 2, 3}, 2)}", "[2, 3]"),
        ("return select('#', unpack({}, 1, 3))", "3"),
        ("local t = {1} table.insert(t, 3) table.insert(t, 2, 2) return t", "[1, 2, 3]"),
        ("local t = {1, 2, 3} return {table.remove(t), table.remove(t, 1), t}", "[3, 1, [2]]"),
        ("local t = {'b', 'c', 'a'} table.sort(t) return t", "[a, b, c]"),
        (
            "local t = {1, 3, 2} table.sort(t, function(a, b) return a > b end) return t",
            "[3, 2, 1]",
        ),
        ("return table.foreachi({5, 6}, function(i, v) return i == 2 and v or nil end)", "6"),
        ("return table.foreach({a = 1}, function(k) return k end)", "a"),
        (
            "local f = coroutine.wrap(function(a) return coroutine.yield(a + 1) end) return {f(1), f(5)}",
            "[2, 5]",
        ),
        ("return {('ab'):rep(2), ('ab'):rep(-1), math.random(3, 3)}", "[abab, , 3]"),
        ("return {string.find('a.b', '.', 1, true)}", "[2, 2]"),
        ("return {string.gsub('a b', '%w', {a = 1})}", "[1 b, 2]"),
        ("return {string.gsub('a b', '%w', string.upper, 1)}", "[A b, 1]"),
        ("return select(2, pcall(string.gsub, 'a', 'a', function() error({7}) end))", "[7]"),
    ]);
}

#[test]
fn cjson_matches_redis() {
    check_like_redis(&[
        (
            "return cjson.encode({1, nil, 0.1, {}, 1e100, 2 ^ 53, cjson.null})",
            "[1,null,0.1,{},1e+100,9.007199254741e+15,null]",
        ),
        ("return cjson.encode({a = {[1.5] = true}})", "{\"a\":{\"1.5\":true}}"),
        ("return cjson.encode('/\\1\\127\\n\"é')", "\"\\/\\u0001\\u007f\\n\\\"é\""),
        (
            "cjson.encode({[100] = 1})",
            "!ERR user_script:1: Cannot serialise table: excessively sparse",
        ),
        ("cjson.encode({[true] = 1})", "!ERR user_script:1: Cannot serialise boolean: table key"),
        ("cjson.encode(type)", "!ERR user_script:1: Cannot serialise function: type not supported"),
        ("cjson.encode(0 / 0)", "!ERR user_script:1: Cannot serialise number: must not be NaN"),
        (
            "return cjson.decode(' [1e2, \"a\\\\n\\\\ud83d\\\\ude00\", [true], 0x10] ')",
            "[100, a\n😀, [1], 16]",
        ),
        ("return cjson.decode('{\"a\": null, \"b\": {}}').a == cjson.null", "1"),
        (
            "cjson.decode('{\"a\":}')",
            "!ERR user_script:1: Expected value but found T_OBJ_END at character 6",
        ),
        (
            "cjson.decode('[1 2]')",
            "!ERR user_script:1: Expected comma or array end but found T_NUMBER",
        ),
        ("cjson.decode('[1,]')", "!ERR user_script:1: Expected value but found T_ARR_END"),
        (
            "cjson.decode('\"a')",
            "!ERR user_script:1: Expected value but found unexpected end of string at character 3",
        ),
        (
            "cjson.decode('\"\\\\ud83d\"')",
            "!ERR user_script:1: Expected value but found invalid unicode",
        ),
        ("cjson.encode_sparse_array(true) return cjson.encode({[100] = 1})", "{\"100\":1}"),
    ]);
}

#[test]
fn binary_libraries_match_redis() {
    let hex = |expression: &str| {
        format!("return (({expression}):gsub('.', function(c) return bit.tohex(c:byte(), 2) end))")
    };
    check_like_redis(&[
        (
            &hex("cmsgpack.pack(1, -1, 200, -200, 1.5, 0.1, 2 ^ 40)"),
            "01ffccc8d1ff38ca3fc00000cb3fb999999999999acf0000010000000000",
        ),
        (&hex("cmsgpack.pack({'a', {a = true}, {}, type})"), "94a16181a161c390c0"),
        ("local t = {} t[1] = t return #cmsgpack.pack(t)", "17"),
        (
            "return cmsgpack.unpack(cmsgpack.pack({-70000, 70000, -2 ^ 40, {'a'}}))",
            "[-70000, 70000, -1099511627776, [a]]",
        ),
        ("return #cmsgpack.unpack(cmsgpack.pack({k = ('a'):rep(300)})).k", "300"),
        ("return {cmsgpack.unpack_one('\\1\\2')}", "[1, 1]"),
        ("return {cmsgpack.unpack_limit('\\1\\2\\3', 2, 1)}", "[-1, 2, 3]"),
        ("cmsgpack.unpack('\\193')", "!ERR user_script:1: Bad data format in input."),
        (
            &hex("struct.pack('>!4bi2dc0sx', 1, -2, 1.5, 'ab', 'cd')"),
            "0100fffe3ff8000000000000616263640000",
        ),
        (
            "return {struct.unpack('>hI3bc0s', '\\255\\254\\1\\0\\0\\2abc\\0')}",
            "[-2, 65536, ab, c, 11]",
        ),
        ("return {struct.size('!bl'), struct.unpack('<f', struct.pack('<f', 2))}", "[16, 2, 5]"),
        (
            "return {bit.band('3', 1), bit.bor(1, 2, 4), bit.bxor(1, 3), bit.bnot(0)}",
            "[1, 7, 2, -1]",
        ),
        (
            "return {bit.lshift(1, 31), bit.rshift(-1, 28), bit.arshift(-16, 2)}",
            "[-2147483648, 15, -4]",
        ),
        (
            "return {bit.rol(-2, 1), bit.ror(2, 1), bit.bswap(1), bit.tobit(2 ^ 32 + 2.5)}",
            "[-3, 1, 16777216, 2]",
        ),
        (
            "bit.band({})",
            "!ERR user_script:1: bad argument #1 to 'band' (number expected, got table)",
        ),
    ]);
}

/// Applies all pattern functions to `ARGV`, and returns their results as one string.
const PATTERN_SCRIPT: &str = "
    local subject, pattern, start = ARGV[1], ARGV[2], tonumber(ARGV[3])
    local results = {}
    local function record(ok, ...) results[#results + 1] = ok and table.concat({...}, ',') or '!' end
    record(pcall(string.find, subject, pattern, start))
    record(pcall(string.match, subject, pattern, start))
    record(pcall(string.gsub, subject, pattern, '<%0%1%%>'))
    record(pcall(string.gsub, subject, pattern, function(...) return table.concat({...}, '+') .. '/' end, start))
    record(pcall(function() for a, b in subject:gmatch(pattern) do record(true, a, b) end end))
    return table.concat(results, ';')";

proptest! {
    #[test]
    fn patterns_match_as_in_lua(
        subject in prop::collection::vec(prop::sample::select(&b"aab1 ()]^-"[..]), 0..8),
        pattern in prop::collection::vec(prop::sample::select(&[
            "a", "b", ".", "%a", "%D", "%s", "%p", "[ab]", "[^a]", "[a-c]", "[]-]", "[%d-]", "*", "*",
            "+", "-", "?", "^", "$", "(", ")", "()", "(.)", "(a*)", "%1", "%b()", "%f[%w]", "%", "[",
        ][..]), 0..6),
        start in -3..6_i32,
    ) {
        let arguments = [String::from_utf8(subject).unwrap(), pattern.concat(), start.to_string()];
        let lua = plain_lua();
        lua.globals().set("ARGV", arguments.clone()).unwrap();
        let expected: String = lua.load(PATTERN_SCRIPT).eval().unwrap();
        let mut command = vec!["eval", PATTERN_SCRIPT, "0"];
        command.extend(arguments.iter().map(String::as_str));
        prop_assert_eq!(render(&TestDatabase::default().run_arguments(&command)), expected);
    }
}

#[test]
fn time_limit_interrupts_a_command() {
    let mut database = TestDatabase::default();
    let members: Vec<_> = (0..1000).map(|number| number.to_string()).collect();
    database.check(&format!("sadd s {}", members.join(" ")), "1000");
    database.script_limits.max_time_ms = 20;
    database.shard.rows_read.set(0);
    let script = format!("redis.call('set', 'a', 1) redis.pcall('sunion'{})", ", 's'".repeat(200));
    check_all(&mut database, &[(&script, TIMEOUT)]);
    assert!(database.shard.rows_read.get() < 30_000);
    database.check("exists a", "0");
}

#[test]
fn time_limit_interrupts_work_that_reads_no_rows() {
    let mut database = TestDatabase::default();
    let members: Vec<_> = (0..1000).map(|number| number.to_string()).collect();
    database.check(&format!("sadd s {}", members.join(" ")), "1000");
    database.script_limits.max_time_ms = 20;
    let missing = ", 'missing'".repeat(200);
    check_all(
        &mut database,
        &[
            ("return #redis.call('sort', 's', 'get', ('a'):rep(2e4))", TIMEOUT),
            (&format!("return #redis.call('sdiff', 's'{missing})"), TIMEOUT),
            (&format!("return #redis.call('zdiff', 201, 's'{missing})"), TIMEOUT),
        ],
    );
}

#[test]
fn time_limit_interrupts_conversions_of_long_strings_to_numbers() {
    let mut database = TestDatabase::default();
    database.script_limits.max_time_ms = 50;
    let setup = "local s, t = ('0'):rep(2 ^ 20), {} for i = 1, 1200 do t[i] = s end";
    for (call, expected) in [
        ("select('#', unpack(t))", "1200"),
        ("math.max(1, 2, 3, 4, 5, 6, 7, 8, '9')", "9"),
        ("math.max(unpack(t))", TIMEOUT),
        ("math.min(unpack(t))", TIMEOUT),
        ("string.char(unpack(t))", TIMEOUT),
        ("('%d'):rep(#t):format(unpack(t))", TIMEOUT),
        ("bit.bor(unpack(t))", TIMEOUT),
    ] {
        check_all(&mut database, &[(&format!("{setup} return {call}"), expected)]);
    }
}

#[test]
fn commands_on_all_keys_fail_in_a_sharded_keyspace() {
    let mut database = TestDatabase::default();
    database.shard.is_only_shard = false;
    for command in ["'flushdb'", "'dbsize'", "'randomkey'", "'keys', '*'", "'scan', 0"] {
        let script = format!("redis.call('set', 'a', 1) redis.pcall({command})");
        check_all(&mut database, &[(&script, "!CROSSSLOT")]);
    }
    database.check("dbsize", "0");
}
