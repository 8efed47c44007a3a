//! `millrace token revoke`: shows the tokens that descend from a token, and revokes it with or without them.

use model::token::ROOT_ID;
use serde_json::{Value, json};

use super::listing::{Listing, PageArgs};
use super::manager::{ConfirmArgs, Manager, cell};
use crate::http::{Request, encode};
use crate::output::{self, escape, format_count};

/// The arguments of `token revoke`.
#[derive(Debug, clap::Args)]
pub(super) struct RevokeArgs {
    /// The ID of the token
    id: String,
    /// Keep the tokens that it has issued, for a rotation. Revoking the token's own issuer still revokes them
    #[arg(long)]
    keep_issued: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The tokens that are related to the one to revoke, as far as the client may list them.
#[derive(Debug, Default)]
struct Relatives {
    is_listed: bool,
    /// True if the token itself has no known issuer. Only then can it have issued others that have none.
    is_old: bool,
    descendants: Vec<String>,
    /// The descendants of an earlier token with the same ID.
    kept_earlier: Vec<String>,
    /// The other tokens that have no known issuer.
    old: Vec<String>,
}

pub(super) async fn revoke(manager: &mut Manager, args: &RevokeArgs, tokens: &Listing) -> anyhow::Result<()> {
    let id = escape(&args.id);
    let mut relatives = Relatives::default();
    if args.id != ROOT_ID {
        // A revocation is urgent, so it does not depend on the listing, which needs another permission and a share.
        let add_page = |tokens: &[Value]| {
            tokens.iter().for_each(|token| relatives.add(&args.id, token));
            Ok(())
        };
        let listed =
            tokens.for_each_page(manager, Request::get("/v1/access-tokens"), PageArgs::default(), add_page).await;
        if listed.is_ok() {
            relatives.describe(args).iter().for_each(|line| output::note(line));
        } else {
            output::note(&format!("cannot list the tokens that {id} has issued"));
        }
    }
    let is_alone = args.keep_issued || args.id == ROOT_ID || (relatives.is_listed && relatives.descendants.is_empty());
    let others = if is_alone { "" } else { " and the tokens that it has issued" };
    args.confirm.ask(&format!("Revoke access token {id}{others}?"))?;
    let request = Request::delete(format!("/v1/access-tokens/{}", encode(&args.id)));
    let request = request.query_opt("keep_issued", args.keep_issued.then_some(true));
    manager.call(&format!("revoke access token {id}"), &request).await?;
    manager.output.print(&json!({ "revoked": true }), || {
        format!("revoked access token {id}{others}; stored grants remain, see `millrace grant list`")
    })
}

impl Relatives {
    fn add(&mut self, id: &str, token: &Value) {
        let names_it = |key: &str| token[key].as_array().is_some_and(|ids| ids.iter().any(|other| other == id));
        let is_old = token["issuer_unknown"] == true;
        if token["id"] == id {
            self.is_listed = true;
            self.is_old = is_old;
        } else if names_it("issuers") {
            self.descendants.push(cell(&token["id"]));
        } else if names_it("revoked_issuers") {
            self.kept_earlier.push(cell(&token["id"]));
        } else if is_old && token["id"] != ROOT_ID {
            self.old.push(cell(&token["id"]));
        }
    }

    fn describe(&self, args: &RevokeArgs) -> Vec<String> {
        let id = escape(&args.id);
        let effect = if args.keep_issued { "keeping" } else { "also revoking" };
        let unknown = format!("issued before feature level 5, with no known issuer, which may be {id}");
        let old = if self.is_old { &self.old[..] } else { &[] };
        [
            describe_tokens(effect, &self.descendants, &format!("issued by {id} or by its tokens")),
            describe_tokens("not revoking", &self.kept_earlier, &format!("kept from an earlier token {id}")),
            describe_tokens("not revoking", old, &unknown),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

/// Returns a line about the tokens with these IDs, if there are any.
fn describe_tokens(effect: &str, ids: &[String], relation: &str) -> Option<String> {
    let named: Vec<_> = ids.iter().take(NAMED_MAX).map(|id| escape(id)).collect();
    let rest = if ids.len() > NAMED_MAX { ", and more; see `millrace token list`" } else { "" };
    let count = format_count(ids.len() as u64, "token");
    (!ids.is_empty()).then(|| format!("{effect} {count} {relation}: {}{rest}", named.join(", ")))
}

/// The number of IDs in one line.
const NAMED_MAX: usize = 50;
