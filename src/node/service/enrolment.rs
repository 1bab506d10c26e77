//! Certificates for nodes, by members that have the key of the cluster's own authority.
//!
//! * A new node shows the secret of a join token. The system group counts who has used it.
//! * The system group records the public key in each certificate before a node gets it. By that key
//!   members are known: their names could be signed by whoever has the authority's key.
//! * A member shows the certificate that it has, and gets another for itself. If it has a vote in
//!   the system group, it gets the authority's key, too. So the key outlives its founder, and is
//!   neither in the group's state nor on a learner. The state says who has it.
//! * A member without the key hands on what a new node sends.
//! * The leader of the system group has another authority replace the present one when that is due.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use crate::net::peer::enrolment::{NotEnrolled, apply};
use crate::node::context::env::run_blocking;
use crate::node::context::status::Activity;
use crate::node::service::audit::name_of_node;
use crate::node::service::{Attached, Node};
use crate::protocol::access::join_token::JoinToken;
use crate::protocol::access::{
    AccessCommand, Authorities, Caller, Denial, Denied, INVITATION_MS, JoinTicket, NODE_PREFIX,
    NodeCertificate,
};
use crate::protocol::kv::RequestError;
use crate::protocol::system::SystemState;
use crate::tls::NODE_NAME;
use crate::tls::authority::{Application, Authority, NODE_LIFE, NodeName, Papers};
use crate::tls::key_folder::{FreshKey, KeyFolder};
use crate::tls::shown::Shown;
use crate::types::{GroupId, NodeId, Sha256, random_bytes};

/// Nodes that a join token is for if nobody says.
const TOKEN_NODES: u32 = 2;

/// Members that a join token names.
const TOKEN_MEMBERS_MAX: usize = 5;

impl Node {
    /// Makes a join token, good for so many nodes within 30 minutes; for two if it is for none. It
    /// ends sooner if its maker loses the right to make one. Without a caller the node makes it.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] where the cluster has no authority of its own, else as
    /// [`Node::decide`].
    pub async fn create_join_token(
        &self,
        nodes: u32,
        caller: Option<&Caller>,
    ) -> Result<JoinToken, RequestError> {
        let own = self.own_name()?.node;
        let maker = match caller {
            Some(_) => self.user(caller).ok_or(Denial::NoToken)?,
            None => format!("{NODE_PREFIX}{own}"),
        };
        let authority = self.key_folder().fingerprint().map_err(RequestError::not_serving)?;
        let secret: [u8; 32] = random_bytes(|| self.local.env.random());
        let expires_ms = self.local.env.wall_ms() + INVITATION_MS;
        let nodes = if nodes == 0 { TOKEN_NODES } else { nodes };
        let ticket = JoinTicket { expires_ms, nodes, used_by: Default::default(), maker };
        let hash = Sha256::of(&secret);
        self.change_access(AccessCommand::AddJoinTicket { hash, ticket }).await?;
        let own = self.facts().client_address;
        let state = self.known_system()?;
        let others = state.members().values().map(|known| known.member.client_address);
        let members = [own].into_iter().chain(others.filter(|address| *address != own));
        Ok(JoinToken { authority, secret, members: members.take(TOKEN_MEMBERS_MAX).collect() })
    }

    /// Whether a certificate is that of a node, whose owner may do everything in any case. One that
    /// was removed, or is denied here, may do nothing.
    pub(crate) fn is_named_by(&self, shown: &Shown) -> bool {
        shown.names.iter().any(|name| name == NODE_NAME)
            && match NodeName::among(&shown.names) {
                Some(name) if self.denies(name.node) => false,
                Some(name) => self.system().is_some_and(|state| is_member(&state, name, shown)),
                None => !self.is_of_own_authority(shown),
            }
    }

    /// A certificate that was shown to this node, for whoever has to know later if it is a node's.
    pub(crate) fn certificate(self: &Arc<Node>, shown: Shown) -> Option<Arc<dyn NodeCertificate>> {
        let node = Arc::downgrade(self);
        (!shown.names.is_empty()).then(|| Arc::new(Judged { node, shown }) as _)
    }

    /// The names in a certificate, one of which may be a user. The cluster's own authority signs
    /// for nodes alone: with its key, others could make themselves any user.
    pub(crate) fn users_named_by(&self, shown: Shown) -> Arc<[String]> {
        if self.is_of_own_authority(&shown) { Arc::default() } else { shown.names }
    }

