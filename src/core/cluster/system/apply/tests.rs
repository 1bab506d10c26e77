//! Tests of the effects and the rejections of each system command.

mod backups;
mod groups;
mod keyspaces;
mod lifecycle;
mod members;
mod reaping;
mod regions;
