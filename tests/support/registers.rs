//! Clients that get, put and delete a few keys of the default keyspace, and record their history.
//!
//! All clients use the shared keys, and each has keys of its own. After a write with an unknown
//! outcome, a client puts another value, which the abandoned write must not overwrite.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::harness::{WAIT_TIMEOUT, wait_until};
use crate::linearizability::abandoned;
use crate::linearizability::history::{Call, Operation};
use crate::rng::SimRng;

const SHARED_KEYS: u64 = 3;
const OWN_KEYS: u64 = 4;
/// The pause between two requests of a client, which leaves CPU time to the nodes.
const PAUSE: Duration = Duration::from_millis(5);
/// How many requests of each client must succeed in [`RegisterLoad::wait_for_progress`].
const REQUESTS_PER_PHASE: u64 = 12;

/// A request for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the API")]
pub enum Request {
    Get,
    Put(String),
    Delete,
}

/// Why a request did not succeed.
#[derive(Debug)]
pub enum Failure {
    /// The client reported an error, and that the request had no effect.
    NoEffect(String),
    /// The client reported an error with an unknown outcome.
    Unknown(String),
    /// The caller stopped waiting.
    Cancelled,
}

/// One of Coterie's clients.
pub trait RegisterClient: Send {
    /// Makes a request. A get returns the value, if there is one.
    ///
    /// # Errors
    /// Returns what the caller knows about a request that did not succeed.
    fn call(&mut self, key: &str, request: &Request) -> Result<Option<String>, Failure>;

    /// Returns whether each request is made by a new client, which knows of no abandoned write.
    fn is_new_for_each_request(&self) -> bool {
        false
    }
}

struct SharedState {
    started: Instant,
    is_stopped: AtomicBool,
    /// The number of successful requests of each client.
    successes: Vec<AtomicU64>,
    single_writer_errors: Mutex<Vec<String>>,
}

impl SharedState {
    fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }
}

/// Running clients, each on a thread of its own. They stop on drop.
pub struct RegisterLoad {
    shared: Arc<SharedState>,
    threads: Vec<JoinHandle<Vec<Operation<Call>>>>,
}

impl RegisterLoad {
    /// Starts the clients, which are numbered from 0.
    pub fn start(clients: Vec<Box<dyn RegisterClient>>, rng: &SimRng) -> RegisterLoad {
        let shared = Arc::new(SharedState {
            started: Instant::now(),
            is_stopped: AtomicBool::new(false),
            successes: clients.iter().map(|_| AtomicU64::new(0)).collect(),
            single_writer_errors: Mutex::default(),
        });
        let spawn = |(number, client)| {
            let rng = rng.fork(&format!("register client {number}"));
            let worker = Worker { number, client, rng, shared: Arc::clone(&shared) };
            thread::spawn(move || worker.run())
        };
        let threads = clients.into_iter().enumerate().map(spawn).collect();
        RegisterLoad { shared, threads }
    }

    /// Waits until some more requests of every client have succeeded.
    pub fn wait_for_progress(&self, context: &str) {
        let counts = || self.shared.successes.iter().map(|count| count.load(Ordering::SeqCst));
        let before: Vec<u64> = counts().collect();
        wait_until(&format!("all clients make progress {context}"), 2 * WAIT_TIMEOUT, || {
            assert!(!self.threads.iter().any(JoinHandle::is_finished), "a client has panicked");
            let more: Vec<u64> = counts().zip(&before).map(|(now, then)| now - then).collect();
            if more.iter().all(|more| *more >= REQUESTS_PER_PHASE) { Ok(()) } else { Err(more) }
        });
    }

    /// Returns the errors on keys with one writer since the last call.
    pub fn take_single_writer_errors(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.single_writer_errors.lock())
    }

    /// Stops the clients, and returns a summary of their history. Panics unless it is linearizable,
    /// and no abandoned write has overwritten a later one of its client.
    pub fn stop_and_check(mut self) -> String {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        let threads = self.threads.drain(..);
        let history: Vec<_> = threads.flat_map(|it| it.join().expect("no panic")).collect();
        abandoned::check_history(&history).expect_linearizable();
        let abandoned = history.iter().filter(|operation| operation.returned.is_none()).count();
        format!("{} requests, including {abandoned} abandoned writes", history.len())
    }
}

impl Drop for RegisterLoad {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // Only a test that has already failed still has threads.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

struct Worker {
    number: usize,
    client: Box<dyn RegisterClient>,
    rng: SimRng,
    shared: Arc<SharedState>,
}

impl Worker {
    fn run(mut self) -> Vec<Operation<Call>> {
        let mut history: Vec<Operation<Call>> = Vec::new();
        for sequence in (1..).take_while(|_| !self.shared.is_stopped.load(Ordering::SeqCst)) {
            let put = Request::Put(format!("{}-{sequence}", self.number));
            let (key, request) = match history.last() {
                Some(last) if last.returned.is_none() => (last.key.clone(), put),
                _ => choose_request(&mut self.rng, self.number, put),
            };
            let invoked = self.shared.now();
            let result = self.client.call(&key, &request);
            let returned = result.is_ok().then(|| self.shared.now());
            thread::sleep(PAUSE);
            self.shared.successes[self.number]
                .fetch_add(u64::from(result.is_ok()), Ordering::SeqCst);
            if let Err(Failure::NoEffect(error) | Failure::Unknown(error)) = &result
                && key.starts_with("own-")
            {
                let error = format!("{request:?} of {key} at {invoked}: {error}");
                self.shared.single_writer_errors.lock().push(error);
            }
            let call = match (request, result) {
                (Request::Get, Ok(value)) => Call::Read(value.map(Into::into)),
                (Request::Get, Err(_)) | (_, Err(Failure::NoEffect(_))) => continue,
                (Request::Put(value), _) => Call::Write(value.into()),
                (Request::Delete, _) => Call::Delete,
            };
            let generation = if self.client.is_new_for_each_request() { sequence } else { 0 };
            let client = generation * self.shared.successes.len() as u64 + self.number as u64;
            history.push(Operation { client, key, call, invoked, returned });
        }
        history
    }
}

fn choose_request(rng: &mut SimRng, client: usize, put: Request) -> (String, Request) {
    let key = match rng.chance(500) {
        true => format!("shared-{}", rng.between(1, SHARED_KEYS)),
        false => format!("own-{client}-{}", rng.between(1, OWN_KEYS)),
    };
    let request = match rng.between(1, 10) {
        1 => Request::Delete,
        2..=5 => put,
        _ => Request::Get,
    };
    (key, request)
}
