//! Runs `redis_clients.py` in a child process, and calls its functions.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Failure;
use super::context::{Context, Effect};
use crate::access::Access;

/// The environment variable that names an interpreter with redis-py and RQ.
const INTERPRETER_VARIABLE: &str = "COTERIE_SOAK_PYTHON";
const SCRIPT: &str = include_str!("redis_clients.py");

/// The result of a call.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply<T> {
    Ok(T),
    /// An error that is documented to have no effect.
    Rejected(String),
    /// Any other error of the client.
    Unknown(String),
    Violation(String),
}

impl<T> Reply<T> {
    pub(super) fn effect(&self) -> Effect {
        match self {
            Reply::Ok(_) => Effect::Applied,
            Reply::Rejected(_) => Effect::Rejected,
            Reply::Unknown(_) | Reply::Violation(_) => Effect::Unknown,
        }
    }

    pub(super) fn into_result(self) -> Result<T, Failure> {
        match self {
            Reply::Ok(value) => Ok(value),
            Reply::Rejected(error) | Reply::Unknown(error) => Err(Failure::Transient(error)),
            Reply::Violation(message) => Err(Failure::Violation(message)),
        }
    }
}

/// A Python process. It exits when its input is closed, so it cannot outlive the test.
pub(super) struct Python {
    child: Child,
    replies: BufReader<ChildStdout>,
    /// The settings of the process's current client.
    access: Option<Access>,
}

impl Default for Python {
    fn default() -> Python {
        let interpreter = std::env::var_os(INTERPRETER_VARIABLE).unwrap_or("python3".into());
        let mut command = Command::new(interpreter);
        command.args(["-c", SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::piped());
        // redis-py would otherwise parse all CAs of the system for every connection.
        command.env("SSL_CERT_FILE", "/dev/null");
        let mut child = command.spawn().expect("start Python");
        let replies = BufReader::new(child.stdout.take().expect("a pipe"));
        Python { child, replies, access: None }
    }
}

impl Python {
    /// Returns whether the process has the current addresses and credentials.
    pub(super) fn is_current(&self, context: &Context) -> bool {
        self.access.as_ref() == Some(context.access())
    }

    /// Calls a function, given as an array of its name and arguments. Records the call if it fails.
    pub(super) fn call<T: DeserializeOwned>(
        &mut self,
        context: &Context,
        request: &Value,
    ) -> Reply<T> {
        if !self.is_current(context) {
            let access = context.access();
            let addresses = access.endpoints.iter().map(|endpoint| endpoint.client);
            let nodes: Vec<_> = addresses.map(|address| (address.ip(), address.port())).collect();
            self.exchange::<()>(&json!(["configure", nodes, access.ca, access.token]));
            self.access = Some(access.clone());
        }
        let started = context.now();
        let reply = self.exchange(request);
        if let Reply::Rejected(error) | Reply::Unknown(error) = &reply {
            context.record(started, Some(error.clone()));
        }
        reply
    }

    fn exchange<T: DeserializeOwned>(&mut self, request: &Value) -> Reply<T> {
        let input = self.child.stdin.as_mut().expect("a pipe");
        input.write_all(format!("{request}\n").as_bytes()).expect("write to Python");
        let mut line = String::new();
        self.replies.read_line(&mut line).expect("read from Python");
        assert!(!line.is_empty(), "Python exited; {INTERPRETER_VARIABLE} needs redis-py and RQ");
        serde_json::from_str(&line).expect("a valid reply")
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _exited = self.child.kill().and_then(|()| self.child.wait());
    }
}
