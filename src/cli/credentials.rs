//! The logins saved by `coterie login`, stored in a file that only its owner can read.
//!
//! A login learns about new nodes from `coterie status`, and once a day if it was created with
//! `--ca-fingerprint`. It keeps the addresses of nodes that have left, until the user logs in again.
//! A login's expiry counts from the creation of its code.
//!
//! With an operator's certificates, `--ca-fingerprint` (`openssl x509 -noout -fingerprint -sha256`)
//! works only if each node's certificate file includes the CA certificate.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use coterie_net::tls::key_dir::write_secret;
use serde::Deserialize;
use serde_json::json;

use crate::cli::failure::{ActionContext, Failure, Result};

const CREDENTIALS_FILE: &str = "credentials.toml";

/// A saved login for one cluster. It does not implement `Debug`, to keep the token out of logs.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedLogin {
    /// The nodes that this login applies to, as `host:port`.
    pub(crate) nodes: Vec<String>,
    /// The CA file that verifies these nodes. `None` for plaintext connections.
    pub(crate) ca: Option<PathBuf>,
    pub(crate) token: String,
}

/// The contents of the credentials file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialsFile {
    #[serde(default)]
    login: Vec<SavedLogin>,
}

/// The store of the logins saved by `coterie login`. Wraps the path of the directory that contains
/// the credentials file and the saved CA certificates.
pub(crate) struct CredentialStore(PathBuf);

impl CredentialStore {
    /// Returns the store in the current user's configuration directory, or `None` if neither
    /// `XDG_CONFIG_HOME` nor `HOME` is set to an absolute path.
    pub(crate) fn for_current_user() -> Option<CredentialStore> {
        let env_path = |variable| std::env::var_os(variable).map(PathBuf::from);
        let absolute_dir = |variable| env_path(variable).filter(|dir| dir.is_absolute());
        let config =
            absolute_dir("XDG_CONFIG_HOME").or_else(|| Some(absolute_dir("HOME")?.join(".config")));
        Some(CredentialStore(config?.join("coterie")))
    }

    /// Returns the most recent login that applies to any of `nodes`.
    pub(crate) fn find_login(&self, nodes: &[String]) -> Result<Option<SavedLogin>> {
        Ok(self.load()?.into_iter().find(|login| login.applies_to_any_node(nodes)))
    }

    /// Saves `login`, and removes any saved login that lists one of the same nodes. Returns the
    /// path of the credentials file.
    pub(crate) fn insert_login(&self, mut login: SavedLogin) -> Result<PathBuf> {
        login.nodes.retain(|node| !node.is_empty());
        let mut logins = self.load()?;
        logins.retain(|other| !other.applies_to_any_node(&login.nodes));
        logins.insert(0, login);
        self.save(&logins)
    }

    /// Adds the addresses in `members` to the saved login that applies to `nodes`, so that the
    /// login is also used for those addresses.
    ///
    /// Does nothing unless that login uses the CA file `ca`. Addresses that any saved login already
    /// lists are skipped.
    pub(crate) fn add_member_addresses(
        &self,
        nodes: &[String],
        ca: &Path,
        members: Vec<String>,
    ) -> Result<()> {
        let mut logins = self.load()?;
        let is_new = |member: &String| !logins.iter().any(|login| login.nodes.contains(member));
        let new: Vec<String> =
            members.into_iter().filter(|member| !member.is_empty()).filter(is_new).collect();
        let login = logins.iter_mut().find(|login| login.applies_to_any_node(nodes));
        match login.filter(|login| login.ca.as_deref() == Some(ca)) {
            Some(login) if !new.is_empty() => login.nodes.extend(new),
            _ => return Ok(()),
        }
        self.save(&logins).map(drop)
    }

    /// Removes a saved login. Returns the path of the credentials file.
    pub(crate) fn remove(&self, login: &SavedLogin) -> Result<PathBuf> {
        let mut logins = self.load()?;
        logins.retain(|other| other != login);
        self.save(&logins)
    }

    /// Loads all logins, most recent first.
    pub(crate) fn load(&self) -> Result<Vec<SavedLogin>> {
        let path = self.0.join(CREDENTIALS_FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            text => text.or_cannot(format!("read {}", path.display()))?,
        };
        // Discard the parser's error, because it quotes the offending line, which may contain a
        // token.
        let unreadable = |_| {
            let remedy = "delete it and log in again";
            Failure::invalid_usage(format!(
                "credentials file {} is corrupt; {remedy}",
                path.display()
            ))
        };
        Ok(toml::from_str::<CredentialsFile>(&text).map_err(unreadable)?.login)
    }

