//! Describes the machine and the binaries of a run.

use std::num::NonZero;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};

/// Returns the current date in UTC, such as `2026-12-27`.
pub(crate) fn today() -> String {
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    now.split('T').next().unwrap_or_default().to_owned()
}

/// Describes the CPU, the memory, the kernel, and the file system that holds the servers' data.
pub(crate) fn describe_machine() -> String {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let model = read_field("/proc/cpuinfo", "model name").unwrap_or(env::consts::ARCH.to_owned());
    let memory = read_field("/proc/meminfo", "MemTotal");
    let kib = memory.and_then(|memory| memory.trim_end_matches(" kB").parse::<f64>().ok());
    let gib = kib.unwrap_or_default() / f64::from(1 << 20);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let df = read_output(Command::new("df").arg("--output=fstype").arg(env::temp_dir()));
    let file_system = match df.as_ref().ok().and_then(|output| output.lines().last()) {
        Some("tmpfs") => "**tmpfs, where a sync does nothing**",
        Some(name) => name,
        None => "an unknown file system",
    };
    let kernel = kernel.trim();
    format!("{cores} cores ({model}), {gib:.0} GiB of memory, Linux {kernel}, {file_system}")
}

/// Returns the free space of the file system that holds the servers' data.
pub(crate) fn free_megabytes() -> Result<u64> {
    let df =
        read_output(Command::new("df").args(["--output=avail", "-B1000000"]).arg(env::temp_dir()))?;
    Ok(df.lines().last().unwrap_or_default().trim().parse()?)
}

/// Returns the version of a server. Coterie's version includes its commit.
pub(crate) fn read_version(binary: &Path) -> Result<String> {
    Ok(parse_version(&read_output(Command::new(binary).arg("--version"))?).to_owned())
}

fn parse_version(output: &str) -> &str {
    let line = output.lines().next().unwrap_or_default();
    let version = line.trim_start_matches(|character: char| !character.is_ascii_digit());
    version.split(" sha=").next().unwrap_or(version)
}

pub(super) fn read_output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed ({})", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the value of the first `name: value` line of a file.
fn read_field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let (_, value) = text.lines().find(|line| line.starts_with(name))?.split_once(':')?;
    Some(value.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_all_products_are_parsed() {
        assert_eq!(parse_version("coterie 0.1.0-rc.1 (9bdff1c3)\n"), "0.1.0-rc.1 (9bdff1c3)");
        assert_eq!(parse_version("etcd Version: 3.4.23\nGit SHA: none\n"), "3.4.23");
        assert_eq!(parse_version("Valkey server v=9.1.0 sha=30d80890:0 bits=64\n"), "9.1.0");
    }
}
