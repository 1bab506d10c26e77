//! One simulated machine: its clock, its random numbers, and whether it runs at all.
//!
//! A machine lives several lives, one per start of its node. What an earlier life left running
//! gets nothing done any more: its timers never fire and its disk jobs never run.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use coterie::node::context::env::{Env, Job};
use coterie::node::context::observer::GroupObserver;
use coterie::types::Moment;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::agenda::Agenda;
use crate::dice::Dice;

/// Unix milliseconds at the start of a run: 2026-01-01.
const WALL_START_MS: i64 = 1_767_225_600_000;

/// How long a job on a healthy disk takes at most, in milliseconds.
const HEALTHY_JOB_MS_MAX: u64 = 3;

/// How long messages take at most, in milliseconds.
const MESSAGE_MS_MAX: u64 = 1500;

/// How long a clock that drifts takes until it is as far off as it gets, in milliseconds.
const DRIFT_MS: i64 = 5000;

/// What the wall clocks of a cluster show: nodes whose clocks are off go by those of others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Walls {
    /// What the earliest of them may show, in Unix milliseconds.
    pub(crate) earliest_ms: u64,
    /// What the latest may show.
    pub(crate) latest_ms: u64,
    /// How often they were set so far: between two readings with the same number they only ran.
    pub(crate) settings: u64,
}

impl Walls {
    /// Of all these machines. What a clock showed once, others may still hold it to show.
    pub(crate) fn of<'m>(machines: impl Iterator<Item = &'m Machine>) -> Walls {
        let walls = machines.map(|machine| {
            let skews_ms = *machine.skews_ms.lock();
            let earliest_ms = machine.ms(skews_ms.0);
            let latest_ms = machine.ms(skews_ms.1);
            Walls { earliest_ms, latest_ms, settings: machine.clock_settings.load(SeqCst) }
        });
        let both = |a: Walls, b: Walls| Walls {
            earliest_ms: a.earliest_ms.min(b.earliest_ms),
            latest_ms: a.latest_ms.max(b.latest_ms),
            settings: a.settings + b.settings,
        };
        let all = walls.reduce(both).unwrap_or_default();
        // Who goes by others' clocks is late by as long as their messages took.
        let late_ms = if all.settings > 0 { MESSAGE_MS_MAX } else { 0 };
        Walls { earliest_ms: all.earliest_ms - late_ms, ..all }
    }
}

/// The machine below one node.
pub(crate) struct Machine {
    agenda: Arc<Agenda>,
    life: AtomicU64,
    skew_ms: AtomicI64,
    /// Since when it drifts there, where it does not jump.
    drifts_since: Mutex<Option<Moment>>,
    /// The least and the greatest that the clock was ever off.
    skews_ms: Mutex<(i64, i64)>,
    clock_settings: AtomicU64,
    job_ms_max: AtomicU64,
    paused: Mutex<bool>,
    resumed: Notify,
}

impl Machine {
    pub(crate) fn new(agenda: Arc<Agenda>) -> Arc<Machine> {
        Arc::new(Machine {
            agenda,
            life: AtomicU64::new(0),
            skew_ms: AtomicI64::new(0),
            drifts_since: Mutex::default(),
            skews_ms: Mutex::default(),
            clock_settings: AtomicU64::new(0),
            job_ms_max: AtomicU64::new(HEALTHY_JOB_MS_MAX),
            paused: Mutex::new(false),
            resumed: Notify::new(),
        })
    }

    /// The life that it lives now.
    pub(crate) fn life(&self) -> u64 {
        self.life.load(SeqCst)
    }

    /// Ends the present life.
    pub(crate) fn end_life(&self) {
        self.life.fetch_add(1, SeqCst);
    }

    /// Sets the wall clock apart from the others', in milliseconds.
    pub(crate) fn set_skew_ms(&self, skew_ms: i64) {
        self.set_skew(skew_ms, None);
    }

    /// Has a clock that is right run too fast, or too slow, until it is so many milliseconds off.
    pub(crate) fn drift_to_ms(&self, skew_ms: i64) {
        self.set_skew(skew_ms, Some(self.agenda.now()));
    }

    fn set_skew(&self, skew_ms: i64, drifts_since: Option<Moment>) {
        self.skew_ms.store(skew_ms, SeqCst);
        *self.drifts_since.lock() = drifts_since;
        let mut skews_ms = self.skews_ms.lock();
        *skews_ms = (skews_ms.0.min(skew_ms), skews_ms.1.max(skew_ms));
        self.clock_settings.fetch_add(1, SeqCst);
    }

    /// By how much the wall clock is off now, in milliseconds.
    fn skew_ms(&self) -> i64 {
        let skew_ms = self.skew_ms.load(SeqCst);
        let Some(since) = *self.drifts_since.lock() else { return skew_ms };
        let drifted_ms = self.agenda.now().since(since).as_millis() as i64;
        skew_ms * drifted_ms.min(DRIFT_MS) / DRIFT_MS
    }

