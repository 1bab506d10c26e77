//! Comparisons with Redis that random commands cannot express.

use std::net::SocketAddr;

use super::{RespConnection, RespReply};

/// Scripts that read and write a string in hexadecimal, because replies are parsed as text.
const GET_HEX: &str = "return(redis.call('get',KEYS[1]):gsub('.',\
    function(byte)return(('%02x'):format(byte:byte()))end))";
const SET_HEX: &str = "return(redis.call('set',KEYS[1],(ARGV[1]:gsub('..',\
    function(digits)return(string.char(tonumber(digits,16)))end))))";

/// Checks that sparse and dense HyperLogLog values keep their counts when they are copied in either
/// direction, and that adding to a copy has the same effect as adding to the original.
pub(super) fn check_copied_sketches(node: SocketAddr, redis: SocketAddr) {
    let mut servers = [node, redis].map(RespConnection::open);
    for count in [1, 100, 1400, 400, 20_000] {
        // The lengths vary, because the hash function reads eight bytes at a time.
        let element = |number: usize| format!(" {count}:{number}{}", "x".repeat(number % 17));
        let elements: String = (0..count).map(element).collect();
        let values = servers.each_mut().map(|server| {
            assert_eq!(server.call(format!("PFADD original{elements}")), ":1");
            assert_eq!(server.call(format!("PFADD copy{elements}")), ":1");
            assert_eq!(server.call("PFCOUNT copy"), server.call("PFCOUNT original"));
            server.pipeline(&format!("EVAL {GET_HEX} 1 original"))
        });
        assert_eq!(values[0].len(), values[1].len(), "the sizes after adding {count} elements");
        let expected = servers[1].call("PFCOUNT original");
        for (server, other_value) in servers.iter_mut().zip(values.iter().rev()) {
            assert_eq!(server.call(format!("EVAL {SET_HEX} 1 copy {other_value}")), "+OK");
            // Counting several keys bypasses the cached count.
            for keys in ["original", "copy", "copy absent", "copy original"] {
                assert_eq!(server.call(format!("PFCOUNT {keys}")), expected, "{keys}, {count}");
            }
        }
    }
}

/// Checks that every command of Redis is either supported or reported as unsupported.
pub(super) fn check_no_command_is_unknown(node: SocketAddr, redis: SocketAddr) {
    let RespReply::Aggregate(_, names) = RespConnection::open(redis).call("COMMAND LIST") else {
        panic!("COMMAND LIST failed");
    };
    let mut node = RespConnection::open(node);
    let is_supported = |name: &str| coterie_redis::commands().any(|command| command.name == name);
    for name in names.iter().map(RespReply::summary).filter(|name| !is_supported(name)) {
        // A supported subcommand is recognized only if it has the right number of arguments.
        let is_known = (0..=3).any(|count| {
            let reply = format!("{:?}", node.call(name.replace('|', " ") + &" x".repeat(count)));
            !reply.contains("ERR unknown") || reply.contains("does not support")
        });
        assert!(is_known, "add {name} to the unsupported commands");
    }
}
