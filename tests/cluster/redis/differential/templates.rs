//! The grammar from which random commands are generated.
//!
//! Alternatives are separated by commas, and the commands of one alternative by semicolons. A word
//! that is a [placeholder](PLACEHOLDERS) is replaced by one of its alternatives. A word that ends in
//! `?` may be left out, and one that ends in `+` may be repeated. `""` is the empty argument, `\xff`
//! is a byte, and `~` is a long run of bytes.
//!
//! The grammar only produces commands whose effect Redis specifies:
//!
//! * A TTL is either in the past or lasts for years.
//! * Lexicographic ranges are only applied to `k:lex`, whose scores are all 0.
//! * `SPOP` removes all members or none, except from `k:one`, which has at most one member.
//! * Floating-point increments only meet numbers that both servers represent exactly.
//! * Only HyperLogLog commands read the keys `k:hll*`, because Redis caches counts in their values.
//! * Stream IDs do not depend on the clock, and idle times are either 0 or last for days.
//! * No key is empty and no value is large, because the servers have different limits.

/// The commands that are not compared, and why.
pub(super) const EXCLUDED: &[(&str, &str)] = &[
    ("asking", "the Redis server is not in cluster mode"),
    ("readonly", "the Redis server is not in cluster mode"),
    ("readwrite", "the Redis server is not in cluster mode"),
    ("cluster", "the reply describes the server"),
    ("command", "the servers support different commands"),
    ("config", "the servers have different settings"),
    ("info", "the reply describes the server"),
    ("quit", "it closes the connection"),
    ("role", "the reply describes the server"),
    ("sentinel", "the Redis server is not a Sentinel"),
    ("wait", "the reply is the number of replicas, and the Redis server has none"),
    ("auth", "both servers run without users; other tests cover authentication"),
];

/// The commands that create the keys that no other command writes.
pub(super) const SETUP: &str = "SET k:text v; RPUSH k:numbers 7 -12 1.5 007 1 7; \
    SET k:weight:7 -3; SET k:weight:1 2.5; SET k:weight:m 1; SET k:weight:a x; \
    HSET k:object:7 f 2; HSET k:object:m f -1";

/// Commands that add elements. They are chosen more often, so that collections grow.
pub(super) const FILLING: &str = "SET string value, HSET hash field_value+, RPUSH list member+, \
    SADD set member+, ZADD zset score_member+, ZADD zset score_member+, ZADD k:lex zero_member+";

/// Commands that create groups, entries and pending entries.
pub(super) const STREAM_FILLING: &str = "XGROUP CREATE stream_key group 0 MKSTREAM, \
    XADD stream_key 5-* entry_field+, XADD stream_key 5-* entry_field, \
    XREADGROUP GROUP group consumer COUNT 2 STREAMS stream_key >";

/// The stream commands. Approximate trimming is only compared where it removes nothing or all.
pub(super) const STREAMS: &str = "XADD log NOMKSTREAM? trimming? new_id entry_field+, XLEN log, \
    XRANGE log start_id end_id pop_count?, XREVRANGE log end_id start_id pop_count?, \
    XDEL log id+, XTRIM log trimming, XSETID log last_id setid_option? setid_option?, \
    XREAD pop_count? block? STREAMS log read_id, XREAD pop_count? STREAMS log log read_id read_id, \
    XREADGROUP GROUP group consumer pop_count? block? NOACK? STREAMS log group_id, \
    XREADGROUP pop_count? GROUP group consumer STREAMS k:x1 k:x\\xfe group_id group_id, \
    XGROUP CREATE log group read_id MKSTREAM? entries_read?, \
    XGROUP SETID log group read_id entries_read?, XGROUP group_change, XACK log group id+, \
    XPENDING log group, XPENDING log group idle_filter? start_id end_id count consumer?, \
    XCLAIM log group consumer min_idle id+ claim_option? claim_option?, \
    XAUTOCLAIM log group consumer min_idle start_id pop_count? JUSTID?, XINFO STREAM log, \
    XINFO STREAM log FULL pop_count?, XINFO GROUPS log, XINFO CONSUMERS log group";

