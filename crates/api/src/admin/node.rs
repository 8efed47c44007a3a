//! The caller's identity, and the settings of one node.

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::schema;

/// The caller's access token and permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Identity {
    /// True if the server rejects requests without an access token.
    pub auth_required: bool,
    /// The version of Millrace.
    pub version: String,
    /// The default basin of Kafka clients. Null if the node has no Kafka listener, or the caller may not use the basin.
    pub kafka_basin: Option<String>,
    /// True if the node has a schema registry.
    pub has_schema_registry: bool,
    /// The caller's principal, or null if it sent no credential.
    pub principal: Option<String>,
    /// The grants of the caller's credential, followed by those stored for its principals. At most 1,000 are shown.
    pub grants: Vec<crate::grant::GrantSpec>,
    /// All operations that the caller may perform on at least one resource.
    pub operations: Vec<String>,
    /// The caller's token as a listing shows it, or null if the caller sent none.
    #[schemars(schema_with = "token_schema")]
    pub token: Option<Value>,
}

/// A schema in the external schema registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RegisteredSchema {
    /// The format as the registry names it: `AVRO`, `PROTOBUF` or `JSON`.
    pub format: String,
    /// The text of the schema.
    pub schema: String,
    /// The texts of the schemas that it references, each after those that it references in turn.
    pub references: Vec<String>,
}

/// The settings with which a node was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeSettings {
    /// The version of Millrace.
    pub version: String,
    /// The commit from which the binary was built.
    pub commit: String,
    /// All settings.
    pub settings: Vec<Setting>,
}

/// One setting, with secrets replaced by `***`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Setting {
    /// The key in the settings file.
    pub name: String,
    /// The configured value, or null if the setting is unset.
    pub value: Option<String>,
    /// The value in effect, for a setting that the server may choose itself. Otherwise null.
    pub effective: Option<String>,
    /// The source of the value: `default`, `file`, `flag --NAME` or `environment NAME`.
    pub source: String,
}

fn token_schema(_: &mut SchemaGenerator) -> Schema {
    Schema::try_from(schema::nullable(schema::reference("AccessTokenInfo"))).expect("the schema is an object")
}
