//! Locates the `coterie` binary that Cargo built for the running test, and runs it
//! independently of how the test was launched.

use std::env;
use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// Returns the binary that `COTERIE_TEST_BINARY` selects instead of the one built for the tests.
pub fn selected_binary() -> Option<PathBuf> {
    env::var_os("COTERIE_TEST_BINARY").map(PathBuf::from)
}

/// Returns the path of the `coterie` binary.
///
/// Cargo builds the binary only for the integration tests of the root package, so unit tests must
/// not call this.
///
/// # Panics
///
/// Panics if the binary has not been built.
pub fn coterie_binary() -> &'static Path {
    static BINARY: LazyLock<PathBuf> = LazyLock::new(|| {
        if let Some(path) = selected_binary() {
            return path;
        }
        // Cargo sets this variable only for the tests of the root package.
        if let Some(path) = env::var_os("CARGO_BIN_EXE_coterie") {
            return path.into();
        }
        // A test runs from a directory below `<target>/<profile>`, which contains the binary.
        let test = env::current_exe().expect("the path of the running executable");
        let mut candidates = test.ancestors().map(|directory| directory.join("coterie"));
        candidates
            .find(|path| path.is_file())
            .expect("the binary is built; run this test with cargo")
    });
    &BINARY
}

/// Prefixes of the environment variables that change what the binary does or prints.
const SETTING_PREFIXES: [&str; 5] = ["COTERIE_", "RUST_LOG", "CLICOLOR", "NO_COLOR", "AWS_"];

/// The signals that tests send. `nohup` ignores the first, and a shell ignores the next two in a
/// background job. Child processes inherit that.
const SIGNALS: [libc::c_int; 4] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];

/// Returns a command that runs the `coterie` binary, isolated as by [`isolated_command`].
pub fn coterie_command() -> Command {
    isolated_command(coterie_binary())
}

/// Returns a command that inherits no Coterie settings, saved logins, or ignored or blocked signals
/// from the process that launched the test.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if SETTING_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    // Without these variables, the CLI has no directory for saved logins.
    command.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
    restore_default_signals(&mut command);
    command
}

/// Makes `command` start with the default handling of [`SIGNALS`].
#[allow(unsafe_code, reason = "std has no safe way to inspect or reset signal handling")]
fn restore_default_signals(command: &mut Command) {
    // SAFETY: all-zero signal sets and actions are valid, and all pointers refer to local variables
    // or are null where that is allowed. The closure makes only async-signal-safe calls.
    unsafe {
        let mut blocked: libc::sigset_t = std::mem::zeroed();
        libc::pthread_sigmask(libc::SIG_BLOCK, std::ptr::null(), &raw mut blocked);
        let is_suppressed = |signal| {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            action.sa_sigaction == libc::SIG_IGN || libc::sigismember(&blocked, signal) == 1
        };
        // `pre_exec` forces a slower way of spawning, so use it only when it is needed.
        if SIGNALS.into_iter().any(is_suppressed) {
            command.pre_exec(move || {
                for signal in SIGNALS {
                    libc::signal(signal, libc::SIG_DFL);
                }
                libc::sigprocmask(libc::SIG_UNBLOCK, &blocked, std::ptr::null_mut());
                Ok(())
            });
        }
    }
}
