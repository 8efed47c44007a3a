//! Client certificates as principals. The TLS handshake has already verified the certificate; this module only reads
//! its name and its expiry.

use clap::ValueEnum;
use model::Principal;
use model::principal::CERTIFICATE;
use serde::Deserialize;
use telemetry::certificates::Validity;
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use yasna::models::ObjectIdentifier;

/// The name in a client certificate that becomes its principal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateName {
    /// Certificates are not principals.
    #[default]
    None,
    /// The common name (CN) of the subject.
    CommonName,
    /// The first DNS name among the subject alternative names.
    Dns,
    /// The first URI among the subject alternative names, such as a SPIFFE ID.
    Uri,
}

/// The client that a certificate describes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CertificateSubject {
    pub(super) principal: Principal,
    pub(super) expires_at_ms: u64,
}

impl CertificateName {
    /// Returns `None` if the certificate has no such name, or one that is not valid for a principal.
    pub(super) fn subject(self, der: &CertificateDer<'_>) -> Option<CertificateSubject> {
        let certificate = EndEntityCert::try_from(der).ok()?;
        let name = match self {
            Self::None => return None,
            Self::CommonName => common_name(certificate.subject())?,
            Self::Dns => certificate.valid_dns_names().next()?.to_ascii_lowercase(),
            Self::Uri => certificate.valid_uri_names().next()?.to_owned(),
        };
        let principal =
            Principal::try_from(format!("{CERTIFICATE}{name}").as_str()).ok().filter(|_| !name.is_empty())?;
        // A certificate is valid throughout its last second.
        let until_s = u64::try_from(Validity::from_der(der).ok()?.until_s).ok()?;
        Some(CertificateSubject { principal, expires_at_ms: (until_s + 1) * 1000 })
    }
}

/// Returns the common name in the contents of a `Name` (RFC 5280, section 4.1.2.4). A subject with several is refused,
/// because its certificate authority may have checked another one than Millrace would use.
fn common_name(subject: &[u8]) -> Option<String> {
    let name = yasna::construct_der(|writer| writer.write_sequence(|writer| writer.next().write_der(subject)));
    let parts = yasna::parse_ber(&name, |name| {
        name.collect_sequence_of(|part| {
            part.collect_set_of(|attribute| {
                attribute.read_sequence(|fields| Ok((fields.next().read_oid()?, fields.next().read_tagged_der()?)))
            })
        })
    });
    let wanted = ObjectIdentifier::from_slice(&[2, 5, 4, 3]);
    let mut values = parts.ok()?.into_iter().flatten().filter(|(kind, _)| *kind == wanted);
    let (_, value) = values.next()?;
    value.as_str().filter(|_| values.next().is_none()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};

    use super::*;

    fn names(params: &CertificateParams) -> [Option<String>; 4] {
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        [CertificateName::None, CertificateName::CommonName, CertificateName::Dns, CertificateName::Uri]
            .map(|name| name.subject(certificate.der()).map(|subject| subject.principal.to_string()))
    }

    #[test]
    fn only_the_configured_name_becomes_the_principal() {
        let mut params = CertificateParams::new(["Billing.example.org".to_owned(), "other".to_owned()]).unwrap();
        params.subject_alt_names.push(SanType::URI("spiffe://example.org/billing".try_into().unwrap()));
        params.distinguished_name.push(DnType::OrganizationName, "CN=root");
        params.distinguished_name.push(DnType::CommonName, "billing");
        let expected = [None, Some("billing"), Some("billing.example.org"), Some("spiffe://example.org/billing")];
        assert_eq!(names(&params), expected.map(|name| name.map(|name| format!("cert:{name}"))));
    }

    #[test]
    fn a_missing_or_ambiguous_name_is_no_principal() {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        assert_eq!(names(&params), [None, None, None, None]);
        params.distinguished_name.push(DnType::CommonName, "billing");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "admin");
        assert_eq!(names(&params), [None, None, None, None]);
    }
}
