//! Small file systems.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A file system that is unmounted and deleted on drop.
pub(crate) struct Volume {
    root: TempDir,
}

impl Volume {
    pub(crate) fn tmpfs(bytes: usize) -> Volume {
        let root = tempfile::tempdir().expect("a temporary directory");
        Volume::mount(root, "tmpfs", &format!("size={bytes}"), Path::new("tmpfs"))
    }

    pub(super) fn ext4(bytes: u64) -> Volume {
        let root = tempfile::tempdir().expect("a temporary directory");
        let image = root.path().join("image");
        File::create(&image).and_then(|file| file.set_len(bytes)).expect("a sparse file");
        // Reserve no blocks for root, because the nodes could use them.
        run(Command::new("mkfs.ext4").args(["-q", "-m0", "-b4096", "-N16384"]).arg(&image));
        Volume::mount(root, "ext4", "loop", &image)
    }

    fn mount(root: TempDir, kind: &str, options: &str, source: &Path) -> Volume {
        let volume = Volume { root };
        fs::create_dir(volume.path()).expect("a mount point");
        run(Command::new("mount").args(["-t", kind, "-o", options]).arg(source).arg(volume.path()));
        volume
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.root.path().join("mount")
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Unmount lazily, because a node that is being killed may still have files open.
        let unmounted = Command::new("umount").arg("-l").arg(self.path()).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} is still mounted", self.path().display());
        }
    }
}

fn run(command: &mut Command) {
    assert!(command.status().is_ok_and(|status| status.success()), "{command:?} failed");
}
