//! The encoding of access tokens in control frames and checkpoints (docs/contributors/formats.md).

use std::sync::Arc;

use model::token::{ISSUERS_MAX, Issuer, OpGroups, Operations, ResourceSet, ScramVerifier};
use model::{AccessToken, Holder, Operation, Scope, SecretHash, TokenId};

use crate::format::codec::{Malformed, Reader, Writer};

/// Bits of the flags byte.
const AUTO_PREFIX: u8 = 1;
const HAS_SCRAM: u8 = 2;
const HAS_POLICY: u8 = 4;
/// Set if the token ends with the rest of the operations and three more sets. See [`from_short_form`].
const IS_EXTENDED: u8 = 8;
const HAS_ISSUER: u8 = 16;
const HAS_ISSUED_BY: u8 = 32;

/// Writes a token.
pub(crate) fn put_token(w: &mut Writer, token: &AccessToken) {
    w.bytes(token.id.as_str().as_bytes()).raw(&token.secret.0).option_u64(token.expires_at_ms);
    w.u32(token.expires_sub_ns).u64(token.created_at_ms);
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    w.u8(flag(AUTO_PREFIX, token.auto_prefix_streams)
        | flag(HAS_SCRAM, token.scram.is_some())
        | flag(HAS_POLICY, token.network_policy.is_some())
        | flag(HAS_ISSUER, token.issuer != Holder::ANONYMOUS)
        | flag(HAS_ISSUED_BY, token.issued_by.is_some())
        | IS_EXTENDED);
    let ops = token.scope.ops.bits().to_le_bytes();
    w.u8(token.scope.op_groups.bits()).raw(&ops[..4]);
    for set in [&token.scope.basins, &token.scope.streams, &token.scope.access_tokens] {
        put_set(w, set.as_ref());
    }
    if let Some(scram) = &token.scram {
        w.raw(&scram.sha256).raw(&scram.sha512);
    }
    if let Some(policy) = &token.network_policy {
        w.bytes(policy.to_string().as_bytes());
    }
    w.raw(&ops[4..]);
    put_set(w, token.scope.groups.as_ref());
    put_set(w, token.scope.transactional_ids.as_ref());
    put_set(w, token.scope.consumers.as_ref());
    if token.issuer != Holder::ANONYMOUS {
        w.u32(token.issuer.0);
    }
    if let Some(issuers) = &token.issued_by {
        let mut list = Writer::new();
        for issuer in issuers {
            list.bytes(issuer.id.as_str().as_bytes()).u64(issuer.created_at_ms);
        }
        w.bytes(&list.finish());
    }
}

/// Decodes the output of [`put_token`].
pub(crate) fn get_token(r: &mut Reader<'_>) -> Result<AccessToken, Malformed> {
    let id = get_token_id(r)?;
    let secret = SecretHash(get_array(r)?);
    let expires_at_ms = r.option_u64()?;
    let expires_sub_ns = r.u32()?;
    let created_at_ms = r.u64()?;
    let flags = r.u8()?;
    if flags & !(AUTO_PREFIX | HAS_SCRAM | HAS_POLICY | IS_EXTENDED | HAS_ISSUER | HAS_ISSUED_BY) != 0 {
        return Err(Malformed);
    }
    let auto_prefix_streams = flags & AUTO_PREFIX != 0;
    let op_groups = OpGroups::from_bits(r.u8()?).ok_or(Malformed)?;
    let low_ops = r.u32()?;
    let basins = get_set(r)?;
    let streams = get_set(r)?;
    let access_tokens = get_set(r)?;
    let scram = match flags & HAS_SCRAM {
        0 => None,
        _ => Some(Box::new(ScramVerifier { sha256: get_array(r)?, sha512: get_array(r)? })),
    };
    let network_policy = match flags & HAS_POLICY {
        0 => None,
        _ => Some(r.str()?.parse().map_err(|_| Malformed)?),
    };
    let is_short = flags & IS_EXTENDED == 0;
    let (high_ops, groups, transactional_ids, consumers) =
        if is_short { (0, None, None, None) } else { (r.u32()?, get_set(r)?, get_set(r)?, get_set(r)?) };
    let issuer = if flags & HAS_ISSUER == 0 { Holder::ANONYMOUS } else { Holder(r.u32()?) };
    let issued_by = if flags & HAS_ISSUED_BY == 0 { None } else { Some(get_issuers(r.bytes()?)?) };
    let ops = Operations::from_bits((u64::from(high_ops) << 32) | u64::from(low_ops)).ok_or(Malformed)?;
    let scope = Scope { basins, streams, access_tokens, groups, transactional_ids, consumers, op_groups, ops };
    let token = AccessToken {
        id,
        secret,
        expires_at_ms,
        expires_sub_ns,
        auto_prefix_streams,
        scope,
        created_at_ms,
        scram,
        network_policy,
        issuer,
        issued_by,
    };
    Ok(if is_short { from_short_form(token) } else { token })
}

/// Writes a list of token IDs.
pub(crate) fn put_token_ids(w: &mut Writer, ids: &[TokenId]) {
    w.u32(u32::try_from(ids.len()).expect("the number of tokens is limited"));
    for id in ids {
        w.bytes(id.as_str().as_bytes());
    }
}