    fn is_of_own_authority(&self, shown: &Shown) -> bool {
        if shown.names.is_empty() {
            return false;
        }
        // Before the state is known, nobody is served.
        let Ok(state) = self.known_system() else { return false };
        shown.is_of_cluster(|| state.access().authorities().shown())
    }

    /// Gives a node a certificate. A member is known by the one that it has shown.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] and [`RequestError::Rejected`] say why it gets none; others, why
    /// nobody can tell now.
    pub(crate) async fn enrol(
        &self,
        application: Application,
        shown: &Shown,
    ) -> Result<Papers, RequestError> {
        let own = self.own_name()?;
        let state = self.known_system()?;
        if self.denies(application.node) {
            return Err(RequestError::not_serving("it was told to deny the node that asks"));
        }
        let asker = NodeName::among(&shown.names);
        let asker = asker.filter(|name| is_member(&state, *name, shown));
        let is_member = asker.is_some_and(|asker| asker.node == application.node);
        if application.secret.is_empty() && !is_member {
            // It may hear late of a new member, which then asks another node.
            let reason = "it knows no member by this certificate, and no join token was sent";
            return Err(RequestError::not_serving(reason));
        }
        if !is_member {
            check_join_token(&state, &self.local.identity.denied(), &application)?;
        }
        let known = state.access().authorities();
        let Some(authority) = self.authority(own, &known.present).await? else {
            return match asker {
                None => self.ask_others(&application).await,
                // It asks the others itself.
                Some(_) => Err(RequestError::not_serving("it has no key of the authority")),
            };
        };
        // First of all: a request that cannot be served uses up no join token.
        let signed = authority.sign(&application);
        let mut papers = signed.map_err(|error| RequestError::invalid("public key", error))?;
        papers.certificate += &known.shown();
        papers.authority = known.trusted();
        let key = papers.key().ok_or_else(|| RequestError::invalid("public key", "is none"))?;
        let Application { node, secret, .. } = &application;
        let node = *node;
        let hash = Sha256::of(secret);
        let now_ms = self.local.env.wall_ms();
        // The node gets its certificate when the cluster knows it by that.
        self.change_access(match shown.key.filter(|_| is_member) {
            Some(shown) => AccessCommand::ChangeNodeKey { node, shown, key },
            None => AccessCommand::UseJoinTicket { hash, node, now_ms, key },
        })
        .await?;
        if is_member && self.has_vote(application.node).await {
            if let Some(next) = known.held_by(application.node) {
                // Another voter may have been given it meanwhile. This one asks again.
                self.set_authorities(next).await.map_err(RequestError::not_serving)?;
            }
            papers.authority_key = Some(authority.keys);
        }
        let own = self.facts().peer_address;
        let others = state.members().values().map(|known| known.member.peer_address);
        let seeds = [own].into_iter().chain(others.filter(|address| *address != own));
        papers.seeds = seeds.map(|address| address.to_string()).collect();
        Ok(papers)
    }

    /// Gets this node a new certificate once a third of the time is left, or the authorities or its
    /// addresses have changed; and the authority's key if it lacks it and has a vote.
    pub(crate) async fn renew_certificate(&self) -> Result<(), RequestError> {
        let own = self.own_name()?;
        let time_left = self.tls.time_left().unwrap_or_default();
        // One that joins has a certificate for a day, and gets another as soon as it is a member.
        let state = self.system().filter(|state| state.members().contains_key(&own.node));
        let Some(state) = state else { return Ok(()) };
        let known = state.access().authorities();
        let authority = self.authority(own, &known.present).await?;
        let folder = self.key_folder();
        let trusted = known.trusted();
        let shown = known.shown();
        let is_current = run_blocking(&*self.local.env, move || folder.has(&trusted, &shown)).await;
        // A member that is down would not know any of the others if all had new keys.
        let can_wait = time_left >= NODE_LIFE / 6 && !self.reaches_all();
        let addresses = self.config.addresses();
        let certificate = self.tls.own();
        let has_moved = !addresses.iter().all(|address| certificate.bears(*address));
        let is_due = time_left < NODE_LIFE / 3 || !is_current || has_moved;
        // The authority's key cannot wait: it would be lost with the only node that has it.
        let lacks_key = is_current && authority.is_none() && self.has_vote(own.node).await;
        if !lacks_key && (can_wait || !is_due) {
            return Ok(());
        }
        let fresh = FreshKey::make(own.node, addresses, Vec::new());
        let (key, application) = fresh.map_err(RequestError::not_serving)?;
        let papers = match authority {
            Some(_) => self.enrol(application, &certificate).await?,
            None => self.ask_others(&application).await?,
        };
        let folder = self.key_folder();
        let tls = Arc::clone(&self.tls);
        let keep = move || folder.keep(&papers, &key).map(|()| tls.look());
        run_blocking(&*self.local.env, keep).await.map_err(RequestError::not_serving)?;
        tracing::info!("this node has a new certificate");
        Ok(())
    }

