//! Helpers for testing certificate renewal under load.

use coterie_test_support::certificates::soon_expiring_certificate_pem;
use coterie_test_support::harness::{WAIT_TIMEOUT, wait_for, wait_until};

use crate::compose::{CERTIFICATE_PATH, ComposeProject};

/// Replaces each running node's certificate with one that is due for renewal. Returns the new
/// certificates.
pub(crate) fn install_expiring_certificates(compose: &ComposeProject) -> Vec<String> {
    let read = |path| wait_for(path, WAIT_TIMEOUT, || compose.read_file(0, path));
    let ca = read("/data/keys/ca.pem");
    let ca_key = read("/data/keys/ca.key");
    let shortened = compose.cluster.nodes.iter().enumerate().map(|(number, node)| {
        let current = compose.read_file(number, CERTIFICATE_PATH).expect("a certificate");
        let status = node.status().expect("a status");
        let short_lived = soon_expiring_certificate_pem(&status, &ca, &ca_key, Some(&current));
        compose.write_file(number, CERTIFICATE_PATH, &short_lived);
        short_lived
    });
    shortened.collect()
}

/// Waits until each node has replaced its short-lived certificate and no longer warns about expiry.
pub(crate) fn wait_until_certificates_are_renewed(
    compose: &ComposeProject,
    short_lived: &[String],
) {
    for (number, short_lived) in short_lived.iter().enumerate() {
        let description = format!("{} has renewed its certificate", compose.service_name(number));
        wait_until(&description, WAIT_TIMEOUT, || {
            let warnings = compose.cluster.nodes[number].status()?["warnings"].to_string();
            let is_unchanged = compose.read_file(number, CERTIFICATE_PATH)? == *short_lived;
            if is_unchanged || warnings.contains("expires in") { Err(warnings) } else { Ok(()) }
        });
    }
}
