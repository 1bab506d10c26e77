//! The `keys` directory, which stores a node's certificate and private key. On nodes that are
//! voters of the system group (the Raft group for cluster metadata), it also stores the CA's
//! private keys.
//!
//! * `node.pem` holds both the private key and the certificate chain, so that they are replaced
//!   atomically. That file is written last, so if it exists, the other files do too.
//! * The files are readable only by their owner.
//! * With encryption at rest, the private keys in the files are sealed.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coterie_core::cluster::access::PEM_CERTIFICATE_END;
use coterie_core::types::{ClusterId, NodeId, Sha256};
use rcgen::{Error, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
use rustls::Error::InvalidCertificate;
use rustls::pki_types::UnixTime;

use crate::tls::ca::{CertificateAuthority, CertificateRequest, IssuedCertificate, NodeDnsName};
use crate::tls::sealed_keys::{KeySealer, seal_keys, unseal_keys};
use crate::tls::{
    BoxError, TlsError, TlsOptions, dns_names, load_certificates, load_root_certificates,
    verify_chain,
};

/// The name of the key directory within the data directory.
const DIR_NAME: &str = "keys";
const NODE_FILE: &str = "node.pem";
const CA_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
const SEEDS_FILE: &str = "seeds";

/// A node's key directory.
#[derive(Clone, Debug)]
pub struct KeyDir {
    path: PathBuf,
    sealer: Option<KeySealer>,
}

/// A private key that has no certificate yet.
pub struct PendingKey(KeyPair);

impl PendingKey {
    /// Generates a key and a certificate request for it.
    pub fn generate(
        node: NodeId,
        addresses: Vec<IpAddr>,
        secret: Vec<u8>,
    ) -> Result<(PendingKey, CertificateRequest), Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let public_key = key.der_bytes().to_vec();
        let request = CertificateRequest {
            node,
            public_key,
            addresses,
            secret,
            requires_unencrypted_cluster: false,
        };
        Ok((PendingKey(key), request))
    }
}

impl KeyDir {
    /// Returns the key directory within `data_dir`. The directory does not have to exist yet.
    pub fn new(data_dir: &Path) -> KeyDir {
        KeyDir { path: data_dir.join(DIR_NAME), sealer: None }
    }

    /// Encrypts and decrypts the private keys in this directory with `sealer`, if there is one.
    pub fn with_sealer(self, sealer: Option<KeySealer>) -> KeyDir {
        KeyDir { sealer, ..self }
    }

    /// Encrypts any private keys that were stored before encryption at rest was enabled.
    pub fn seal_plaintext_keys(&self) -> io::Result<()> {
        for name in [NODE_FILE, CA_KEY_FILE] {
            let path = self.path.join(name);
            // A write that was interrupted by a crash may have left a plaintext key behind.
            remove_temp_file(&path)?;
            let text = match fs::read_to_string(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                read => read?,
            };
            let sealed = seal_keys(&text, self.sealer.as_ref());
            if sealed != text {
                write_secret(&path, &sealed)?;
            }
        }
        Ok(())
    }

    /// Durably deletes the private keys of the CAs and of the node. Returns whether there were any.
    pub fn delete_private_keys(&self) -> io::Result<bool> {
        let mut has_deleted = false;
        // The node's own key goes last. Without it, the node cannot start and finish the deletion.
        for path in [self.ca_key_path(), self.node_certificate_path()] {
            remove_temp_file(&path)?;
            match fs::remove_file(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                removed => removed?,
            }
            File::open(&self.path)?.sync_all()?;
            has_deleted = true;
        }
        Ok(has_deleted)
    }

    /// Returns the path of the node's certificate and private key.
    pub fn node_certificate_path(&self) -> PathBuf {
        self.path.join(NODE_FILE)
    }

    /// Returns the path of the CA private keys.
    pub fn ca_key_path(&self) -> PathBuf {
        self.path.join(CA_KEY_FILE)
    }

    /// Returns the paths of all files that the directory can have.
    pub fn file_paths(&self) -> Vec<PathBuf> {
        [NODE_FILE, CA_FILE, CA_KEY_FILE, SEEDS_FILE].map(|name| self.path.join(name)).into()
    }

