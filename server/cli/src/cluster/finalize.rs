//! `millrace cluster finalize`: explains what a finalization ends, and requests it once the operator has confirmed.

use anyhow::Context as _;
use cluster::finalization::FinalizationPlan;
use cluster::finalization::expiring::Expiring;
use cluster::operator::{Finalize, PlanFinalization};
use commands::ConnectionArgs;
use commands::duration::Period;
use commands::output::{self, CommandError, OutputArgs, Table, confirm, escape};
use engine::driver::supported_level;
use serde_json::json;

use super::client::endpoint::EndpointClient;

/// Finalizes the upgrade of the server or cluster at `--endpoint`, and prints the result.
pub(super) async fn finalize(connection: &ConnectionArgs, yes: bool, output: OutputArgs) -> anyhow::Result<()> {
    let client = EndpointClient::new(connection);
    let plan = client.call(PlanFinalization {}).await.context("cannot finalize the upgrade, and changed nothing")?;
    let level = plan.level;
    if plan.current.active < level {
        eprintln!("{}", describe(&plan));
        confirm(&format!("Finalize the upgrade at {}?", connection.url()), yes)?;
    } else if level < supported_level() {
        let problem = format!(
            "the server at {} runs Millrace {}, which lacks feature level {}",
            connection.url(),
            escape(&plan.version),
            supported_level()
        );
        return Err(CommandError::new(problem).hint("upgrade every node first").into());
    }
    let finalized = client.call(Finalize { level }).await.with_context(|| {
        CommandError::new("the finalization is not complete").hint(
            "correct the cause, and run the command again. `millrace cluster status` shows whether a rollback is still \
             possible",
        )
    })?;
    finalized.delayed.iter().for_each(|message| output::warn(message));
    let message = format!("the upgrade is finalized; the feature level is {level}");
    let result = json!({
        "message": message, "feature_level": level, "previous_feature_level": plan.current.active,
        "warnings": finalized.delayed, "expiring": finalized.expiring,
    });
    output.print(&result, || message.clone() + &describe_expiring(&finalized.expiring))
}

/// Returns a table of the basins and topics that expire records, and the commands that change that.
fn describe_expiring(Expiring { listed, more_count }: &Expiring) -> String {
    if listed.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["BASIN", "TOPIC", "RETENTION"]);
    for resource in listed {
        let topic = resource.topic.as_deref().unwrap_or("-").to_owned();
        table.row(vec![resource.basin.clone(), topic, Period::from_secs(resource.retention_secs).to_string()]);
    }
    let more = if *more_count > 0 { format!("\nand {more_count} more") } else { String::new() };
    format!(
        "\n\nThese basins and topics still delete their old records:\n\n{}{more}\n\n\
         To keep the records of a basin's new streams, of its existing streams, and of a topic, run:\n\n  \
         millrace basin configure BASIN --retention infinite\n  \
         millrace stream configure --prefix 'BASIN/*' --retention infinite\n  \
         millrace topic configure TOPIC --basin BASIN --set retention.ms=-1",
        table.render().trim_end()
    )
}

fn describe(FinalizationPlan { current, level, version, features }: &FinalizationPlan) -> String {
    let mut text = format!(
        "This raises the feature level from {} to {level}, that of Millrace {}.\n",
        current.active,
        escape(version)
    );
    text.extend(features.iter().map(|feature| format!("- It enables {}.\n", escape(feature))));
    text + "\nIt cannot be undone. Earlier versions can then no longer:\n\
         - start on the data directories, or join the cluster;\n\
         - take a backup, so upgrade the `millrace` command of your backup and tier jobs first;\n\
         - restore the tier or a later backup. They can still restore earlier backups.\n"
}
