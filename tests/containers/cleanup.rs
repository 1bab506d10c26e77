//! Removes a test's Docker resources, even if the test is interrupted or killed.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The label with which Compose marks the resources of a project.
pub(crate) const PROJECT_LABEL: &str = "com.docker.compose.project";

/// Waits for a line or the end of its input, and then removes the resources. If there is no line,
/// the test has died, and Docker may still be executing its last request.
const SCRIPT: &str = r#"
read -r _ || sleep 2
docker unpause $(docker ps --quiet --filter "$FILTER" --filter status=paused)
docker rm --force --volumes $(docker ps --all --quiet --filter "$FILTER")
docker network rm $(docker network ls --quiet --filter "$FILTER")
docker volume rm $(docker volume ls --quiet --filter "$FILTER")
docker rmi --force "$NAME"
rm -rf "$DIRECTORY"
"#;

/// A process that cleans up when this value is dropped, or when the test process dies.
pub(crate) struct Cleanup(Child);

impl Cleanup {
    /// Schedules the removal of `directory`, and of the Compose project and the image called `name`.
    pub(crate) fn schedule(name: &str, directory: &Path) -> Self {
        let child = Command::new("sh")
            .args(["-c", SCRIPT])
            .env("NAME", name)
            .env("FILTER", format!("label={PROJECT_LABEL}={name}"))
            .env("DIRECTORY", directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Ctrl-C interrupts only the foreground process group.
            .process_group(0)
            .spawn();
        Cleanup(child.expect("a shell"))
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let mut input = self.0.stdin.take().expect("a pipe");
        if let Err(error) = writeln!(input).and_then(|()| self.0.wait()) {
            eprintln!("the test's Docker resources were not removed: {error}");
        }
    }
}