    /// Returns TLS options that use these files, or `None` if there is no node certificate.
    pub fn tls_options(&self) -> Option<TlsOptions> {
        let node = self.node_certificate_path();
        let ca = Some(self.path.join(CA_FILE));
        let options = TlsOptions {
            cert: Some(node.clone()),
            key: Some(node),
            ca,
            key_sealer: self.sealer.clone(),
            ..Default::default()
        };
        options.cert.as_ref()?.exists().then_some(options)
    }

    /// Returns the peer addresses of cluster members, as this node received them together with its
    /// certificate. Empty on the bootstrap node.
    pub fn seeds(&self) -> Vec<String> {
        let seeds = fs::read_to_string(self.path.join(SEEDS_FILE)).unwrap_or_default();
        seeds.lines().map(str::to_owned).collect()
    }

    /// Returns the trusted CA certificates, PEM encoded.
    pub fn trusted_cas(&self) -> String {
        fs::read_to_string(self.path.join(CA_FILE)).unwrap_or_default()
    }

    /// Returns whether the stored files are up to date: the CA file equals the PEM text `trusted`,
    /// and the node's certificate chain ends with the PEM text `chain`.
    pub fn has_cas_and_chain(&self, trusted: &str, chain: &str) -> bool {
        let node = fs::read_to_string(self.path.join(NODE_FILE));
        self.trusted_cas() == trusted && node.is_ok_and(|node| node.ends_with(chain))
    }

    /// Returns the SHA-256 fingerprint of the CA certificate.
    pub fn ca_fingerprint(&self) -> Result<Sha256, TlsError> {
        certificate_file_fingerprint(&self.path.join(CA_FILE))
    }

