//! Certificates that are about to end, and are renewed while clients go on.

use crate::certify::short_certificate;
use crate::compose::{CERTIFICATE, Compose};
use crate::harness::{PATIENCE, wait_until};

/// Gives each node, while it runs, a certificate that it has to renew at once; all of them.
pub(crate) fn shorten_certificates(compose: &Compose) -> Vec<String> {
    let read = |path| compose.read(0, path).expect("a file of n1");
    let ca = read("/data/keys/ca.pem");
    let ca_key = read("/data/keys/ca.key");
    let shortened = compose.cluster.nodes.iter().enumerate().map(|(number, node)| {
        let own = compose.read(number, CERTIFICATE).expect("a certificate");
        let status = node.status().expect("a status");
        let short = short_certificate(&status, &ca, &ca_key, Some(&own));
        compose.write(number, CERTIFICATE, &short);
        short
    });
    shortened.collect()
}

/// Waits until each node has another certificate instead, and serves with it.
pub(crate) fn wait_renewed(compose: &Compose, short: &[String]) {
    for (number, short) in short.iter().enumerate() {
        let what = format!("{} has renewed its certificate", compose.name(number));
        wait_until(&what, PATIENCE, || {
            let warnings = compose.cluster.nodes[number].status()?["warnings"].to_string();
            let is_short = compose.read(number, CERTIFICATE)? == *short;
            if is_short || warnings.contains("is good for") { Err(warnings) } else { Ok(()) }
        });
    }
}