/// Commands that may also appear in transactions and scripts.
pub(super) const DATA: &[&str] = &[
    // Strings
    "GET string, SET string value set_option? set_option?, SET key value set_option?, \
    SET k:s1 value EXAT 1 GET?; EXISTS k:s1, SET k:s1 value PXAT 1 NX?; EXISTS k:s1, \
    SETNX string value, SETEX string seconds value, PSETEX string ms value, GETSET string value, \
    GETDEL string, GETEX string getex_option? getex_option?, MGET key+, MSET string_value+, \
    MSETNX string_value+, APPEND string value, STRLEN string, GETRANGE string index index, \
    SUBSTR string index index, SETRANGE string offset value, INCR string, DECR string, \
    INCRBY string integer, DECRBY string integer, INCRBYFLOAT float_key increment",
    // Bitmaps
    "SETBIT string bit_offset bit, GETBIT string bit_offset, BITCOUNT string, \
    BITCOUNT string bit_index bit_index bit_unit?, BITPOS string bit bit_index?, \
    BITPOS string bit bit_index bit_index bit_unit?, BITOP bit_operator key string+, \
    BITFIELD string field_operation+ field_operation+, \
    BITFIELD_RO string field_read? field_operation?",
    // HyperLogLog
    "PFADD sketch member+, PFADD sketch member?, PFCOUNT sketch+, PFMERGE sketch+",
    // Keys
    "DEL key+, UNLINK key+, EXISTS key+, TOUCH key+, TYPE key, RENAME key key, RENAMENX key key, \
    COPY key key REPLACE?, COPY k:lex zset REPLACE, KEYS key_pattern, RANDOMKEY, DBSIZE, \
    SCAN cursor key_filter? key_filter? COUNT page_size, MEMORY USAGE key samples?",
    // Expiry. Two relative TTLs are only compared if they are years apart.
    "EXPIRE key seconds presence?, PEXPIRE key ms presence?, EXPIRE key 50000000 GT, \
    PEXPIRE key -1 rule, EXPIREAT key time rule? rule?, PEXPIREAT key time_ms rule?, TTL key, \
    PTTL key, EXPIRETIME key, PEXPIRETIME key, PERSIST key",
    // Hashes
    "HSET hash field_value+, HMSET hash field_value+, HSETNX hash field_value, HGET hash member, \
    HMGET hash member+, HDEL hash member+, HEXISTS hash member, HLEN hash, HSTRLEN hash member, \
    HGETALL hash, HKEYS hash, HVALS hash, HINCRBY hash member integer, \
    HINCRBYFLOAT hash float increment, HRANDFIELD hash, HRANDFIELD hash sample_size WITHVALUES?, \
    HSCAN hash cursor member_filter? COUNT page_size",
    // Lists
    "LPUSH list member+, RPUSH list member+, LPUSHX list member+, RPUSHX list member+, \
    LPOP list count?, RPOP list count?, LLEN list, LINDEX list index, LRANGE list index index, \
    LSET list index member, LINSERT list side member member, LREM list index member, \
    LTRIM list index index, LPOS list member lpos_option? lpos_option? lpos_option?, \
    LMOVE list list end end, RPOPLPUSH list list, LMPOP lists end pop_count?, \
    BLPOP list+ timeout, BRPOP list+ timeout, BLMOVE list list end end timeout, \
    BRPOPLPUSH list list timeout, BLMPOP timeout lists end pop_count?",
    // Sets
    "SADD set member+, SREM set member+, SCARD set, SMEMBERS set, SISMEMBER set member, \
    SMISMEMBER set member+, SMOVE set set member, SUNION set+, SINTER set+, SDIFF set+, \
    SUNIONSTORE set set+, SINTERSTORE set set+, SDIFFSTORE set set+, SINTERCARD sets limit?, \
    SPOP set all_or_none, SADD k:one m?; SPOP k:one, SPOP k:text 1? 1?, \
    SRANDMEMBER set sample_size?, SSCAN set cursor member_filter? COUNT page_size",
    // Sorted sets
    "ZADD zset zadd_flag? zadd_flag? score_member+, ZADD zset zadd_flag? INCR score_member, \
    ZINCRBY zset score_member, ZREM zset member+, ZREM k:lex member, ZCARD zset, \
    ZSCORE zset member, ZMSCORE zset member+, ZRANK zset member, ZREVRANK zset member, \
    ZCOUNT zset score_bound score_bound, ZLEXCOUNT lex_key lex_bound lex_bound, \
    ZRANGE zset index index REV? WITHSCORES?, ZRANGE zset index index window, \
    ZRANGE zset score_bound score_bound BYSCORE REV? window? WITHSCORES?, \
    ZRANGE lex_key lex_bound lex_bound BYLEX REV? window?, \
    ZRANGE lex_key - + range_option range_option, ZREVRANGE zset index index WITHSCORES?, \
    ZRANGEBYSCORE zset score_bound score_bound WITHSCORES? window?, \
    ZREVRANGEBYSCORE zset score_bound score_bound window? WITHSCORES?, \
    ZRANGEBYLEX lex_key lex_bound lex_bound window?, \
    ZREVRANGEBYLEX lex_key lex_bound lex_bound range_option?, \
    ZRANGESTORE zset zset index index REV?, \
    ZRANGESTORE zset zset score_bound score_bound BYSCORE REV? window?, \
    ZRANGESTORE zset lex_key lex_bound lex_bound BYLEX range_option?, \
    ZREMRANGEBYRANK zset index index, ZREMRANGEBYSCORE zset score_bound score_bound, \
    ZREMRANGEBYLEX lex_key lex_bound lex_bound, ZPOPMIN zset count?, ZPOPMAX zset count?, \
    ZMPOP zsets extreme pop_count?, BZPOPMIN zset+ timeout, BZPOPMAX zset+ timeout, \
    BZMPOP timeout zsets extreme pop_count?, ZUNION operands merge_option? merge_option?, \
    ZINTER operands merge_option? merge_option?, ZDIFF operands merge_option?, \
    ZUNION 2 operand operand WEIGHTS score score aggregate? WITHSCORES, \
    ZINTER 2 operand operand WEIGHTS score score aggregate? WITHSCORES, \
    ZUNIONSTORE zset operands merge_option?, ZINTERSTORE zset operands merge_option?, \
    ZDIFFSTORE zset operands, ZINTERCARD operands limit?, ZRANDMEMBER zset, \
    ZRANDMEMBER zset sample_size WITHSCORES?, ZSCAN zset cursor member_filter? COUNT page_size",
    // After a number that is out of range, `SORT` fails in Redis until another score is parsed.
    "ZADD zset out_of_range member; ZCOUNT zset out_of_range +inf; ZADD k:lex 0 a",
    // Sorting. Redis does not specify the order of a set, or of equal weights with ALPHA.
    "SORT sortable ALPHA? sort_option? sort_option?, SORT sortable ALPHA? sort_option? STORE list, \
    SORT_RO sortable ALPHA? sort_option?, SORT_RO sortable STORE list, \
    SORT sortable BY weights sort_option? sort_option?, \
    SORT sortable BY k:weight:* ALPHA DESC? GET k:weight:*, \
    SORT sortable BY nosort sort_option? sort_option? STORE list, \
    SORT ordered_key BY nosort sort_option? sort_option?",
    STREAMS,
    // Server
    "PING value?, ECHO value, TIME, PUBLISH unheard value, NOPE key",
];

