//! Parsing of the W3C Trace Context `traceparent` header.

/// A parsed W3C `traceparent` header. It identifies the trace that a request belongs to, and the
/// span that becomes the parent of the request's spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The 128-bit trace ID, with the high 64 bits first.
    pub trace: [u64; 2],
    /// The ID of the parent span.
    pub span: u64,
    /// Whether the trace is sampled.
    pub sampled: bool,
}

impl TraceParent {
    /// Parses the header. Returns `None` if it is malformed, because the standard requires ignoring
    /// such a header.
    pub fn parse(header: &str) -> Option<TraceParent> {
        let mut fields = header.split('-');
        let mut number = |digits: usize| {
            let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            let field =
                fields.next().filter(|it| it.len() == digits && it.bytes().all(is_digit))?;
            u128::from_str_radix(field, 16).ok()
        };
        let version = number(2)?;
        let trace = number(32)?;
        let span = number(16)?;
        let flags = number(2)?;
        // A version 0 header has exactly four fields. Later versions may have more. Version 0xff is
        // invalid.
        let is_known = if version == 0 { fields.next().is_none() } else { version != 0xff };
        (is_known && trace != 0 && span != 0).then_some(TraceParent {
            trace: [(trace >> 64) as u64, trace as u64],
            span: span as u64,
            sampled: flags & 1 == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "000000000000000a000000000000000b-000000000000000c";

    #[test]
    fn malformed_traceparent_header_is_ignored() {
        let parse = |header: &str| TraceParent::parse(&header.replace("IDS", IDS));
        let parent = |sampled| Some(TraceParent { trace: [10, 11], span: 12, sampled });
        assert_eq!(parse("00-IDS-01"), parent(true));
        assert_eq!(parse("00-IDS-02"), parent(false));
        assert_eq!(parse("01-IDS-03-later"), parent(true));
        for header in ["", "00-IDS", "00-IDS-1", "00-IDS-+1", "00-IDS-01-more", "ff-IDS-01"] {
            assert_eq!(parse(header), None, "{header}");
        }
        for ids in [IDS.replace(['a', 'b'], "0"), IDS.replace('c', "0"), IDS.to_uppercase()] {
            assert_eq!(parse(&format!("00-{ids}-01")), None, "{ids}");
        }
    }
}
