//! Requests to the registry, which stores grants, rate limits, network policies, named consumers and topics.

use model::Failure;
use registry::{RegistryRequest, RegistryResponse};

use super::{Caller, Services};
use crate::auth::Access;

impl Services {
    /// Sends a request to the registry, on whichever node leads the metadata group.
    ///
    /// # Errors
    /// Fails if the group has no leader, or has no space for the change.
    pub async fn registry_request(&self, request: RegistryRequest) -> Result<RegistryResponse, Failure> {
        Caller { services: self, access: &Access::INTERNAL }.registry_request(request).await
    }
}

impl Caller<'_> {
    /// Like [`Services::registry_request`], on behalf of the client. The audit log attributes the change to it.
    ///
    /// # Errors
    /// Also fails if the client's credential is no longer valid.
    pub async fn registry_request(&self, request: RegistryRequest) -> Result<RegistryResponse, Failure> {
        self.shard_client().request(request).await
    }
}
