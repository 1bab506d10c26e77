//! The place of a request in a trace, as the header `traceparent` gives it (W3C Trace Context).

/// A span that others can be put beneath.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The id of the trace, high half first.
    pub trace: [u64; 2],
    /// The id of the span.
    pub span: u64,
    /// Whether the trace is recorded.
    pub sampled: bool,
}

impl TraceParent {
    /// Reads the header. The standard has a malformed one ignored, so there is no error.
    pub(crate) fn parse(header: &str) -> Option<TraceParent> {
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
        // Later versions may add fields.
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
    fn a_header_is_read_whole_or_not_at_all() {
        let read = |header: &str| TraceParent::parse(&header.replace("IDS", IDS));
        let parent = |sampled| Some(TraceParent { trace: [10, 11], span: 12, sampled });
        assert_eq!(read("00-IDS-01"), parent(true));
        assert_eq!(read("00-IDS-02"), parent(false));
        assert_eq!(read("01-IDS-03-later"), parent(true));
        for header in ["", "00-IDS", "00-IDS-1", "00-IDS-+1", "00-IDS-01-more", "ff-IDS-01"] {
            assert_eq!(read(header), None, "{header}");
        }
        for ids in [IDS.replace(['a', 'b'], "0"), IDS.replace('c', "0"), IDS.to_uppercase()] {
            assert_eq!(read(&format!("00-{ids}-01")), None, "{ids}");
        }
    }
}
