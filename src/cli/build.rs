//! Records the commit that the binary is built from, for `coterie --version`.
//!
//! Set `COTERIE_COMMIT` when building from a copy of the sources that is not a Git repository.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=COTERIE_COMMIT");
    for sources in ["src", "proto", "Cargo.lock"] {
        println!("cargo:rerun-if-changed={sources}");
    }
    // A development build keeps its commit until a source file changes. Otherwise, every commit
    // would rebuild all integration tests.
    if env::var("PROFILE").is_ok_and(|profile| profile == "release")
        && let Some(history) = git(&["rev-parse", "--git-path", "logs/HEAD"])
        && Path::new(&history).exists()
    {
        println!("cargo:rerun-if-changed={history}");
    }
    let commit = env::var("COTERIE_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty())
        .or_else(|| git(&["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]));
    println!("cargo:rustc-env=COTERIE_BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

/// Runs Git and returns its output. Returns `None` unless this package is the root of a repository,
/// because the commit of an enclosing repository would be misleading.
fn git(arguments: &[&str]) -> Option<String> {
    if !Path::new(".git").exists() {
        return None;
    }
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
