//! The files in which a node keeps its certificate and, with a vote, the keys of authorities.
//!
//! * `node.pem` has the private key and the certificates together, so that they change at once. It
//!   is written last: where it is, the others are.
//! * Only their owner may read them.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{Error, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use rustls::CertificateError::{Expired, ExpiredContext};
use rustls::Error::InvalidCertificate;
use rustls::pki_types::UnixTime;

use crate::config::TlsOptions;
use crate::tls::authority::{Application, Authority, NodeName, Papers};
use crate::tls::{authorities, certificates, check, names_in};
use crate::types::{ClusterId, NodeId, Sha256};

/// The folder below a data directory.
const NAME: &str = "keys";
const NODE: &str = "node.pem";
const AUTHORITY: &str = "ca.pem";
const AUTHORITY_KEY: &str = "ca.key";
const SEEDS: &str = "seeds";

/// The last line of a certificate in PEM.
const END: &str = "-----END CERTIFICATE-----\n";

/// The folder of one node.
#[derive(Clone, Debug)]
pub(crate) struct KeyFolder(PathBuf);

/// A private key that has no certificate yet.
pub(crate) struct FreshKey(KeyPair);

impl FreshKey {
    /// Makes a key, and the request for its certificate.
    pub(crate) fn make(
        node: NodeId,
        addresses: Vec<IpAddr>,
        secret: Vec<u8>,
    ) -> Result<(FreshKey, Application), Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let public_key = key.der_bytes().to_vec();
        Ok((FreshKey(key), Application { node, public_key, addresses, secret }))
    }
}

impl KeyFolder {
    /// The folder in this data directory, which need not exist.
    pub(crate) fn of(data_dir: &Path) -> KeyFolder {
        KeyFolder(data_dir.join(NAME))
    }

    /// The file with the node's certificate and its private key.
    pub(crate) fn node(&self) -> PathBuf {
        self.0.join(NODE)
    }

    /// The file with the private keys of authorities.
    pub(crate) fn authority_key(&self) -> PathBuf {
        self.0.join(AUTHORITY_KEY)
    }

    /// The options of TLS with these files, if they are there.
    pub(crate) fn options(&self) -> Option<TlsOptions> {
        let node = self.node();
        let ca = Some(self.0.join(AUTHORITY));
        let options =
            TlsOptions { cert: Some(node.clone()), key: Some(node), ca, ..Default::default() };
        options.cert.as_ref()?.exists().then_some(options)
    }

    /// Peer addresses of members, as they were told to a node that joins; none for a founder.
    pub(crate) fn seeds(&self) -> Vec<String> {
        let seeds = fs::read_to_string(self.0.join(SEEDS)).unwrap_or_default();
        seeds.lines().map(str::to_owned).collect()
    }

    /// The certificates of the authorities that the node trusts, in PEM.
    pub(crate) fn trusted(&self) -> String {
        fs::read_to_string(self.0.join(AUTHORITY)).unwrap_or_default()
    }

    /// Whether the node trusts these authorities, and shows these certificates after its own.
    pub(crate) fn has(&self, trusted: &str, shown: &str) -> bool {
        let node = fs::read_to_string(self.0.join(NODE));
        self.trusted() == trusted && node.is_ok_and(|node| node.ends_with(shown))
    }

    /// The SHA-256 of the authority's certificate.
    pub(crate) fn fingerprint(&self) -> Result<Sha256, String> {
        fingerprint_in(&self.0.join(AUTHORITY))
    }

