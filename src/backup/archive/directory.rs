//! A directory that holds backups. If several nodes write to it, its disk is one that they share.
//!
//! An object is written to a file beside its place, whose name begins with a dot, and then takes
//! its place at once. If a machine fails meanwhile, that file stays, and no listing shows it.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::backup::archive::{Archive, check_name, failed, is_name, missing};

pub(super) struct Directory(pub(super) PathBuf);

impl Archive for Directory {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        let path = self.path(name)?;
        self.write(&path, bytes).map_err(|error| failed(&self.0.display(), "store", name, &error))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, String> {
        fs::read(self.path(name)?).map_err(|error| match error.kind() {
            ErrorKind::NotFound => missing(&self.0.display(), name),
            _ => failed(&self.0.display(), "read", name, &error),
        })
    }

    fn list(&self, prefix: &str) -> Result<Vec<String>, String> {
        self.check_mounted()?;
        self.find(prefix).map_err(|error| failed(&self.0.display(), "list", prefix, &error))
    }

    fn delete(&self, name: &str) -> Result<(), String> {
        let path = self.path(name)?;
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(failed(&self.0.display(), "delete", name, &error));
        }
        // Folders go with the last object in them.
        let mut folders = path.ancestors().skip(1).take_while(|folder| *folder != self.0);
        let _all_were_empty = folders.all(|folder| fs::remove_dir(folder).is_ok());
        Ok(())
    }
}

impl Directory {
    /// The directory itself is never made: where its disk is not mounted, a backup would go to
    /// another one unseen.
    fn check_mounted(&self) -> Result<(), String> {
        let problem = "there is no such directory: make it, or mount its disk";
        if self.0.is_dir() { Ok(()) } else { Err(format!("{}: {problem}", self.0.display())) }
    }

    fn path(&self, name: &str) -> Result<PathBuf, String> {
        check_name(&self.0.display(), name)?;
        self.check_mounted()?;
        Ok(self.0.join(name))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let folder = path.parent().unwrap_or(path);
        let mut beside = folder.join(".new");
        let file = loop {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&beside) {
                // Somebody else writes here, maybe the same object and from another machine.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    beside.as_mut_os_string().push("+");
                }
                // The folder went with the last object in it, just now.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => break opened?,
            }
        };
        // The binary cuts writes at an offset into pieces, so that clients get the core in between
        // (docs/decisions/0014).
        let written = file.write_all_at(bytes, 0).and_then(|()| file.sync_all());
        if let Err(error) = written.and_then(|()| fs::rename(&beside, path)) {
            let _unless_the_disk_failed = fs::remove_file(&beside);
            return Err(error);
        }
        // Folders may be new, too.
        let mut folders = path.ancestors().skip(1).take_while(|it| it.starts_with(&self.0));
        folders.try_for_each(|folder| File::open(folder)?.sync_all())
    }

    /// The names of objects that begin so. It looks only into folders that may have some.
    fn find(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let mut folders = vec![String::new()];
        while let Some(folder) = folders.pop() {
            let entries = match fs::read_dir(self.0.join(&folder)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let name = format!("{folder}{}", entry.file_name().to_string_lossy());
                let inside = format!("{name}/");
                match (is_name(&name), entry.file_type()?.is_dir()) {
                    (true, false) if name.starts_with(prefix) => names.push(name),
                    (true, true) if inside.starts_with(prefix) || prefix.starts_with(&inside) => {
                        folders.push(inside);
                    }
                    _ => {}
                }
            }
        }
        names.sort_unstable();
        Ok(names)
    }
}
