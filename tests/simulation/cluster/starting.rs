//! How nodes start, and enter the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use coterie::config::Initiative;
use coterie::node::context::start_error::StartError;
use coterie::node::replica::local::Parts;
use coterie::node::service::Node;
use coterie::node::{context::identity::Entry, launch::assembly::Attachment};
use coterie::protocol::membership::MemberSet;

use super::{Cluster, Life, config};
use crate::dice::Dice;
use crate::machine::SimEnv;
use crate::memory::MemoryEngine;
use crate::steps::Eye;

impl Cluster {
    /// Starts a machine's node on what its disk holds; does nothing while it runs. One that is to
    /// join waits until another runs that tells it of the cluster.
    pub(crate) fn start(&self, machine: usize) {
        if self.session(machine).is_some() || self.hosts[machine].is_off() {
            return;
        }
        let lacks_seed = self.entry(machine) == Entry::Joining && self.running().is_empty();
        *self.hosts[machine].lacks_seed.lock() = lacks_seed;
        if lacks_seed {
            return self.note(format_args!("{machine} waits for a seed"));
        }
        let mut config = config(&self.shape, machine);
        if *self.hosts[machine].waits.lock() {
            config.join = Initiative::Manual;
        }
        let assembled = Node::assemble(config, self.parts(machine));
        if let Err(why) = assembled.and_then(|node| self.attach(machine, node)) {
            self.note(format_args!("{machine} does not start: {why}"));
            self.failed_starts.lock().push(format!("n{machine}: {why}"));
        }
        for (waiting, host) in self.hosts.iter().enumerate() {
            if *host.lacks_seed.lock() {
                self.start(waiting);
            }
        }
    }

    fn entry(&self, machine: usize) -> Entry {
        match machine {
            _ if *self.hosts[machine].entered.lock() => Entry::Resuming,
            0 => Entry::Founding,
            _ => Entry::Joining,
        }
    }

    /// Has a machine's node, which is to join later, wait until it is told to take a place.
    pub(crate) fn let_wait(&self, machine: usize) {
        *self.hosts[machine].waits.lock() = true;
    }

    fn parts(&self, machine: usize) -> Parts {
        let host = &self.hosts[machine];
        let seed = host.dice.lock().next();
        let encrypts =
            self.security.lock().encrypts && (machine.is_multiple_of(2) || *host.entered.lock());
        let cipher = encrypts.then(|| host.dice.lock().fork("cipher"));
        let eye = Eye { steps: self.steps.clone(), life: host.machine.life() };
        let dice = Dice::new(seed);
        let threads = match self.threads.load(SeqCst) {
            true => dice.fork("threads").pick(&[2, 4, 6, 8]),
            false => 1,
        };
        Parts {
            env: SimEnv::watched(host.machine.clone(), dice, threads, Arc::new(eye)),
            files: cipher.map_or_else(|| host.disk.mount(), |it| host.disk.mount_encrypted(it)),
            engine: Arc::new(MemoryEngine::open(host.engine_disk.clone())),
            engine_lost: None,
        }
    }

    fn attach(&self, machine: usize, node: Arc<Node>) -> Result<(), StartError> {
        let host = &self.hosts[machine];
        let node_id = node.facts().node_id;
        *host.node_id.lock() = Some(node_id);
        let entry = self.entry(machine);
        *host.entered.lock() = true;
        self.note(format_args!("{machine} starts as {node_id}, {entry:?}"));
        node.attach(Attachment {
            transport: self.network.plug(machine, node_id, node.inbox()),
            discovery: self.gossip.plug(machine),
            settings: self.settings(),
            introduced: self.introduction(entry),
            entry,
            close: Box::pin(async {}),
        })?;
        *host.life.lock() = Some(Life { node, ended: Arc::default() });
        Ok(())
    }

    /// What a seed tells: whom it knows.
    fn introduction(&self, entry: Entry) -> MemberSet {
        let seed = self.nodes().into_iter().next().filter(|_| entry == Entry::Joining);
        seed.map(|node| node.members()).unwrap_or_default()
    }
}
