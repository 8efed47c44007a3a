//! The settings that must be equal on all nodes of a cluster, which `millrace cluster status` compares.
//!
//! Anyone who can reach a peer port can request them. They therefore include no secret, and no hash of one, which would
//! allow guesses. The tier and the Kafka listeners have checks of their own.

use std::collections::BTreeMap;

use commands::redact::redact_urls;
use commands::retention::Retention;
use engine::driver::pluralize;
use model::FeatureLevel;

use super::Settings;
use super::print::ToToml;
use crate::audit;

impl Settings {
    /// Returns the values that the nodes compare, by the name of their setting. Some defaults depend on `level`.
    pub(crate) fn shared_values(&self, level: FeatureLevel) -> BTreeMap<String, String> {
        let text = |value: &dyn ToToml| value.to_toml().trim_matches('"').to_owned();
        // A URL may contain credentials, and nodes may reach one bucket under different names.
        let express_count = self.tier_express.split(',').filter(|url| !url.trim().is_empty()).count();
        let values = [
            ("audit-log", text(&self.audit_log)),
            ("audit-retention", self.audit_retention.unwrap_or(Retention(audit::RETENTION_DEFAULT)).to_string()),
            ("auth", if self.requires_tokens() { "tokens required" } else { "no tokens required" }.to_owned()),
            ("class-shards", text(&self.class_shards)),
            ("default-retention", Retention(self.default_retention_at(level)).to_string()),
            ("idempotency-window", text(&self.idempotency_window)),
            ("kafka-auto-create-topics", text(&self.kafka_auto_create_topics)),
            ("kafka-basin", text(&self.kafka_basin)),
            ("kafka-default-partitions", text(&self.kafka_default_partitions)),
            ("kafka-offsets-retention", self.kafka_offsets_retention_at(level)),
            ("kafka-transaction-timeout-max", text(&self.kafka_transaction_timeout_max)),
            ("kafka-transactional-id-retention", text(&self.kafka_transactional_id_retention)),
            ("latency-goal", text(&self.latency_goal)),
            ("location", text(&self.location)),
            ("oidc-audience", text(&self.oidc_audience)),
            ("oidc-audience-claim", text(&self.oidc_audience_claim)),
            ("oidc-groups-claim", text(&self.oidc_groups_claim)),
            ("oidc-issuer", redact_urls(&self.oidc_issuer)),
            ("oidc-principal-claim", text(&self.oidc_principal_claim)),
            ("storage-class", text(&self.storage_class)),
            ("storage-class-fallback", text(&self.storage_class_fallback)),
            ("tier-express", pluralize(express_count as u64, "bucket")),
            ("tls-client-principal", text(&self.tls_client_principal)),
        ];
        values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::SETTINGS;

    #[test]
    fn every_setting_whose_help_requires_equal_values_is_compared() {
        let compared = Settings::default().shared_values(FeatureLevel::LATEST);
        let required = SETTINGS.iter().filter(|info| info.description().contains("the same on all nodes"));
        let others: Vec<_> = required.map(|info| info.flag).filter(|flag| !compared.contains_key(*flag)).collect();
        assert_eq!(others, ["tier", "application-keys"], "only these are compared by their contents");
        assert!(compared.keys().all(|name| SETTINGS.iter().any(|info| info.flag == name)));
    }

    #[test]
    fn the_default_retention_changes_at_finalization() {
        let value_at = |level| Settings::default().shared_values(level)["default-retention"].clone();
        assert_eq!(value_at(FeatureLevel::PREVIOUS), "7d");
        assert_eq!(value_at(FeatureLevel::LATEST), "infinite");
    }

    #[test]
    fn credentials_in_urls_do_not_affect_the_values() {
        let with_password = |password: &str| {
            let tier_express = format!("s3://user:{password}@bucket");
            let oidc_issuer = format!("https://user:{password}@example.org");
            Settings { tier_express, oidc_issuer, ..Settings::default() }.shared_values(FeatureLevel::LATEST)
        };
        assert_eq!(with_password("one"), with_password("two"));
    }
}
