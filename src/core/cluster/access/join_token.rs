//! Join tokens, with which a new node finds the cluster, verifies its identity, and authenticates
//! to it.
//!
//! A token is a fixed prefix followed by the URL-safe base64 encoding of the CA fingerprint, the
//! secret, the member addresses and a CRC-32C checksum. A token that is generated before its cluster
//! exists has only the secret and the checksum.
//!
//! A generated token admits up to 1,000 nodes, provided that one of their seeds was started with
//! it. It is listed as a token of `admin`, and the CA key cannot be derived from it.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::types::Sha256;

/// The prefix of every join token, which makes it recognizable to people and to secret scanners.
const PREFIX: &str = "coterie_join_";

const CORRUPT: &str = "the token is truncated or corrupt; copy it again";

/// A decoded join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The SHA-256 fingerprint of the cluster's CA certificate.
    pub ca_fingerprint: Sha256,
    /// The secret that authorizes a node to join.
    pub secret: [u8; 32],
    /// The client addresses of cluster members.
    pub members: Vec<SocketAddr>,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members: Vec<String> = self.members.iter().map(SocketAddr::to_string).collect();
        let body =
            [&self.ca_fingerprint.0[..], &self.secret, members.join(",").as_bytes()].concat();
        f.write_str(&encode(&body))
    }
}

/// Formats the token without its secret, so that the secret does not end up in logs.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("members", &self.members).finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    /// Parse errors are static messages. They never quote the input, which may contain a secret.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let body = decode(text)?;
        let (ca_fingerprint, rest) = body.split_first_chunk::<32>().ok_or(CORRUPT)?;
        let (secret, members) = rest.split_first_chunk::<32>().ok_or(CORRUPT)?;
        let members = std::str::from_utf8(members).map_err(|_| CORRUPT)?.split(',');
        let members: Result<Vec<SocketAddr>, _> = members.map(str::parse).collect();
        let members = members.map_err(|_| CORRUPT)?;
        Ok(JoinToken { ca_fingerprint: Sha256(*ca_fingerprint), secret: *secret, members })
    }
}

/// A join token from `coterie token generate`, with which new nodes start a secure cluster.
///
/// The seeds supply the other parts of a [`JoinToken`]. The cluster's CA is independent of it.
#[derive(Clone, PartialEq, Eq)]
pub struct GeneratedToken {
    /// The secret that authenticates the seeds, and authorizes a node to join.
    pub secret: [u8; 32],
}

impl GeneratedToken {
    /// Parses a generated token. Returns `None` for any other text, including a [`JoinToken`].
    pub fn parse(text: &str) -> Option<Self> {
        Some(GeneratedToken { secret: decode(text).ok()?.try_into().ok()? })
    }
}

impl fmt::Display for GeneratedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(&self.secret))
    }
}

fn encode(body: &[u8]) -> String {
    let with_crc = [body, &crc32c::crc32c(body).to_be_bytes()].concat();
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(with_crc))
}

fn decode(text: &str) -> Result<Vec<u8>, &'static str> {
    let encoded = text.trim().strip_prefix(PREFIX).ok_or(
        "not a join token; run `coterie token generate` for a new cluster, or \
         `coterie token create --join` on a member",
    )?;
    let with_crc = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| CORRUPT)?;
    let (body, crc) = with_crc.split_last_chunk::<4>().ok_or(CORRUPT)?;
    if crc32c::crc32c(body).to_be_bytes() == *crc { Ok(body.to_vec()) } else { Err(CORRUPT) }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn token_round_trips_and_corruption_is_detected(
            ca_fingerprint: [u8; 32],
            secret: [u8; 32],
            members in vec(any::<SocketAddr>(), 1..5),
            index: prop::sample::Index,
        ) {
            // Drop the IPv6 scope ID and flow label, which are meaningless to other hosts.
            let members = members.into_iter().map(|address| SocketAddr::new(address.ip(), address.port()));
            let ca_fingerprint = Sha256(ca_fingerprint);
            let members = members.collect();
            let token = JoinToken { ca_fingerprint, secret, members };
            let text = token.to_string();
            prop_assert_eq!(format!(" {text}\n").parse(), Ok(token));
            let index = PREFIX.len() + index.index(text.len() - PREFIX.len());
            prop_assert!(text[..index].parse::<JoinToken>().is_err());
            let other = if text.as_bytes()[index] == b'A' { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..index], &text[index + 1..]);
            prop_assert!(changed.parse::<JoinToken>().is_err(), "{}", changed);
        }
    }

    #[test]
    fn invalid_token_is_rejected_without_echoing_it() {
        for text in ["", "coterie_0123", "coterie_join_", "coterie_join_AAAA", "coterie_join_ä"] {
            let error = text.parse::<JoinToken>().expect_err("not a valid token");
            assert!(text.len() < 6 || !error.contains(text), "{error}");
        }
    }
}
