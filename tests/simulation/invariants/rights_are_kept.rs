//! A node serves clients whose users may do what they ask, as far as it has heard, and no others;
//! and it never forgets what it has heard. So once all have heard that a right is gone, it is.
//!
//! Rests on: nodes check every request, and go by what the system group has decided only once they
//! would still know it after a crash. Judged as the answers come.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie::node::service::Node;
use coterie::protocol::access::{ADMIN_ROLE, AccessCommand, Caller, Token};
use coterie::types::{NodeId, Sha256};

use super::Violation;
use crate::asking::{Outcome, RequestError};
use crate::cluster::Cluster;
use crate::dice::Dice;

pub(crate) const NAME: &str = "rights_are_kept";

/// Clients share so many users.
const USERS: usize = 4;

tokio::task_local! {
    /// The client that a task is. Any other task asks as nodes do.
    pub(crate) static CLIENT: usize;
}

thread_local! {
    /// How many changes of rights each node of this thread's run had heard of when it was asked.
    static HEARD: RefCell<BTreeMap<NodeId, u64>> = const { RefCell::new(BTreeMap::new()) };
    pub(crate) static BROKEN: RefCell<Vec<Violation>> = const { RefCell::new(Vec::new()) };
}

/// The name of a client's user, and its token.
fn user(client: usize) -> (String, Sha256) {
    let name = format!("u{}", client % USERS);
    (name.clone(), Sha256::of(name.as_bytes()))
}

/// The sender of what this task asks.
pub(crate) fn caller() -> Caller {
    let token = CLIENT.try_with(|client| user(*client).1).ok();
    Caller { is_process: token.is_none(), token, ..Caller::default() }
}

/// Judges a node's answer to this task, unless the node hears of changes meanwhile.
pub(crate) async fn judged<T>(
    node: &Node,
    answer: impl Future<Output = Result<T, RequestError>>,
) -> Result<T, RequestError> {
    let before = heard(node);
    let answer = answer.await;
    let error = answer.as_ref().err();
    if before.is_some_and(|(_, may)| is_wrong(may, error)) && heard(node) == before {
        blame(format!("changes heard of, and whether a user may ask: {before:?}; told {error:?}"));
    }
    answer
}

/// How many changes a node has heard of, and whether this client may do everything, or nothing.
fn heard(node: &Node) -> Option<(u64, bool)> {
    let (name, token) = CLIENT.try_with(|client| user(*client)).ok()?;
    let state = node.system()?;
    let node = node.facts().node_id;
    let access = state.access();
    if HEARD.with_borrow_mut(|it| it.insert(node, access.changes())) > Some(access.changes()) {
        blame(format!("{node} has forgotten changes"));
    }
    let has_role = access.users().get(&name).is_some_and(|user| !user.roles.is_empty());
    let may = !access.is_enforced() || (has_role && access.tokens().contains_key(&token));
    Some((access.changes(), may))
}

fn is_wrong(may: bool, error: Option<&RequestError>) -> bool {
    match error {
        Some(RequestError::Denied(_)) => may,
        // Other reasons not to begin may be found before rights are looked at.
        error => !may && error.is_none_or(|error| error.outcome() != Outcome::NotAttempted),
    }
}

fn blame(detail: String) {
    BROKEN.with_borrow_mut(|broken| broken.push(Violation { invariant: NAME, detail }));
}

/// Makes the users, has rights checked, and goes on to take some and to give them back.
pub(crate) async fn administer(cluster: Arc<Cluster>, mut dice: Dice) {
    let role = || BTreeSet::from([ADMIN_ROLE.to_owned()]);
    let none = BTreeSet::new;
    for turn in 0..60 {
        cluster.agenda.sleep(Duration::from_millis(dice.between(0, 800))).await;
        let what = if turn < 3 * USERS { turn / USERS } else { dice.index(16) };
        let (name, hash) = user(turn);
        let create = what == 0;
        let command = match what {
            0 | 5..10 => AccessCommand::ChangeUser { name, create, grant: role(), revoke: none() },
            4 => AccessCommand::ChangeUser { name, create, grant: none(), revoke: role() },
            2 => AccessCommand::Enforce {},
            3 => AccessCommand::DropToken { hash },
            _ => {
                let token = Token { user: name, created_ms: 0, expires_ms: None, is_login: false };
                AccessCommand::AddToken { hash, token, for_login: None }
            }
        };
        let Some(mut session) = cluster.session(0) else { continue };
        let node = Arc::clone(&session.node);
        tokio::select! { biased;
            () = session.ended() => {}
            _ = node.change_access(command) => {}
        }
    }
}

#[test]
fn it_fails_for_who_is_denied_a_right_and_for_who_is_served_without() {
    let denied = coterie::protocol::access::Denial::BadToken.into();
    assert_eq!([true, false].map(|may| is_wrong(may, Some(&denied))), [true, false]);
    assert_eq!([true, false].map(|may| is_wrong(may, None)), [false, true]);
}