/// Commands that are rare, because they undo the work of the others.
pub(super) const FLUSHING: &str = "FLUSHDB flush_mode?, FLUSHALL flush_mode?";

/// Commands that change the state of the connection or run scripts.
pub(super) const SESSION: &str = "EXEC, DISCARD, UNWATCH, MULTI; EXEC, MULTI; MULTI; EXEC, \
    MULTI; SET string value; DISCARD, MULTI; WATCH key; GET string; EXEC, MULTI; UNWATCH; EXEC, \
    MULTI; SET string value; RESET; EXEC, WATCH, SELECT bad_database, \
    SELECT 1; SET string value; DBSIZE; FLUSHDB; SELECT 0; DBSIZE, HELLO 4, \
    CLIENT GETNAME, CLIENT SETNAME client_name, SPUBLISH unheard value, \
    EVAL script script_keys value?, EVAL_RO script script_keys value?, \
    SCRIPT LOAD return(1); EVALSHA digest 0; EVALSHA_RO digest 0; SCRIPT EXISTS digest digest, \
    SCRIPT FLUSH flush_mode?, SCRIPT LOAD return(, RESET";

/// Commands that run between `WATCH` and `MULTI`. Writes that leave a value as it is are avoided,
/// because Redis treats only some of them as changes.
pub(super) const INTERFERING: &str = "GET key, SET key value, DEL key, INCR string, \
    RPUSH list member, LPOP list, HDEL hash member, SADD set member, SREM set member, \
    ZADD zset score_member, ZREM zset member, ZPOPMIN zset, PERSIST key, UNWATCH";

