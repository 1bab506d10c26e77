//! The commands of `coterie`, and those of `etcdctl` that correspond to them.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::site::{Site, Unavailable, timed};
use crate::compare::breadth::store::verify_written;
use crate::compare::plan::NODES;
use crate::process::{proc_field, server_command, wait_until};

/// How often the peak memory of a running command is read.
const MEMORY_INTERVAL: Duration = Duration::from_millis(5);
/// A CSV row with this much text becomes a JSON document of 100 bytes.
const CSV_TEXT_BYTES: usize = 65;

/// A command that has succeeded.
struct Finished {
    elapsed: Duration,
    stdout: String,
    peak_kib: Option<u64>,
}

/// Runs the product's CLI in the site's directory, against its first server.
async fn run_with_input(site: &Site, words: &[&str], input: Option<&Path>) -> Result<Finished> {
    let server = site.endpoint.servers[0];
    let (program, address) = if site.endpoint.is_etcd() {
        (site.binary.with_file_name("etcdctl"), format!("--endpoints={server}"))
    } else {
        (site.binary.clone(), format!("--node={server}"))
    };
    ensure!(program.is_file(), Unavailable("etcdctl is not beside etcd".to_owned()));
    let stdout = site.directory.path().join("stdout");
    let stderr = site.directory.path().join("stderr");
    let mut command = tokio::process::Command::from(server_command(&std::path::absolute(program)?));
    command.arg(address).args(words).current_dir(&site.directory).kill_on_drop(true);
    command.stdout(File::create(&stdout)?).stderr(File::create(&stderr)?);
    if let Some(input) = input {
        command.stdin(File::open(input)?);
    }
    let started = Instant::now();
    let mut child = command.spawn()?;
    let pid = child.id().context("the command has no process ID")?;
    let mut peak_kib = None;
    let status = loop {
        match tokio::time::timeout(MEMORY_INTERVAL, child.wait()).await {
            Ok(status) => break status?,
            Err(_) => peak_kib = peak_kib.max(proc_field(pid, "status", "VmHWM:").ok()),
        }
    };
    let elapsed = started.elapsed();
    if !status.success() {
        let errors = fs::read_to_string(stderr)?;
        let is_unknown =
            |line: &&str| line.contains("unexpected argument") || line.contains("unrecognized");
        match errors.lines().find(is_unknown) {
            Some(line) => bail!(Unavailable(line.to_owned())),
            None => bail!("`{}` failed: {}", words[0], errors.trim()),
        }
    }
    Ok(Finished { elapsed, stdout: fs::read_to_string(stdout)?, peak_kib })
}

async fn run(site: &Site, words: &[&str]) -> Result<Finished> {
    run_with_input(site, words, None).await
}

/// Runs `coterie` in the site's keyspace, or else `etcdctl`.
async fn run_either(site: &Site, coterie: &[&str], etcdctl: &[&str]) -> Result<Finished> {
    if site.endpoint.is_etcd() {
        return run(site, etcdctl).await;
    }
    run(site, &[coterie, &["-k", &site.endpoint.keyspace]].concat()).await
}

/// Creates a keyspace, and waits until every node serves all of it.
pub(super) async fn create_keyspace(site: &Site, name: &str, flags: &[&str]) -> Result<()> {
    run(site, &[&["keyspace", "create", name], flags].concat()).await?;
    let endpoint = site.endpoint.with_keyspace(name);
    for _ in 0..NODES {
        wait_until("the keyspace is served", async || endpoint.verify_count("", 0).await).await?;
    }
    Ok(())
}

/// Returns a name for a new keyspace or file.
fn new_name() -> String {
    KeySet::new(0).prefix.replace(':', "")
}

async fn purge_keyspace(site: &Site, name: &str) -> Result<()> {
    match run(site, &["keyspace", "drop", name, "--yes", "--purge"]).await {
        // A version without a trash always purges.
        Err(error) if error.is::<Unavailable>() => {
            run(site, &["keyspace", "drop", name, "--yes"]).await
        }
        result => result,
    }
    .map(drop)
}

pub(super) async fn get(site: &Site) -> Result<Duration> {
    let index = site.keys.random_index();
    let key = site.keys.key(index);
    let finished = run_either(site, &["get", &key], &["get", &key, "--print-value-only"]).await?;
    ensure!(finished.stdout.trim_end() == site.keys.value(index), "{key} has a wrong value");
    Ok(finished.elapsed)
}

pub(super) async fn put(site: &Site) -> Result<Duration> {
    let keys = KeySet::new(1);
    let words = ["put", &keys.key(0), keys.value(0)];
    let finished = run_either(site, &words, &words).await?;
    verify_written(site, &keys).await?;
    Ok(finished.elapsed)
}

