//! The text by which a new node finds its cluster, knows it, and is let in.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::types::Sha256;

/// The beginning of every join token, by which people and scanners of files know one.
const PREFIX: &str = "coterie_join_";

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The SHA-256 of the certificate of the cluster's authority.
    pub authority: Sha256,
    /// The secret that lets nodes in.
    pub secret: [u8; 32],
    /// Where clients reach members.
    pub members: Vec<SocketAddr>,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members: Vec<String> = self.members.iter().map(SocketAddr::to_string).collect();
        let body = [&self.authority.0[..], &self.secret, members.join(",").as_bytes()].concat();
        let sealed = [&body[..], &crc32c::crc32c(&body).to_be_bytes()].concat();
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(sealed))
    }
}

/// Leaves out the secret.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("members", &self.members).finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    /// A description that does not repeat the text: it may hold a secret.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const CUT: &str = "a part of it is missing or was changed: copy it again";
        let coded = text.trim().strip_prefix(PREFIX);
        let coded = coded.ok_or("it is none; `coterie cluster token` on a member makes one")?;
        let sealed = URL_SAFE_NO_PAD.decode(coded).map_err(|_| CUT)?;
        let (body, crc) = sealed.split_last_chunk::<4>().ok_or(CUT)?;
        if crc32c::crc32c(body).to_be_bytes() != *crc {
            return Err(CUT);
        }
        let (authority, rest) = body.split_first_chunk::<32>().ok_or(CUT)?;
        let (secret, members) = rest.split_first_chunk::<32>().ok_or(CUT)?;
        let members = std::str::from_utf8(members).map_err(|_| CUT)?.split(',');
        let members: Result<Vec<SocketAddr>, _> = members.map(str::parse).collect();
        let members = members.map_err(|_| CUT)?;
        Ok(JoinToken { authority: Sha256(*authority), secret: *secret, members })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_token_is_read_as_it_was_written_and_a_changed_one_is_not(
            authority: [u8; 32],
            secret: [u8; 32],
            members in vec(any::<SocketAddr>(), 1..5),
            at: prop::sample::Index,
        ) {
            // A scope or a flow of IPv6 is no part of an address that others could use.
            let members = members.into_iter().map(|it| SocketAddr::new(it.ip(), it.port()));
            let authority = Sha256(authority);
            let members = members.collect();
            let token = JoinToken { authority, secret, members };
            let text = token.to_string();
            prop_assert_eq!(format!(" {text}\n").parse(), Ok(token));
            let at = PREFIX.len() + at.index(text.len() - PREFIX.len());
            prop_assert!(text[..at].parse::<JoinToken>().is_err());
            let other = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            prop_assert!(changed.parse::<JoinToken>().is_err(), "{}", changed);
        }
    }

    #[test]
    fn texts_that_are_no_tokens_are_refused_and_not_repeated() {
        for text in ["", "coterie_0123", "coterie_join_", "coterie_join_AAAA", "coterie_join_ä"] {
            let refused = text.parse::<JoinToken>().expect_err("no token");
            assert!(text.len() < 6 || !refused.contains(text), "{refused}");
        }
    }
}
