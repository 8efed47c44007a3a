//! Automatic cluster bootstrap with `millrace serve --join`.
//!
//! All nodes are started with the same list of addresses. Once they are all up, the node at the first address runs the
//! equivalent of `millrace cluster init`. A shared secret replaces the join codes that an operator would pass.

use std::time::Duration;

use super::init::init;
use super::seat::{Seat, who};
use crate::peers::identity::JoinSecret;
use crate::peers::membership::NodeId;
use crate::settings::Settings;

/// The settings for automatic bootstrap.
pub(super) struct Join {
    addresses: Vec<String>,
    /// `None` if all nodes are on this machine.
    pub(super) secret: Option<JoinSecret>,
}

impl Join {
    /// Returns `None` unless `--join` is set.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the join secret cannot be read.
    pub(super) fn of(settings: &Settings) -> Result<Option<Self>, String> {
        let (addresses, secret) = (settings.joined(), JoinSecret::read(&settings.join_secret_file)?);
        Ok((!addresses.is_empty()).then_some(Self { addresses, secret }))
    }

    /// Starts the bootstrap on a thread, which exits once the cluster exists or another node is responsible for
    /// creating it.
    ///
    /// # Errors
    ///
    /// If the runtime or the thread cannot be created.
    pub(super) fn begin(self, me: NodeId) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("join".to_owned()).spawn(move || runtime.block_on(self.found(me))).map(drop)
    }

    async fn found(self, me: NodeId) {
        let mut told = String::new();
        while let Err(why) = self.try_to_found(me).await {
            if why != told {
                tracing::warn!(reason = %why, "cluster not formed yet; retrying");
                told = why;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn try_to_found(&self, me: NodeId) -> Result<(), String> {
        let first = who(&self.addresses[0]).await?;
        if first.id != me || first.cluster.is_some() {
            return match first.cluster {
                Some(cluster) if cluster.member(me.into()).is_none() => Err(format!(
                    "cluster {} already exists without this node. Admit the node with `millrace cluster \
                     replace` or `add`",
                    cluster.cluster
                )),
                Some(_) | None => Ok(()),
            };
        }
        let mut seats = Vec::new();
        for address in &self.addresses {
            let about = who(address).await?;
            if self.secret.as_ref().is_some_and(|secret| about.proof != Some(secret.proof(about.key))) {
                return Err(format!("the node at {address} has a different join secret. Use the same --join-secret-file on all nodes"));
            }
            if about.has_data && about.id != me {
                return Err(format!("the node at {address} has data. List it first in --join on all nodes"));
            }
            seats.push(Seat {
                code: self.secret.as_ref().map(|secret| secret.code(about.key)),
                address: address.clone(),
            });
        }
        // This node joins last, so if it stops earlier, its next start resumes the bootstrap.
        let summary = init(&seats, false).await?;
        tracing::info!(%summary, "cluster formed");
        Ok(())
    }
}

const PAUSE: Duration = Duration::from_millis(500);