    fn reaches_all(&self) -> bool {
        let Some(attached) = self.dispatcher.attached.get() else { return false };
        let others = attached.members.others();
        others.iter().all(|(node, _)| attached.transport.is_connected(*node))
    }

    /// Orders another authority in place of the present one.
    ///
    /// # Errors
    /// As [`Node::create_join_token`].
    pub async fn renew_authority(&self) -> Result<(), RequestError> {
        self.own_name()?;
        self.set_authorities(self.known_system()?.access().authorities().ordered()).await
    }

    /// Tells the others by which authority this node has its certificate. Where it leads the system
    /// group, it takes the steps by which another authority replaces the present one.
    pub(crate) async fn replace_authority(&self) -> Result<(), RequestError> {
        let own = self.own_name()?;
        let attached = self.dispatcher.attached.get();
        let Some((attached, state)) = attached.zip(self.system()) else { return Ok(()) };
        let known = state.access().authorities();
        if self.tls.own().leads_to(&known.present) {
            attached.members.describe(|facts| facts.authorities = known.number);
        }
        if attached.groups.gateway.leader(GroupId::SYSTEM) != Some(own.node) {
            return Ok(());
        }
        let now_ms = self.local.env.wall_ms();
        let begins = is_due(&state);
        let next = if begins {
            let Some(former) = self.authority(own, known.oldest()).await? else { return Ok(()) };
            let (new, link) = former.successor().map_err(RequestError::not_serving)?;
            let next = known.begun(new.certificate.clone(), &link, own.node, now_ms);
            let folder = self.key_folder();
            let kept = run_blocking(&*self.local.env, move || folder.found(&new)).await;
            kept.map_err(RequestError::not_serving)?;
            Some(next)
        } else {
            known.advanced(behind(attached, &state).is_empty(), now_ms)
        };
        let Some(next) = next else { return Ok(()) };
        self.set_authorities(next).await?;
        if begins {
            tracing::warn!(
                "another authority replaces the cluster's: clients with a copy of ca.pem need a \
                 new one within a week (docs/security.md, \"Another authority\")"
            );
        } else {
            tracing::info!("the replacement of the cluster's authority has taken a step");
        }
        Ok(())
    }

    /// The line of `coterie status` while one authority replaces another.
    pub(crate) fn authority_activity(&self, attached: &Attached) -> Option<Activity> {
        let state = self.system()?;
        let left_ms = state.access().authorities().overlap_left_ms(self.local.env.wall_ms());
        let hours = left_ms.map(|left_ms| left_ms.div_ceil(3_600_000));
        let behind = behind(attached, &state).join(", ");
        let detail = match hours {
            _ if is_due(&state) => "another one is about to begin".to_owned(),
            None => return None,
            Some(_) if !behind.is_empty() => format!("the new one waits for {behind} to follow"),
            Some(hours) => format!("clients have {hours} h more to learn the new one"),
        };
        Some(Activity { name: "authority", state: "waiting", detail })
    }

    /// A warning while clients are still served that know a former authority alone.
    pub(crate) fn authority_warning(&self) -> Option<String> {
        let state = self.system()?;
        let left_ms = state.access().authorities().overlap_left_ms(self.local.env.wall_ms())?;
        Some(format!(
            "another authority replaces the cluster's: clients with an old copy of ca.pem may \
             be refused in {} h; give them a new one (docs/security.md, \"Another authority\")",
            left_ms.div_ceil(3_600_000)
        ))
    }