/// Commands for a connection of their own. Each has exactly one reply.
pub(super) const SUBSCRIBING: &str = "SUBSCRIBE channel, UNSUBSCRIBE channel, \
    PSUBSCRIBE channel_pattern, PUNSUBSCRIBE channel_pattern, SSUBSCRIBE channel, \
    SUNSUBSCRIBE channel, SUBSCRIBE, PING value?, GET string, PUBSUB NUMSUB channel+, \
    PUBSUB NUMPAT, PUBSUB CHANNELS channel_pattern?, PUBSUB SHARDNUMSUB channel, \
    PUBSUB SHARDCHANNELS, RESET";

/// The placeholders and their alternatives. An alternative that is listed twice is chosen twice as
/// often. All keys start with `k:`.
pub(super) const PLACEHOLDERS: &[(&str, &str)] = &[
    ("key", "string_key, hash_key, list_key, set_key, zset_key, stream_key"),
    ("string_key", "k:s1, k:s\\xff\\x00"),
    ("hash_key", "k:h1, k:h\\x0d\\x0a"),
    ("list_key", "k:l1, k:l\\x20\\xfe"),
    ("set_key", "k:t1, k:t\\x00"),
    ("zset_key", "k:z1, k:z\\x80"),
    ("string", "string_key, string_key, string_key, string_key, string_key, string_key, key"),
    ("hash", "hash_key, hash_key, hash_key, hash_key, hash_key, hash_key, hash_key, key"),
    ("list", "list_key, list_key, list_key, list_key, list_key, list_key, list_key, key"),
    ("set", "set_key, set_key, set_key, set_key, set_key, set_key, set_key, key"),
    ("zset", "zset_key, zset_key, zset_key, zset_key, zset_key, zset_key, zset_key, key"),
    ("lex_key", "k:lex, k:lex, k:lex, k:lex, k:lex, k:lex, k:text, k:absent"),
    ("float_key", "k:float, k:float, k:float, k:text, k:numbers"),
    ("ordered_key", "k:numbers, k:lex, k:absent"),
    ("sortable", "list, set, zset, k:numbers, k:numbers"),
    ("operand", "zset, zset, set_key, k:lex"),
    ("lists", "1 list, 1 list, 2 list list, 2 list list, bad_count list"),
    ("sets", "1 set, 2 set set, 2 set set, 3 set set set, bad_count set"),
    ("zsets", "1 zset, 1 zset, 2 zset zset, 2 zset zset, bad_count zset"),
    ("operands", "1 operand, 2 operand operand, 2 operand operand, three_operands, 0 operand"),
    ("three_operands", "3 operand operand operand, 3 operand operand operand, bad_count operand"),
    ("bad_count", "0, -1, 9, x"),
    ("value", "v, w\\x0d\\x0a\\x00\\xff, \"\", 7, -12, 007, 1.5, ~, 9223372036854775807"),
    ("member", "m, a, \\xff\\x00\\x0a, \"\", 7, 1, -12, 007, ~, ~a, ~b~"),
    ("string_value", "string value"),
    ("field_value", "member value"),
    ("score_member", "score member"),
    ("zero_member", "0 member"),
    ("integer", "1, 5, -3, 0, 1.5, +1, \"\", 9223372036854775807, -9223372036854775808"),
    ("increment", "1, -2.5, 0.25, 3e2, .5, 0, inf, nan, \"\", 1x"),
    ("score", "0, 1, 1, 1, 2, 2, -1.5, 0.1, 3e2, 1e17, -1e-7, -0, inf, -inf, +inf, odd_score"),
    ("odd_score", "nan, \"\", \\x201, 1\\x20, (1, Infinity, 1.e1, +2"),
    ("out_of_range", "1e999, -1e999, 1e-999"),
    ("score_bound", "-inf, -inf, +inf, +inf, (-inf, (inf, 0, 1, (1, 2, (2, -1.5, (, odd_score"),
    ("lex_bound", "-, -, +, +, [, (, [a, (a, [7, (m, [~, (~, [~a, (~b, [\\xff, a, +a, \"\""),
    ("index", "0, 0, 1, 2, 4, -1, -1, -2, -3, -100, 100, odd_index"),
    ("odd_index", "1.5, 01, 9223372036854775807, -9223372036854775807"),
    ("offset", "0, 1, 5, 300, -1"),
    ("bit", "0, 0, 0, 1, 1, 1, 2"),
    ("bit_offset", "0, 1, 7, 8, 13, 63, 100, 2001, -1, 4294967296"),
    ("bit_index", "index, index, 7, 8, 21, -9"),
    ("bit_unit", "BIT, BIT, byte"),
    ("bit_operator", "AND, OR, xor, NOT"),
    ("field_operation", "field_read, field_write, field_write, OVERFLOW overflow field_write"),
    ("field_read", "GET field_type field_offset"),
    ("field_write", "SET field_type field_offset amount, INCRBY field_type field_offset amount"),
    ("field_type", "u1, i1, u4, i5, u8, i8, u16, i32, u63, i63, i64, i64, odd_field_type"),
    ("odd_field_type", "u64, i0, U8, i08, u2, i2"),
    ("field_offset", "0, 0, 3, #0, #1, #25, bit_offset"),
    // With a lower amount, the overflow check of Redis overflows, and saturates at the wrong end.
    ("amount", "0, 1, -1, 100, -200, 70000, 9223372036854775807, -4611686018427387904"),
    ("overflow", "WRAP, SAT, sat, FAIL"),
    ("sketch", "k:hll1, k:hll1, k:hll1, k:hll2, k:hll2, k:hll3, k:text, k:numbers"),
    ("samples", "SAMPLES count"),
    ("count", "0, 1, 1, 2, 3, 100, -1, 9223372036854775807"),
    ("all_or_none", "100, 0, 0, -1, x"),
    ("sample_size", "0, 1, 2, 100, 100, -1, -7, -9223372036854775808"),
    ("pop_count", "COUNT count"),
    ("limit", "LIMIT count"),
    ("window", "LIMIT index index"),
    ("timeout", "0.01, 0.01, 0.01, 0.01, 0.01, -1, 1x"),
    ("end", "LEFT, RIGHT, left"),
    ("side", "BEFORE, AFTER"),
    ("extreme", "MIN, MAX, min"),
    ("set_option", "NX, XX, GET, get, KEEPTTL, EX seconds, PX ms, EXAT future, PXAT future_ms"),
    ("getex_option", "PERSIST, EX seconds, PX ms, EXAT time, PXAT time_ms"),
    ("lpos_option", "RANK index, COUNT count, MAXLEN count"),
    ("zadd_flag", "NX, XX, GT, LT, CH, ch, INCR"),
    ("range_option", "REV, BYLEX, BYSCORE, WITHSCORES, window"),
    ("merge_option", "WITHSCORES, WITHSCORES, aggregate, WEIGHTS score+"),
    ("aggregate", "AGGREGATE SUM, AGGREGATE MIN, AGGREGATE max"),
    ("sort_option", "ASC, DESC, DESC, LIMIT small small, GET #, GET weights, GET fixed"),
    ("small", "0, 1, 2, 100, -1"),
    ("weights", "k:weight:*, k:object:*->f, k:object:*, k:weight:*->"),
    ("presence", "NX, XX"),
    ("rule", "NX, XX, GT, LT"),
    ("seconds", "100000000, 100000000, 150000000, 150000000, 0, -1, 9223372036854775807"),
    ("ms", "100000000000, 100000000000, 150000000000, 0, -1, 9223372036854775807"),
    ("future", "8000000000, 8000000000, 9000000000, 0, 9223372036854775807"),
    ("future_ms", "8000000000000, 8000000000499, 9000000000000, -1"),
    ("time", "future, future, future, 1"),
    ("time_ms", "future_ms, future_ms, future_ms, 1"),
    ("cursor", "0, 0, 0, 0, 0, 1x"),
    ("page_size", "1000, 1000, 1000, 1000, 1000, 0"),
    ("key_pattern", "*, k:[hl]*, k:?1, *[^1], k:\\x5cs1, k:[a-m]*, *\\x00, [, \"\""),
    ("key_filter", "MATCH key_pattern, TYPE type_name"),
    ("type_name", "stream, STRING, HASH, LIST, SET, ZSET"),
    ("member_filter", "MATCH *, MATCH [a-m], MATCH *7, MATCH ?*a, MATCH \"\""),
    ("stream_key", "k:x1, k:x1, k:x\\xfe"),
    ("log", "stream_key, stream_key, stream_key, stream_key, stream_key, stream_key, key"),
    ("entry_field", "f v, f 7, \\xff\\x00 \"\""),
    ("group", "g, g, g, \\xffg"),
    ("consumer", "c, c, b\\xff, \"\""),
    ("id", "5-0, 5-1, 5-2, 5-3, 5-4, 5-5, 5-7, 5-9, 5-12, 5, 0, odd_id"),
    ("odd_id", "6, 05-01, 5-, -, 5-1-1, 5-*, 18446744073709551616"),
    ("new_id", "5-*, 5-*, 5-*, 0-*, 4-1, 5-3, 5-9, 0-0, 5-"),
    ("last_id", "5-1000, 5-1000, 5-"),
    ("start_id", "-, -, -, id, id, (5-1, (5, (-, +"),
    ("end_id", "+, +, +, id, id, (5-4, (5, (0-0, -"),
    ("read_id", "0, 0, id, id, $, >"),
    ("group_id", ">, >, >, 0, 0, id, $"),
    ("block", "BLOCK 1, BLOCK 1, BLOCK 1, BLOCK -1"),
    ("trimming", "MAXLEN =? count, MAXLEN 8, MINID =? id, MINID id limit, approximate limit?"),
    ("approximate", "MAXLEN \\x7e 0, MAXLEN \\x7e 1000"),
    ("setid_option", "ENTRIESADDED small, MAXDELETEDID id"),
    ("entries_read", "ENTRIESREAD small"),
    ("group_change", "DESTROY log group, consumer_change log group consumer"),
    ("consumer_change", "CREATECONSUMER, DELCONSUMER, DELCONSUMER"),
    ("min_idle", "0, 0, -1, 100000000"),
    ("idle_filter", "IDLE min_idle"),
    ("claim_option", "FORCE, JUSTID, IDLE 200000000, TIME 1, RETRYCOUNT small, LASTID id"),
    ("flush_mode", "SYNC, ASYNC"),
    ("bad_database", "16, -1"),
    ("client_name", "worker, a\\x20b, \"\""),
    ("channel", "news, c\\xff\\x00"),
    ("channel_pattern", "n*, c*"),
    ("script_keys", "0, 1 string, 2 key key, bad_count"),
    (
        "script",
        "return{KEYS[1],ARGV[1],#KEYS}, return{1.9,true,false,'a',nil,2}, return{ok='fine'}, \
        return{err='MY\\x20error'}, return{map={a=1}}, return{double=1.5}, return(, \
        return(redis.call('GET',KEYS[1]or'k:text')), return(redis.call('DEL','k:s1')), \
        return(cjson.encode(ARGV)), return(cmsgpack.pack(KEYS)), return(redis.sha1hex('a'))",
    ),
    (
        "digest",
        "930269f31393d0be681588b6ab08dccee7d6bb67, ffffffffffffffffffffffffffffffffffffffff",
    ),
];
