//! The admin endpoint for schemas, with which the console decodes Avro records
//! (docs/contributors/design/operations.md#the-console).
//!
//! It fetches one schema by its ID from an external schema registry, together with the schemas that it references.
//! Browsers therefore need neither a route to the registry nor its password. The registry is not trusted: the time, the
//! size and the number of requests are limited. The server does not interpret schemas, and does not cache them.

use std::collections::BTreeSet;
use std::time::Duration;

use api::admin::RegisteredSchema;
use api::{ApiError, Code};
use bytes::Bytes;
use http::StatusCode;
use http::header::ACCEPT;
use model::grant::{AccessTarget, ResourceKind};
use model::{BasinName, Operation};
use node::auth::Access;
use node::service::Caller;
use node::shard_client::SharedQueue;
use reqwest::{Client, Url, redirect};
use s2::response::encode_large;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

/// Maximum number of lookups that a node runs at a time. Further ones wait, and no other request does.
const LOOKUPS_MAX: usize = 4;
/// Maximum duration of a lookup, including its wait.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total size of the registry's responses for one lookup.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of schemas that one schema references, directly or indirectly.
const REFERENCES_MAX: usize = 32;

/// The client of a Confluent-compatible schema registry.
pub(crate) struct SchemaRegistry {
    url: Url,
    client: Client,
    permits: Semaphore,
}

impl SchemaRegistry {
    /// Creates the client. It makes no request.
    pub(super) fn new(url: Url) -> std::io::Result<Self> {
        peers::install_tls_provider();
        // Each worker has its own runtime, so connections are not shared.
        let mut builder = Client::builder().redirect(redirect::Policy::none()).pool_max_idle_per_host(0);
        if url.scheme() == "http" {
            // Loading the system's authorities fails if there are none.
            builder = builder.tls_certs_only([]);
        }
        let client = builder.user_agent("millrace").build().map_err(|error| {
            let reason = anyhow::Error::new(error);
            std::io::Error::other(format!(
                "cannot load the certificate authorities for schema-registry-url: {reason:#}"
            ))
        })?;
        Ok(Self { url, client, permits: Semaphore::new(LOOKUPS_MAX) })
    }
}

/// Authorizes and serves a request. The registry's subjects belong to the topics of `basin`.
pub(super) async fn serve(
    registry: Option<&SchemaRegistry>,
    basin: &BasinName,
    Caller { services, access }: Caller<'_>,
    id: &str,
) -> Result<Bytes, ApiError> {
    access.authorize(Operation::Read, AccessTarget::basin(basin))?;
    let id: u32 = id.parse().map_err(|_| ApiError::new(Code::BadPath, "a schema ID is a 32-bit whole number"))?;
    let registry = registry.ok_or_else(|| {
        ApiError::new(Code::SchemaNotFound, "this node has no schema registry; set --schema-registry-url")
    })?;
    let work = async {
        let place = services.shard_client.place_in(SharedQueue::Schemas, access.holder()).await;
        let _permit = registry.permits.acquire().await;
        drop(place);
        let mut lookup = Lookup { registry, bytes: 0, seen: BTreeSet::new(), references: Vec::new() };
        lookup.authorize(basin, access, id).await?;
        let schema: StoredSchema = lookup.get(&["schemas", "ids", &id.to_string()]).await?;
        lookup.resolve(schema.references.unwrap_or_default()).await?;
        let format = schema.format.unwrap_or_else(|| "AVRO".to_owned());
        let registered = RegisteredSchema { format, schema: schema.schema, references: lookup.references };
        Ok(encode_large(access.holder(), registered).await)
    };
    tokio::time::timeout(TIMEOUT, work)
        .await
        .unwrap_or_else(|_| Err(ApiError::new(Code::UpstreamTimeout, "the schema registry did not respond in time")))
}

#[derive(Deserialize)]
struct StoredSchema {
    schema: String,
    #[serde(rename = "schemaType")]
    format: Option<String>,
    references: Option<Vec<SubjectVersion>>,
}

#[derive(Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SubjectVersion {
    subject: String,
    version: i64,
}

/// The requests for one schema.
struct Lookup<'a> {
    registry: &'a SchemaRegistry,
    /// The size of the responses so far.
    bytes: usize,
    seen: BTreeSet<SubjectVersion>,
    /// The referenced schemas, each after those that it references.
    references: Vec<String>,
}

impl Lookup<'_> {
    /// Checks that the client may read all topics, or one whose subject has the schema. IDs are easy to guess, so any
    /// reader could otherwise see the schemas of all teams.
    async fn authorize(&mut self, basin: &BasinName, access: &Access, id: u32) -> Result<(), ApiError> {
        let all_topics = AccessTarget::prefix(basin, ResourceKind::Stream, "");
        if access.permits(Operation::Read, all_topics) {
            return Ok(());
        }
        let uses: Vec<SubjectVersion> = self.get(&["schemas", "ids", &id.to_string(), "versions"]).await?;
        let may_read = |topic: &str| {
            access.permits(Operation::Read, AccessTarget::prefix(basin, ResourceKind::Stream, &format!("{topic}/")))
        };
        let mut topics = uses
            .iter()
            .filter_map(|used| used.subject.strip_suffix("-value").or_else(|| used.subject.strip_suffix("-key")));
        if topics.any(may_read) {
            return Ok(());
        }
        let reason = format!(
            "schema {id} needs a grant of `read` on all streams in basin `{basin}`, or on a topic whose subject \
             TOPIC-key or TOPIC-value has it"
        );
        Err(access.deny_because(Operation::Read, all_topics, reason))
    }

    /// Fetches the schemas that `references` name, depth first.
    async fn resolve(&mut self, references: Vec<SubjectVersion>) -> Result<(), ApiError> {
        for reference in references {
            if !self.seen.insert(reference.clone()) {
                continue;
            }
            if self.seen.len() > REFERENCES_MAX {
                let reason = format!("the schema references more than {REFERENCES_MAX} others");
                return Err(ApiError::new(Code::Invalid, reason));
            }
            let version = reference.version.to_string();
            let schema: StoredSchema = self.get(&["subjects", &reference.subject, "versions", &version]).await?;
            Box::pin(self.resolve(schema.references.unwrap_or_default())).await?;
            self.references.push(schema.schema);
        }
        Ok(())
    }

    async fn get<T: DeserializeOwned>(&mut self, segments: &[&str]) -> Result<T, ApiError> {
        let failed = |reason: String| ApiError::new(Code::Unavailable, format!("the schema registry {reason}"));
        let unreachable =
            |error: reqwest::Error| failed(format!("is unreachable: {:#}", anyhow::Error::new(error.without_url())));
        let mut url = self.registry.url.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend(segments);
        // reqwest moves the URL's user name and password to an `authorization` header.
        let request = self.registry.client.get(url);
        let request = request.header(ACCEPT, "application/vnd.schemaregistry.v1+json, application/json");
        let mut response = request.send().await.map_err(unreachable)?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => {
                return Err(ApiError::new(Code::SchemaNotFound, "the registry lacks this schema, or one that it uses"));
            }
            status => return Err(failed(format!("responded with status {status}; check --schema-registry-url"))),
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
            self.bytes += chunk.len();
            if self.bytes > RESPONSE_BYTES_MAX {
                return Err(ApiError::new(Code::Invalid, "the schema and its references are larger than 1 MiB"));
            }
            body.extend_from_slice(&chunk);
        }
        serde_json::from_slice(&body)
            .map_err(|_| failed("sent an invalid response; check --schema-registry-url".into()))
    }
}
