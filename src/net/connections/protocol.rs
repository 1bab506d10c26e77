//! Distinguishes Redis clients from HTTP clients by the first bytes of a connection.
//!
//! A RESP command starts with `*`, which no HTTP request does. An inline command, as typed into
//! telnet, is a line of words just like an HTTP request line. Anything that could be HTTP is treated
//! as HTTP, because a web page could otherwise make a browser send commands in a request body.

/// The first byte of a RESP command.
pub(super) const RESP_FIRST_BYTE: u8 = b'*';

/// A first line of this length or more is not treated as an inline command.
const MAX_FIRST_LINE_BYTES: usize = 4 << 10;

/// The starts of HTTP requests that are recognized before their first line is complete.
const HTTP_PREFIXES: [&[u8]; 7] =
    [b"PRI ", b"GET /", b"POST ", b"PUT ", b"DELETE ", b"HEAD ", b"OPTIONS "];

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientProtocol {
    Http,
    Redis,
}

/// Returns the protocol of a connection that starts with `input`, or `None` if more is needed.
pub(super) fn detect_protocol(input: &[u8]) -> Option<ClientProtocol> {
    let first = *input.first()?;
    if first == RESP_FIRST_BYTE {
        return Some(ClientProtocol::Redis);
    }
    if !first.is_ascii_alphabetic() || HTTP_PREFIXES.iter().any(|start| input.starts_with(start)) {
        return Some(ClientProtocol::Http);
    }
    let Some(end) = input.iter().take(MAX_FIRST_LINE_BYTES).position(|byte| *byte == b'\n') else {
        return (input.len() >= MAX_FIRST_LINE_BYTES).then_some(ClientProtocol::Http);
    };
    let last_word = input[..end].trim_ascii_end().rsplit(u8::is_ascii_whitespace).next();
    let is_http = last_word.is_some_and(|word| word.starts_with(b"HTTP/"));
    Some(if is_http { ClientProtocol::Http } else { ClientProtocol::Redis })
}

#[cfg(test)]
mod tests {
    use super::ClientProtocol::{Http, Redis};
    use super::*;

    #[test]
    fn http_requests_are_never_inline_commands() {
        let long_request = format!("SET /{}", "a".repeat(MAX_FIRST_LINE_BYTES));
        let cases = [
            ("", None),
            ("*", Some(Redis)),
            ("PING", None),
            ("PING\r\n", Some(Redis)),
            ("GET key\n", Some(Redis)),
            ("GET /", Some(Http)),
            ("PRI * HTTP/2.0\r\n", Some(Http)),
            ("GET http://host/ HTTP/1.1\r\n", Some(Http)),
            ("SET /key HTTP/1.1\r\nFLUSHALL\r\n", Some(Http)),
            ("\r\nFLUSHALL\r\n", Some(Http)),
            (&long_request, Some(Http)),
        ];
        for (input, expected) in cases {
            assert_eq!(detect_protocol(input.as_bytes()), expected, "{input:?}");
        }
    }
}
