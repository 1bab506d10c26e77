//! Uses a cluster's CA key to sign test certificates, including certificates that the cluster would
//! never issue.

use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};
use serde_json::Value;

/// One day.
pub const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns the time since the Unix epoch.
pub fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().expect("after 1970")
}

/// Returns the DNS names that a node's certificate contains, given the node's status as JSON.
pub fn certificate_names(status: &Value) -> Vec<String> {
    let id = |field: &str| status[field].as_str().expect("an id");
    let name = format!("{}.{}.coterie-node", id("node_id"), id("cluster_id"));
    vec![name, "coterie-node".to_owned()]
}

/// Signs a certificate for `names` with the cluster's CA key, and returns one PEM string that
/// contains the private key followed by the certificate.
///
/// If `key` is `None`, a new private key is generated. `not_after` is the expiry as time since the
/// Unix epoch. The issuer name is derived from the cluster ID in `status`.
pub fn sign_certificate(
    status: &Value,
    ca_key: &str,
    key: Option<&str>,
    names: Vec<String>,
    not_after: Duration,
) -> String {
    let mut issuer = CertificateParams::default();
    let common_name = format!("coterie cluster {}", status["cluster_id"].as_str().expect("an id"));
    issuer.distinguished_name = Default::default();
    issuer.distinguished_name.push(DnType::CommonName, common_name);
    let ca_key_pair = KeyPair::from_pem(ca_key).expect("a key");
    let mut params = CertificateParams::new(names).expect("names");
    params.not_after = date_time_ymd(1970, 1, 1) + not_after;
    let key = key.map_or_else(KeyPair::generate, KeyPair::from_pem).expect("a key");
    let signed =
        params.signed_by(&key, &Issuer::from_params(&issuer, &ca_key_pair)).expect("signed");
    key.serialize_pem() + &signed.pem()
}

/// Returns the contents of a `node.pem` file whose certificate expires in three days. A node renews
/// its certificate once less than a third of a year remains, so it must renew this one immediately.
/// The cluster accepts the certificate only if `key` is the node's own private key.
pub fn soon_expiring_certificate_pem(
    status: &Value,
    ca: &str,
    ca_key: &str,
    key: Option<&str>,
) -> String {
    sign_certificate(status, ca_key, key, certificate_names(status), unix_time() + 3 * DAY) + ca
}