    async fn set_authorities(&self, next: Authorities) -> Result<(), RequestError> {
        self.change_access(AccessCommand::SetAuthorities(next)).await
    }

    /// Asks the other members for a certificate, one by one.
    async fn ask_others(&self, application: &Application) -> Result<Papers, RequestError> {
        let attached = self.attached()?;
        let cluster = self.own_name()?.cluster;
        let mut failure = "no other member is connected".to_owned();
        for (node, address) in attached.members.others() {
            if !attached.transport.is_connected(node) {
                continue;
            }
            let by = self.tls.to_peers().expecting(NodeName { node, cluster });
            match apply(address, by, application).await {
                Ok(papers) => return Ok(papers),
                Err(NotEnrolled::Refused(reason)) => return Err(RequestError::Rejected { reason }),
                Err(NotEnrolled::Unanswered(reason)) => failure = reason,
            }
        }
        Err(RequestError::not_serving(failure))
    }

    async fn has_vote(&self, node: NodeId) -> bool {
        let groups = self.groups().await;
        let system = groups.iter().find(|status| status.group == GroupId::SYSTEM);
        system.is_some_and(|system| system.replicas.iter().any(|it| it.1 == Some(node) && it.2))
    }

    /// The authority with this certificate, if this node has its key.
    async fn authority(
        &self,
        own: NodeName,
        certificate: &str,
    ) -> Result<Option<Authority>, RequestError> {
        let folder = self.key_folder();
        let certificate = certificate.to_owned();
        let find = move || folder.authority(own.cluster, &certificate);
        run_blocking(&*self.local.env, find).await.map_err(RequestError::not_serving)
    }

    fn own_name(&self) -> Result<NodeName, RequestError> {
        let reason = "this cluster has no authority of its own: new nodes join with --seeds, and \
                      with --tls-cert if the others have it";
        self.tls.name().ok_or_else(|| RequestError::Rejected { reason: reason.to_owned() })
    }

    fn key_folder(&self) -> KeyFolder {
        KeyFolder::of(&self.config.data_dir)
    }
}

/// Checks a new node's request by what this node knows: anybody may send one, and neither the disk
/// nor the system group is to be troubled for strangers.
fn check_join_token(
    state: &SystemState,
    denied: &BTreeSet<Denied>,
    Application { node, secret, .. }: &Application,
) -> Result<(), RequestError> {
    let hash = Sha256::of(secret);
    let is_denied = |ticket: &JoinTicket| denied.iter().any(|it| it.covers(&hash, &ticket.maker));
    if state.access().join_ticket(&hash).is_none_or(is_denied) {
        let problem = "has ended, or never was one; `coterie cluster token` makes another";
        return Err(RequestError::invalid("join token", problem));
    }
    // It would take the place of a member.
    if state.members().contains_key(node) || state.removed().contains(node) {
        let reason = format!("node {node} is or was a member: start with an empty data directory");
        return Err(RequestError::Rejected { reason });
    }
    Ok(())
}

fn is_due(state: &SystemState) -> bool {
    state.access().authorities().is_due(|node| state.members().contains_key(node))
}

/// Members that are not known to go by the present authorities, by name.
fn behind(attached: &Attached, state: &SystemState) -> Vec<String> {
    let reports = attached.members.reports();
    let number = state.access().authorities().number;
    let is_behind = |node: &NodeId| reports.get(node).is_none_or(|it| it.authorities != number);
    let behind = state.members().iter().filter(|(node, _)| is_behind(node));
    behind.map(|(_, known)| known.member.name.clone()).collect()
}

/// Whether a certificate with this name is a member's own.
#[derive(Debug)]
struct Judged {
    node: Weak<Node>,
    shown: Shown,
}

impl NodeCertificate for Judged {
    fn node(&self) -> Option<String> {
        // Whoever was a member when this node stopped may be none any more.
        let node = self.node.upgrade().filter(|node| node.check_rights_known().is_ok())?;
        node.is_named_by(&self.shown).then(|| name_of_node(&self.shown.names))
    }
}

fn is_member(state: &SystemState, name: NodeName, shown: &Shown) -> bool {
    name.cluster == state.settings().cluster_id
        && state.members().contains_key(&name.node)
        && shown.key.is_some_and(|key| state.access().is_node_key(name.node, &key))
}
