//! `millrace serve --join`: nodes that are started with the same addresses become a cluster without anybody's command. The one at the first address
//! does what `millrace cluster init` does, as soon as all wait. In place of the codes that they would show to an operator they have a secret in common.

use std::time::Duration;

use super::init::init;
use super::seat::{Seat, who};
use crate::peers::identity::JoinSecret;
use crate::peers::membership::NodeId;
use crate::settings::Settings;

/// With whom.
pub(super) struct Join {
    addresses: Vec<String>,
    /// None where all are on this machine.
    pub(super) secret: Option<JoinSecret>,
}

impl Join {
    /// What the settings say, if they say anything.
    ///
    /// # Errors
    /// When the secret cannot be read. The text is for the operator.
    pub(super) fn of(settings: &Settings) -> Result<Option<Self>, String> {
        let (addresses, secret) = (settings.joined(), JoinSecret::read(&settings.join_secret_file)?);
        Ok((!addresses.is_empty()).then_some(Self { addresses, secret }))
    }

    /// Begins it, on a thread that ends when the cluster is made, or is another node's to make.
    ///
    /// # Errors
    /// When the system refuses.
    pub(super) fn begin(self, me: NodeId) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("join".to_owned()).spawn(move || runtime.block_on(self.found(me))).map(drop)
    }

    async fn found(self, me: NodeId) {
        let mut told = String::new();
        while let Err(why) = self.try_to_found(me).await {
            if why != told {
                tracing::warn!("no cluster yet: {why}");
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
                    "cluster {} is there without this node: let it in with `millrace cluster replace`, or `add`",
                    cluster.cluster
                )),
                Some(_) | None => Ok(()),
            };
        }
        let mut seats = Vec::new();
        for address in &self.addresses {
            let about = who(address).await?;
            if self.secret.as_ref().is_some_and(|secret| about.proof != Some(secret.proof(about.key))) {
                return Err(format!("the node at {address} has another secret: give all the same --join-secret-file"));
            }
            if about.has_data && about.id != me {
                return Err(format!("the node at {address} has data: name it first in --join, on all nodes"));
            }
            seats.push(Seat {
                code: self.secret.as_ref().map(|secret| secret.code(about.key)),
                address: address.clone(),
            });
        }
        // This node is the last to join: if it ends before, its next start goes on with it.
        tracing::info!("{}", init(&seats, false).await?);
        Ok(())
    }
}

const PAUSE: Duration = Duration::from_millis(500);
