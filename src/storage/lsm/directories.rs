//! Locates the directories of the trees.

use std::path::{Path, PathBuf};

use coterie_core::types::Lsn;

use super::layout::TREE_COUNT;
use super::manifest::{CURRENT_FILE, TABLES_DIR};
use crate::engine::markers::Checkpoint;

pub(crate) fn tree_subdirs(dir: &Path) -> Vec<PathBuf> {
    (0..TREE_COUNT).map(|index| dir.join(format!("tree-{index:02}"))).collect()
}

/// Returns the directories of the trees. Version 0.1.0-rc.1 kept a single tree in the engine's own
/// directory. Its checkpoint identifies such an engine even if the tree is missing.
pub(super) fn tree_dirs(dir: &Path, checkpoint: &Checkpoint) -> Vec<PathBuf> {
    let subdirs = tree_subdirs(dir);
    let is_single = has_tree(dir) || checkpoint.lsn > Lsn(0) && checkpoint.trees.len() == 1;
    if is_single && !subdirs.iter().any(|dir| has_tree(dir)) {
        vec![dir.to_owned()]
    } else {
        subdirs
    }
}

pub(super) fn has_tree(dir: &Path) -> bool {
    [CURRENT_FILE, TABLES_DIR].iter().any(|name| dir.join(name).exists())
}
