//! Certificates and private keys in PEM files (RFC 7468).
//!
//! A PEM parser skips all text that it does not recognize, so a corrupt bundle can lose a certificate without an error.
//! This module therefore compares the number of certificates with the number of their boundary lines.

use std::io::{self, ErrorKind};
use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::text_file;

/// Reads all certificates of a file, which may have none.
///
/// # Errors
///
/// Fails if the file or one of its certificates cannot be read.
pub fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let text = read(path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates = certificates.map_err(describe)?;
    let boundaries = text.lines().filter(|line| !line.starts_with('#') && line.contains("CERTIFICATE--"));
    if boundaries.count() > 2 * certificates.len() {
        return Err(invalid(
            "a certificate would be ignored: each must be between the lines -----BEGIN CERTIFICATE----- and \
             -----END CERTIFICATE-----",
        ));
    }
    Ok(certificates)
}

/// Reads the first private key of a file.
///
/// # Errors
///
/// Fails if the file cannot be read, or has no key that is usable without a password.
pub fn read_private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let text = read(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        // PKCS #8 has a label of its own, and OpenSSL's older format has a header.
        if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            invalid("the key is protected by a password; remove that with `openssl pkey -in KEY -out NEW_KEY`")
        } else {
            describe(error)
        }
    })
}

/// Returns the text of a file, with each boundary at the start of a line.
fn read(path: &Path) -> io::Result<String> {
    let bytes = text_file::read_bytes(path)?;
    if bytes.contains(&0) {
        return Err(invalid("the file is not PEM text; convert DER or PKCS #12 with `openssl`"));
    }
    // `cat` leaves the byte order marks of its files in a bundle, and adds no newline between them.
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "").replace("------BEGIN ", "-\n-----BEGIN ");
    Ok(text.split(['\r', '\n']).map(str::trim).collect::<Vec<_>>().join("\n"))
}

/// Replaces the parser's messages, which print lines as arrays of numbers.
fn describe(error: pem::Error) -> io::Error {
    invalid(match error {
        pem::Error::NoItemsFound => "the file has no private key in PEM format",
        pem::Error::MissingSectionEnd { .. } => "a PEM section has no END line",
        pem::Error::IllegalSectionStart { .. } => "the BEGIN line of a PEM section is malformed",
        pem::Error::Base64Decode(_) => "a PEM section is not valid Base64, or has no END line",
        pem::Error::Io(_) | pem::Error::SectionTooLarge | _ => return io::Error::other(error),
    })
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}
