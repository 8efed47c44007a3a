//! Automatic cluster bootstrap with `millrace serve --join`.
//!
//! All nodes are started with the same list of addresses. Once they are all up, the node at the first address runs the
//! equivalent of `millrace cluster init`. A shared secret replaces the join codes that an operator would pass.

use std::time::Duration;

use anyhow::{anyhow, bail};
use node::settings::Settings;
use peers::identity::JoinSecret;
use peers::membership::NodeId;

use super::node_address::{NodeAddress, fetch_status};
use crate::init::init;

/// The settings for automatic bootstrap.
pub(crate) struct AutoJoin {
    addresses: Vec<String>,
    /// `None` if all nodes are on this machine.
    pub(crate) secret: Option<JoinSecret>,
}

impl AutoJoin {
    /// Returns `None` unless `--join` is set.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the join secret cannot be read.
    pub(crate) fn from_settings(settings: &Settings) -> anyhow::Result<Option<Self>> {
        let (addresses, secret) = (settings.join_addresses(), JoinSecret::read(&settings.join_secret_file)?);
        Ok((!addresses.is_empty()).then_some(Self { addresses, secret }))
    }

    /// Starts the bootstrap on a thread, which exits once the cluster exists or another node is responsible for
    /// creating it.
    ///
    /// # Errors
    ///
    /// If the runtime or the thread cannot be created.
    pub(crate) fn spawn(self, me: NodeId) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new()
            .name("join".to_owned())
            .spawn(move || runtime.block_on(self.bootstrap_until_done(me)))
            .map(drop)
    }

    async fn bootstrap_until_done(self, me: NodeId) {
        let mut last_logged = String::new();
        while let Err(error) = self.try_bootstrap(me).await {
            let reason = format!("{error:#}");
            if reason != last_logged {
                tracing::warn!(reason = %reason, "cluster not formed yet; retrying");
                last_logged = reason;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_bootstrap(&self, me: NodeId) -> anyhow::Result<()> {
        let first = fetch_status(&self.addresses[0]).await?;
        if first.id != me || first.cluster.is_some() {
            return match first.cluster {
                Some(cluster) if cluster.member(me.into()).is_none() => Err(anyhow!(
                    "cluster {} already exists without this node. Run `millrace cluster replace` if it takes the \
                     place of a lost node, or `millrace cluster add` if it is an additional node",
                    cluster.cluster
                )),
                Some(_) | None => Ok(()),
            };
        }
        let mut nodes = Vec::new();
        for address in &self.addresses {
            let status = fetch_status(address).await?;
            nodes.push(NodeAddress::from_secret(address, &status, self.secret.as_ref())?);
            if status.has_data && status.id != me {
                bail!("the node at {address} has data. List it first in --join on all nodes");
            }
        }
        // This node joins last, so if it stops earlier, its next start resumes the bootstrap.
        let summary = init(&nodes, false).await?;
        tracing::info!(%summary, "cluster formed");
        Ok(())
    }
}

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