    /// The authority with this certificate, if the node has its key.
    pub(crate) fn authority(
        &self,
        cluster: ClusterId,
        certificate: &str,
    ) -> Result<Option<Authority>, String> {
        let path = self.authority_key();
        let unusable = |error: &dyn std::error::Error| {
            format!("the authority's key {} cannot be used: {error}", path.display())
        };
        let keys = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| unusable(&error))?,
        };
        let Some((before, _)) = keys.split_once(certificate) else { return Ok(None) };
        let begin = before.rfind("-----BEGIN").unwrap_or_default();
        let key = KeyPair::from_pem(&before[begin..]).map_err(|error| unusable(&error))?;
        Ok(Some(Authority { certificate: certificate.to_owned(), key, cluster, keys }))
    }

    /// The name in the node's certificate if that has ended by this time since 1970.
    pub(crate) fn ended(&self, now: Duration) -> Result<Option<NodeName>, String> {
        let own = certificates(&self.node())?;
        let roots = authorities(&self.0.join(AUTHORITY))?;
        let found = check(&roots, &own, UnixTime::since_unix_epoch(now));
        let has_ended = matches!(found, Err(InvalidCertificate(Expired | ExpiredContext { .. })));
        Ok(NodeName::among(&names_in(&own[0])).filter(|_| has_ended))
    }

    /// Signs another certificate for the node if its own has ended, as after a year in which the
    /// whole cluster was off. It is for the same private key, by which members know the node. The
    /// time is given since 1970. Tells whether there is a new one.
    ///
    /// # Errors
    /// Also when the node has no authority's key.
    pub(crate) fn renew_ended(
        &self,
        addresses: Vec<IpAddr>,
        now: Duration,
    ) -> Result<bool, String> {
        let path = self.node();
        let trusted = self.trusted();
        let Some(name) = self.ended(now)? else { return Ok(false) };
        let unusable = |error: &dyn std::error::Error| {
            format!("{} has ended and cannot be renewed: {error}", path.display())
        };
        // The present authority comes first.
        let mut known = trusted.split_inclusive(END);
        let authority = known.find_map(|it| self.authority(name.cluster, it).transpose());
        let authority = authority.transpose()?.ok_or_else(|| {
            format!(
                "{} has ended, and this node has no authority's key to renew it. Start a node that \
                 has {AUTHORITY_KEY} first; there, remove this one (`coterie cluster remove {}`), \
                 and have it join anew with an empty data directory and --join-token",
                path.display(),
                name.node
            )
        })?;
        let text = fs::read_to_string(&path).map_err(|error| unusable(&error))?;
        let (before, shown) = text.split_once(END).unwrap_or_default();
        let secret = before.split("-----BEGIN CERTIFICATE").next().unwrap_or_default();
        let key = KeyPair::from_pem(secret).map_err(|error| unusable(&error))?;
        let node = name.node;
        let public_key = key.der_bytes().to_vec();
        let application = Application { node, public_key, addresses, secret: Vec::new() };
        let papers = authority.sign(&application).map_err(|error| unusable(&error))?;
        let renewed = format!("{secret}{}{shown}", papers.certificate);
        self.write(NODE, &renewed).map_err(|error| unusable(&error))?;
        Ok(true)
    }

    /// Keeps the key of a new authority, which this node founds. Durable on return.
    pub(crate) fn found(&self, authority: &Authority) -> io::Result<()> {
        self.make()?;
        self.write(AUTHORITY_KEY, &authority.keys)
    }

    /// Keeps a certificate with its private key, and all that came with it. Durable on return.
    pub(crate) fn keep(&self, papers: &Papers, FreshKey(key): &FreshKey) -> io::Result<()> {
        self.make()?;
        let Papers { certificate, authority, authority_key, seeds } = papers;
        self.write(AUTHORITY, authority)?;
        self.write(SEEDS, &seeds.join("\n"))?;
        if let Some(key) = authority_key {
            self.write(AUTHORITY_KEY, key)?;
        }
        self.write(NODE, &(key.serialize_pem() + certificate))
    }

    fn make(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.0) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => File::open(self.0.parent().unwrap_or(&self.0))?.sync_all(),
        }
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        write_secret(&self.0.join(name), text)
    }
}

/// Writes a file that only its owner may read, whole or not at all. Durable on return.
pub(crate) fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    let mut beside = path.as_os_str().to_owned();
    beside.push(".new");
    match fs::remove_file(&beside) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&beside)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&beside, path)?;
    let folder = path.parent().filter(|folder| *folder != Path::new(""));
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

/// The SHA-256 of the first certificate in a file.
pub(crate) fn fingerprint_in(file: &Path) -> Result<Sha256, String> {
    certificates(file).map(|certificates| Sha256::of(&certificates[0]))
}
