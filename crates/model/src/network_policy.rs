//! Network policies: named, immutable lists of the client addresses from which a bound access token may be used.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};

use crate::name::InvalidName;

/// Maximum number of network policies. Creating another fails with 403 `quota_exhausted`.
pub const POLICIES_MAX: usize = 1000;
/// Maximum number of CIDR ranges in one policy. A longer list is rejected with 422 `invalid`.
pub const POLICY_CIDRS_MAX: usize = 64;
/// Maximum length of a policy's slug, in bytes.
pub const SLUG_BYTES_MAX: usize = 48;

/// A stored network policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkPolicy {
    /// The ID by which tokens refer to the policy.
    pub id: PolicyId,
    /// The allowed client addresses.
    pub cidrs: Cidrs,
    /// Creation time in Unix milliseconds.
    pub created_at_ms: u64,
}

/// The name of a network policy: 1 to 48 lowercase letters, digits and hyphens, with no hyphen at either end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicySlug(Arc<str>);

/// The ID of a network policy, written as `<slug>.<nonce>`. A policy that reuses a slug gets a different ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyId {
    /// The policy's name.
    pub slug: PolicySlug,
    /// A random number, written as 16 hexadecimal digits.
    pub nonce: u64,
}

/// A client's reference to a policy: its ID, or only its slug.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyRef {
    /// The policy's name.
    pub slug: PolicySlug,
    /// The nonce that the policy must have, if the client gave one.
    pub nonce: Option<u64>,
}

/// A list of IPv4 and IPv6 ranges, written with commas between them.
///
/// An IPv4-mapped IPv6 address (`::ffff:192.0.2.1`) counts as its IPv4 address, both in the list and in a lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cidrs(Vec<IpNet>);

/// The reason why a text is not a CIDR range. It is returned to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidCidr(String);

impl PolicySlug {
    /// Returns the slug as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Cidrs {
    /// Parses ranges such as `10.0.0.0/8`. A single address is a range of its own.
    ///
    /// # Errors
    ///
    /// Fails if a range is malformed, or has bits set after its prefix.
    pub fn parse<'a>(ranges: impl IntoIterator<Item = &'a str>) -> Result<Self, InvalidCidr> {
        ranges.into_iter().map(parse_range).collect::<Result<_, _>>().map(Self)
    }

    /// Returns true if any range contains `address`.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|range| range.contains(&address))
    }

    /// Returns the ranges in CIDR notation.
    pub fn to_strings(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(IpNet::to_string)
    }
}

fn parse_range(text: &str) -> Result<IpNet, InvalidCidr> {
    let range = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    let range = range.ok_or_else(|| {
        InvalidCidr(format!("`{text:.64}` is not an IP address or a CIDR range such as 10.0.0.0/8 or 2001:db8::/32"))
    })?;
    // Dropping the extra bits would silently allow a whole network where one host may have been meant.
    if range != range.trunc() {
        let network = range.trunc();
        let host = range.addr();
        return Err(InvalidCidr(format!(
            "`{text}` has bits set after its prefix; use {network} for the network, or {host} for the single address"
        )));
    }
    let mapped = match (range, range.addr().to_canonical()) {
        (IpNet::V6(_), IpAddr::V4(address)) => Ipv4Net::new(address, range.prefix_len() - MAPPED_PREFIX_BITS).ok(),
        (IpNet::V4(_), _) | (_, IpAddr::V6(_)) => None,
    };
    Ok(mapped.map_or(range, IpNet::V4))
}

/// The length of the prefix `::ffff:0:0/96`. A range without extra bits that starts in it is at least this long.
const MAPPED_PREFIX_BITS: u8 = 96;

impl FromStr for PolicySlug {
    type Err = InvalidName;

    fn from_str(slug: &str) -> Result<Self, InvalidName> {
        let is_valid = (1..=SLUG_BYTES_MAX).contains(&slug.len())
            && slug.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && slug.trim_matches('-') == slug;
        is_valid.then(|| Self(slug.into())).ok_or(InvalidName(
            "network policy slug must have 1 to 48 lowercase letters, digits and hyphens, with no hyphen at either end",
        ))
    }
}

impl FromStr for PolicyRef {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let Some((slug, digits)) = text.split_once('.') else { return Ok(Self { slug: text.parse()?, nonce: None }) };
        let nonce = u64::from_str_radix(digits, 16).ok().filter(|nonce| format!("{nonce:016x}") == digits);
        Ok(Self { slug: slug.parse()?, nonce: Some(nonce.ok_or(INVALID_ID)?) })
    }
}

impl FromStr for PolicyId {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let PolicyRef { slug, nonce } = text.parse()?;
        Ok(Self { slug, nonce: nonce.ok_or(INVALID_ID)? })
    }
}

const INVALID_ID: InvalidName =
    InvalidName("network policy ID must be a slug, a period and 16 lowercase hexadecimal digits");

impl FromStr for Cidrs {
    type Err = InvalidCidr;

    fn from_str(text: &str) -> Result<Self, InvalidCidr> {
        Self::parse(text.split(',').map(str::trim).filter(|range| !range.is_empty()))
    }
}

impl From<PolicyId> for PolicyRef {
    fn from(PolicyId { slug, nonce }: PolicyId) -> Self {
        Self { slug, nonce: Some(nonce) }
    }
}

impl fmt::Display for PolicySlug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:016x}", self.slug, self.nonce)
    }
}

impl fmt::Display for PolicyRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.nonce {
            Some(nonce) => PolicyId { slug: self.slug.clone(), nonce }.fmt(f),
            None => self.slug.fmt(f),
        }
    }
}

impl fmt::Display for Cidrs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_strings().collect::<Vec<_>>().join(","))
    }
}

impl fmt::Display for InvalidCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_contain_only_addresses_of_their_own_family() {
        for (ranges, address, expected) in [
            ("10.0.0.0/8", "10.255.255.255", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::ffff:10.1.2.3", true),
            ("10.0.0.0/8", "::10.1.2.3", false),
            ("::ffff:10.0.0.0/104", "10.1.2.3", true),
            ("192.0.2.1, 2001:db8::/32", "2001:db8:1::1", true),
            ("192.0.2.1, 2001:db8::/32", "192.0.2.2", false),
            ("::/0", "::ffff:10.1.2.3", false),
            ("0.0.0.0/0", "::1", false),
            ("", "10.1.2.3", false),
        ] {
            let cidrs: Cidrs = ranges.parse().expect("valid");
            assert_eq!(cidrs.contains(address.parse().expect("valid")), expected, "{address} in {ranges}");
            assert_eq!(cidrs.to_string().parse(), Ok(cidrs));
        }
    }

    #[test]
    fn malformed_and_ambiguous_ranges_are_rejected() {
        for text in ["", "office", "10.0.0.0/33", "10.0.0/8", "10.0.0.5/8", "::ffff:0:0/95", "fe80::1%1", "::1,::2"] {
            assert!(Cidrs::parse([text]).is_err(), "{text}");
        }
    }

    #[test]
    fn a_reference_is_a_slug_or_an_id_in_its_one_spelling() {
        for text in ["a", "office-2", "office.00000000000000ff"] {
            assert_eq!(text.parse::<PolicyRef>().expect("valid").to_string(), text);
        }
        for text in
            ["", "-a", "a-", "Office", "a.", "a.ff", "a.+0000000000000ff", "a.00000000000000FF", &"a".repeat(49)]
        {
            assert!(text.parse::<PolicyRef>().is_err(), "{text}");
        }
        assert!("office".parse::<PolicyId>().is_err());
    }
}
