//! Who a client is, and whether it may send commands.

use coterie_core::cluster::access::RequiredAccess;
use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_node::frontend::admission::check_connection_limit;
use coterie_node::frontend::callers::{
    authenticate_connection, identify_caller, log_denied_request,
};
use coterie_redis_engine::reply::{RespResult, RespValue};

use super::Session;
use crate::errors::error_reply;

impl Session<'_> {
    /// Returns whether this client is authenticated or does not have to be. If so, also lifts the
    /// port's limits for unauthenticated clients from the connection.
    pub(crate) fn authenticate_connection(&self) -> bool {
        let connection = &self.client.connection;
        authenticate_connection(&self.server.node, Some(&self.caller), connection);
        connection.is_authenticated() && !matches!(self.denial, Some(RequestError::Denied(_)))
    }

    /// Charges the connection's memory to its authenticated user. If the credentials are no longer
    /// valid, the previous user is still charged.
    pub(crate) fn update_user(&mut self) {
        let user = self.server.node.access.user_id(Some(&self.caller));
        if user != UserId::ANONYMOUS {
            self.replies.set_user(user);
        }
    }

    /// Checks that this client may send commands: its connection is within the connection limit,
    /// the node is not drained or must finish the client's pipeline, and the client is
    /// authenticated if the node requires it.
    pub(super) fn check_may_send_commands(&self) -> Result<(), RequestError> {
        let node = &self.server.node;
        check_connection_limit(node, &self.client.connection)?;
        if !self.tracker.is_exempt_from_drain(node.local.env.now()) {
            node.draining.check_not_drained()?;
        }
        if node.access.requires_auth() {
            node.access.authorize(Some(&self.caller), RequiredAccess::Authenticated)?;
        }
        Ok(())
    }

    /// Authenticates the connection with `token`. Any token is accepted while authentication is
    /// disabled.
    pub(super) fn authenticate(&mut self, user: Option<&[u8]>, token: &[u8]) -> RespResult<()> {
        let node = &self.server.node;
        let caller = identify_caller(node, Some(token), &self.client.connection);
        let found = node.access.authorize(Some(&caller), RequiredAccess::Authenticated);
        if let Err(error) = &found {
            log_denied_request(node, "redis", &caller, error);
        }
        // A user name, if given, must be "default" or the owner of the token.
        let matches_user =
            |found: &str| user.is_none_or(|name| name == b"default" || name == found.as_bytes());
        match found {
            Err(error) if !matches!(error, RequestError::Denied(_)) => Err(error_reply(error)),
            Ok(found) if found.as_deref().is_none_or(matches_user) => {
                self.client.connection.set_user(node.access.user_id(Some(&caller)));
                self.caller = caller;
                self.denial = self.check_may_send_commands().err();
                Ok(())
            }
            _ => Err(RespValue::error(
                "WRONGPASS invalid username-password pair or user is disabled.",
            )),
        }
    }
}
