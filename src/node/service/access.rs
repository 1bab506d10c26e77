//! Users' rights, as this node has heard of them, and administrators' requests about them.
//!
//! A node that starts does not know what was decided while it was down: a token that it knows may
//! have been dropped. So it serves nobody before it has heard, for ten seconds at most.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::node::context::env::run_blocking;
use crate::node::raft::system::QUESTION_TIME;
use crate::node::service::call::Target;
use crate::node::service::{Attached, Node};
use crate::protocol::access::{
    AccessCommand, Caller, Demand, Denied, Grant, INVITATION_MS, Right, Token,
};
use crate::protocol::kv::{Operation, Request, RequestError, RequestOptions};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::system::{SystemCommand, SystemReply, SystemState};
use crate::telemetry;
use crate::tls::authority::is_of_nodes;
use crate::types::{NodeId, Sha256, hex, random_bytes};

/// The beginning of every token, by which people and scanners of files know one.
const TOKEN_PREFIX: &str = "coterie_";

/// How long a node that starts serves nobody while the system group does not say which rights hold.
const RIGHTS_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long is waited before the system group is asked again.
const RETRY: Duration = Duration::from_millis(200);

/// A secret that was just made; nobody can read it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    /// The secret.
    pub secret: String,
    /// Its hash, by which the cluster knows it.
    pub hash: Sha256,
    /// The user whom it stands for.
    pub token: Token,
}

impl Node {
    /// Checks that a caller may do something, as far as this node has heard; the user, if it is
    /// one.
    ///
    /// # Errors
    /// [`RequestError::Denied`] says what is missing; [`RequestError::NotServing`] while a node
    /// that starts does not know which rights hold.
    pub fn permit(
        &self,
        caller: Option<&Caller>,
        demand: Demand<'_>,
    ) -> Result<Option<String>, RequestError> {
        // First of all: until it passes, the state may be an old one.
        self.check_rights_known()?;
        let Some(state) = self.system() else {
            // Before it has heard of any user, a node has nothing to tell but why it does not
            // serve. It begins nothing that it would refuse once it has heard.
            if matches!(demand, Demand::Cluster(Right::Admin | Right::Operate)) {
                self.attached()?;
                self.known_system()?;
            }
            return Ok(None);
        };
        let user = state.access().check(caller, demand, self.local.env.wall_ms())?;
        Denied::check(&self.local.identity.denied(), caller, user)?;
        Ok(user.map(str::to_owned))
    }

    /// Has this node serve a user, a token or a node no more, or again. Neither a majority nor any
    /// other node is asked for it, and none hears of it.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when there is none of that name; [`RequestError::Rejected`] when
    /// it would do nothing or harm, or cannot be kept.
    pub async fn deny(&self, kind: &str, name: &str, allow: bool) -> Result<(), RequestError> {
        let attached = self.attached()?;
        let state = self.known_system()?;
        let denied = match kind {
            "user" if state.access().users().contains_key(name) => Denied::User(name.to_owned()),
            "token" => Denied::Token(self.token_named(name)?),
            "node" => Denied::Node(self.member_named(name)?),
            _ => return Err(RequestError::invalid("name", format!("there is no {kind} {name:?}"))),
        };
        let rejected = |reason: &str| Err(RequestError::Rejected { reason: reason.to_owned() });
        match &denied {
            // By its certificate, administrators who are denied come back.
            Denied::Node(node) if *node == attached.gate.own => {
                return rejected("a node cannot deny itself; stop it instead");
            }
            Denied::User(_) | Denied::Token(_) if !state.access().is_enforced() => {
                return rejected("this cluster serves everybody, until `coterie cluster secure`");
            }
            _ => {}
        }
        let identity = Arc::clone(&self.local.identity);
        let keep = move || {
            identity.change(|it| {
                // Whoever is gone from the cluster need not be denied any more.
                it.denied.retain(|known| *known != denied && known.shown(&state).is_some());
                it.denied.extend(Some(denied).filter(|_| !allow));
            })
        };
        if let Err(error) = run_blocking(&*self.local.env, keep).await {
            return rejected(&error.to_string());
        }
        // Connections and watches that are under way end now.
        attached.members.announce();
        attached.groups.gateway.rouse();
        Ok(())
    }

    /// Whether this node was told to deny another one.
    pub(crate) fn denies(&self, node: NodeId) -> bool {
        self.local.identity.denied().contains(&Denied::Node(node))
    }

    /// A warning while this node denies somebody.
    pub(crate) fn denied_warning(&self) -> Option<String> {
        let denied = self.local.identity.denied();
        let state = self.system()?;
        let shown: Vec<String> = denied.iter().filter_map(|it| it.shown(&state)).collect();
        (!shown.is_empty())
            .then(|| format!("this node denies {}, until `coterie node allow`", shown.join(", ")))
    }

    /// Refuses to serve by rights that may not hold any more.
    pub(crate) fn check_rights_known(&self) -> Result<(), RequestError> {
        let waits = self.dispatcher.attached.get().and_then(Attached::waits_for_rights);
        let Some(reason) = waits else { return Ok(()) };
        Err(RequestError::not_serving(self.local.health.barred().unwrap_or(reason)))
    }