/// Decodes the output of [`put_token_ids`].
pub(crate) fn get_token_ids(r: &mut Reader<'_>) -> Result<Arc<[TokenId]>, Malformed> {
    (0..r.u32()?).map(|_| get_token_id(r)).collect()
}

fn get_token_id(r: &mut Reader<'_>) -> Result<TokenId, Malformed> {
    TokenId::try_from(r.str()?).map_err(|_| Malformed)
}

fn get_issuers(bytes: &[u8]) -> Result<Vec<Issuer>, Malformed> {
    let mut r = Reader::new(bytes);
    let mut issuers = Vec::new();
    while !r.is_empty() {
        issuers.push(Issuer { id: get_token_id(&mut r)?, created_at_ms: r.u64()? });
    }
    if issuers.len() <= ISSUERS_MAX { Ok(issuers) } else { Err(Malformed) }
}

/// Completes a token that was stored without consumer groups and transactional IDs, as version 0.5.0 stores the root
/// token. That form grants all of them, so the scope must state that. The token never gains a permission.
fn from_short_form(mut token: AccessToken) -> AccessToken {
    use Operation::*;
    let stated = token.scope.operations();
    let all = Some(ResourceSet::all());
    if token.is_administrator() || !(stated.has(Read) || stated.has(Append)) {
        return token;
    }
    let implied: [(bool, &[Operation]); 3] = [
        (stated.has(Read), &[DescribeGroup, ConsumeGroup, DescribeTransaction]),
        // The form grants the deletion of a group only if the token may read all of the group's topics.
        (stated.has(Read) && token.scope.streams == all, &[DeleteGroup]),
        (stated.has(Append), &[DescribeTransaction, UseTransaction]),
    ];
    for (_, operations) in implied.into_iter().filter(|(applies, _)| *applies) {
        token.scope.ops = token.scope.ops.union(Operations::of(operations));
    }
    token.scope.groups.clone_from(&all);
    token.scope.transactional_ids = all;
    token
}

fn put_set(w: &mut Writer, set: Option<&ResourceSet>) {
    let kind = match set {
        None => 0,
        Some(ResourceSet::Exact(_)) => 1,
        Some(ResourceSet::Prefix(_)) => 2,
    };
    w.u8(kind).bytes(set.map_or("", ResourceSet::text).as_bytes());
}

fn get_array<const N: usize>(r: &mut Reader<'_>) -> Result<[u8; N], Malformed> {
    r.take(N)?.try_into().map_err(|_| Malformed)
}

fn get_set(r: &mut Reader<'_>) -> Result<Option<ResourceSet>, Malformed> {
    let kind = r.u8()?;
    let name: Arc<str> = r.str()?.into();
    match kind {
        0 => Ok(None),
        1 => Ok(Some(ResourceSet::Exact(name))),
        2 => Ok(Some(ResourceSet::Prefix(name))),
        _ => Err(Malformed),
    }
}

#[cfg(test)]
mod tests {
    use model::BasinName;
    use model::grant::{AccessTarget, GrantIndex};

    use super::*;

    /// Stores a token with this scope in the short form, and reads it.
    fn read_short(scope: Scope) -> AccessToken {
        let mut w = Writer::new();
        w.bytes(b"id").raw(&[0; 32]).option_u64(None).u32(0).u64(0).u8(0);
        w.u8(scope.op_groups.bits()).raw(&scope.ops.bits().to_le_bytes()[..4]);
        for set in [&scope.basins, &scope.streams, &scope.access_tokens] {
            put_set(&mut w, set.as_ref());
        }
        get_token(&mut Reader::new(&w.finish())).unwrap()
    }

    #[test]
    fn the_root_token_is_the_same_in_the_short_form() {
        assert_eq!(read_short(Scope::all()).scope, Scope::all());
    }

    #[test]
    fn a_token_in_the_short_form_keeps_all_groups_and_transactional_ids() {
        use Operation::*;
        let basin = BasinName::try_from("my-basin").unwrap();
        for (ops, prefix, expected) in [
            (&[Read][..], "", "describe-group consume-group delete-group describe-transaction"),
            (&[Read], "team.", "describe-group consume-group describe-transaction"),
            (&[Append], "team.", "describe-transaction use-transaction"),
            (&[Read, Append, DeleteStream], "a", "describe-group consume-group describe-transaction use-transaction"),
            (&[CheckTail], "team.", ""),
        ] {
            let basins = Some(ResourceSet::all());
            let streams = Some(ResourceSet::Prefix(prefix.into()));
            let token = read_short(Scope { basins, streams, ops: Operations::of(ops), ..Scope::default() });
            let index = GrantIndex::new(&token.grants());
            let targets = [AccessTarget::group(&basin, "other"), AccessTarget::transactional_id(&basin, "other")];
            let names = targets.into_iter().flat_map(|on| index.operations_on(on).iter()).map(Operation::as_str);
            assert_eq!(names.collect::<Vec<_>>().join(" "), expected);
        }
    }
}