    fn save(&self, logins: &[SavedLogin]) -> Result<PathBuf> {
        // JSON strings and arrays are also valid TOML, so `json!` handles the escaping.
        let entry = |SavedLogin { nodes, ca, token }: &SavedLogin| {
            let ca = ca.as_ref().map(|ca| format!("ca = {}\n", json!(ca.to_string_lossy())));
            let nodes = json!(nodes);
            let ca = ca.unwrap_or_default();
            let token = json!(token);
            format!("[[login]]\nnodes = {nodes}\n{ca}token = {token}\n")
        };
        self.write_private_file(
            CREDENTIALS_FILE,
            &logins.iter().map(entry).collect::<Vec<_>>().join("\n"),
        )
    }

    /// Atomically writes a file in the credentials directory, readable only by its owner.
    pub(crate) fn write_private_file(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.0.join(name);
        let dir = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        let written = dir.and_then(|()| write_secret(&path, text));
        written.or_cannot(format!("write {}", path.display()))?;
        Ok(path)
    }
}

impl SavedLogin {
    fn applies_to_any_node(&self, nodes: &[String]) -> bool {
        nodes.iter().any(|node| self.nodes.contains(node))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn sample_login(nodes: &[&str], ca: Option<&str>, token: &str) -> SavedLogin {
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        SavedLogin { nodes, ca: ca.map(PathBuf::from), token: token.to_owned() }
    }

    #[test]
    fn logins_are_saved_per_node_in_a_file_only_the_owner_can_read() {
        let home = tempfile::tempdir().unwrap();
        let credentials = CredentialStore(home.path().join("new/coterie"));
        let found = |node: &str| {
            let login = credentials.find_login(&[node.to_owned()]).unwrap();
            login.map(|login| login.token)
        };
        assert_eq!(found("a:1"), None);
        let second = sample_login(&["c:1"], None, "second");
        for login in [
            sample_login(&["a:1", "b:1"], Some("/a \"b\"\\ca.pem"), "first"),
            second.clone(),
            sample_login(&["b:1"], None, "third"),
        ] {
            credentials.insert_login(login).unwrap();
        }
        let tokens = ["a:1", "b:1", "c:1"].map(found);
        assert_eq!(tokens, [None, Some("third".to_owned()), Some("second".to_owned())]);
        let path = credentials.remove(&second).unwrap();
        assert_eq!(found("c:1"), None);
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(&credentials.0)), (0o600, 0o700));
        assert_eq!(fs::read_dir(&credentials.0).unwrap().count(), 1);
    }

    #[test]
    fn members_are_added_only_to_matching_login() {
        let home = tempfile::tempdir().unwrap();
        let credentials = CredentialStore(home.path().to_owned());
        credentials.insert_login(sample_login(&["a:1"], Some("/a.pem"), "first")).unwrap();
        credentials.insert_login(sample_login(&["b:1"], Some("/b.pem"), "second")).unwrap();
        let members = ["a:1", "b:1", "c:1"].map(str::to_owned);
        for ca in ["/b.pem", "/a.pem"] {
            credentials
                .add_member_addresses(&members[..1], Path::new(ca), members.to_vec())
                .unwrap();
            let found = credentials.find_login(&members[2..]).unwrap().map(|login| login.token);
            assert_eq!(found.as_deref(), (ca == "/a.pem").then_some("first"));
        }
        let other = credentials.find_login(&members[1..2]).unwrap().map(|login| login.token);
        assert_eq!(other.as_deref(), Some("second"));
    }

    #[test]
    fn parse_error_does_not_leak_token() {
        let home = tempfile::tempdir().unwrap();
        let credentials = CredentialStore(home.path().to_owned());
        let escaped = sample_login(&["a:1"], Some("/a \"b\"\\ca.pem"), "coterie_1");
        credentials.insert_login(escaped.clone()).unwrap();
        assert!(credentials.find_login(&escaped.nodes).unwrap() == Some(escaped));
        fs::write(home.path().join(CREDENTIALS_FILE), "[[login]]\ntoken = coterie_1").unwrap();
        let failure = credentials.find_login(&[]).err().expect("corrupt").to_string();
        assert!(failure.contains(CREDENTIALS_FILE) && !failure.contains("coterie_1"), "{failure}");
    }
}
