//! A command's requests to the admin API of the node at `--endpoint`, with an access token.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use anyhow::bail;
use api::Code;
use api::admin::CLUSTER_COMMANDS_PATH;
use cluster::operator::{CurrentMap, GetMap, OperatorRequest};
use commands::ConnectionArgs;
use commands::http::{HttpError, Request};
use commands::output::CommandError;
use node::settings::is_loopback_url;
use peers::call::{Call, CallError, CallResult};
use peers::channel::is_loopback;
use peers::initial_cluster::ClusterId;
use replication::control::ClusterMap;
use reqwest::Url;

use super::retry::{retry_while, retry_while_unavailable};

/// The advice for a command that has failed because the cluster is unavailable.
pub(super) const NO_QUORUM_HINT: &str = "the cluster may have no quorum. To see its status without a quorum or a \
    token, pass the --peer-listen address of a running node: `millrace cluster status ADDRESS:PORT --data DIRECTORY`";

/// A client of the admin API.
pub(crate) struct EndpointClient {
    connection: ConnectionArgs,
    /// The URLs that take turns with the current one while [`Self::refresh`] fails.
    fallback_urls: VecDeque<String>,
    timeout: Duration,
}

impl EndpointClient {
    pub(crate) fn new(connection: &ConnectionArgs) -> Self {
        Self { connection: connection.clone(), fallback_urls: VecDeque::new(), timeout: TIMEOUT }
    }

    /// Sets the time to wait for each response.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Adds the client address (`HOST:PORT`) of another node. It gets the scheme and credentials of `--endpoint`.
    pub(super) fn add_fallback(&mut self, address: &str) {
        if self.connection.url().starts_with("https://") {
            self.fallback_urls.push_back(format!("https://{address}"));
        } else if self.connection.token.is_none() || is_loopback(address) || !self.may_be_tunnel() {
            self.fallback_urls.push_back(format!("http://{address}"));
        }
    }

    /// Fetches the node's cluster map. Waits for a while if the node responds as unavailable,
    /// because it cannot confirm an issued token during an election.
    pub(super) async fn fetch_first_map(&self) -> anyhow::Result<CurrentMap> {
        self.call(GetMap { digest: ClusterMap::default().digest() }).await
    }

    /// Sends a request, and repeats it for a while if the node responds as unavailable. Fails at once if the node is
    /// unreachable.
    pub(crate) async fn call<C: Call<OperatorRequest>>(&self, request: C) -> anyhow::Result<C::Reply> {
        match retry_while(is_unavailable, async || Ok(self.send(request.clone()).await??)).await {
            Err(error) if is_unavailable(&error) => {
                Err(error.context(CommandError::new("the cluster is unavailable").hint(NO_QUORUM_HINT)))
            }
            Err(error) if error.downcast_ref().and_then(HttpError::code) == Some(Code::PermissionDenied) => {
                let hint = "use the root token, or a token from `millrace token issue ID --allow all --basins '*'`";
                Err(error.context(CommandError::new("cannot change the cluster").hint(hint)))
            }
            result => result,
        }
    }

    /// Updates `map`, which belongs to `cluster`. After a failure, the next request goes to the next fallback.
    pub(super) async fn refresh(&mut self, cluster: ClusterId, map: &mut ClusterMap) -> anyhow::Result<()> {
        let result = self.merge_map(cluster, map).await;
        if result.is_err() {
            self.fallback_urls.push_back(self.connection.url());
            self.connection.endpoint = self.fallback_urls.pop_front();
        }
        result
    }

    /// Repeats a request for a while, until the cluster accepts or rejects it.
    pub(super) async fn send_until_available<C: Call<OperatorRequest>>(&self, request: C) -> io::Result<C::Reply> {
        let attempt = async || match self.send(request.clone()).await {
            Ok(response) => response.map_err(io::Error::from),
            Err(error) if error.downcast_ref().is_some_and(HttpError::is_transient) => Err(io::Error::other(error)),
            Err(error) => Err(io::Error::new(io::ErrorKind::PermissionDenied, error)),
        };
        retry_while_unavailable(attempt).await
    }

    /// Sends a request on a connection of its own, so that several can be in flight.
    pub(super) async fn send<C: Call<OperatorRequest>>(&self, request: C) -> anyhow::Result<CallResult<C::Reply>> {
        let body = serde_json::to_vec::<OperatorRequest>(&request.into())?;
        let request = Request::post(CLUSTER_COMMANDS_PATH).body("application/octet-stream", body).timeout(self.timeout);
        Ok(self.connection.client()?.json(&request).await?)
    }

    /// A tunnel protects the token, which must then not cross the network in plain text.
    fn may_be_tunnel(&self) -> bool {
        Url::parse(&self.connection.url()).ok().is_none_or(|url| is_loopback_url(&url))
    }

    async fn fetch_map(&self, digest: u64) -> anyhow::Result<CurrentMap> {
        Ok(self.send(GetMap { digest }).await??)
    }

    async fn merge_map(&self, cluster: ClusterId, map: &mut ClusterMap) -> anyhow::Result<()> {
        let current = self.fetch_map(map.digest()).await?;
        if current.cluster != cluster {
            bail!("the server at {} does not belong to cluster {cluster}", self.connection.url());
        }
        current.map.iter().for_each(|newer| map.merge(newer));
        Ok(())
    }
}

fn is_unavailable(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(CallError::Unavailable(_)))
        || error
            .downcast_ref()
            .and_then(HttpError::response)
            .is_some_and(|response| matches!(response.status, 502..=504))
}

/// Longer than the time for which a node waits for the controller or for another node.
const TIMEOUT: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    fn fallbacks(endpoint: &str) -> VecDeque<String> {
        let connection =
            ConnectionArgs { endpoint: Some(endpoint.into()), token: Some("token".into()), ..<_>::default() };
        let mut client = EndpointClient::new(&connection);
        client.add_fallback("192.0.2.2:8080");
        client.fallback_urls
    }

    #[test]
    fn a_token_leaves_the_machine_in_plain_text_only_if_the_endpoint_is_remote() {
        assert!(fallbacks("http://localhost:8080").is_empty());
        assert!(fallbacks("http://127.0.0.1").is_empty());
        assert!(fallbacks("http://LOCALHOST:8080/").is_empty());
        assert!(fallbacks("http://127.1:8080").is_empty());
        assert!(fallbacks("http://[::1]").is_empty());
        assert_eq!(fallbacks("https://localhost:8080"), ["https://192.0.2.2:8080"]);
        assert_eq!(fallbacks("http://192.0.2.1:8080"), ["http://192.0.2.2:8080"]);
    }
}
