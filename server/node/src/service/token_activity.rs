//! Token activity: the latest use of each access token (docs/guides/access.md,
//! docs/contributors/design/access.md#token-activity).
//!
//! A worker notes only a token's first use in each minute, and stores it in the registry unless another worker has
//! already done so. Every node therefore has the same result, which survives restarts and the loss of nodes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use api::ApiError;
use api::usage::Metric;
use model::TokenId;
use model::token::{AccessTarget, Operation};
use registry::{RegistryRequest, TokenUse};
use telemetry::clock::now_ms;
use tokio::sync::Notify;

use super::{Caller, Services};
use crate::auth::{Access, ROOT_ID};

/// The uses of tokens that one worker has seen. Its size is proportional to the number of tokens.
#[derive(Default)]
pub struct TokenActivity {
    /// The minute to which `seen` and `last` refer.
    minute: Cell<u32>,
    /// The first bytes of the secret hashes of the tokens that were used.
    seen: RefCell<HashSet<[u8; 8]>>,
    /// The latest of them, which usually saves the lookup.
    last: Cell<Option<[u8; 8]>>,
    /// The uses that have not been stored yet, by token ID.
    pending: RefCell<BTreeMap<String, TokenUse>>,
    added: Notify,
}

impl Services {
    /// Notes that a client is using its token, if it has one. A repeated use takes no lock, and reads no clock.
    pub fn note_token_use(&self, access: &Access) {
        let Some(token) = access.token() else { return };
        let activity = &self.token_activity;
        let key = token.secret.0.first_chunk::<8>().copied().unwrap_or_default();
        if activity.minute.replace(self.meters.minute()) != self.meters.minute() {
            activity.seen.borrow_mut().clear();
            activity.last.set(None);
        }
        if activity.last.replace(Some(key)) == Some(key) || !activity.seen.borrow_mut().insert(key) {
            return;
        }
        let address = access.source().map(|address| address.to_canonical().to_string()).unwrap_or_default();
        let mut pending = activity.pending.borrow_mut();
        if pending.len() < PENDING_MAX || pending.contains_key(token.id.as_str()) {
            let token_use = TokenUse { created_at_ms: token.created_at_ms, used_at_ms: now_ms(), address };
            pending.insert(token.id.to_string(), token_use);
            activity.added.notify_one();
        }
    }

    /// Stores the uses that this worker notes. Never returns.
    pub async fn run_token_activity(&self) {
        let activity = &self.token_activity;
        let mut checked_id = String::new();
        loop {
            let used = self.take_unstored_uses();
            if used.is_empty() {
                activity.added.notified().await;
                continue;
            }
            // Checking more rows than are added keeps their number proportional to the number of tokens.
            let ended = self.ended_tokens(&mut checked_id, 4 * used.len());
            let request = RegistryRequest::RecordTokenUse { used: used.clone(), ended };
            if self.registry_request(request).await.is_ok() {
                tokio::time::sleep(WRITE_INTERVAL).await;
                continue;
            }
            for (id, token_use) in used {
                activity.pending.borrow_mut().entry(id).or_insert(token_use);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Removes pending uses, and returns those from a later minute than the registry has.
    fn take_unstored_uses(&self) -> Vec<(String, TokenUse)> {
        let mut pending = self.token_activity.pending.borrow_mut();
        let view = self.router.registry_view();
        let is_stored = |id: &str, next: &TokenUse| {
            view.token_use(id).is_some_and(|last| {
                last.created_at_ms == next.created_at_ms && last.used_at_ms / 60_000 >= next.used_at_ms / 60_000
            })
        };
        let uses = std::iter::from_fn(|| pending.pop_first());
        uses.filter(|(id, next)| !is_stored(id, next)).take(USES_PER_WRITE_MAX).collect()
    }

    /// Checks `count` rows after `checked_id`, and advances it. Returns the rows whose tokens were revoked.
    fn ended_tokens(&self, checked_id: &mut String, count: usize) -> Vec<(String, TokenUse)> {
        let view = self.router.registry_view();
        let mut rows: Vec<_> =
            view.token_uses_after(checked_id).take(count).map(|(id, last)| (id.clone(), last.clone())).collect();
        drop(view);
        *checked_id = rows.last().filter(|_| rows.len() == count).map(|(id, _)| id.clone()).unwrap_or_default();
        // A row follows its token in the log, so a current node that lacks the token has applied its revocation.
        // The root token may be in the settings of another node.
        let is_current = self.authenticator.tokens().is_up_to_date();
        rows.retain(|(id, last)| {
            is_current && id != ROOT_ID && self.token_created_at_ms(id) != Some(last.created_at_ms)
        });
        rows
    }

    fn token_created_at_ms(&self, id: &str) -> Option<u64> {
        match self.authenticator.root() {
            Some(root) if id == ROOT_ID => Some(root.created_at_ms),
            Some(_) | None => Some(self.authenticator.tokens().get_by_id(&TokenId::try_from(id).ok()?)?.created_at_ms),
        }
    }
}

impl Caller<'_> {
    /// Returns the latest use of those of the tokens that exist and have been used.
    ///
    /// # Errors
    /// 403 `permission_denied` if the client may not list one of them. Omitting it would claim that it is unused.
    pub fn token_activity(&self, ids: Vec<TokenId>) -> Result<Vec<Metric>, ApiError> {
        let mut metrics = Vec::new();
        for id in ids {
            if self.access.token_id() != Some(&id) {
                self.access.authorize(Operation::ListAccessTokens, AccessTarget::principal(id.as_str()))?;
            }
            let created_at_ms = self.services.token_created_at_ms(id.as_str());
            let last = self.services.router.registry_view().token_use(id.as_str()).cloned();
            if let Some(last) = last.filter(|last| Some(last.created_at_ms) == created_at_ms) {
                metrics.push(Metric::TokenUse { id, used_at_s: last.used_at_ms / 1000, address: last.address });
            }
        }
        Ok(metrics)
    }
}

/// Leaves room for every token, and for as many revoked ones. Further uses are dropped until the registry is writable.
const PENDING_MAX: usize = 2 * model::limits::TOKENS_MAX;
const USES_PER_WRITE_MAX: usize = 250;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
