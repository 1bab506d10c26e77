//! The CLI and the Python client, for a [register load](coterie_test_support::registers).

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Stdio};

use coterie_test_support::binary::{coterie_command, isolated_command};
use coterie_test_support::harness::run_to_completion;
use coterie_test_support::registers::{Failure, RegisterClient, Request};

fn words<'a>(key: &'a str, request: &'a Request) -> Vec<&'a str> {
    match request {
        Request::Get => vec!["get", key],
        Request::Put(value) => vec!["put", key, value],
        Request::Delete => vec!["delete", key],
    }
}

pub(super) struct Cli {
    pub(super) options: Vec<String>,
    pub(super) environment: Vec<(String, String)>,
}

impl RegisterClient for Cli {
    fn call(&mut self, key: &str, request: &Request) -> Result<Option<String>, Failure> {
        let mut command = coterie_command();
        command.envs(self.environment.clone()).args(&self.options).args(words(key, request));
        match run_to_completion(&mut command, b"") {
            (0, output, _) => Ok(Some(output.trim_end().to_owned())),
            (3, ..) if *request == Request::Get => Ok(None),
            (1 | 4, _, error) => Err(Failure::NoEffect(error)),
            (5, _, error) => Err(Failure::Unknown(error)),
            other => panic!("{request:?} of {key} returned {other:?}"),
        }
    }

    fn is_new_for_each_request(&self) -> bool {
        true
    }
}

/// A Python process that answers each request with one line. It is killed on drop.
pub(super) struct Python {
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Python {
    pub(super) fn start(interpreter: &OsStr, nodes: &[String]) -> Python {
        let driver =
            concat!(env!("CARGO_MANIFEST_DIR"), "/clients/python/tests/register_driver.py");
        let mut command = isolated_command(interpreter);
        command.arg(driver).args(nodes).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("a Python interpreter");
        let replies = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        Python { process, replies }
    }
}

impl RegisterClient for Python {
    fn call(&mut self, key: &str, request: &Request) -> Result<Option<String>, Failure> {
        let requests = self.process.stdin.as_mut().expect("a pipe");
        writeln!(requests, "{}", words(key, request).join(" ")).expect("the driver runs");
        let reply = self.replies.next().expect("the driver runs").expect("text");
        match reply.as_str() {
            "ok" | "absent" => Ok(None),
            "failed" => Err(Failure::NoEffect("Python reported an error".to_owned())),
            "unknown" => Err(Failure::Unknown("Python reported an unknown outcome".to_owned())),
            _ => Ok(Some(reply.strip_prefix("value ").expect("a value").to_owned())),
        }
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