    /// What a wall clock shows that is off by so much.
    fn ms(&self, skew_ms: i64) -> u64 {
        let since_start_ms =
            i64::try_from(self.agenda.now().0 / 1000).expect("runs end within years");
        let wall_ms = WALL_START_MS + since_start_ms + skew_ms;
        u64::try_from(wall_ms).expect("clocks stay past 1970")
    }

    /// The time that the wall clock shows, in Unix milliseconds.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.ms(self.skew_ms())
    }

    /// Makes disk jobs take up to this many milliseconds; `None` for a healthy disk.
    pub(crate) fn set_job_ms_max(&self, job_ms_max: Option<u64>) {
        self.job_ms_max.store(job_ms_max.unwrap_or(HEALTHY_JOB_MS_MAX), SeqCst);
    }

    /// Stops timers and disk jobs, as `SIGSTOP` would, or lets them go on.
    pub(crate) fn set_paused(&self, paused: bool) {
        *self.paused.lock() = paused;
        if !paused {
            self.resumed.notify_waiters();
        }
    }

    /// Resolves at once while the machine lives the given life unpaused; after a crash, never.
    async fn runs(&self, life: u64) {
        loop {
            let resumed = self.resumed.notified();
            if self.life() != life {
                std::future::pending::<()>().await;
            }
            if !*self.paused.lock() {
                return;
            }
            resumed.await;
        }
    }
}

/// The environment of one life of one node.
pub(crate) struct SimEnv {
    machine: Arc<Machine>,
    life: u64,
    dice: Mutex<Dice>,
    threads: usize,
    observer: Option<Arc<dyn GroupObserver>>,
}

impl SimEnv {
    /// An environment whose groups are looked at. They believe that there are so many threads.
    pub(crate) fn watched(
        machine: Arc<Machine>,
        dice: Dice,
        threads: usize,
        observer: Arc<dyn GroupObserver>,
    ) -> Arc<SimEnv> {
        let life = machine.life();
        let dice = Mutex::new(dice);
        let observer = Some(observer);
        Arc::new(SimEnv { machine, life, dice, threads, observer })
    }

    #[cfg(test)]
    pub(crate) fn new(machine: Arc<Machine>, dice: Dice) -> Arc<SimEnv> {
        let life = machine.life();
        Arc::new(SimEnv { machine, life, dice: Mutex::new(dice), threads: 1, observer: None })
    }
}

impl Env for SimEnv {
    fn group_observer(&self) -> Option<Arc<dyn GroupObserver>> {
        self.observer.clone()
    }

    fn worker_threads(&self) -> usize {
        self.threads
    }

    fn now(&self) -> Moment {
        self.machine.agenda.now()
    }

    fn wall_ms(&self) -> u64 {
        self.machine.wall_ms()
    }

    fn random(&self) -> u64 {
        self.dice.lock().next()
    }

    fn sleep_until(&self, moment: Moment) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let machine = self.machine.clone();
        let life = self.life;
        Box::pin(async move {
            machine.agenda.sleep_until(moment).await;
            machine.runs(life).await;
        })
    }

    fn run_blocking(&self, job: Job) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let machine = self.machine.clone();
        let life = self.life;
        let job_ms = self.dice.lock().between(0, machine.job_ms_max.load(SeqCst));
        Box::pin(async move {
            machine.agenda.sleep(Duration::from_millis(job_ms)).await;
            machine.runs(life).await;
            job();
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_machine_runs_its_jobs_when_it_resumes() {
        let agenda = Agenda::start();
        let machine = Machine::new(agenda.clone());
        let env = SimEnv::new(machine.clone(), Dice::new(1));
        machine.set_paused(true);
        let waker = machine.clone();
        agenda.after(Duration::from_millis(500), move || waker.set_paused(false));
        env.run_blocking(Box::new(|| ())).await;
        assert_eq!(agenda.now().0, 500_000);
    }

    #[tokio::test(start_paused = true)]
    async fn an_ended_life_never_runs_its_jobs() {
        let agenda = Agenda::start();
        let machine = Machine::new(agenda.clone());
        let env = SimEnv::new(machine.clone(), Dice::new(1));
        machine.end_life();
        let job = env.run_blocking(Box::new(|| panic!("a dead machine wrote")));
        tokio::select! {
            biased;
            () = job => panic!("a dead machine went on"),
            () = agenda.sleep(Duration::from_secs(10)) => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_wall_clock_follows_virtual_time_and_skew() {
        let agenda = Agenda::start();
        let machine = Machine::new(agenda.clone());
        let env = SimEnv::new(machine.clone(), Dice::new(1));
        let before = env.wall_ms();
        agenda.sleep(Duration::from_millis(250)).await;
        machine.set_skew_ms(-100);
        assert_eq!(env.wall_ms(), before + 150);
        machine.drift_to_ms(700);
        assert_eq!(env.wall_ms(), before + 250);
        agenda.sleep(Duration::from_millis(2500)).await;
        assert_eq!(env.wall_ms(), before + 2750 + 350);
        agenda.sleep(Duration::from_millis(5000)).await;
        assert_eq!(env.wall_ms(), before + 7750 + 700);
    }
}