    /// Asks the system group which rights hold until this node goes by them.
    pub(crate) async fn hear_of_rights(&self) {
        let Some(attached) = self.dispatcher.attached.get() else { return };
        let env = &self.local.env;
        let mut has_warned = false;
        while !self.has_heard_of_rights(attached).await {
            if let Some(warning) = attached.rights_warning().filter(|_| !has_warned) {
                tracing::warn!("{warning}");
                has_warned = true;
            }
            env.sleep_until(env.now() + RETRY).await;
        }
        attached.knows_rights.store(true, Ordering::Release);
    }

    /// A warning where the node was to be secure, and its cluster serves everybody.
    pub(crate) fn openness_warning(&self) -> Option<&'static str> {
        let is_open = self.config.enrolment.secure && !self.system()?.access().is_enforced();
        is_open.then_some(
            "this node was started with --secure, but its cluster serves everybody until it is \
             closed with `coterie cluster secure` (docs/security.md, \"Users and rights\")",
        )
    }

    async fn has_heard_of_rights(&self, attached: &Attached) -> bool {
        if attached.groups.gateway.system().is_none() {
            // Others tell a node nothing before it is a member.
            return false;
        }
        let Some(decided) = attached.groups.system.decided().await else { return false };
        let until = self.local.env.now() + QUESTION_TIME;
        let find = |state: &SystemState| state.has_rights_of(&decided).then_some(());
        self.hear(attached, until, find).await.is_some()
    }

    /// Whether callers need rights, or may need them once this node knows its cluster.
    pub(crate) fn is_guarded(&self) -> bool {
        let attached = self.dispatcher.attached.get();
        attached.is_none_or(|attached| attached.groups.gateway.is_guarded())
    }

    /// Checks that a request for keys may be made, each of its keys by itself.
    pub(crate) fn permit_keys(
        &self,
        attached: &Attached,
        target: &Target,
        request: &Request,
    ) -> Result<(), RequestError> {
        let Some(state) = attached.groups.gateway.guarded() else { return Ok(()) };
        let keyspace = target.keyspace();
        let (reads, writes) = request.reads_and_writes();
        let tells = match target {
            // Where copies are joined, the answer to a write tells what stands beside it.
            Target::Quorum(keyspace) => keyspace.merge().joins(),
            // The answer tells whether there was a value.
            Target::Strong(_) => matches!(request.operation, Operation::Delete),
        };
        let reads = (reads || tells) && !planted(Planted::ReadsUnchecked);
        let caller = request.options.caller.as_deref();
        let now_ms = self.local.env.wall_ms();
        request.each_sent(|key, _| {
            let demand = Demand::Keys { keyspace, prefix: key.as_bytes(), reads, writes };
            state.access().check(caller, demand, now_ms)?;
            Ok(())
        })
    }

    /// Checks that all items of a batch may be done. It is refused as a whole, at the first key
    /// that is denied: otherwise one request would cost as many refusals as it has keys.
    ///
    /// # Errors
    /// [`RequestError::Denied`]. All else that may be wrong is an error of the items.
    pub(crate) fn permit_batch(
        &self,
        options: &RequestOptions,
        items: impl Iterator<Item = Request>,
    ) -> Result<(), RequestError> {
        let Some(attached) = self.dispatcher.attached.get() else { return Ok(()) };
        if !attached.groups.gateway.is_guarded() {
            return Ok(());
        }
        let Ok(target) = attached.target(options.keyspace_name()) else { return Ok(()) };
        let items: Vec<Request> = items.collect();
        let denied = items.iter().filter(|item| !item.key.as_bytes().is_empty()).find_map(|item| {
            let denial = self.permit_keys(attached, &target, item).err()?;
            Some((item, denial))
        });
        let Some((item, denial)) = denied else { return Ok(()) };
        let counted = telemetry::Operation::of(&item.operation);
        let (_, writes) = item.reads_and_writes();
        let first = || items.first().map(|item| item.key.clone()).into_iter().collect();
        let mut deed = self.deed(counted, writes, options, first);
        if let Some(deed) = &mut deed {
            deed.key_count = items.len();
        }
        self.finish((counted, options.keyspace.clone()), (self.local.env.now(), deed), Err(denial))
    }

    /// Has users, roles or tokens changed; returns once this node goes by it.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for a new user with a name of nodes, else as [`Node::decide`].
    pub async fn change_access(&self, command: AccessCommand) -> Result<(), RequestError> {
        if let AccessCommand::ChangeUser { name, create: true, .. } = &command
            && is_of_nodes(name)
        {
            let problem = format!("{name} is in the certificates of nodes; choose another one");
            return Err(RequestError::invalid("name", problem));
        }
        let is_heard = |reply: &SystemReply, state: &SystemState| match reply {
            SystemReply::AccessChanged { changes } => {
                (state.access().changes() >= *changes).then_some(())
            }
            _ => None,
        };
        self.decide_here(SystemCommand::Access(command), None, is_heard).await
    }

    /// Has all nodes check rights from now on.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] while a member takes connections in clear, or nobody could change
    /// users afterwards; else as [`Node::decide`].
    pub async fn enforce_rights(&self) -> Result<(), RequestError> {
        let reports = self.attached()?.members.reports();
        let state = self.known_system()?;
        let is_open =
            |node: &NodeId| reports.get(node).is_none_or(|report| !report.up || !report.encrypts);
        let open = state.members().iter().filter(|(node, _)| is_open(node));
        let open: Vec<&str> = open.map(|(_, known)| &*known.member.name).collect();
        if !open.is_empty() {
            let reason = format!(
                "rights need encryption, and these nodes are down or take connections in clear: \
                 {}; give them certificates, without --tls optional",
                open.join(", ")
            );
            return Err(RequestError::Rejected { reason });
        }
        self.change_access(AccessCommand::Enforce {}).await
    }

    /// Makes a token for a user: one to work with, or a login code that is exchanged for one.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] when there is no such user, else as [`Node::decide`].
    pub async fn create_token(
        &self,
        user: String,
        lifetime_ms: Option<u64>,
        is_login: bool,
    ) -> Result<NewToken, RequestError> {
        self.add_token(user, lifetime_ms, is_login, None).await
    }

    /// Gives a token for a login code, which ends by it.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when the code is none or has ended.
    pub async fn log_in(&self, code: &str) -> Result<NewToken, RequestError> {
        let login = Sha256::of(code.trim().as_bytes());
        let state = self.known_system()?;
        let user = state.access().tokens().get(&login).filter(|token| token.is_login);
        let unknown = || RequestError::invalid("code", "is no login code, was used, or has ended");
        let user = user.ok_or_else(unknown)?.user.clone();
        let caller = Caller { token: Some(login), ..Caller::default() };
        Denied::check(&self.local.identity.denied(), Some(&caller), Some(&user))?;
        self.add_token(user, None, false, Some(login)).await
    }

    async fn add_token(
        &self,
        user: String,
        lifetime_ms: Option<u64>,
        is_login: bool,
        for_login: Option<Sha256>,
    ) -> Result<NewToken, RequestError> {
        let created_ms = self.local.env.wall_ms();
        let lifetime_ms = lifetime_ms.or(is_login.then_some(INVITATION_MS));
        let expires_ms = lifetime_ms.map(|lifetime| created_ms.saturating_add(lifetime));
        let token = Token { user, created_ms, expires_ms, is_login };
        let secret: [u8; 32] = random_bytes(|| self.local.env.random());
        let secret = format!("{TOKEN_PREFIX}{}", hex(&secret));
        let hash = Sha256::of(secret.as_bytes());
        let command = AccessCommand::AddToken { hash, token: token.clone(), for_login };
        self.change_access(command).await?;
        Ok(NewToken { secret, hash, token })
    }

    /// The hash of the one token, or join token, whose name begins so.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when there is none, or there are several.
    pub fn token_named(&self, name: &str) -> Result<Sha256, RequestError> {
        let state = self.known_system()?;
        let access = state.access();
        let hashes = access.tokens().keys().chain(access.join_tickets().map(|(hash, _)| hash));
        let mut found =
            hashes.filter(|hash| !name.is_empty() && hash.to_string().starts_with(name));
        match (found.next(), found.next()) {
            (Some(hash), None) => Ok(*hash),
            (None, _) => Err(RequestError::invalid("token", format!("there is no token {name:?}"))),
            _ => Err(RequestError::invalid("token", format!("{name:?} names several; give more"))),
        }
    }

    /// A grant on keys of the keyspace of that name; of all where it is empty.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`].
    pub fn grant(&self, right: Right, name: String, prefix: String) -> Result<Grant, RequestError> {
        let state = self.known_system()?;
        let keyspace = state.keyspace_named(&name).map(|keyspace| keyspace.id);
        if keyspace.is_none() && !name.is_empty() {
            return Err(RequestError::UnknownKeyspace { name });
        }
        Ok(Grant { right, keyspace, prefix })
    }
}

impl Attached {
    /// The reason why the node serves nobody yet, if it waits to hear which rights hold.
    pub(crate) fn waits_for_rights(&self) -> Option<&'static str> {
        let reason = "it asks the other nodes which rights hold by now";
        self.doubts_rights().filter(|time| *time < RIGHTS_WAIT_MAX).map(|_| reason)
    }

    /// A warning while the node serves although it could not hear that.
    pub(crate) fn rights_warning(&self) -> Option<&'static str> {
        let warning = "this node serves by the rights that it knew when it stopped, as no majority \
                       of the system group says which hold by now: a token that was dropped since \
                       may still be good here";
        self.doubts_rights().filter(|time| *time >= RIGHTS_WAIT_MAX).map(|_| warning)
    }

    /// For how long the node has not known whether the rights that it goes by still hold; `None`
    /// once it does, and where rights are not checked.
    fn doubts_rights(&self) -> Option<Duration> {
        let knows = self.knows_rights.load(Ordering::Acquire);
        let doubts = !knows && self.groups.gateway.guarded().is_some();
        doubts.then(|| self.gate.replica.env.now().since(self.since))
    }
}
