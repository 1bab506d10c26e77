//! The logins that `coterie login` keeps, in a file that only its owner reads.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use crate::cli::failure::{Failure, Result};
use crate::tls::key_folder::write_secret;

const FILE: &str = "credentials.toml";

/// A login at a cluster. It has no `Debug`, which would show the token.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Login {
    /// The nodes that it is for, as `host:port`.
    pub(crate) nodes: Vec<String>,
    /// The file with the authority of their certificates; none where they speak in clear.
    pub(crate) ca: Option<PathBuf>,
    pub(crate) token: String,
}

/// The contents of the file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Logins {
    #[serde(default)]
    login: Vec<Login>,
}

/// The folder with the file.
pub(crate) struct Credentials(PathBuf);

impl Credentials {
    /// Those of the user who runs this process; none where it has no home.
    pub(crate) fn of_user() -> Option<Credentials> {
        let folder = |variable| std::env::var_os(variable).map(PathBuf::from);
        let set = |variable| folder(variable).filter(|folder| folder.is_absolute());
        let config = set("XDG_CONFIG_HOME").or_else(|| Some(set("HOME")?.join(".config")));
        Some(Credentials(config?.join("coterie")))
    }

    /// The login for any of these nodes.
    pub(crate) fn find(&self, nodes: &[String]) -> Result<Option<Login>> {
        Ok(self.load()?.into_iter().find(|login| login.is_for(nodes)))
    }

    /// Keeps a login instead of others for the same nodes; the file that it is in.
    pub(crate) fn keep(&self, login: Login) -> Result<PathBuf> {
        let mut logins = self.load()?;
        logins.retain(|other| !other.is_for(&login.nodes));
        logins.insert(0, login);
        self.save(&logins)
    }

    /// Has the login for any of these nodes be for other members, too, if it trusts this authority.
    /// Nodes that another login is for stay with that.
    pub(crate) fn learn(&self, nodes: &[String], ca: &Path, members: Vec<String>) -> Result<()> {
        let mut logins = self.load()?;
        let is_new = |member: &String| !logins.iter().any(|login| login.nodes.contains(member));
        let new: Vec<String> = members.into_iter().filter(is_new).collect();
        let login = logins.iter_mut().find(|login| login.is_for(nodes));
        match login.filter(|login| login.ca.as_deref() == Some(ca)) {
            Some(login) if !new.is_empty() => login.nodes.extend(new),
            _ => return Ok(()),
        }
        self.save(&logins).map(drop)
    }

    /// Forgets a login.
    pub(crate) fn forget(&self, login: &Login) -> Result<PathBuf> {
        let mut logins = self.load()?;
        logins.retain(|other| other != login);
        self.save(&logins)
    }

    /// All logins, the latest first.
    pub(crate) fn load(&self) -> Result<Vec<Login>> {
        let path = self.0.join(FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            text => text.map_err(Failure::cannot(format!("read {}", path.display())))?,
        };
        // The parser's own message would show the line at fault, and with it a token.
        let unreadable = |_| {
            let right = "remove it, and log in again";
            Failure::usage(format!("{} is damaged: {right}", path.display()))
        };
        Ok(toml::from_str::<Logins>(&text).map_err(unreadable)?.login)
    }

    fn save(&self, logins: &[Login]) -> Result<PathBuf> {
        // Texts and lists in JSON are the same in TOML.
        let entry = |Login { nodes, ca, token }: &Login| {
            let ca = ca.as_ref().map(|ca| format!("ca = {}\n", json!(ca.to_string_lossy())));
            let nodes = json!(nodes);
            let ca = ca.unwrap_or_default();
            let token = json!(token);
            format!("[[login]]\nnodes = {nodes}\n{ca}token = {token}\n")
        };
        self.write(FILE, &logins.iter().map(entry).collect::<Vec<_>>().join("\n"))
    }

    /// Writes a file beside the logins, whole or not at all; nobody but its owner reads it.
    pub(crate) fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.0.join(name);
        let folder = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        let written = folder.and_then(|()| write_secret(&path, text));
        written.map_err(Failure::cannot(format!("write {}", path.display())))?;
        Ok(path)
    }
}

impl Login {
    fn is_for(&self, nodes: &[String]) -> bool {
        nodes.iter().any(|node| self.nodes.contains(node))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn login(nodes: &[&str], ca: Option<&str>, token: &str) -> Login {
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        Login { nodes, ca: ca.map(PathBuf::from), token: token.to_owned() }
    }

    #[test]
    fn logins_are_kept_by_node_where_only_their_owner_reads_them() {
        let home = tempfile::tempdir().unwrap();
        let credentials = Credentials(home.path().join("new/coterie"));
        let found = |node: &str| {
            let login = credentials.find(&[node.to_owned()]).unwrap();
            login.map(|login| login.token)
        };
        assert_eq!(found("a:1"), None);
        let second = login(&["c:1"], None, "second");
        for login in [
            login(&["a:1", "b:1"], Some("/a \"b\"\\ca.pem"), "first"),
            second.clone(),
            login(&["b:1"], None, "third"),
        ] {
            credentials.keep(login).unwrap();
        }
        let tokens = ["a:1", "b:1", "c:1"].map(found);
        assert_eq!(tokens, [None, Some("third".to_owned()), Some("second".to_owned())]);
        let path = credentials.forget(&second).unwrap();
        assert_eq!(found("c:1"), None);
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(&credentials.0)), (0o600, 0o700));
        assert_eq!(fs::read_dir(&credentials.0).unwrap().count(), 1);
    }

    #[test]
    fn a_login_learns_members_of_its_own_cluster_alone() {
        let home = tempfile::tempdir().unwrap();
        let credentials = Credentials(home.path().to_owned());
        credentials.keep(login(&["a:1"], Some("/a.pem"), "first")).unwrap();
        credentials.keep(login(&["b:1"], Some("/b.pem"), "second")).unwrap();
        let members = ["a:1", "b:1", "c:1"].map(str::to_owned);
        for ca in ["/b.pem", "/a.pem"] {
            credentials.learn(&members[..1], Path::new(ca), members.to_vec()).unwrap();
            let found = credentials.find(&members[2..]).unwrap().map(|login| login.token);
            assert_eq!(found.as_deref(), (ca == "/a.pem").then_some("first"));
        }
        let other = credentials.find(&members[1..2]).unwrap().map(|login| login.token);
        assert_eq!(other.as_deref(), Some("second"));
    }

    #[test]
    fn a_file_that_cannot_be_read_shows_no_token() {
        let home = tempfile::tempdir().unwrap();
        let credentials = Credentials(home.path().to_owned());
        let odd = login(&["a:1"], Some("/a \"b\"\\ca.pem"), "coterie_1");
        credentials.keep(odd.clone()).unwrap();
        assert!(credentials.find(&odd.nodes).unwrap() == Some(odd));
        fs::write(home.path().join(FILE), "[[login]]\ntoken = coterie_1").unwrap();
        let failure = credentials.find(&[]).err().expect("damaged").to_string();
        assert!(failure.contains(FILE) && !failure.contains("coterie_1"), "{failure}");
    }
}
