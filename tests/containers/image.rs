//! Builds a container image from the binary under test and its shared libraries, without pulling
//! anything.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use coterie_test_support::binary::coterie_binary;

use crate::cleanup::Cleanup;
use crate::docker::assert_success_and_get_stdout;

/// The path of the binary in the image. Matches the release image.
pub(crate) const BINARY_PATH: &str = "/usr/local/bin/coterie";
/// The UID of the release image's `nonroot` user.
pub(crate) const USER: &str = "65532";
/// Libraries that older glibc versions load for name resolution. `ldd` does not list them.
const NAME_SERVICES: [&str; 2] = ["libnss_files.so.2", "libnss_dns.so.2"];
/// The release image's definition, from which this image takes its environment and its command.
const DOCKERFILE: &str = include_str!("../../docker/Dockerfile");

/// A container image. It is removed on drop, together with the Compose project of the same name and
/// the directory in which it was built. An image that the user has selected is kept.
pub(crate) struct ContainerImage {
    pub(crate) tag: String,
    _cleanup: Cleanup,
}

impl ContainerImage {
    /// Builds an image with the binary under test, in the temporary `directory`, unless
    /// `COTERIE_TEST_IMAGE` selects an existing one.
    pub(crate) fn build(tag: &str, directory: &Path) -> Self {
        match env::var("COTERIE_TEST_IMAGE") {
            Ok(image) => ContainerImage { tag: image, _cleanup: Cleanup::schedule(tag, directory) },
            Err(_) => ContainerImage::build_with_binary(coterie_binary(), tag, directory),
        }
    }

    /// Builds an image with the given binary.
    pub(crate) fn build_with_binary(binary: &Path, tag: &str, directory: &Path) -> Self {
        let cleanup = Cleanup::schedule(tag, directory);
        let root = tempfile::tempdir_in(directory).expect("a temporary directory");
        populate_image_root(root.path(), binary);
        import_image(root.path(), tag);
        ContainerImage { tag: tag.to_owned(), _cleanup: cleanup }
    }
}

/// Creates the image's file system under `root`.
fn populate_image_root(root: &Path, binary: &Path) {
    for directory in ["backups", "data", "tmp"] {
        fs::create_dir(root.join(directory)).expect("a directory");
    }
    let copy = copy_into_image(root, binary, Path::new(BINARY_PATH));
    // Stripping the binary's symbols only makes the image smaller, so ignore failures.
    let _ = Command::new("strip").arg(copy).stderr(Stdio::null()).status();
    for library in shared_libraries_of(binary) {
        copy_into_image(root, &library, &library);
    }
}

/// Returns the dynamic loader and the shared libraries of `binary`.
fn shared_libraries_of(binary: &Path) -> Vec<PathBuf> {
    let output = Command::new("ldd").arg(binary).output().expect("ldd");
    let output = assert_success_and_get_stdout("ldd", output);
    let words = output.split_whitespace().filter(|word| word.starts_with('/'));
    let mut libraries: Vec<PathBuf> = words.map(PathBuf::from).collect();
    let libc = libraries.iter().find(|path| path.file_name() == Some(OsStr::new("libc.so.6")));
    let libc_dir = libc.and_then(|libc| libc.parent()).map(Path::to_owned);
    let services = libc_dir.iter().flat_map(|dir| NAME_SERVICES.map(|name| dir.join(name)));
    libraries.extend(services.filter(|path| path.exists()));
    libraries
}

fn copy_into_image(root: &Path, file: &Path, to: &Path) -> PathBuf {
    let copy = root.join(to.strip_prefix("/").expect("an absolute path"));
    fs::create_dir_all(copy.parent().expect("a directory")).expect("directories");
    fs::copy(file, &copy).unwrap_or_else(|error| panic!("copying {}: {error}", file.display()));
    copy
}

fn import_image(root: &Path, tag: &str) {
    let owner = [format!("--owner={USER}"), format!("--group={USER}")];
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(root).args(owner).args(["-cf", "-", "."]);
    let mut tar = tar.stdout(Stdio::piped()).spawn().expect("tar");
    let stream = tar.stdout.take().expect("a pipe");
    let mut import = Command::new("docker");
    import.args(["import", "--change", &format!("USER {USER}:{USER}")]);
    for line in DOCKERFILE.lines() {
        if matches!(line.split_once(' '), Some(("ENV" | "ENTRYPOINT" | "CMD", _))) {
            import.args(["--change", line]);
        }
    }
    let output = import.args(["-", tag]).stdin(stream).output().expect("the docker command");
    assert!(tar.wait().expect("a child process").success(), "tar failed");
    assert_success_and_get_stdout("docker import", output);
}
