//! Locates the `coterie` binary that Cargo built for the running test or benchmark.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Returns the path of the `coterie` binary.
///
/// Cargo builds the binary only for the integration tests and benchmarks of the root package, so
/// unit tests must not call this.
///
/// # Panics
///
/// Panics if the binary has not been built.
pub fn coterie_binary() -> &'static Path {
    static BINARY: LazyLock<PathBuf> = LazyLock::new(|| {
        // Older versions of Cargo set this variable only at compile time, and not for libraries.
        if let Some(path) = env::var_os("CARGO_BIN_EXE_coterie") {
            return path.into();
        }
        // A test runs from `<target>/<profile>/deps`, and the binary is in `<target>/<profile>`.
        let test = env::current_exe().expect("the path of the running executable");
        let profile_dir = test.ancestors().nth(2).expect("a target directory");
        let path = profile_dir.join(format!("coterie{}", env::consts::EXE_SUFFIX));
        assert!(path.is_file(), "{} does not exist; run this test with cargo", path.display());
        path
    });
    &BINARY
}
