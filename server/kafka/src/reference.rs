//! Generator of the table of APIs in `docs/reference/kafka-compatibility.md`.

use reference::markdown::table;

use super::apis::APIS;

#[test]
fn kafka_api_table_is_current() {
    reference::check_section("kafka-compatibility.md", &render());
}

/// Returns the table, ordered by API key.
fn render() -> String {
    let mut apis: Vec<_> = APIS.iter().collect();
    apis.sort_by_key(|api| api.key as i16);
    let rows = apis.into_iter().map(|api| {
        let min = api.versions.start();
        let max = api.versions.end();
        let versions = if min == max { min.to_string() } else { format!("{min} to {max}") };
        [(api.key as i16).to_string(), format!("{:?}", api.key), versions]
    });
    table(["Key", "API", "Versions"], rows)
}