/// Exports the site's keys to a file. `etcdctl` prints each key and each value on a line.
pub(super) async fn export(site: &mut Site, flags: &[&str]) -> Result<Duration> {
    let prefix = &site.keys.prefix;
    let words = [&["export", "--prefix", prefix], flags].concat();
    let finished = run_either(site, &words, &["get", "--prefix", prefix]).await?;
    let count = finished.stdout.lines().filter(|line| line.contains(prefix)).count();
    ensure!(count == site.size as usize, "exported {count} of {} keys", site.size);
    ensure!(finished.stdout.contains(site.keys.value(site.size - 1)), "the last value is missing");
    site.peak_kib = site.peak_kib.max(finished.peak_kib);
    Ok(finished.elapsed)
}

/// Imports new keys from CSV, or from the format of `export`. etcd receives them in transactions,
/// without reading a file.
pub(super) async fn import(site: &mut Site, is_csv: bool) -> Result<Duration> {
    let mut keys = KeySet::new(site.size);
    let elapsed = if site.endpoint.is_etcd() {
        timed(site.endpoint.load(&keys)).await?.0
    } else {
        let path = site.directory.path().join("input");
        let mut file = BufWriter::new(File::create(&path)?);
        let mut words = vec!["import", "-k", &site.endpoint.keyspace];
        if is_csv {
            keys.value_bytes = CSV_TEXT_BYTES;
            words.extend(["--key", "id"]);
            writeln!(file, "id,text")?;
        }
        for index in 0..keys.len {
            let key = keys.key(index);
            match keys.value(index) {
                text if is_csv => writeln!(file, "{key},{text}")?,
                value => writeln!(file, r#"{{"key":"{key}","value":"{value}"}}"#)?,
            }
        }
        file.into_inner()?.sync_all()?;
        let finished = run_with_input(site, &words, Some(&path)).await?;
        site.peak_kib = site.peak_kib.max(finished.peak_kib);
        finished.elapsed
    };
    site.endpoint.verify_count(&keys.prefix, keys.len).await?;
    let index = keys.random_index();
    let value = site.endpoint.grpc().get(keys.key(index)).await?;
    ensure!(str::from_utf8(&value)?.contains(keys.value(index)), "a value is wrong");
    Ok(elapsed)
}

/// Backs up the site's keyspace, or all of etcd. Returns the time and the path of the backup.
async fn create_backup(site: &Site) -> Result<(Duration, String)> {
    let path = site.directory.path().join(new_name()).display().to_string();
    if !site.endpoint.is_etcd() {
        fs::create_dir(&path)?;
    }
    let finished =
        run_either(site, &["backup", "create", &path], &["snapshot", "save", &path]).await?;
    Ok((finished.elapsed, path))
}

pub(super) async fn back_up(site: &Site) -> Result<Duration> {
    let (elapsed, path) = create_backup(site).await?;
    let words = if site.endpoint.is_etcd() { ["snapshot", "status"] } else { ["backup", "verify"] };
    run(site, &[words[0], words[1], &path]).await?;
    Ok(elapsed)
}

/// Restores into a new keyspace. For etcd, writes a data directory for each member, but does not
/// start them.
pub(super) async fn restore(site: &Site) -> Result<Duration> {
    let (_, path) = create_backup(site).await?;
    if site.endpoint.is_etcd() {
        let mut elapsed = Duration::ZERO;
        for _ in 0..NODES {
            elapsed += run(site, &["snapshot", "restore", &path, "--data-dir", &new_name()])
                .await?
                .elapsed;
        }
        return Ok(elapsed);
    }
    let name = new_name();
    let finished = run_either(site, &["restore", &path, "--into", &name], &[]).await?;
    site.endpoint.with_keyspace(&name).verify_count(&site.keys.prefix, site.size).await?;
    purge_keyspace(site, &name).await?;
    Ok(finished.elapsed)
}

pub(super) async fn drop_and_undrop(site: &Site) -> Result<Duration> {
    // A version without a trash must fail before it drops the data that other operations need.
    run(site, &["keyspace", "undrop", "--help"]).await?;
    let name = &site.endpoint.keyspace;
    let dropped = run(site, &["keyspace", "drop", name, "--yes"]).await?;
    let undropped = run(site, &["keyspace", "undrop", name]).await?;
    let verify = async || site.endpoint.verify_count(&site.keys.prefix, site.size).await;
    wait_until("the keys are back", verify).await?;
    Ok(dropped.elapsed + undropped.elapsed)
}

/// Returns the mean time to halve the number of shards and to double it again.
pub(super) async fn reshard(site: &Site) -> Result<Duration> {
    let mut elapsed = Duration::ZERO;
    for shards in ["--shards=8", "--shards=16"] {
        elapsed +=
            run(site, &["keyspace", "alter", &site.endpoint.keyspace, shards]).await?.elapsed;
        let verify = async || site.endpoint.verify_count(&site.keys.prefix, site.size).await;
        wait_until("the keys are served", verify).await?;
    }
    Ok(elapsed / 2)
}

/// Returns the time until a new keyspace is served.
pub(super) async fn new_keyspace(site: &Site, flags: &[&str]) -> Result<Duration> {
    let name = new_name();
    let (elapsed, ()) = timed(create_keyspace(site, &name, flags)).await?;
    purge_keyspace(site, &name).await?;
    Ok(elapsed)
}
