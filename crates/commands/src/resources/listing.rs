//! Listings of any length. Each page is printed before the next is requested, so memory use is constant.

use anyhow::{Context, ensure};
use api::Code;
use model::limits::LIST_ITEMS_MAX;
use serde_json::Value;

use super::manager::Manager;
use crate::http::{HttpError, Request};
use crate::output::{self, Table};

/// The flags that select a part of a listing.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct PageArgs {
    /// List only the names that sort after this one
    #[arg(long, value_name = "NAME")]
    start_after: Option<String>,
    /// List at most this many entries. The default is all
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

/// A kind of listing.
pub(crate) struct Listing {
    /// The field of a page that holds the entries.
    pub(crate) entries: &'static str,
    /// The field by which the entries are sorted.
    pub(crate) key: &'static str,
    pub(crate) header: &'static [&'static str],
    pub(crate) row: fn(&Value) -> Vec<String>,
}

impl Listing {
    /// Prints the entries of all pages of `request`, as one table or as one JSON array.
    pub(crate) async fn print(&self, manager: &mut Manager, request: Request, args: PageArgs) -> anyhow::Result<()> {
        let mut printer = Printer { table: Table::new(self.header), is_json: manager.output.json, is_empty: true };
        self.for_each_page(manager, request, args, |entries| printer.print_page(entries, self.row)).await?;
        printer.finish(&self.noun())
    }

    /// Passes the entries of each page of `request` to `visit`.
    pub(crate) async fn for_each_page(
        &self,
        manager: &mut Manager,
        request: Request,
        args: PageArgs,
        mut visit: impl FnMut(&[Value]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let noun = self.noun();
        let mut start_after = args.start_after;
        let mut remaining = args.limit.unwrap_or(u64::MAX);
        while remaining > 0 {
            let limit = remaining.min(LIST_ITEMS_MAX as u64);
            let request = request.clone().query_opt("start_after", start_after.as_ref()).query("limit", limit);
            let page = manager.call(&format!("list the {noun}"), &request).await?;
            let entries = page[self.entries].as_array().with_context(|| format!("the response lists no {noun}"))?;
            visit(entries)?;
            if page["has_more"] != true {
                break;
            }
            let last = entries.last().and_then(|entry| entry[self.key].as_str()).map(str::to_owned);
            ensure!(last > start_after, "the server's listing of the {noun} does not advance");
            start_after = last;
            remaining = remaining.saturating_sub(entries.len() as u64);
        }
        Ok(())
    }

    fn noun(&self) -> String {
        self.entries.replace('_', " ")
    }

    /// Like [`Self::print`]. With `may_be_missing`, a missing basin has an empty listing.
    pub(crate) async fn print_if_basin_exists(
        &self,
        manager: &mut Manager,
        request: Request,
        args: PageArgs,
        may_be_missing: bool,
    ) -> anyhow::Result<()> {
        let is_missing = |error: &HttpError| error.code() == Some(Code::BasinNotFound);
        match self.print(manager, request, args).await {
            Err(error) if may_be_missing && error.downcast_ref().is_some_and(is_missing) => {
                Printer { table: Table::new(&[]), is_json: manager.output.json, is_empty: true }.finish(self.entries)
            }
            result => result,
        }
    }
}

struct Printer {
    table: Table,
    is_json: bool,
    is_empty: bool,
}

impl Printer {
    fn print_page(&mut self, entries: &[Value], row: fn(&Value) -> Vec<String>) -> anyhow::Result<()> {
        let mut text = String::new();
        for entry in entries {
            if self.is_json {
                text += if self.is_empty { "[\n  " } else { ",\n  " };
                text += &output::escape_json(&entry.to_string());
            } else {
                self.table.row(row(entry));
            }
            self.is_empty = false;
        }
        if !self.is_json && !self.is_empty {
            text = self.table.render();
        }
        output::write(text.as_bytes())
    }

    fn finish(self, noun: &str) -> anyhow::Result<()> {
        if self.is_json {
            return output::print(if self.is_empty { "[]" } else { "\n]" });
        }
        if self.is_empty {
            output::note(&format!("no {noun} found"));
        }
        Ok(())
    }
}

/// Returns the state of a basin or stream.
pub(super) fn state(entry: &Value) -> String {
    if entry["deleted_at"].is_null() { "active" } else { "deleting" }.to_owned()
}