    /// Loads the private key of the CA whose certificate is `certificate`, and returns that CA.
    /// Returns `None` if this node does not have the key.
    pub fn load_ca(
        &self,
        cluster: ClusterId,
        certificate: &str,
    ) -> Result<Option<CertificateAuthority>, TlsError> {
        let path = self.ca_key_path();
        let unusable = |cause: BoxError| TlsError::CaKey { path: path.clone(), cause };
        let keys = match self.read_secret_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| unusable(error.into()))?,
        };
        // In the key file, each private key directly precedes its certificate.
        let Some((before, _)) = keys.split_once(certificate) else { return Ok(None) };
        let start = before.rfind("-----BEGIN").unwrap_or_default();
        let key = KeyPair::from_pem(&before[start..]).map_err(|error| unusable(error.into()))?;
        Ok(Some(CertificateAuthority { certificate: certificate.to_owned(), key, cluster, keys }))
    }

    /// If this node's certificate has expired or is not yet valid at Unix time `now`, returns the
    /// node name in that certificate. Otherwise returns `None`.
    pub fn node_name_if_not_valid_at(
        &self,
        now: Duration,
    ) -> Result<Option<NodeDnsName>, TlsError> {
        let chain = load_certificates(&self.node_certificate_path())?;
        let roots = load_root_certificates(&self.path.join(CA_FILE))?;
        let verified = verify_chain(&roots, &chain, UnixTime::since_unix_epoch(now));
        let is_out_of_date = matches!(
            verified,
            Err(InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
            ))
        );
        Ok(NodeDnsName::from_certificate_names(&dns_names(&chain[0])).filter(|_| is_out_of_date))
    }

    /// Reissues the node's certificate if it has expired at Unix time `now`, for example after the
    /// whole cluster was down for a year, or if it is not yet valid because it was issued with a
    /// wrong clock. Returns whether the certificate was reissued.
    ///
    /// The key pair stays the same, because other members identify the node by its public key.
    ///
    /// # Errors
    /// Fails if the node has no CA key, or if the files cannot be read or written.
    pub fn renew_if_not_valid_at(
        &self,
        addresses: Vec<IpAddr>,
        now: Duration,
    ) -> Result<bool, TlsError> {
        let path = self.node_certificate_path();
        let trusted = self.trusted_cas();
        let Some(name) = self.node_name_if_not_valid_at(now)? else { return Ok(false) };
        let unusable =
            |cause: BoxError| TlsError::unusable(&path, "has expired and cannot be renewed", cause);
        // Renew with the first trusted CA whose private key this node has. The CA file lists the
        // current CA first.
        let mut known = trusted.split_inclusive(PEM_CERTIFICATE_END);
        let ca = known.find_map(|certificate| self.load_ca(name.cluster, certificate).transpose());
        let ca = ca
            .transpose()?
            .ok_or_else(|| TlsError::ExpiredWithoutCaKey { path: path.clone(), node: name.node })?;
        // The file holds the private key, the node certificate and the rest of the chain. Replace
        // only the node certificate.
        let text = self.read_secret_file(&path).map_err(|error| unusable(error.into()))?;
        let (before, chain) = text.split_once(PEM_CERTIFICATE_END).unwrap_or_default();
        let key_pem = before.split("-----BEGIN CERTIFICATE").next().unwrap_or_default();
        let key = KeyPair::from_pem(key_pem).map_err(|error| unusable(error.into()))?;
        let node = name.node;
        let public_key = key.der_bytes().to_vec();
        let request = CertificateRequest {
            node,
            public_key,
            addresses,
            secret: Vec::new(),
            requires_unencrypted_cluster: false,
        };
        let issued = ca.issue_certificate(&request).map_err(|error| unusable(error.into()))?;
        let renewed = format!("{key_pem}{}{chain}", issued.certificate);
        self.write_secret_file(NODE_FILE, &renewed).map_err(|error| unusable(error.into()))?;
        Ok(true)
    }

    /// Durably stores the keys of a newly generated CA.
    pub fn store_ca(&self, ca: &CertificateAuthority) -> io::Result<()> {
        self.store_ca_keys(&ca.keys)
    }

    /// Durably stores CA keys in the format of [`CertificateAuthority::keys`].
    pub fn store_ca_keys(&self, keys: &str) -> io::Result<()> {
        self.create_dir()?;
        self.write_secret_file(CA_KEY_FILE, keys)
    }

    /// Durably stores a newly issued certificate and its private key. Also stores the trusted CA
    /// certificates, the seed addresses and any CA keys that came with the certificate.
    pub fn store_certificate(
        &self,
        issued: &IssuedCertificate,
        PendingKey(key): &PendingKey,
    ) -> io::Result<()> {
        self.create_dir()?;
        let IssuedCertificate { certificate, ca_certificates: ca, ca_keys, seeds } = issued;
        self.write_secret_file(CA_FILE, ca)?;
        self.write_secret_file(SEEDS_FILE, &seeds.join("\n"))?;
        if let Some(key) = ca_keys {
            self.write_secret_file(CA_KEY_FILE, key)?;
        }
        self.write_secret_file(NODE_FILE, &(key.serialize_pem() + certificate))
    }

    fn create_dir(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => File::open(self.path.parent().unwrap_or(&self.path))?.sync_all(),
        }
    }

    fn write_secret_file(&self, name: &str, text: &str) -> io::Result<()> {
        write_secret(&self.path.join(name), &seal_keys(text, self.sealer.as_ref()))
    }

    fn read_secret_file(&self, path: &Path) -> io::Result<String> {
        unseal_keys(&fs::read_to_string(path)?, self.sealer.as_ref()).map_err(io::Error::other)
    }
}

/// Atomically and durably writes a file that only its owner can read.
pub fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    let temp_path = remove_temp_file(path)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    let dir = path.parent().filter(|dir| *dir != Path::new(""));
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

/// Deletes the temporary file through which `path` is written, if it exists, and returns its path.
fn remove_temp_file(path: &Path) -> io::Result<PathBuf> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".new");
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(temp_path.into()),
    }
}

/// Returns the SHA-256 fingerprint of the first certificate in `file`.
pub fn certificate_file_fingerprint(file: &Path) -> Result<Sha256, TlsError> {
    load_certificates(file).map(|certificates| Sha256::digest(&certificates[0]))
}
