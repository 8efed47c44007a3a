//! Counts a connection towards the shares of the client that has authenticated on it
//! (docs/contributors/design/access.md#shares).
//!
//! The connection of a proxy carries the requests of many clients. It counts for the latest one.

use std::cell::RefCell;

use crate::auth::Access;
use crate::pool::{Permit, Permits};

/// The place of one connection in the pool of authenticated connections.
#[derive(Default)]
pub(super) struct ConnectionShare(RefCell<Option<Counted>>);

struct Counted {
    access: Access,
    permit: Permit,
}

impl ConnectionShare {
    /// Counts the connection for the holder of `access`. Returns false if that has used up its share.
    pub(super) fn count_for(&self, access: &Access, permits: &Permits) -> bool {
        let mut counted = self.0.borrow_mut();
        match &mut *counted {
            Some(current) if current.access.credential_hash() == access.credential_hash() => {}
            Some(current) if current.access.holder() == access.holder() => current.access = access.clone(),
            Some(_) | None => {
                *counted = None;
                if !access.is_open() {
                    let Some(permit) = permits.try_acquire(access.holder()) else { return false };
                    *counted = Some(Counted { access: access.clone(), permit });
                }
            }
        }
        true
    }

    /// Returns true if the credential has ended, and its holder has much of the pool. A revocation thus frees the pool,
    /// but an ordinary client keeps its connection while it replaces its token.
    pub(super) fn should_be_freed(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|it| it.permit.is_of_large_holder() && it.access.is_revoked_or_expired())
    }
}
